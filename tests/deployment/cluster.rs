//! Redis Cluster: routing, the slot map, redirects, and shard failures.

use leasehold::testing::entries;
use test_support::prelude::*;

use crate::deployment::helpers::*;

/// Returns the nodes that store `key`. Uses `KEYS`, because `EXISTS` would be redirected.
pub(crate) fn nodes_with(cluster: &ClusterFixture, key: &str) -> Vec<usize> {
    let keys = |i: usize| cluster.nodes[i].query::<Vec<String>>(&format!("KEYS {key}"));
    let nodes = 0..cluster.nodes.len();
    nodes.filter(|&i| !keys(i).is_empty()).collect()
}

#[test]
#[ignore = "long level"]
fn locks_and_notifications_are_routed_by_slot() -> TestResult {
    let cluster = ClusterFixture::start(3, 0);
    let builder = cluster.builder();
    let (client, other) = (builder.clone().build()?, builder.build()?);
    let has_channel = |n: &ProxiedServer| !n.query::<Vec<String>>("PUBSUB CHANNELS").is_empty();
    for shard in 0..3 {
        for_each(LockType::ALL, |kind| {
            assert_notifies(|| {
                let name = cluster.name_on(&format!("{kind:?}"), shard);
                let guard = kind.conflicting().of(&client, &name).lock().unwrap();
                assert_eq!(nodes_with(&cluster, &kind.key(&name)), [shard]);
                let waiter = enqueue_waiter(kind.of(&other, &name));
                eventually("it subscribes", || cluster.nodes.iter().any(has_channel));
                let attempt = move |r: &_| kind.matches_script("acquire", &name, r);
                let release = || drop(assert_handoff(guard, waiter).unwrap());
                is_notified_by(&cluster.nodes[shard].proxy, 1, attempt, release)
            });
        });
    }
    eventually("nothing leaks", || entries(&client) + entries(&other) == 0);
    client.ping()?;
    Ok(())
}

#[test]
#[ignore = "long level"]
fn unresponsive_shard_does_not_defer_releases_on_another() -> TestResult {
    let cluster = ClusterFixture::start(2, 0);
    for node in &cluster.nodes {
        node.query::<()>("CONFIG SET cluster-node-timeout 60000");
    }
    let client = cluster.builder().build()?;
    let [stuck, healthy] = [0, 1].map(|i| client.mutex(cluster.name_on("job", i)).lock());
    cluster.nodes[0].server.pause()?;
    assert_unconfirmed(&client, || stuck?.unlock());
    assert_confirmed(&client, || healthy?.unlock());
    Ok(cluster.nodes[0].server.resume()?)
}

/// A removed node still reports its former slots, but cannot serve them.
#[test]
fn slot_map_of_a_removed_node_is_ignored() -> TestResult {
    let cluster = ClusterFixture::start(2, 0);
    let mutex = cluster.builder().build()?.mutex(cluster.name_on("job", 0));
    mutex.lock()?.unlock()?;
    let [mut removed, mut remaining] = [0, 1].map(|i| cluster.nodes[i].connection());
    query::<()>(&mut removed, &format!("CLUSTER FORGET {}", cluster.id(1)));
    query::<()>(&mut remaining, &format!("CLUSTER FORGET {}", cluster.id(0)));
    eventually("the node is down", || !is_cluster_ready(&mut removed));
    assign_slots(&mut remaining, cluster.nodes[1].proxy.port(), 0..SLOTS / 2);
    eventually("the cluster is up", || is_cluster_ready(&mut remaining));
    Ok(mutex.try_lock_for(TIMEOUT)?.unlock()?)
}

#[test]
fn slot_miss_refreshes_the_slot_map() -> TestResult {
    let node = ProxiedServer::cluster_node([]);
    let mut raw = node.connection();
    assign_slots(&mut raw, node.proxy.port(), 0..1);
    let client = Client::builder().cluster([node.proxy.url()]).build()?;
    assert_fails(probe(&client, "job"), ErrorKind::Unavailable);
    assign_slots(&mut raw, node.proxy.port(), 1..SLOTS);
    eventually("the cluster is up", || is_cluster_ready(&mut raw));
    Ok(probe(&client, "job")?)
}

#[test]
fn incomplete_redirect_is_not_followed() -> TestResult {
    let cluster = ClusterFixture::start(1, 0);
    let decoy = Proxy::to(&cluster.nodes[0].server);
    let unknown_host = format!("?:{}", decoy.port());
    for target in [&unknown_host, "127.0.0.1:99999", "127.0.0.1"] {
        for code in ["MOVED", "ASK"] {
            let redirect = reply_with(&format!("-{code} {} {target}", cluster.slot("job")));
            let rule = inject(&cluster.nodes[0], "acquire", redirect);
            let error = probe(&cluster.builder().build()?, "job").unwrap_err();
            assert!(!error.to_string().contains(":6379/"), "{error}");
            assert!(rule.hits() > 0);
            rule.remove();
        }
    }
    assert_eq!(decoy.connections_total(), 0);
    Ok(())
}

#[test]
fn one_reachable_seed_suffices() -> TestResult {
    let client = Client::builder().cluster(CLOSED).build()?;
    let error = assert_fails(probe(&client, "job"), ErrorKind::Unavailable);
    assert_eq!(error.nodes().len(), 3, "{error:?}");

    let cluster = ClusterFixture::start(2, 0);
    let seed = cluster.nodes[0].proxy.url();
    let client = Client::builder().cluster([CLOSED[0], &seed]).build()?;
    Ok(client.mutex(cluster.name_on("job", 1)).lock()?.unlock()?)
}

