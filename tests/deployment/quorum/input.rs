//! Invalid settings of a quorum, and locks that it does not support.

use std::time::Duration;

use leasehold::testing::{Port, Server};
use leasehold::{Client, ErrorKind};
use test_support::prelude::*;

use super::SECOND;

#[test]
fn invalid_quorum_settings_are_refused_without_io() {
    let nodes = [
        "redis://127.0.0.1:1",
        "redis://127.0.0.1:2",
        "redis://127.0.0.1:3",
    ];
    let builder = || Client::builder().redlock(nodes);
    let minute = Duration::from_secs(60);
    for (what, builder, says) in [
        (
            "none",
            Client::builder().redlock([""; 0]),
            "no Redlock node",
        ),
        (
            "one twice",
            Client::builder().redlock([nodes[0], nodes[1], "redis://user:s3cret@127.0.0.1:1/"]),
            "127.0.0.1:1/0 is listed twice",
        ),
        (
            "no url",
            Client::builder().redlock(["127.0.0.1"]),
            "not a Redis URL",
        ),
        ("replicas", builder().min_replicas(1), "min_replicas"),
        ("a long ttl", builder().ttl(2 * minute), "maximum TTL"),
        ("a short max_ttl", builder().max_ttl(SECOND), "maximum TTL"),
        (
            "max_ttl alone",
            Client::builder().url(nodes[0]).max_ttl(minute),
            "max_ttl applies only to Redlock",
        ),
    ] {
        let error = builder.build().expect_err(what);
        assert_eq!(error.kind(), ErrorKind::InvalidOptions, "{what}: {error}");
        let text = format!("{error} {error:?}");
        assert!(text.contains(says), "{what}: {text}");
        assert!(!text.contains("s3cret"), "{what}: {text}");
    }
    let client = builder().build().unwrap();
    let long = client.mutex("job").with_fixed_lease(2 * minute);
    assert_eq!(
        long.try_lock().unwrap_err().kind(),
        ErrorKind::InvalidOptions
    );
    let keeps = client.mutex("job").with_hold_at_least(2 * minute);
    assert_eq!(
        keeps.try_lock().unwrap_err().kind(),
        ErrorKind::InvalidOptions
    );
}

/// A majority can exclude a second holder. But it has no common queue, and no common count of permits.
#[test]
fn locks_with_a_queue_are_unsupported() {
    let quorum = RedlockFixture::without_bootstrap(1);
    let client = quorum.client();
    let refused = [
        client.fair_mutex("job").try_lock().map(drop),
        client.semaphore("job", 2).try_acquire().map(drop),
        client.semaphore("job", 2).set_permits(3),
        client.semaphore("job", 2).inspect().map(drop),
    ];
    for refused in refused {
        let refused = refused.unwrap_err();
        assert_eq!(refused.kind(), ErrorKind::Unsupported, "{refused}");
        assert_eq!(refused.name(), Some("job"));
        assert!(refused.to_string().contains("Redlock"), "{refused}");
    }
    assert!(
        quorum.nodes[0].proxy.commands().is_empty(),
        "nothing was sent"
    );
}

/// A program can start while a node is down. If no node can be reached, the error of an acquire names each node.
#[test]
fn client_can_start_while_nodes_are_down() {
    let quorum = RedlockFixture::start(2);
    let away = Port::reserve().unwrap();
    let urls = || quorum.nodes.iter().map(|node| node.proxy.url());
    let url = format!("redis://127.0.0.1:{}/", away.number());
    let client = Client::builder().redlock(urls().chain([url.clone()]));
    let client = client.build().unwrap();
    client.mutex("job").lock().unwrap().unlock().unwrap();
    client.ping().unwrap();
    let away = [1, 2].map(|_| Port::reserve().unwrap());
    let away = away
        .each_ref()
        .map(|p| format!("redis://:s3cret@127.0.0.1:{}/", p.number()));
    let client = Client::builder().redlock(away.into_iter().chain([url]));
    let client = client.build().unwrap();
    let (took, refused) = timed(|| client.mutex("job").try_lock().map(drop));
    let refused = refused.unwrap_err();
    assert_eq!(refused.kind(), ErrorKind::Quorum, "{refused}");
    assert!(refused.nodes().len() >= 2, "{refused:?}");
    assert!(
        refused
            .nodes()
            .iter()
            .all(|n| n.message.contains("refused the connection"))
    );
    assert!(!format!("{refused} {refused:?}").contains("s3cret"));
    assert!(took < SECOND, "{took:?}");
    assert_eq!(client.ping().unwrap_err().kind(), ErrorKind::Quorum);
}

/// A replica would vote for the locks of its master.
#[test]
fn replica_does_not_vote() {
    let quorum = RedlockFixture::start(3);
    let mut replica = quorum.connection(2);
    let master = Server::start().unwrap();
    query::<()>(
        &mut replica,
        &format!("REPLICAOF 127.0.0.1 {}", master.port()),
    );
    let mut raw = connect(&master.url());
    eventually_within(secs(30), "the replica follows", || {
        is_replica_synced(&mut raw)
    });
    let client = quorum.client();
    let held = client.mutex("job").lock().unwrap();
    held.verify().unwrap();
    assert_eq!(quorum.count_with_key(0..3, "job"), 2);
    held.unlock().unwrap();
    quorum.set_partitioned(1, true);
    let refused = client.mutex("job").try_lock().unwrap_err();
    assert_eq!(refused.kind(), ErrorKind::Quorum);
    assert!(format!("{refused:?}").contains("replica"), "{refused}");
}
