//! Nodes that lose their data. They must not grant a lock that another client may still hold.

use std::time::Duration;

use leasehold::testing::Server;
use leasehold::{Client, ErrorKind};

use super::SECOND;
use tempfile::TempDir;
use test_support::prelude::*;

const MARKER: &str = "leasehold:lh:boot";

/// Makes the boot marker of a node older by this time.
fn age(quorum: &RedlockFixture, node: usize, by: Duration) {
    let mut raw = quorum.connection(node);
    let marker: String = query(&mut raw, &format!("GET {MARKER}"));
    let (since, run) = marker.split_once(' ').unwrap();
    let since = since.parse::<u128>().unwrap() - by.as_millis();
    let mut set = redis::cmd("SET");
    set.arg(MARKER)
        .arg(format!("{since} {run}"))
        .exec(&mut raw)
        .unwrap();
}

/// Returns the error of an acquire on another thread.
fn refusal(client: &Client, name: &str) -> leasehold::Error {
    on_other_thread(|| client.mutex(name).try_lock().map(drop)).unwrap_err()
}

/// New nodes can't know that they are new. They vote after the longest lease and one more minute, or after the operator has
/// called `bootstrap`.
#[test]
fn new_nodes_vote_after_a_time_or_a_bootstrap() {
    let quorum = RedlockFixture::without_bootstrap(3);
    let client = quorum.client();
    let refused = refusal(&client, "job");
    assert_eq!(refused.kind(), ErrorKind::Quorum, "{refused}");
    assert!(refused.nodes().len() >= 2, "{refused:?}");
    assert!(refused.to_string().contains("120s"), "{refused}");
    eventually("all nodes have a marker", || {
        quorum.count_with_key(0..3, MARKER) == 3
    });
    let all_but = Duration::from_secs(100);
    (0..3).for_each(|node| age(&quorum, node, all_but));
    let refused = refusal(&client, "job");
    assert!(refused.to_string().contains("20s"), "{refused}");
    // A single node is not enough.
    (0..2).for_each(|node| {
        assert_eq!(refusal(&client, "job").kind(), ErrorKind::Quorum);
        age(&quorum, node, Duration::from_secs(20));
    });
    client.mutex("job").try_lock().unwrap().unlock().unwrap();
    quorum.client().bootstrap().unwrap();
    client.mutex("job").try_lock().unwrap().unlock().unwrap();
}

/// A node that was restarted without data, or flushed, does not vote for some time. Otherwise it would give a majority to a
/// second holder.
#[test]
fn node_that_lost_its_data_does_not_vote() {
    let quorum = RedlockFixture::start(3);
    let (client, other) = (quorum.client(), quorum.client());
    for forget in ["restart", "FLUSHALL"] {
        // Two of the three nodes have the lock. The third does not know of it.
        quorum.set_partitioned(2, true);
        let held = client.mutex(forget).lock().unwrap();
        assert_eq!(quorum.count_with_key(0..3, forget), 2);
        quorum.set_partitioned(2, false);
        match forget {
            "restart" => quorum.nodes[1].server.restart().unwrap(),
            command => query(&mut quorum.connection(1), command),
        }
        let refused = refusal(&other, forget);
        assert!(
            format!("{refused:?}").contains("forgotten") || refused.is_busy(),
            "{refused}"
        );
        drop(held);
        other.bootstrap().unwrap();
    }
}

/// A server that restarts with old data has its boot marker, but not the newest locks.
#[test]
fn node_with_old_data_does_not_vote() {
    let folder = TempDir::new().unwrap();
    let args = ["--dir", folder.path().to_str().unwrap()];
    let mut quorum = RedlockFixture::without_bootstrap(2);
    quorum.nodes.insert(
        1,
        ProxiedServer::from_server(Server::start_with(args).unwrap()),
    );
    let (client, other) = (quorum.client(), quorum.client());
    client.bootstrap().unwrap();
    query::<()>(&mut quorum.connection(1), "SAVE");
    quorum.set_partitioned(2, true);
    let held = client.mutex("job").lock().unwrap();
    quorum.set_partitioned(2, false);
    quorum.nodes[1].server.restart().unwrap();
    assert_eq!(
        quorum.count_with_key(1..2, MARKER),
        1,
        "the node has its old data"
    );
    assert_eq!(quorum.count_with_key(1..2, "job"), 0);
    let refused = refusal(&other, "job");
    assert!(
        !other.mutex("job").is_locked().unwrap() || held.verify().is_ok(),
        "{refused}"
    );
    // Only one of the three nodes still knows the lock.
    let error = held.unlock().unwrap_err();
    assert!(
        error.is_lost() || error.kind() == ErrorKind::Indeterminate,
        "{error}"
    );
}

/// `restart_quarantine` gives the same protection with a single server.
#[test]
fn restart_quarantine_prevents_grants_after_a_loss_of_data() {
    let server = Server::start().unwrap();
    let builder = || {
        Client::builder()
            .url(&server.url())
            .ttl(SECOND)
            .restart_quarantine(true)
    };
    let (client, other) = (builder().build().unwrap(), builder().build().unwrap());
    assert_eq!(refusal(&client, "job").kind(), ErrorKind::Unavailable);
    client.bootstrap().unwrap();
    let held = client.mutex("job").lock().unwrap();
    server.restart().unwrap();
    let refused = refusal(&other, "job");
    assert_eq!(refused.kind(), ErrorKind::Unavailable, "{refused}");
    assert!(refused.hint().unwrap().contains("bootstrap"), "{refused}");
    for kind in ["semaphore", "rw lock"] {
        let refused = on_other_thread(|| match kind {
            "semaphore" => other.semaphore("s", 1).try_acquire().map(drop),
            _ => other.rw_lock("rw").try_read().map(drop),
        });
        assert_eq!(
            refused.unwrap_err().kind(),
            ErrorKind::Unavailable,
            "{kind}"
        );
    }
    // No other server can restore the lock, so the holder loses it.
    eventually("the lock is lost", || !held.is_held());
}
