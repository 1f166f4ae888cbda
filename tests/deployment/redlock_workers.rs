//! Redlock sends its requests through a bounded set of long-lived worker threads.

use std::{process, thread};

use leasehold::Client;
use test_support::prelude::*;

const ROUNDS: u64 = 100;

/// Thread IDs come from a counter, so a gap reveals even threads that have already exited.
fn next_thread_id() -> u64 {
    let id = thread::spawn(|| thread::current().id()).join().unwrap();
    format!("{id:?}")
        .trim_matches(|c: char| !c.is_ascii_digit())
        .parse()
        .unwrap()
}

#[test]
#[ignore = "child process entry point"]
fn cycle() {
    exit_with_parent();
    // A single wait for the hung node would outlast the test.
    let builder = Client::builder().redlock(child_args()).io_timeout(secs(60));
    let client = builder.max_ttl(secs(3600)).ttl(secs(3600)).build().unwrap();
    let mutex = client.mutex("m");
    mutex.lock().unwrap().unlock().unwrap();
    assert!(client.flush(TIMEOUT));
    let threads = live_threads(process::id(), "");
    send_line("ready");
    recv_line();

    for _ in 0..ROUNDS {
        mutex.lock().unwrap().unlock().unwrap();
    }
    assert_eq!(live_threads(process::id(), ""), threads);

    // An acquire may spawn a watchdog, so count spawns with requests that hold no lock.
    let before = next_thread_id();
    for _ in 0..ROUNDS {
        assert!(!mutex.is_locked().unwrap());
    }
    assert_eq!(next_thread_id(), before + 1);
    send_line("done");
}

fn warm_up(redlock: &RedlockFixture) -> Child {
    let role = Child::builder(cycle);
    let child = redlock
        .nodes
        .iter()
        .fold(role, |role, node| role.arg(node.proxy.url()))
        .spawn();
    child.wait_for("ready", TIMEOUT);
    child
}

#[test]
fn requests_spawn_no_threads() {
    let redlock = RedlockFixture::start(3);
    let mut child = warm_up(&redlock);
    child.send_line("start");
    child.wait_for("done", TIMEOUT);
}

#[test]
fn hung_node_neither_delays_the_others_nor_adds_threads() {
    let redlock = RedlockFixture::start(3);
    let mut child = warm_up(&redlock);
    redlock.nodes[0].proxy.black_hole(true);
    child.send_line("start");
    child.wait_for("done", TIMEOUT);
}
