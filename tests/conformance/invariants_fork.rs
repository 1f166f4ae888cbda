//! Promise: a forked child does nothing to the locks of its parent. It can make a client of its own.
#![cfg(unix)]

use std::time::Instant;

use leasehold::{Client, ErrorKind, Predecessor};
use test_support::prelude::*;

/// Drops its client in a fork. Its threads don't exist there.
#[test]
#[ignore = "child process entry point"]
fn drop_the_client() {
    let [url] = &child_args()[..] else {
        panic!("one argument")
    };
    let client = Client::open(url).unwrap();
    // Starts a renewal thread and the listener.
    let held = client.mutex("held").lock().unwrap().into_owned();
    let other = Client::open(url).unwrap();
    let holder = other.mutex("m").lock().unwrap();
    std::thread::scope(|s| {
        s.spawn(|| assert!(client.mutex("m").try_lock_for(ms(200)).is_err()));
    });
    drop((holder, held));
    let mut last = Some(client);
    in_fork(|| {
        let began = Instant::now();
        drop(last.take());
        assert!(began.elapsed() < secs(5));
    });
    let client = last.unwrap();
    client.mutex("m").lock().unwrap().unlock().unwrap();
    client.ping().unwrap();
    send_line("done");
}

#[test]
fn client_dropped_in_a_forked_child_still_works_in_the_parent() {
    let bench = ProxiedServer::start();
    let child = Child::builder(drop_the_client)
        .arg(bench.proxy.url())
        .spawn();
    child.wait_for("done", TIMEOUT);
}

#[test]
#[ignore = "child process entry point"]
fn make_a_client() {
    let [url] = &child_args()[..] else {
        panic!("one argument")
    };
    let make = || Client::builder().url(url).ttl(secs(3)).build().unwrap();
    let parent = make();
    let _held = parent.mutex("held").lock().unwrap();
    in_fork(|| {
        // Forking with threads is unsupported: parking_lot still links to the stacks of the parent's
        // parked threads, and libc would reuse them. Occupy them to isolate the behavior under test.
        for _ in 0..16 {
            std::thread::spawn(|| std::thread::sleep(secs(20)));
        }
        let client = make();
        // The table that finds deadlocks is a copy of the parent's.
        let error = client.mutex("held").try_lock_for(ms(100)).unwrap_err();
        assert_eq!(error.kind(), ErrorKind::TimedOut, "{error}");
        let guard = client.mutex("m").lock().unwrap();
        eventually("a renewal", || client.metrics().renewals > 0);
        let error = make().mutex("m").try_lock_for(ms(100)).unwrap_err();
        assert_eq!(error.kind(), ErrorKind::Deadlock, "{error}");
        guard.unlock().unwrap();
        drop(client.mutex("left behind").lock().unwrap().into_owned());
    });
    let guard = make().mutex("m").try_lock().unwrap();
    assert_eq!(*guard.predecessor(), Predecessor::Clean);
    send_line("done");
}

#[test]
fn client_made_after_the_fork_works() {
    let bench = ProxiedServer::start();
    let child = Child::builder(make_a_client).arg(bench.proxy.url()).spawn();
    child.wait_for("done", TIMEOUT);
    assert!(!exists(&mut bench.connection(), "left behind"));
}
