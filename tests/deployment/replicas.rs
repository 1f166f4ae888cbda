//! Servers that are replicas, some of them only for a time.

use std::thread;
use std::time::Duration;

use leasehold::testing::Server;
use leasehold::{Client, ErrorKind, Predecessor};
use redis::Connection;
use test_support::prelude::*;

fn replica_of(master: &Server) -> Server {
    let port = master.port().to_string();
    let server = Server::start_with(["--replicaof", "127.0.0.1", &port]).unwrap();
    let mut raw = connect(&server.url());
    eventually_within(secs(30), "the replica is connected", || {
        query::<String>(&mut raw, "INFO replication").contains("master_link_status:up")
    });
    server
}

fn promote(raw: &mut Connection) {
    query::<()>(raw, "REPLICAOF NO ONE");
}

/// Reported as alturkovic/distributed-lock#37.
#[test]
fn replica_grants_no_lock_until_it_is_promoted() {
    let master = Server::start_with(["--repl-diskless-sync-delay", "0"]).unwrap();
    let replica = replica_of(&master);
    let (client, mut raw) = (replica.client(), connect(&replica.url()));
    let error = client.mutex("job").try_lock().unwrap_err();
    assert_eq!(error.kind(), ErrorKind::Unavailable, "{error}");
    let held = master.client().mutex("seen").lock().unwrap();
    let seen = client.mutex("seen");
    eventually("the lock is replicated", || seen.is_locked().unwrap());
    assert_eq!(
        seen.inspect().unwrap().fencing_token,
        Some(held.fencing_token())
    );
    thread::scope(|scope| {
        let waiter = scope.spawn(|| client.mutex("job").try_lock_for(secs(30)).map(drop));
        promote(&mut raw);
        waiter.join().unwrap().unwrap();
    });
}

/// The server keeps its data, because it can't reach its new master.
#[test]
fn lock_survives_while_its_server_is_a_replica() {
    for answers_reads in ["yes", "no"] {
        let server = Server::start_with(["--replica-serve-stale-data", answers_reads]).unwrap();
        let ttl = Duration::from_secs(15);
        let client = Client::builder().url(&server.url()).ttl(ttl);
        let client = client.build().unwrap();
        let mut raw = connect(&server.url());
        let guard = client.mutex("renewed").lock().unwrap();
        let released = client.mutex("released").lock().unwrap();
        query::<()>(&mut raw, "REPLICAOF 127.0.0.1 1");
        let error = released.unlock().unwrap_err();
        assert_eq!(error.kind(), ErrorKind::Unavailable, "{error}");
        eventually("a renewal fails", || client.metrics().renewal_failures >= 1);
        guard.check().unwrap();
        promote(&mut raw);
        eventually("the lock is renewed", || client.metrics().renewals >= 1);
        guard.unlock().unwrap();
        // The release is repeated in the background.
        let next = on_other_thread(|| {
            let guard = client.mutex("released").try_lock_for(TIMEOUT).unwrap();
            guard.predecessor().clone()
        });
        assert_eq!(next, Predecessor::Clean);
    }
}
