//! Unusual faults of the nodes.

use std::mem::forget;
use std::sync::atomic::{AtomicBool, Ordering};
use std::thread;
use std::time::{Duration, Instant};

use leasehold::{BusyAsNone, Client, ErrorKind, FencingToken, Lease, Predecessor};
use parking_lot::Mutex;
use test_support::prelude::*;

use super::{KINDS, SECOND};

const OUT_OF_MEMORY: &[u8] = b"-OOM command not allowed when used memory > 'maxmemory'.\r\n";

/// The reply of each node, or its timeout, comes just when the client stops waiting for it.
#[test]
fn error_names_each_node_once() {
    let quorum = RedlockFixture::start(5);
    let io = Duration::from_millis(30);
    let client = quorum.builder().io_timeout(io).build().unwrap();
    let held = client.mutex("held").lock().unwrap();
    (0..5).for_each(|node| quorum.nodes[node].proxy.black_hole(true));
    for _ in 0..20 {
        for refused in [
            client.mutex("job").try_lock().map(drop).unwrap_err(),
            held.verify().unwrap_err(),
        ] {
            assert_eq!(refused.kind(), ErrorKind::Quorum, "{refused}");
            let mut nodes: Vec<&str> = refused.nodes().iter().map(|n| &*n.node).collect();
            nodes.sort_unstable();
            nodes.dedup();
            assert_eq!(refused.nodes().len(), nodes.len(), "{refused:?}");
            assert!(nodes.len() >= 3, "{refused:?}");
        }
    }
}

#[test]
fn acquire_without_memory_at_most_nodes_leaves_no_key() {
    let quorum = RedlockFixture::start(3);
    let client = quorum.client();
    for node in 1..3 {
        let full = Action::ReplaceReply(OUT_OF_MEMORY.into());
        quorum.nodes[node]
            .proxy
            .rule(is_acquire, full, Times::Always);
    }
    let refused = client.mutex("job").try_lock().map(drop).unwrap_err();
    assert_eq!(refused.kind(), ErrorKind::OutOfMemory, "{refused}");
    eventually("no key is left", || quorum.count_with_key(0..3, "job") == 0);
}

#[test]
fn acquire_leaves_no_key_at_a_cut_off_node() {
    let quorum = RedlockFixture::start(3);
    let client = quorum.client();
    client.mutex("warm").lock().unwrap().unlock().unwrap();
    assert!(
        client.flush(TIMEOUT),
        "the connection to the first node is free"
    );
    let proxy = &quorum.nodes[0].proxy;
    proxy.refuse(true);
    let cut = proxy.rule(is_acquire, Action::DisconnectBeforeReply, Times::Once);
    (1..3).for_each(|node| quorum.set_partitioned(node, true));
    client.mutex("job").try_lock().map(drop).unwrap_err();
    assert!(cut.wait_hit(TIMEOUT));
    (0..3).for_each(|node| quorum.set_partitioned(node, false));
    eventually("no key is left", || quorum.count_with_key(0..3, "job") == 0);
}

#[test]
fn tokens_rise_although_a_node_answers_nonsense() {
    let quorum = RedlockFixture::start(3);
    let mut last = FencingToken::from(0);
    for nonsense in [
        "z".repeat(40),
        "é".repeat(20),
        "-".repeat(33),
        String::new(),
    ] {
        let reply = format!("${}\r\n{nonsense}\r\n", nonsense.len());
        let rule = quorum.nodes[2].proxy.rule(
            is_acquire,
            Action::ReplaceReply(reply.into()),
            Times::Always,
        );
        for _ in 0..5 {
            let client = client_with_long_timeouts(quorum.builder());
            let held = client.mutex("job").try_lock_for(TIMEOUT).unwrap();
            assert!(held.fencing_token() > last, "{nonsense:?}");
            last = held.fencing_token();
            held.unlock().unwrap();
        }
        rule.remove();
    }
}