#[test]
fn dead_seed_is_not_dialed_at_every_refresh() -> TestResult {
    let cluster = ClusterFixture::start(1, 0);
    let dead = Proxy::to(&cluster.nodes[0].server);
    dead.always(|_| true, Action::DisconnectBeforeRequest);
    let seeds = [dead.url(), cluster.nodes[0].proxy.url()];
    let client = client_with_long_timeouts(Client::builder().cluster(seeds));
    // Listing refreshes the slot map.
    let (elapsed, result) = timed(|| (0..10).try_for_each(|_| client.list("*").map(drop)));
    result?;
    // An attempt takes two connections, and is repeated after 30 s.
    let limit = 2 * (1 + elapsed.as_secs() as usize / 30);
    assert!((1..=limit).contains(&dead.connections_total()));
    Ok(())
}

/// A new primary has no slots while it imports its first one, or according to an outdated map.
#[test]
fn redirects_to_a_node_without_slots_share_a_connection() -> TestResult {
    let cluster = ClusterFixture::start(1, 0);
    for code in ["ASK", "MOVED"] {
        let target = Proxy::to(&cluster.nodes[0].server);
        let (slot, port) = (cluster.slot("job"), target.port());
        let redirect = reply_with(&format!("-{code} {slot} 127.0.0.1:{port}"));
        let rule = inject(&cluster.nodes[0], "acquire", redirect);
        let client = client_with_long_timeouts(cluster.builder());
        (0..5).try_for_each(|_| probe(&client, "job"))?;
        assert_eq!((rule.hits(), target.connections_total()), (5, 1), "{code}");
        rule.remove();
    }
    Ok(())
}

#[test]
fn topology_mismatch_fails_fast() {
    let standalone = Server::start().unwrap();
    let builder = Client::builder().cluster([standalone.url()]);
    let error = assert_fails_fast(builder, ErrorKind::InvalidOptions);
    assert_contains(&error, "cluster support disabled");
    assert_contains(&error, "\"job\"");

    let cluster = ClusterFixture::start(2, 0);
    let wrong_shard = &cluster.nodes[1 - cluster.primary_of("job")];
    let error = assert_fails_fast(wrong_shard.builder(), ErrorKind::Unsupported);
    assert_contains(error.hint().unwrap(), "cluster()");
}

#[test]
fn multi_mutex_spans_shards() -> TestResult {
    let cluster = ClusterFixture::start(3, 0);
    let client = cluster.builder().ttl(secs(6)).build()?;
    let names = [0, 1, 2].map(|shard| cluster.name_on("part", shard));
    let locked_shards = || names.each_ref().map(|n| nodes_with(&cluster, n)).concat();
    let multi = client.multi_mutex(names.clone());
    let guard = multi.lock()?;
    assert_eq!(locked_shards(), [0, 1, 2]);
    guard.unlock()?;
    assert!(locked_shards().is_empty());

    let guard = multi.lock()?;
    assert!(cluster.builder().build()?.mutex(&names[1]).force_unlock()?);
    let signal = guard.ended().recv_timeout(TIMEOUT);
    let error = signal.unwrap_err();
    assert!(error.is_disconnected(), "{error:?}");
    assert_contains(guard.check().unwrap_err(), &names[1]);
    assert_fails(guard.unlock(), ErrorKind::Lost);
    assert!(locked_shards().is_empty());
    assert_eq!(entries(&client), 0);
    Ok(())
}

#[test]
#[ignore = "long level"]
fn multi_mutex_gives_up_when_one_shard_is_down() -> TestResult {
    let cluster = ClusterFixture::start(3, 0);
    for node in &cluster.nodes {
        node.query::<()>("CONFIG SET cluster-require-full-coverage no");
    }
    let client = cluster.builder().ttl(secs(5)).build()?;
    let multi = client.multi_mutex([0, 1].map(|shard| cluster.name_on("job", shard)));
    multi.lock()?.unlock()?;
    cluster.nodes[1].server.kill()?;
    let waiter = thread::spawn(move || multi.lock().unwrap_err());
    eventually("the waiter gives up", || waiter.is_finished());
    let error = join_thread(waiter);
    assert!(error.is_retryable() && !error.is_busy(), "{error}");
    Ok(())
}

#[test]
#[ignore = "long level"]
fn waiter_is_notified_while_another_primary_is_frozen() -> TestResult {
    let cluster = ClusterFixture::start(2, 0);
    for node in &cluster.nodes {
        node.query::<()>("CONFIG SET cluster-node-timeout 600000");
    }
    let holder = client_with_long_timeouts(cluster.builder());
    let client = client_with_long_timeouts(cluster.builder());
    // In the second round, the client is already subscribed on the frozen primary.
    for (frozen, healthy) in [(0, 1), (1, 0)] {
        let name = cluster.name_on("job", healthy);
        cluster.nodes[frozen].server.pause()?;
        assert_notifies(|| {
            let guard = LockType::Mutex.of(&holder, &name).lock().unwrap();
            let waiter = enqueue_waiter(LockType::Mutex.of(&client, &name));
            let release = || drop(assert_handoff(guard, waiter).unwrap());
            is_notified_by(&cluster.nodes[healthy].proxy, 1, is_acquire, release)
        });
        cluster.nodes[frozen].server.resume()?;
    }
    Ok(())
}

#[test]
fn cluster_without_host_names_gets_a_hint() -> TestResult {
    if skip_before((7, 0), "host names in a cluster") {
        return Ok(());
    }
    let cluster = Cluster::start();
    cluster
        .node()
        .query::<()>("CONFIG SET cluster-preferred-endpoint-type hostname");
    let error = assert_fails(
        probe(&cluster.builder().build()?, "job"),
        ErrorKind::Unavailable,
    );
    assert_contains(error.hint().unwrap(), "cluster-announce-hostname");
    Ok(())
}
