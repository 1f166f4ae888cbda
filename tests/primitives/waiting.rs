//! Waiting: lost notifications only delay a waiter, bounded waits end in time, and threads of one process take turns.

mod hand_over;
mod threads;

use std::thread::{self, JoinHandle};

use leasehold::Client;

/// Waits for the lock on a thread of its own, and releases it at once.
fn waiting(client: &Client, name: &str) -> JoinHandle<()> {
    let mutex = client.mutex(name);
    thread::spawn(move || mutex.lock().unwrap().unlock().unwrap())
}
