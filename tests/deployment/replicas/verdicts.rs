//! A reply that a silent replica lacks is held until the client has a verdict: either the replica
//! has failed and the reply counts, or it has been promoted and the reply is void.

use std::thread::JoinHandle;

use leasehold::{Error, Result};
use rstest::rstest;
use test_support::prelude::*;

use super::fixtures::proxied_primary::{ProxiedPrimary, commit, is_callers_wait, is_probe};
use super::fixtures::shard::Discovery::{self, Cluster, OneAddress, Sentinel};
use super::fixtures::shard::{Shard, bystander, is_wait};
use crate::deployment::helpers::*;

/// How long a call with a time limit awaits a verdict.
const MAX_HOLD: Duration = secs(8);

/// A call with a short timeout has 100 to 200 ms to spare behind a dead replica. Its threads, the
/// proxy and the server can lose that in many small stalls.
const STALL: Duration = ms(10);

/// Whether a stall can explain `error`. It is never right to say busy.
fn is_late(error: &Error) -> bool {
    error.kind() == ErrorKind::Unavailable
}

#[rstest]
#[ignore = "long level"]
fn dead_replica_makes_no_free_lock_look_busy(
    #[values(Sentinel, Cluster, OneAddress)] discovery: Discovery,
) {
    let errors = repeat_if_missed("no stall that uses up the time of a call", || {
        let shard = Shard::start(discovery);
        let client = shard.client();
        shard.successor().server.kill().unwrap();
        let mut errors = Vec::new();
        let has_stalled = unless_stalled(STALL, || errors = try_free_locks(&client)).is_none();
        let is_missed = has_stalled && !errors.is_empty() && errors.iter().all(is_late);
        (!is_missed).then_some(errors)
    });
    assert!(errors.is_empty(), "{errors:?}");
}

/// Tries a new lock of every type at once, with and without a timeout, and returns the errors.
fn try_free_locks(client: &Client) -> Vec<Error> {
    let (results, received) = crossbeam_channel::unbounded();
    for_each([Duration::ZERO, ms(100)], |timeout| {
        thread::scope(|scope| {
            let names = ["a", "b"].map(|name| format!("{name}{timeout:?}"));
            let set = client.multi_mutex(names);
            let results = &results;
            scope.spawn(move || results.send(set.try_lock_for(timeout).map(drop)).unwrap());
            for_each(LockType::ALL, |kind| {
                let lock = kind.of(client, &format!("{kind:?}{timeout:?}"));
                let result = lock.try_lock_for(timeout).and_then(|guard| guard.verify());
                results.send(result).unwrap();
            });
        });
    });
    received.try_iter().filter_map(Result::err).collect()
}

/// The attempts of a set share a connection, on which a `WAIT` delays all that follows. This set
/// spans two slots, so they have the least time, which is 550 ms after the timeout.
#[rstest]
#[ignore = "long level"]
#[case::behind_another_call(false)]
#[ignore = "long level"]
#[case::resent_with_its_script(true)]
fn second_wait_for_a_dead_replica_ends_within_a_timeout(#[case] is_resent: bool) -> TestResult {
    let result = repeat_if_missed("no stall that uses up the time of a call", || {
        let shard = Shard::start(Cluster);
        let client = shard.client();
        let set = client.multi_mutex(["a", "b"]);
        set.lock().unwrap().unlock().unwrap();
        // A whole `WAIT` now takes 300 ms, instead of ending at some later tick of the server.
        shard.primary.query::<()>("CONFIG SET hz 500");
        let proxy = &shard.primary.proxy;
        let waits = proxy.always(is_wait, Action::DelayRequest(ms(50)));
        shard.successor().server.kill().unwrap();
        thread::scope(|scope| {
            if is_resent {
                shard.primary.query::<()>("SCRIPT FLUSH");
            } else {
                scope.spawn(|| client.multi_mutex(["c", "d"]).lock().map(drop).unwrap());
                assert!(waits.wait_hit(TIMEOUT));
            }
            unless_made_late(|| set.try_lock_for(ms(1)).map(drop))
        })
    });
    Ok(result?)
}