/// One node does not know of the forced release, and another one can't be reached.
#[test]
fn lock_of_another_client_can_not_be_verified() {
    let quorum = RedlockFixture::start(3);
    let (client, other) = (quorum.client(), quorum.client());
    let held = client.mutex("job").with_fixed_lease(30 * SECOND);
    let held = held.lock().unwrap();
    eventually("all nodes have the lock", || {
        quorum.count_with_key(0..3, "job") == 3
    });
    quorum.set_partitioned(0, true);
    assert!(other.mutex("job").force_unlock().unwrap());
    let theirs = on_other_thread(|| {
        other
            .mutex("job")
            .try_lock_for(TIMEOUT)
            .unwrap()
            .into_owned()
    });
    quorum.set_partitioned(0, false);
    quorum.set_partitioned(2, true);
    held.verify().unwrap_err();
    held.unlock().unwrap_err();
    quorum.set_partitioned(2, false);
    theirs.verify().unwrap();
}

#[test]
fn quorum_may_have_any_number_of_nodes() {
    let works = |count: usize| {
        let quorum = RedlockFixture::start(count);
        let client = quorum.builder().ttl(9 * SECOND).build().unwrap();
        let other = quorum.client();
        for kind in KINDS {
            let name = format!("{kind:?}");
            let held = kind.of(&client, &name).lock().unwrap();
            let before = client.metrics().renewals;
            eventually("the lock is renewed", || client.metrics().renewals > before);
            let rival = kind.conflicting().of(&other, &name);
            let busy = on_other_thread(|| rival.try_lock().map(drop)).unwrap_err();
            assert_eq!(
                busy.kind(),
                ErrorKind::WouldBlock,
                "{count} {kind:?}: {busy}"
            );
            held.unlock().unwrap();
            rival.try_lock_for(TIMEOUT).unwrap().unlock().unwrap();
        }
        // Half of the nodes are no majority.
        quorum.set_partitioned(0, true);
        let can = other.mutex("job").try_lock().map(drop);
        assert_eq!(can.is_ok(), count == 4, "{count}: {can:?}");
    };
    thread::scope(|scope| {
        for count in [1, 2, 4] {
            scope.spawn(move || works(count));
        }
    });
}

/// While nodes fail and return, a lock has one holder at a time, and its fencing tokens rise.
#[test]
fn lock_has_one_holder_while_nodes_fail() {
    let quorum = RedlockFixture::start(3);
    let over = AtomicBool::new(false);
    let last: Mutex<Option<Lease>> = Mutex::default();
    let clients: Vec<_> = (0..3)
        .map(|_| {
            quorum
                .builder()
                .ttl(SECOND / 2)
                .io_timeout(SECOND / 5)
                .build()
                .unwrap()
        })
        .collect();
    let work = |client: &Client| {
        let mut count = 0;
        while !over.load(Ordering::Relaxed) {
            let Ok(Some(held)) = client.mutex("job").try_lock_for(SECOND).busy_as_none() else {
                continue;
            };
            let mut last = last.lock();
            if let Some(before) = last.replace(held.lease()) {
                let both = before.is_held() && held.is_held();
                assert!(!both, "{before:?} {held:?}");
                assert!(
                    !held.is_held() || before.fencing_token() < held.fencing_token(),
                    "{before:?} {held:?}"
                );
            }
            drop(last);
            count += 1;
            let _ = held.unlock();
        }
        count
    };
    let counts: Vec<i32> = thread::scope(|scope| {
        let workers: Vec<_> = clients
            .iter()
            .flat_map(|client| [client, client])
            .map(|client| scope.spawn(|| work(client)))
            .collect();
        let start = Instant::now();
        let mut round = 0;
        while start.elapsed() < 6 * SECOND && !workers.iter().any(|w| w.is_finished()) {
            let node = round % 3;
            let proxy = &quorum.nodes[node].proxy;
            match round % 5 {
                0 => quorum.set_partitioned(node, true),
                1 => proxy.black_hole(true),
                2 => proxy.disconnect_all(),
                3 => drop(proxy.rule(|_| true, Action::DelayRequest(SECOND / 10), Times::N(20))),
                _ => drop(proxy.rule(|_| true, Action::DeliverAfterClose, Times::N(3))),
            }
            thread::sleep(SECOND / 10);
            proxy.black_hole(false);
            quorum.set_partitioned(node, false);
            round += 1;
        }
        over.store(true, Ordering::Relaxed);
        workers.into_iter().map(|w| w.join().unwrap()).collect()
    });
    assert!(counts.iter().sum::<i32>() > 0, "nobody had the lock");
    eventually("no key is left", || quorum.count_with_key(0..3, "job") == 0);
}

