//! What each lock type promises in addition to `Mutex`, with several processes.

mod actor;
mod fair;
mod read_write;
mod reentrant;
mod semaphore;
mod several;

use std::thread::{self, JoinHandle};
use std::time::{Duration, Instant};

use leasehold::Client;
use test_support::prelude::*;

/// The ttl of locks that must not expire during a test.
const TTL: Duration = Duration::from_secs(60);

/// Runs [`actor::turn`] on a thread of this process.
fn turn(client: &Client, scene: &ProxiedServer, label: &str, what: &str) -> JoinHandle<()> {
    let (client, url) = (client.clone(), scene.server.url());
    let (label, what) = (label.to_owned(), what.to_owned());
    thread::spawn(move || actor::turn(&client, &url, &label, &what))
}

/// The notes of all turns so far: `in a`, `out a` and so on.
fn noted(scene: &ProxiedServer) -> Vec<String> {
    query(&mut scene.connection(), "LRANGE turns 0 -1")
}

/// Waits for `n` notes, and returns all of them.
#[track_caller]
fn notes(scene: &ProxiedServer, n: usize) -> Vec<String> {
    let mut raw = scene.connection();
    eventually("the turns are taken", || {
        query::<usize>(&mut raw, "LLEN turns") >= n
    });
    noted(scene)
}

/// The notes of turns that were taken one after the other, in this order.
fn one_by_one<T: ToString>(labels: impl IntoIterator<Item = T>) -> Vec<String> {
    let both = |label: T| {
        let label = label.to_string();
        [format!("in {label}"), format!("out {label}")]
    };
    labels.into_iter().flat_map(both).collect()
}

#[track_caller]
fn within(bound: Duration, since: Instant, what: &str) {
    let took = since.elapsed();
    assert!(took <= bound, "{what} took {took:?}, more than {bound:?}");
}