/// A required replica gets half of the I/O timeout, which is far more than this call has.
#[test]
#[ignore = "long level"]
fn set_with_a_short_timeout_needs_only_the_required_replicas() -> TestResult {
    let result = repeat_if_missed("no stall that uses up the time of a call", || {
        let shard = Shard::with_replicas(OneAddress, 2);
        let client = shard.builder().min_replicas(1).build().unwrap();
        let set = client.multi_mutex(["a", "b"]);
        set.lock().unwrap().unlock().unwrap();
        shard.successor().server.kill().unwrap();
        unless_made_late(|| set.try_lock_for(ms(100)).map(drop))
    });
    Ok(result?)
}

/// Returns the result of `call`, unless it has failed and a stall can explain that.
fn unless_made_late(call: impl FnOnce() -> Result<()>) -> Option<Result<()>> {
    let mut result = Ok(());
    let has_stalled = unless_stalled(STALL, || result = call()).is_none();
    let is_missed = has_stalled && result.as_ref().is_err_and(is_late);
    (!is_missed).then_some(result)
}

/// Starts a call whose verdict is delayed until the rule is removed.
fn begin_long_hold(shard: &Shard, wait: Wait) -> (JoinHandle<Result<()>>, RuleHandle) {
    let mutex = shard.client().mutex("job");
    shard.successor().server.kill().unwrap();
    let waits = AtomicUsize::new(0);
    // The first `WAIT` is the caller's own.
    let is_probe = move |it: &Request| is_wait(it) && waits.fetch_add(1, Ordering::SeqCst) == 1;
    let probe = shard.primary.proxy.once(is_probe, Action::WithholdReply);
    let call = thread::spawn(move || mutex.lock_with(wait)?.unlock());
    assert!(probe.wait_hit(TIMEOUT));
    (call, probe)
}

#[test]
#[ignore = "long level"]
fn cancellation_ends_the_hold() {
    let shard = Shard::start(Sentinel);
    let token = CancellationToken::new();
    let (call, _probe) = begin_long_hold(&shard, Wait::default().cancelled_by(&token));
    token.cancel();
    eventually("the call returns", || call.is_finished());
    assert_err(join_thread(call), ErrorKind::Cancelled);
    eventually("the grant is rolled back", || !shard.primary.exists("job"));
}

#[test]
#[ignore = "long level"]
fn call_with_a_time_limit_reports_a_long_hold_as_an_outage() {
    let shard = Shard::start(Sentinel);
    let started_at = Instant::now();
    let (call, _probe) = begin_long_hold(&shard, Wait::for_duration(ms(100)));
    eventually("the call returns", || call.is_finished());
    assert!(started_at.elapsed() >= MAX_HOLD);
    assert_err(join_thread(call), ErrorKind::Unavailable);
    eventually("the grant is rolled back", || !shard.primary.exists("job"));
}

#[test]
#[ignore = "long level"]
fn call_without_a_time_limit_outlasts_a_long_hold() -> TestResult {
    let shard = Shard::start(Sentinel);
    let (call, probe) = begin_long_hold(&shard, Wait::default());
    thread::sleep(MAX_HOLD + secs(1));
    assert!(!call.is_finished());
    probe.remove();
    Ok(join_thread(call)?)
}

#[rstest]
#[ignore = "long level"]
fn call_that_does_not_wait_tries_again_after_a_promotion(
    #[values(Sentinel, Cluster, OneAddress)] discovery: Discovery,
    #[values(Duration::ZERO, ms(100))] timeout: Duration,
) -> TestResult {
    let shard = Shard::start(discovery);
    let mutex = shard.client().mutex("job");
    shard.links[0].cut();
    let shortfall = shard.primary.proxy.once(is_wait, Action::DelayReply(ms(0)));
    let call = thread::spawn(move || mutex.try_lock_for(timeout).map(|it| it.into_sendable()));
    assert!(shortfall.wait_hit(TIMEOUT));
    shard.fail_over();
    let _guard = join_thread(call)?;
    assert!(shard.successor().exists("job"));
    Ok(())
}

#[test]
#[ignore = "long level"]
fn set_awaits_its_verdicts_together() -> TestResult {
    const NAMES: usize = 32;
    let shard = Shard::start(Sentinel);
    let set = shard
        .client()
        .multi_mutex((0..NAMES).map(|n| n.to_string()));
    shard.links[0].set_lag(ms(400));
    let _guard = set.lock()?;
    let waits = shard.count(is_wait);
    assert!(waits < NAMES / 4, "{waits} waits for replicas");
    Ok(())
}

