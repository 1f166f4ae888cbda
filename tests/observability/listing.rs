//! `Client::list` returns all locks that are held or waited for, on all servers.

use std::panic::{AssertUnwindSafe, catch_unwind, panic_any};
use std::thread;

use leasehold::testing::Server;
use leasehold::{Client, ErrorKind, LockInfo, LockKind, Permits, Predecessor};
use test_support::prelude::*;

fn names(locks: &[LockInfo]) -> Vec<(&str, LockKind)> {
    locks.iter().map(|l| (&*l.name, l.kind)).collect()
}

#[test]
fn all_lock_types_are_listed_by_name_and_pattern() {
    let server = Server::start().unwrap();
    let builder = || Client::builder().url(&server.url());
    for client in [builder(), builder().namespace("b[i]l*ling:{x}")] {
        let client = client.label("desk").build().unwrap();
        let mutex = client.mutex("order:1").lock().unwrap();
        let fair = client.fair_mutex("{order}:2").lock().unwrap();
        let read = client.rw_lock("order:1").read().unwrap();
        let permits = client.semaphore("pool", 5).acquire_many(2).unwrap();
        let several = client.multi_mutex(["several:1", "several:2"]).lock();
        // The server has a record of this lock, but the lock is free.
        drop(client.mutex("order:free").lock().unwrap());
        let all = client.list("*").unwrap();
        let expected = [
            ("order:1", LockKind::Mutex),
            ("order:1", LockKind::RwLock),
            ("pool", LockKind::Semaphore),
            ("several:1", LockKind::Mutex),
            ("several:2", LockKind::Mutex),
            ("{order}:2", LockKind::Mutex),
        ];
        assert_eq!(names(&all), expected);
        assert!(all.iter().all(|l| l.is_locked() && l.expires_in.is_some()));
        assert_eq!(all[0].holders[0].label.as_deref(), Some("desk"));
        assert_eq!(all[0].fencing_token, Some(mutex.fencing_token()));
        assert_eq!(all[1].holder_count, 1);
        assert_eq!(
            all[2].permits,
            Some(Permits {
                available: 3,
                total: 5
            })
        );
        for (pattern, expected) in [
            ("order:*", &expected[..2]),
            ("p??l", &expected[2..3]),
            ("several:[2-9]", &expected[4..5]),
            ("{order}*", &expected[5..]),
            ("rder:*", &[]),
            ("[", &[]),
        ] {
            let found = client.list(pattern).unwrap();
            assert_eq!(names(&found), expected, "{pattern}");
        }
        drop((fair, read, permits, several));
    }
}

#[test]
fn waiters_are_counted_and_other_keys_are_not_listed() {
    let server = Server::start().unwrap();
    let (client, other) = (server.client(), server.client());
    let mut raw = connect(&server.url());
    query::<()>(&mut raw, "SET theirs 7f3e NX PX 20000");
    query::<()>(&mut raw, "SET data 1");
    let guard = client.fair_mutex("job").lock().unwrap();
    thread::scope(|scope| {
        let waits = scope.spawn(|| drop(other.fair_mutex("job").lock().unwrap()));
        eventually("the waiter is counted", || {
            let all = client.list("*").unwrap();
            assert_eq!(names(&all), [("job", LockKind::Mutex)]);
            all[0].waiter_count == 1
        });
        drop(guard);
        waits.join().unwrap();
    });
    assert!(client.list("*").unwrap().is_empty());
}

#[test]
fn inspection_shows_that_the_last_holder_panicked() {
    let server = Server::start().unwrap();
    let mutex = server.client().mutex("job");
    assert_eq!(mutex.inspect().unwrap().predecessor, Predecessor::Clean);
    let guard = mutex.lock().unwrap();
    let token = guard.fencing_token();
    let panicked = catch_unwind(AssertUnwindSafe(|| {
        let _guard = guard;
        panic_any(());
    }));
    assert!(panicked.is_err());
    let predecessor = mutex.inspect().unwrap().predecessor;
    let is_it = |of| of == token;
    assert!(
        matches!(predecessor, Predecessor::Panicked { fencing_token: token, .. } if is_it(token)),
        "{predecessor:?}"
    );
}

#[test]
fn all_shards_of_a_cluster_are_listed() {
    let cluster = ClusterFixture::start(3, 0);
    let client = cluster.builder().build().unwrap();
    let names = [0, 1, 2].map(|n| cluster.name_on("job", n));
    let guards = names.each_ref().map(|n| client.mutex(n).lock().unwrap());
    let mut expected = names.to_vec();
    expected.sort();
    let all = client.list("job*").unwrap();
    let listed: Vec<_> = all.into_iter().map(|lock| lock.name).collect();
    assert_eq!(listed, expected);
    drop(guards);
    // An incomplete list would mislead.
    cluster.nodes[1].server.kill().unwrap();
    let error = client.list("*").unwrap_err();
    assert_eq!(error.kind(), ErrorKind::Unavailable, "{error}");
}

#[test]
fn quorum_lists_locks_that_a_majority_has() {
    let quorum = RedlockFixture::start(3);
    let client = quorum.client();
    let _held = client.mutex("held").lock().unwrap();
    let _alone = quorum.nodes[1]
        .direct_client()
        .mutex("alone")
        .lock()
        .unwrap();
    assert_eq!(
        names(&client.list("*").unwrap()),
        [("held", LockKind::Mutex)]
    );
}

/// Between the steps the server can serve other clients.
#[test]
fn list_searches_many_keys_in_small_steps() {
    let server = Server::start().unwrap();
    let mut raw = connect(&server.url());
    let fill = "for i = 1, 20000 do redis.call('SET', 'data:' .. i, 'x') end";
    redis::cmd("EVAL").arg(fill).arg(0).exec(&mut raw).unwrap();
    let _guard = server.client().mutex("job").lock().unwrap();
    let all = server.client().list("*").unwrap();
    assert_eq!(names(&all), [("job", LockKind::Mutex)]);
    assert!(command_calls(&mut raw, "scan") >= 20);
}
