//! `min_replicas`: a lease counts only once replicas have it.

use std::thread;
use std::time::Duration;

use crossbeam_channel::{bounded, unbounded};
use leasehold::testing::entries;
use leasehold::{Client, Error, ErrorKind, LossReason};
use test_support::prelude::*;

const SECOND: Duration = Duration::from_secs(1);

/// A client that gives the replica 450 ms to confirm a lease.
fn hasty(topology: &Replicated) -> Client {
    let io = Duration::from_millis(600);
    topology.builder().io_timeout(io).build().unwrap()
}

fn assert_too_few(error: &Error, name: &str) {
    assert_eq!(error.kind(), ErrorKind::Replication, "{error}");
    let text = error.to_string();
    assert!(
        text.contains(&format!("{name:?}")) && text.contains("0 of the 1 required replicas"),
        "{text}"
    );
    assert!(error.is_retryable() && error.nodes().len() == 1, "{text}");
}

/// No replica confirms the lease, so no attempt of a wait gets the lock, and no key is left.
#[test]
fn lock_without_its_replica_is_not_granted() {
    let topology = Replicated::start();
    let client = hasty(&topology);
    topology.replica.pause().unwrap();
    let refuses = |kind: LockType| {
        let name = format!("{kind:?}");
        let lock = kind.of(&client, &name);
        let (took, error) = timed(|| lock.try_lock().unwrap_err());
        assert_too_few(&error, lock.name());
        assert!(took < 2 * SECOND, "{kind:?}: {took:?}");
        // On a busy machine, the acquire is undone in the background.
        eventually("no key is left", || kind.is_free(&topology, &name));
        // Long enough for several attempts with one token.
        let wait = 2 * SECOND;
        let (took, error) = timed(|| lock.try_lock_for(wait).unwrap_err());
        assert_too_few(&error, lock.name());
        assert_in_time(took, wait, lock.name());
        eventually("the acquire is undone", || kind.is_free(&topology, &name));
    };
    thread::scope(|scope| {
        for kind in LockType::ALL {
            scope.spawn(move || refuses(kind));
        }
    });
    assert_eq!(entries(&client), 0);
    topology.replica.resume().unwrap();
    for kind in LockType::ALL {
        let lock = kind.of(&client, &format!("{kind:?}"));
        lock.try_lock_for(TIMEOUT).unwrap().unlock().unwrap();
    }
    assert_eq!(client.metrics().lost, 0);
}

#[test]
fn wait_goes_on_until_the_replica_is_back() {
    let topology = Replicated::start();
    let client = hasty(&topology);
    for kind in LockType::ALL {
        let name = format!("{kind:?}");
        let lock = kind.of(&client, &name);
        topology.replica.pause().unwrap();
        thread::scope(|scope| {
            let waiter = scope.spawn(|| lock.lock().map(drop));
            let mut raw = topology.connection("");
            eventually("the lock is written", || {
                query::<bool>(&mut raw, &format!("EXISTS {}", kind.key(&name)))
            });
            thread::sleep(Duration::from_millis(300));
            assert!(!waiter.is_finished(), "{kind:?}");
            topology.replica.resume().unwrap();
            waiter.join().unwrap().unwrap();
        });
    }
}

/// A release grants the lock to the next waiter without asking the replicas. So the waiter must ask them.
#[test]
fn lock_granted_by_a_release_must_reach_a_replica() {
    let topology = Replicated::start();
    let client = hasty(&topology);
    // A client that does not ask for replicas.
    let holder = topology.node.direct_client();
    let (waits, all_wait) = unbounded();
    let (pause, is_paused) = bounded::<()>(0);
    let is_refused = |kind: LockType| {
        let name = format!("{kind:?}");
        let lock = kind.of(&client, &name);
        let rival = kind.conflicting().of(&holder, &name);
        let held = rival.lock().unwrap();
        thread::scope(|scope| {
            let waiter = scope.spawn(|| lock.try_lock_for(4 * SECOND).map(drop));
            let is_on_list = lock_is_waited_for(&topology, kind, &name);
            eventually("the waiter is in the queue", is_on_list);
            waits.send(()).unwrap();
            // This returns when the sender is dropped.
            let _ = is_paused.recv();
            held.unlock().unwrap();
            let outcome = waiter.join().unwrap();
            assert_too_few(&outcome.unwrap_err(), lock.name());
        });
        eventually("the acquire is undone", || kind.is_free(&topology, &name));
    };
    thread::scope(|scope| {
        for kind in LockType::ALL {
            let is_refused = &is_refused;
            scope.spawn(move || is_refused(kind));
        }
        let pause = pause;
        for _ in LockType::ALL {
            all_wait.recv_timeout(secs(20)).unwrap();
        }
        topology.replica.pause().unwrap();
        drop(pause);
    });
}

/// After a failover the connection for polls may lead to the old master, and the connection for confirmations to the new one.
#[test]
fn lock_that_can_not_be_confirmed_is_not_granted() {
    let topology = Replicated::start();
    let (client, holder) = (
        topology.builder().build().unwrap(),
        topology.node.direct_client(),
    );
    let guard = holder.mutex("job").lock().unwrap();
    thread::scope(|scope| {
        let waiter = scope.spawn(|| client.mutex("job").lock().map(drop));
        let is_on_list = lock_is_waited_for(&topology, LockType::Mutex, "job");
        eventually("the waiter is in the queue", is_on_list);
        let proxy = &topology.node.proxy;
        let not_held = Action::ReplaceReply(b":0\r\n".to_vec());
        let refused = proxy.rule(is_renewal, not_held, Times::Once);
        proxy.reset_counts();
        // Without a notification the waiter gets the lock by a poll.
        query::<()>(&mut topology.connection(""), "DEL job");
        waiter.join().unwrap().unwrap();
        assert_eq!(refused.hits(), 1);
        assert!(proxy.count(is_leave) > 0, "the first grant was not undone");
        guard.unlock().unwrap_err();
    });
}