/// The lease is shorter than the hold.
#[rstest]
#[ignore = "long level"]
fn extension_keeps_its_lease_during_the_hold(
    #[values(Sentinel, Cluster, OneAddress)] discovery: Discovery,
    #[values(false, true)] is_promoted: bool,
) -> TestResult {
    let shard = Shard::start(discovery);
    let mutex = shard.client().mutex("job");
    let guard = mutex.with_options(fixed_lease(ms(2900))).lock()?;
    shard.links[0].cut();
    let shortfall = shard.primary.proxy.once(is_wait, Action::DelayReply(ms(0)));
    let lease = guard.lease().clone();
    let extension = thread::spawn(move || lease.extend(secs(600)));
    assert!(shortfall.wait_hit(TIMEOUT));
    let mut primary = &shard.primary;
    if is_promoted {
        shard.fail_over();
        primary = shard.successor();
    }
    join_thread(extension)?;
    guard.check()?;
    assert!(primary.ttl("job") > secs(300));
    Ok(())
}

/// The caller plans its next extension from the moment that this one returns.
#[test]
#[ignore = "long level"]
fn extension_counts_from_the_end_of_its_hold() -> TestResult {
    const LEASE: Duration = secs(60);
    let shard = Shard::start(Sentinel);
    let mutex = shard.client().mutex("job");
    let guard = mutex.with_options(fixed_lease(LEASE / 2)).lock()?;
    shard.successor().server.kill()?;
    let started_at = Instant::now();
    guard.lease().extend(LEASE)?;
    // The hold lasts for three seconds. A stall can only make this sum larger.
    let ends_after = guard.lease().remaining() + started_at.elapsed();
    assert!(ends_after > LEASE + secs(2), "{ends_after:?}");
    Ok(())
}

/// Otherwise, each would pause in turn, while it holds the lock.
#[rstest]
#[ignore = "long level"]
fn queue_pauses_once_for_a_dead_replica(
    #[values(Sentinel, Cluster, OneAddress)] discovery: Discovery,
) -> TestResult {
    const CLIENTS: u64 = 30;
    let shard = Shard::start(discovery);
    let mutex = bystander(&shard.primary).fair_mutex("job");
    let guard = mutex.lock()?;
    let enqueue = |_| {
        let mutex = shard.client().fair_mutex("job");
        thread::spawn(move || mutex.lock()?.unlock())
    };
    let waiters: Vec<_> = (0..CLIENTS).map(enqueue).collect();
    eventually("all clients are queued", || {
        mutex.inspect().unwrap().waiter_count == CLIENTS
    });
    shard.successor().server.kill()?;
    within(secs(5), || {
        guard.unlock().unwrap();
        eventually("the queue is empty", || {
            mutex.inspect().unwrap().waiter_count == 0
        });
    });
    Ok(waiters.into_iter().try_for_each(join_thread)?)
}

#[test]
#[ignore = "long level"]
fn hold_costs_no_mutex_of_a_set_its_lease() -> TestResult {
    let shard = Shard::start(Sentinel);
    let set = shard.client().multi_mutex(["a", "b", "c"]);
    shard.successor().server.kill()?;
    let guard = set.with_ttl(secs(3)).try_lock_for(secs(1))?;
    Ok(guard.unlock()?)
}

#[test]
#[ignore = "long level"]
fn held_grant_outlasts_its_ttl_and_is_renewed_at_the_end() -> TestResult {
    let servers = ProxiedPrimary::start();
    let client = servers.client();
    servers.replica().kill()?;
    let mutex = client.mutex("job").with_options(fixed_lease(ms(2900)));
    let (elapsed, guard) = timed(|| mutex.lock());
    let guard = guard?;
    assert!(elapsed >= secs(3), "{elapsed:?}");
    assert_eq!(*guard.predecessor(), Predecessor::Clean);
    let last = servers
        .proxy
        .commands()
        .into_iter()
        .rfind(|request| request.script().is_some());
    assert!(is_renewal(&last.unwrap()));
    Ok(guard.lease().verify()?)
}

