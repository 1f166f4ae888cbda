//! Promise: a bounded wait ends in time, whatever the server does.

use std::thread;
use std::time::Duration;

use leasehold::ErrorKind;
use leasehold::testing::entries;
use test_support::prelude::*;

const ASKED: Duration = Duration::from_millis(400);

type Fault = (&'static str, fn(&ProxiedServer, bool));

const FAULTS: [Fault; 3] = [
    ("the server stands still", |bench, on| match on {
        true => bench.server.pause().unwrap(),
        false => bench.server.resume().unwrap(),
    }),
    ("the network is silent", |bench, on| {
        bench.proxy.black_hole(on)
    }),
    ("the port is closed", |bench, on| {
        bench.proxy.refuse(on);
        if on {
            bench.proxy.disconnect_all();
        }
    }),
];

/// All other time limits of these clients are a minute, so a wait that ignores its bound is far too long.
#[test]
fn bounded_wait_ends_in_time_while_the_server_is_away() {
    for (what, fault) in FAULTS {
        let bench = ProxiedServer::start();
        let builder = || {
            let builder = bench.builder().ttl(secs(3600));
            builder.io_timeout(secs(60)).connect_timeout(secs(60))
        };
        let warm = builder().pool_size(1).build().unwrap();
        warm.mutex("warm").lock().unwrap().unlock().unwrap();
        let new = builder().build().unwrap();
        fault(&bench, true);
        thread::scope(|scope| {
            // The threads of one client share a connection, and two of them want the same lock.
            for (client, name) in [(&warm, "a"), (&warm, "a"), (&warm, "b"), (&new, "c")] {
                scope.spawn(move || {
                    let (took, result) = timed(|| client.mutex(name).try_lock_for(ASKED));
                    let error = result.unwrap_err();
                    let kinds = [ErrorKind::Unavailable, ErrorKind::TimedOut];
                    assert!(kinds.contains(&error.kind()), "{what}: {error}");
                    assert!(took >= ASKED && took < secs(20), "{what}: {took:?}");
                });
            }
        });
        fault(&bench, false);
        for name in ["a", "b", "c"] {
            eventually("no lock is left", || !exists(&mut bench.connection(), name));
        }
        assert_eq!(entries(&warm), 0);
    }
}

#[test]
fn bounded_wait_ends_in_time_if_its_leaving_is_not_answered() {
    let bench = ProxiedServer::start();
    set_foreign_lock(&mut bench.connection(), "m", secs(60));
    let builder = bench.builder().ttl(secs(3600)).io_timeout(secs(60));
    let mutex = builder.build().unwrap().mutex("m");
    let left = bench.proxy.rule(is_leave, Action::DropReply, Times::Always);
    let (took, result) = timed(|| mutex.try_lock_for(ASKED));
    assert_eq!(result.unwrap_err().kind(), ErrorKind::TimedOut);
    assert!(took >= ASKED && took < secs(20), "{took:?}");
    assert!(left.wait_hit(TIMEOUT));
}

#[test]
fn failing_acquires_are_repeated_with_pauses() {
    let bench = ProxiedServer::start();
    let mutex = bench.client_with_ttl(secs(30)).mutex("m");
    let loading = Action::ReplaceReply(b"-LOADING loading\r\n".to_vec());
    let rule = bench.proxy.rule(is_acquire, loading, Times::Always);
    assert!(mutex.try_lock_for(secs(1)).is_err());
    assert!((2..=20).contains(&rule.hits()), "{}", rule.hits());
}

#[test]
fn unbounded_wait_survives_an_outage_of_five_seconds_but_no_longer() {
    let bench = ProxiedServer::start();
    let client = bench.client_with_ttl(secs(1));
    bench.proxy.refuse(true);
    let (took, result) = timed(|| client.mutex("m").lock());
    assert_eq!(result.unwrap_err().kind(), ErrorKind::Unavailable);
    assert!(took >= secs(5) && took < secs(5) + TIMEOUT, "{took:?}");
    thread::scope(|scope| {
        let waiter = scope.spawn(|| client.mutex("m").lock().map(drop));
        thread::sleep(ms(600));
        bench.proxy.refuse(false);
        waiter.join().unwrap().unwrap();
    });
}
