use leasehold::{MultiMutex, Result};

use crate::helpers::*;

const NAMES: [&str; 3] = ["a", "b", "c"];

fn locked(server: &ProxiedServer) -> Vec<&'static str> {
    NAMES.into_iter().filter(|key| server.exists(key)).collect()
}

/// Locks and unlocks, and returns the fencing tokens.
fn tokens(multi: &MultiMutex) -> Result<Vec<FencingToken>> {
    let guard = multi.try_lock_for(TIMEOUT)?;
    Ok(guard.leases().iter().map(Lease::fencing_token).collect())
}

#[test]
fn has_one_lease_per_distinct_name() -> TestResult {
    let (server, client) = setup();
    let multi = client.multi_mutex(["c", "a", "b", "a"]);
    let previous = tokens(&multi)?;
    assert!(locked(&server).is_empty());
    let guard = multi.lock()?;
    assert_eq!(locked(&server), NAMES);
    assert!(guard.leases().iter().map(Lease::name).eq(NAMES));
    for (lease, previous) in guard.leases().iter().zip(previous) {
        assert!(lease.fencing_token() > previous);
        lease.verify()?;
    }
    Ok(())
}

#[test]
fn lease_is_found_by_its_name() -> TestResult {
    let (_server, client) = setup();
    let guard = client.multi_mutex(["to", "from"]).lock()?;
    for name in ["to", "from"] {
        assert_eq!(guard.lease(name).map(Lease::name), Some(name));
    }
    assert!(guard.lease("other").is_none());
    Ok(())
}

#[test]
fn accepts_one_to_64_valid_names() -> TestResult {
    let (server, client) = setup();
    let multi = |count: u32| client.multi_mutex((0..count).map(|n| n.to_string()));
    assert_err(multi(0).lock(), InvalidOptions);
    assert_err(multi(65).lock(), InvalidOptions);
    assert_err(client.multi_mutex(["a", "x}y"]).lock(), InvalidName);
    assert_eq!(server.proxy.connections_total(), 0);
    multi(1).lock()?.unlock()?;
    multi(64).lock()?.unlock()?;
    assert_eq!(entries(&client), 0);
    Ok(())
}

#[test]
fn try_lock_acquires_all_or_nothing() -> TestResult {
    let (server, client) = setup();
    for name in NAMES {
        let _guard = client.mutex(name).lock()?.into_sendable();
        assert_err(client.multi_mutex(NAMES).try_lock(), WouldBlock);
        assert_eq!(locked(&server), [name]);
    }
    Ok(())
}

/// The process may exit right after the error, before any background cleanup runs.
#[test]
fn rolls_back_before_reporting_a_timeout() {
    let server = ProxiedServer::start();
    let multi = client_with_long_timeouts(server.builder()).multi_mutex(NAMES);
    set_foreign_lock(&mut server.connection(), "c", HOUR);
    let (proxy, is_first_rollback) = (&server.proxy, runs_on("rollback", "a"));

    // A zero timeout does not cut requests short, so even a slow rollback finishes.
    let delay = proxy.once(is_first_rollback.clone(), Action::DelayRequest(ms(200)));
    assert_err(multi.try_lock_for(Duration::ZERO), TimedOut);
    assert_eq!((locked(&server), delay.hits()), (vec!["c"], 1));

    // Otherwise, the call gives up on a rollback only 800 ms after its timeout.
    proxy.once(is_first_rollback, Action::DropReply);
    let (elapsed, result) = timed(|| multi.try_lock_for(secs(2)));
    assert_err(result, TimedOut);
    assert!(elapsed >= ms(2500), "gave up after {elapsed:?}");
    eventually("the locks are rolled back", || locked(&server) == ["c"]);
}

#[test]
#[ignore = "long level"]
fn order_of_names_cannot_cause_a_deadlock() {
    let (server, section) = (ProxiedServer::start(), parking_lot::Mutex::new(()));
    for_each(["a b c", "c b a", "b a b", "c a"], |names| {
        let multi = server.direct_client().multi_mutex(names.split(' '));
        for _ in 0..15 {
            let _guard = multi.try_lock_for(TIMEOUT).unwrap();
            let _section = section.try_lock().expect("a single holder");
            thread::sleep(ms(1));
        }
    });
    assert_eq!((locked(&server), waiters(&server)), (vec![], 0));
}

#[test]
fn deadlock_with_a_mutex_is_detected() -> TestResult {
    let (server, client) = setup();
    let a = client.mutex("a").lock()?;
    let polls = server.watch(runs_on("acquire", "a"));
    let waiter = enqueue(&server, &client, |client| {
        let _c = client.mutex("c").lock()?;
        client.multi_mutex(["a", "b"]).lock()?.unlock()
    });
    // By its second poll, the waiter has registered with the deadlock detector.
    assert!(polls.wait_hits(2, TIMEOUT));
    assert_err(client.mutex("c").lock(), Deadlock);
    a.unlock()?;
    join_thread(waiter)?;
    assert_eq!(entries(&client), 0);
    Ok(())
}