#[test]
#[ignore = "long level"]
fn hold_continues_while_a_sentinel_flags_a_promotion() -> TestResult {
    let servers = ProxiedPrimary::start();
    let client = servers.client();
    servers.replica().pause()?;
    let promoted = "*1\r\n*6\r\n+ip\r\n+::1\r\n+port\r\n+1\r\n+flags\r\n+slave,promoted";
    let leader = &servers.fixture.proxies[0];
    let flag = leader.always(|request| request.contains("REPLICAS"), reply_with(promoted));
    let caller = thread::spawn(move || client.job("job").run(|_| Ok::<_, Error>(())));
    // A hold pings four times a second, and normally lasts for two seconds.
    eventually("the hold has been prolonged", || {
        assert!(!caller.is_finished());
        servers.proxy.count(named("PING")) > 20
    });
    flag.remove();
    join_thread(caller)?;
    Ok(())
}

/// The sentinels still name the primary, and will later promote the replica that lacks the commit.
#[test]
#[ignore = "long level"]
fn commit_is_not_confirmed_if_the_primary_dies_during_the_hold() -> TestResult {
    let servers = ProxiedPrimary::start();
    let guard = servers.client().mutex("job").lock()?;
    servers.replica().pause()?;
    let has_probed = Arc::new(AtomicBool::new(false));
    let is_ping_after_probe = move |request: &Request| {
        has_probed.fetch_or(is_probe(request), Ordering::SeqCst) && request.name() == "PING"
    };
    let death = servers
        .proxy
        .always(is_ping_after_probe, Action::DisconnectBeforeRequest);
    assert_fails(commit(&guard), ErrorKind::Indeterminate);
    assert!(death.hits() > 0 && guard.check().is_err());
    // The drop of the guard waits until the replica has the release.
    death.remove();
    servers.replica().resume()?;
    Ok(())
}

/// A change of the address mapping stands in for a failover that is announced only after the probe.
#[test]
fn commit_is_held_until_a_failover_would_be_known() {
    let result = repeat_if_stalled(ms(500), || {
        let servers = ProxiedPrimary::start();
        let ports = [servers.proxy.port(), servers.primary().port()];
        let is_known = Arc::new(AtomicBool::new(false));
        let mapping = {
            let is_known = is_known.clone();
            move |host: &str, _| {
                let port = ports[usize::from(is_known.load(Ordering::SeqCst))];
                (host.to_owned(), port)
            }
        };
        let client = client_with_long_timeouts(servers.fixture.builder().address_mapping(mapping));
        let guard = client.mutex("job").lock().unwrap();
        servers.replica().pause().unwrap();
        let has_probed = AtomicBool::new(false);
        // A `PING` follows each question to the sentinels.
        let announce = move |request: &Request| {
            if has_probed.fetch_or(is_probe(request), Ordering::SeqCst) && request.name() == "PING"
            {
                is_known.store(true, Ordering::SeqCst);
            }
            false
        };
        servers.proxy.always(announce, Action::Ignore);
        commit(&guard)
    });
    assert_fails(result, ErrorKind::Indeterminate);
}

/// The probe's key belongs to whichever caller came first, so its slot can move at any time.
#[test]
#[ignore = "long level"]
fn redirect_of_the_probe_does_not_repeat_a_commit() -> TestResult {
    let cluster = ClusterFixture::start(1, 1);
    let [primary, replica] = &cluster.nodes[..] else {
        unreachable!()
    };
    let port = primary.proxy.port();
    let direct = primary.server.port();
    let mapping = move |host: &str, to| (host.to_owned(), if to == direct { port } else { to });
    let builder = Client::builder().cluster([primary.proxy.url()]);
    let client = client_with_long_timeouts(builder.address_mapping(mapping));
    let guard = client.mutex("{job}").lock()?;
    replica.server.pause()?;
    let moved = reply_with(&format!(
        "-MOVED {} 127.0.0.1:{direct}",
        cluster.slot("job")
    ));
    let redirect = primary.proxy.once(
        |request: &Request| request.name() == "EVAL" && request.contains("probe"),
        moved,
    );
    let result = guard.transaction::<()>(redis::pipe().incr("{job}:count", 1));
    assert_eq!(redirect.hits(), 1);
    assert_eq!(primary.query::<u32>("GET {job}:count"), 1);
    assert_fails(result, ErrorKind::Indeterminate);
    Ok(())
}