/// Returns a condition: whether the lock has a queue.
fn lock_is_waited_for<'a>(
    topology: &'a Replicated,
    kind: LockType,
    name: &'a str,
) -> impl FnMut() -> bool + 'a {
    let mut raw = topology.connection("");
    move || {
        let queue = match kind.is_counted() || kind == LockType::Once {
            true => format!("{}:queue", kind.key(name)),
            false => format!("{{{name}}}:lh:queue"),
        };
        query(&mut raw, &format!("EXISTS {queue}"))
    }
}

/// An extension that no replica confirms does not count.
#[test]
fn extension_must_reach_a_replica() {
    let topology = Replicated::start();
    let client = hasty(&topology);
    for kind in LockType::ALL {
        let lock: AnyLock = kind.of(&client, &format!("{kind:?}"));
        let held = lock.with_fixed_lease(5 * SECOND).lock().unwrap();
        topology.replica.pause().unwrap();
        let error = held.extend(60 * SECOND).unwrap_err();
        assert_eq!(error.kind(), ErrorKind::Replication, "{kind:?}: {error}");
        assert!(held.is_held() && held.remaining() < 5 * SECOND, "{kind:?}");
        topology.replica.resume().unwrap();
        eventually("the lease is extended", || held.extend(60 * SECOND).is_ok());
        assert!(held.remaining() > 50 * SECOND, "{kind:?}");
    }
}

/// The client asks for more replicas than there are, or its user may not run `WAIT`.
#[test]
fn too_few_replicas_are_reported() {
    let topology = Replicated::start();
    let many = topology.builder().min_replicas(2);
    // The server waits for the second one for half of this time.
    let many = many.io_timeout(6 * SECOND).build().unwrap();
    let error = many.mutex("job").try_lock().unwrap_err();
    assert_eq!(error.kind(), ErrorKind::Replication);
    let text = error.to_string();
    assert!(text.contains("1 of the 2 required replicas"), "{text}");
    eventually("no key is left", || {
        LockType::Mutex.is_free(&topology, "job")
    });

    query::<()>(
        &mut topology.connection(""),
        "ACL SETUSER some on >pw ~* &* +@all -wait",
    );
    let client = topology.builder_as("some", "pw").build().unwrap();
    for kind in LockType::ALL {
        let error = kind.of(&client, "job").try_lock().unwrap_err();
        assert_eq!(error.kind(), ErrorKind::Unsupported, "{kind:?}: {error}");
        assert!(error.to_string().contains("wait"), "{error}");
        assert!(kind.is_free(&topology, "job"), "{kind:?}");
    }
}

/// A renewal that no replica confirms does not count. If a later renewal is confirmed in time, the lock survives. Otherwise it is
/// lost at its deadline.
#[test]
fn renewals_must_reach_a_replica() {
    let topology = Replicated::start();
    let client = topology
        .builder()
        .ttl(6 * SECOND)
        .io_timeout(Duration::from_millis(200))
        .build()
        .unwrap();
    let hold = |kind: LockType| kind.of(&client, &format!("{kind:?}")).lock().unwrap();
    let held: Vec<_> = LockType::ALL.into_iter().map(hold).collect();
    let before = client.metrics();
    topology.replica.pause().unwrap();
    eventually("renewals fail", || {
        client.metrics().renewal_failures > before.renewal_failures + 9
    });
    topology.replica.resume().unwrap();
    let renewals = client.metrics().renewals;
    eventually("the lock is renewed", || {
        client.metrics().renewals >= renewals + 2 * LockType::ALL.len() as u64
    });
    for held in &held {
        held.verify().unwrap();
    }
    topology.replica.pause().unwrap();
    let (took, ()) = timed(|| {
        for held in &held {
            let told = held.lost().recv_timeout(TIMEOUT);
            assert!(
                told.is_err_and(|e| e.is_disconnected()),
                "the loss was not signalled"
            );
            assert_eq!(held.check().unwrap_err().reason(), LossReason::Expired);
        }
    });
    assert!(took < secs(30), "{took:?}");
    assert_eq!(client.metrics().lost, LockType::ALL.len() as u64);
}

/// Otherwise a failover could forget it, and the job would be done again.
#[test]
fn completion_must_reach_a_replica() {
    let topology = Replicated::start();
    let once = hasty(&topology).once("job");
    let run = once.begin().unwrap().expect("the job is open");
    topology.replica.pause().unwrap();
    let error = run.complete().unwrap_err();
    assert_eq!(error.kind(), ErrorKind::Replication, "{error}");
    topology.replica.resume().unwrap();
    // It is repeated in the background.
    assert!(once.begin().unwrap().is_none());
}

/// The read lock gets a new lease, which replicas must confirm.
#[test]
fn conversion_must_reach_a_replica() {
    let topology = Replicated::start();
    let client = hasty(&topology);
    let lock = client.rw_lock("job");
    let writer = lock.write().unwrap();
    topology.replica.pause().unwrap();
    let error = writer.downgrade().unwrap_err();
    assert_eq!(error.kind(), ErrorKind::Replication, "{error}");
    eventually("neither lock is left", || {
        LockType::Write.is_free(&topology, "job")
    });
    topology.replica.resume().unwrap();
    on_other_thread(|| lock.try_write_for(TIMEOUT).map(drop)).unwrap();
}