#[test]
fn bounded_wait_ends_in_time_while_nodes_are_slow() {
    let quorum = RedlockFixture::start(3);
    let (client, other) = (client_with_long_timeouts(quorum.builder()), quorum.client());
    let asked = SECOND / 5;
    client.mutex("job").lock().unwrap().unlock().unwrap();
    let _held = other.mutex("held").lock().unwrap();
    let keeps_it = |what: &str| {
        // One lock is held, and the other one is free.
        for name in ["held", what] {
            // The guard is forgotten, because its release may take ten seconds.
            let wait = || client.mutex(name).try_lock_for(asked).map(forget);
            let (took, result) = on_other_thread(|| timed(wait));
            assert!(took < secs(10), "{name}, {what}: {took:?}, {result:?}");
        }
    };
    for (what, nodes) in [("one", 1..2), ("home", 0..1), ("most", 1..3), ("all", 0..3)] {
        let silent = |on| {
            let each = nodes.clone();
            each.for_each(|node| quorum.nodes[node].proxy.black_hole(on));
        };
        silent(true);
        keeps_it(&format!("{what} silent"));
        silent(false);
        for ms in [90, 210] {
            let late = Action::DelayReply(Duration::from_millis(ms));
            let rules: Vec<_> = nodes
                .clone()
                .map(|node| {
                    let proxy = &quorum.nodes[node].proxy;
                    proxy.rule(|_| true, late.clone(), Times::Always)
                })
                .collect();
            keeps_it(&format!("{what} {ms} ms late"));
            rules.iter().for_each(|rule| rule.remove());
        }
    }
}

/// A silent node gets all its requests later, in any order. They must leave no key.
#[test]
fn node_that_was_silent_keeps_no_key() {
    let quorum = RedlockFixture::start(3);
    let clients = [quorum.client(), quorum.client()];
    quorum.nodes[2].proxy.black_hole(true);
    let start = Instant::now();
    thread::scope(|scope| {
        for client in &clients {
            scope.spawn(|| {
                while start.elapsed() < 5 * SECOND {
                    client.mutex("job").lock().unwrap().unlock().unwrap();
                }
            });
        }
    });
    // This must work even if the clients are dropped.
    drop(clients);
    quorum.nodes[2].proxy.black_hole(false);
    eventually("all requests are delivered", || {
        quorum
            .nodes
            .iter()
            .all(|node| node.proxy.connections() == 0)
    });
    assert_eq!(quorum.count_with_key(0..3, "job"), 0);
}

/// Most servers do not get the release. They must hear how long the name stays taken, and of the crash.
#[test]
fn late_release_keeps_the_name_and_tells_of_a_crash() {
    let quorum = RedlockFixture::start(3);
    let (client, other) = (quorum.client(), quorum.client());
    let lose = || {
        for node in &quorum.nodes[1..] {
            let cut = Action::DisconnectBeforeRequest;
            node.proxy.rule(is_release, cut, Times::N(2));
        }
    };
    lose();
    let job = client.mutex("job").with_hold_at_least(secs(30));
    drop(job.lock().unwrap());
    assert!(client.flush(TIMEOUT));
    let busy = other.mutex("job").try_lock().map(drop).unwrap_err();
    assert_eq!(busy.kind(), ErrorKind::WouldBlock, "{busy}");

    lose();
    let worker = client.clone();
    let panicked = thread::spawn(move || {
        let _guard = worker.mutex("crash").lock().unwrap();
        panic!("on purpose");
    });
    panicked.join().unwrap_err();
    assert!(client.flush(TIMEOUT));
    let next = other.mutex("crash").try_lock_for(TIMEOUT).unwrap();
    assert_ne!(*next.predecessor(), Predecessor::Clean);
}

/// If the program ended earlier, the lock would stay there until the end of its ttl.
#[test]
fn flush_waits_for_the_slowest_node() {
    let quorum = RedlockFixture::start(3);
    let client = quorum.client();
    let late = Action::DelayRequest(SECOND / 2);
    quorum.nodes[2].proxy.rule(is_release, late, Times::Once);
    client.mutex("job").lock().unwrap().unlock().unwrap();
    assert!(client.flush(TIMEOUT));
    assert_eq!(quorum.count_with_key(0..3, "job"), 0);
}
