//! Waiting: lost notifications only delay a waiter, bounded waits end in time, and threads of one process take turns.

mod bounds;
mod notifications;

use std::thread::{self, JoinHandle};

use leasehold::Client;
use test_support::prelude::*;

/// Waits for the lock on a thread of its own, and releases it at once.
fn waiting(client: &Client, name: &str) -> JoinHandle<()> {
    let mutex = client.mutex(name);
    thread::spawn(move || mutex.lock().unwrap().unlock().unwrap())
}

/// Waits until this many clients are in the queue.
#[track_caller]
fn registered(watcher: &Client, name: &str, waiters: u64) {
    let mutex = watcher.mutex(name);
    eventually("the waiters are registered", || {
        mutex.inspect().unwrap().waiter_count == waiters
    });
}