/// This is what prevents starvation.
#[test]
fn keeps_earlier_locks_and_its_queue_position_while_waiting() -> TestResult {
    let (server, client) = setup();
    let b = server.direct_client().fair_mutex("b");
    let guard = b.lock()?;
    let waiter = enqueue(&server, &client.multi_mutex(["c", "b", "a"]), tokens);
    let later = enqueue(&server, &b, |b| b.lock().map(|guard| guard.fencing_token()));
    assert!(server.watch(is_acquire).wait_hits(4, TIMEOUT));
    assert_eq!(locked(&server), ["a", "b"]);
    guard.unlock()?;
    assert!(join_thread(waiter)?[1] < join_thread(later)?);
    assert_eq!(server.proxy.count(runs_on("acquire", "a")), 1);
    Ok(())
}

#[test]
fn keeps_earlier_locks_during_an_outage() -> TestResult {
    let (server, client) = setup();
    let acquires_b = runs_on("acquire", "b");
    let outage = server.proxy.rule(acquires_b, loading_error(), Times::N(3));
    client.multi_mutex(NAMES).lock()?.unlock()?;
    assert_eq!(outage.hits(), 3);
    assert_eq!(server.proxy.count(runs_on("acquire", "a")), 1);
    assert!(locked(&server).is_empty());
    Ok(())
}

#[test]
fn fails_if_an_earlier_lease_expires_before_the_last_is_granted() {
    let (server, client) = setup();
    server.suspend_during(runs_on("acquire", "a"), &client, 2 * HOUR);
    server.suspend_during(runs_on("acquire", "b"), &client, 2 * HOUR);
    let multi = client
        .multi_mutex(["a", "b"])
        .with_options(fixed_lease(3 * HOUR));
    // Unlike `lock`, this sends the second attempt only after the first.
    assert_err(multi.try_lock(), Lost);
    assert!(!server.exists("b"));
}

#[test]
fn losing_any_lock_is_signaled() -> TestResult {
    let (server, client) = setup();
    for name in NAMES {
        let guard = client.multi_mutex(NAMES).with_ttl(SHORT_TTL).lock()?;
        server.query::<()>(&format!("SET {name} foreign PX 60000"));
        let signal = guard.ended().recv_timeout(TIMEOUT);
        let error = signal.unwrap_err();
        assert!(error.is_disconnected(), "{error:?}");
        let message = guard.check().unwrap_err().to_string();
        assert!(message.contains(&format!("{name:?}")), "{message}");
        assert_err(guard.unlock(), Lost);
        assert_eq!(server.query::<String>(&format!("GET {name}")), "foreign");
        server.query::<()>(&format!("DEL {name}"));
        assert!(locked(&server).is_empty());
    }
    Ok(())
}

#[test]
fn unlock_continues_after_an_error() -> TestResult {
    let (server, client) = setup();
    let guard = client.multi_mutex(NAMES).lock()?;
    server.query::<()>("DEL b");
    assert_lost(guard.unlock(), LossReason::Revoked);
    Ok(client.multi_mutex(NAMES).try_lock()?.unlock()?)
}

#[test]
fn unlock_reports_the_most_serious_error() -> TestResult {
    for (deleted, expected) in [("c", AccessDenied), ("b c", Lost)] {
        let (server, client) = setup();
        let guard = client.multi_mutex(NAMES).with_ttl(HOUR).lock()?;
        server.query::<()>(&format!("DEL {deleted}"));
        load_scripts(&mut server.connection(), &["mutex/"]);
        let fail = |name, action| server.proxy.once(runs_on("release", name), action);
        fail("a", reply_with("-NOPERM denied"));
        fail("c", Action::DisconnectBeforeReply);
        assert_err(guard.unlock(), expected);
        assert!(!server.exists("b"));
    }
    Ok(())
}

#[test]
fn owned_guard_is_exempt_from_deadlock_detection() -> TestResult {
    let (_server, client) = setup();
    let _guard = client.multi_mutex(NAMES).lock()?.into_sendable();
    assert_times_out(|timeout| client.mutex("c").try_lock_for(timeout));
    Ok(())
}

#[test]
fn fails_if_a_fixed_lease_expires_during_the_wait() {
    let (server, client) = setup();
    set_foreign_lock(&mut server.connection(), "b", HOUR);
    let multi = client
        .multi_mutex(NAMES)
        .with_options(fixed_lease(SHORT_TTL));
    assert_err(tokens(&multi), Lost);
    eventually("only b is locked", || locked(&server) == ["b"]);
}

#[test]
fn sendable_guard_covers_every_mutex() -> TestResult {
    let (_server, client) = setup();
    let guard = client.multi_mutex(["b", "a"]).lock()?.into_sendable();
    assert!(guard.leases().iter().map(Lease::name).eq(["a", "b"]));
    guard.check()?;
    lose(guard.leases().last().unwrap());
    assert!(guard.ended().try_recv().unwrap_err().is_disconnected());
    assert_eq!(assert_err(guard.check(), Lost).name(), Some("b"));
    assert_err(guard.transaction::<()>(redis::pipe().set("data", 1)), Lost);
    assert_err(join_thread(thread::spawn(move || guard.unlock())), Lost);
    assert!(!client.mutex("a").is_locked()?);
    Ok(())
}