#[rstest]
#[case::unblocked(reply_with("-UNBLOCKED force unblock from blocking operation"))]
#[case::disconnected(Action::DisconnectBeforeReply)]
#[ignore = "long level"]
fn only_an_integer_is_a_shortfall(#[case] action: Action) -> TestResult {
    let servers = ProxiedPrimary::start();
    let guard = servers.client().mutex("job").lock()?;
    servers.proxy.once(is_callers_wait, action);
    assert_fails(commit(&guard), ErrorKind::Indeterminate);
    Ok(())
}

/// The holders that an old primary names may never have been told of their grants.
#[test]
#[ignore = "long level"]
fn refusal_during_a_shortfall_does_not_block_the_lock_on_the_next_primary() -> TestResult {
    let servers = ProxiedPrimary::start();
    let client = servers.client();
    let other = servers
        .primary()
        .client()
        .semaphore("job", 2)
        .with_ttl(secs(3600));
    let _unconfirmed = [other.acquire()?, other.acquire()?];
    servers.proxy.always(is_callers_wait, reply_with(":0"));
    let verdict = servers.proxy.always(is_probe, Action::WithholdReply);
    let semaphore = client.semaphore("job", 2);
    let waiter = thread::spawn(move || semaphore.acquire().map(drop));
    let is_attempt = |request: &Request| request.runs("permits/acquire");
    eventually("the waiter polls", || servers.proxy.count(is_attempt) >= 2);
    servers.primary().query::<()>("FLUSHALL");
    eventually("the waiter has tried again", || {
        servers.primary().query::<u32>("EXISTS {job}:lh:sem:record") == 1
    });
    verdict.remove();
    Ok(join_thread(waiter)?)
}

#[cfg(target_os = "linux")]
mod without_threads {
    use super::*;

    fn fail_to_probe_and_then_wait() -> TestResult {
        let client = client_with_long_timeouts(builder_from_spec(&child_args()[0]));
        let mutex = client.mutex("first").with_options(fixed_lease(secs(600)));
        mutex.lock()?.unlock()?;
        eventually("there is no prober", || {
            live_threads(std::process::id(), "leasehold-sync").is_empty()
        });
        send_line("ready");
        recv_line();
        let error = without_new_threads(|| mutex.try_lock().unwrap_err());
        assert!(error.to_string().contains("failed to spawn"), "{error}");
        send_line("failed");
        recv_line();
        let _guard = client.mutex("job").lock()?;
        send_line("locked");
        recv_line();
        Ok(())
    }
    entry_point!(fail_to_probe_and_then_wait);

    /// A round that stayed undecided would make the client doubt every holder that it sees.
    #[test]
    #[ignore = "long level"]
    fn waiter_protects_a_forgotten_lock_after_the_prober_has_failed_to_start() -> TestResult {
        // Unlike asking the sentinels, finding a cluster's primary takes no thread.
        let shard = Shard::start(Cluster);
        let mutex = bystander(&shard.primary).mutex("job");
        let _guard = mutex.lock()?;
        let spec = format!("cluster {}", shard.primary.server.url());
        let mut child = Child::builder(fail_to_probe_and_then_wait)
            .arg(spec)
            .spawn();
        child.wait_for("ready", TIMEOUT);
        shard.successor().server.pause()?;
        let waits = || command_calls(&mut shard.primary.connection(), "wait");
        let before = waits();
        child.send_line("lock");
        child.wait_for("failed", TIMEOUT);
        assert!(waits() > before, "another thread has failed to start");
        shard.successor().server.resume()?;
        shard.wait_for_replication();

        child.send_line("wait");
        eventually("the child waits", || {
            mutex.inspect().unwrap().waiter_count == 1
        });
        // A waiter polls every second, and a hold lasts for three.
        thread::sleep(secs(4));
        shard.primary.query::<()>("FLUSHALL");
        eventually("the waiter has tried again", || shard.primary.exists("job"));
        assert_eq!(mutex.inspect()?.state, LockState::Cooldown);
        Ok(())
    }
}
