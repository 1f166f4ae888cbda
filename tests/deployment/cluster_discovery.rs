//! How a client follows a Redis Cluster whose nodes fail, fall behind, or are replaced.

use leasehold::{Error, Result};
use rstest::rstest;
use test_support::prelude::*;

use crate::deployment::helpers::*;

/// A TTL that needs no renewal during a test, so that the holder stays idle.
const LONG_TTL: Duration = secs(600);

/// Returns the ports of the primary and the replicas of slot 0, according to `node`. During a
/// failover, there may be none.
fn first_shard(node: &ProxiedServer) -> Vec<u16> {
    let mut ranges: Vec<Vec<redis::Value>> = node.query("CLUSTER SLOTS");
    ranges.retain(|range| range[0] == redis::Value::Int(0));
    let port = |member: &redis::Value| {
        redis::from_redis_value_ref::<u16>(&member.as_sequence().unwrap()[1]).unwrap()
    };
    ranges
        .iter()
        .flat_map(|range| &range[2..])
        .map(port)
        .collect()
}

/// Waits until `replica` has all data of `primary`, which serves slot 0, and is in its slot map.
fn wait_for_replica(primary: &ProxiedServer, replica: &ProxiedServer) {
    let mut connection = primary.connection();
    let is_online = |connection: &mut Connection| {
        let online = format!("port={},state=online", replica.server.port());
        query::<String>(connection, "INFO replication").contains(&online)
    };
    eventually("the replica is online", || is_online(&mut connection));
    // The empty key hashes to slot 0.
    redis::Cmd::set("", 1).exec(&mut connection).unwrap();
    assert!(query::<u8>(&mut connection, "WAIT 1 20000") >= 1);
    eventually("the replica is listed", || {
        first_shard(primary).contains(&replica.server.port())
    });
}

/// Promotes `replica` without an election, which a cluster with one shard cannot hold.
///
/// This takes at least as long as an automatic failover with the fixture's node timeout would.
fn promote(replica: &ProxiedServer) {
    let mut connection = replica.connection();
    eventually("the failure is detected", || {
        !is_cluster_ready(&mut connection)
    });
    query::<()>(&mut connection, "CLUSTER FAILOVER TAKEOVER");
    eventually("the cluster is up", || is_cluster_ready(&mut connection));
}

/// Restarts `node` as a new cluster of its own, at the same address.
fn restart_as_stranger(node: &ProxiedServer) -> Result<()> {
    node.server.restart()?;
    let mut stranger = node.connection();
    eventually("the node forgets its cluster", || {
        try_query::<()>(&mut stranger, "CLUSTER RESET HARD").is_ok()
    });
    assign_slots(&mut stranger, node.server.port(), 0..SLOTS);
    eventually("its new cluster is up", || is_cluster_ready(&mut stranger));
    Ok(())
}

fn seeded_with(seeds: &[&ProxiedServer]) -> ClientBuilder {
    Client::builder().cluster(seeds.iter().map(|seed| seed.server.url()))
}

type Call = Box<dyn FnOnce() -> Result<()>>;

/// Returns a call of every kind on the slot of `tag`. Each has a client of its own, which has
/// already used that slot.
fn prepare_calls(builder: &ClientBuilder, tag: &str) -> Result<Vec<(&'static str, Call)>> {
    let mut calls = Vec::new();
    let mut add = |kind: &'static str, prepare: fn(Client, String) -> Result<Call>| {
        let (client, name) = (builder.clone().build()?, format!("{{{tag}}}{kind}"));
        probe(&client, &name)?;
        calls.push((kind, prepare(client, name)?));
        Ok::<_, Error>(())
    };
    add("try_lock", |client, name| {
        Ok(Box::new(move || probe(&client, &name)))
    })?;
    add("try_run", |client, name| {
        let job = client.job(name).every(secs(3600));
        Ok(Box::new(move || {
            job.try_run(|_| Ok::<_, Error>(())).map(drop)
        }))
    })?;
    add("transaction", |client, name| {
        let guard = client.mutex(&name).lock()?;
        let data = format!("{name}:data");
        // Gets the probe of `WATCH` out of the way.
        guard.transaction::<()>(redis::pipe().del(&data))?;
        Ok(Box::new(move || {
            guard.transaction(redis::pipe().incr(data, 1))
        }))
    })?;
    add("unlock", |client, name| {
        let guard = client.mutex(name).lock()?;
        Ok(Box::new(move || guard.unlock()))
    })?;
    add("complete", |client, name| {
        let job = client.job(name).every(secs(3600));
        let run = job.begin(Wait::default())?.unwrap();
        Ok(Box::new(move || run.complete()))
    })?;
    add("extend", |client, name| {
        let mutex = client.mutex(name).with_options(fixed_lease(LONG_TTL));
        let guard = mutex.lock()?;
        Ok(Box::new(move || guard.lease().extend(LONG_TTL)))
    })?;
    add("verify", |client, name| {
        let guard = client.mutex(name).lock()?;
        Ok(Box::new(move || guard.lease().verify()))
    })?;
    add("inspect", |client, name| {
        Ok(Box::new(move || client.mutex(name).inspect().map(drop)))
    })?;
    add("force_unlock", |client, name| {
        Ok(Box::new(move || {
            client.mutex(name).force_unlock().map(drop)
        }))
    })?;
    add("get", |client, name| {
        let value = client.shared_value::<u32>(name + ":value");
        value.set(&7)?;
        Ok(Box::new(move || value.get().map(|n| assert_eq!(n, 7))))
    })?;
    add("list", |client, _| {
        Ok(Box::new(move || client.list("*").map(drop)))
    })?;
    add("ping", |client, _| {
        Ok(Box::new(move || client.ping().map(drop)))
    })?;
    Ok(calls)
}

#[rstest]
#[case::dead(Server::kill)]
#[case::frozen(Server::pause)]
#[ignore = "long level"]
fn first_call_of_every_kind_succeeds_after_a_failover(
    #[case] fault: fn(&Server) -> Result<()>,
) -> TestResult {
    const IO_TIMEOUT: Duration = secs(30);
    let cluster = ClusterFixture::start(3, 1);
    set_node_timeout(&cluster.nodes, NEVER_DOWN_MS);
    // The primary that fails is the first seed, and serves the slot that `ping` uses.
    let (old, new, survivors) = (&cluster.nodes[0], &cluster.nodes[3], &cluster.nodes[1..]);
    let (tag, elsewhere) = (cluster.name_on("job", 0), cluster.name_on("job", 1));
    let builder = cluster.builder().ttl(LONG_TTL).io_timeout(IO_TIMEOUT);
    let mut calls = prepare_calls(&builder, &tag)?;
    let busy = builder.build()?;
    probe(&busy, &tag)?;
    wait_for_replica(old, new);

    fault(&old.server)?;
    set_node_timeout(survivors, 1500);
    eventually_within(secs(180), "the failover has finished", || {
        // This client keeps refreshing its map, which names the old primary until the last moment.
        drop(probe(&busy, &elsewhere));
        survivors.iter().all(|node| {
            first_shard(node).first() == Some(&new.server.port())
                && is_cluster_ready(&mut node.connection())
        })
    });
    set_node_timeout(survivors, NEVER_DOWN_MS);

    calls.insert(0, ("busy elsewhere", Box::new(move || probe(&busy, &tag))));
    let mut failures = Vec::new();
    for (kind, call) in calls {
        let (elapsed, result) = timed(call);
        // A request that is sent to the frozen primary costs a full timeout.
        if result.is_err() || elapsed >= IO_TIMEOUT {
            failures.push(format!("{kind}: {result:?} after {elapsed:?}"));
        }
    }
    assert!(failures.is_empty(), "{failures:#?}");
    Ok(())
}

/// A manual failover can finish while the old primary still counts as responsive.
#[test]
#[ignore = "long level"]
fn request_is_retried_if_its_primary_has_just_been_replaced() -> TestResult {
    let cluster = ClusterFixture::start(1, 1);
    set_node_timeout(&cluster.nodes, NEVER_DOWN_MS);
    let (old, new) = (&cluster.nodes[0], &cluster.nodes[1]);
    // The clients recognize their cluster by the nodes in its slot map, which omits a new replica.
    wait_for_replica(old, new);
    let clients = [(); 2].map(|()| cluster.builder().ttl(LONG_TTL).build().unwrap());
    let guard = clients[0].mutex("held").lock()?;
    wait_for_replica(old, new);
    // A node that has just started does not accept writes as a primary.
    eventually("the replica is old enough", || {
        let info: redis::InfoDict = new.query("INFO server");
        info.get::<u32>("uptime_in_seconds").unwrap() > 3
    });
    guard.lease().verify()?;
    probe(&clients[1], "job")?;

    old.server.kill()?;
    new.query::<()>("CLUSTER FAILOVER TAKEOVER");
    eventually("the cluster is up", || {
        is_cluster_ready(&mut new.connection())
    });
    assert!(new.exists("held"));
    assert_confirmed(&clients[0], || guard.unlock());
    assert!(!new.exists("held"));
    Ok(probe(&clients[1], "other")?)
}

#[test]
fn first_call_does_not_wait_for_a_frozen_seed() -> TestResult {
    let cluster = ClusterFixture::start(2, 0);
    set_node_timeout(&cluster.nodes, NEVER_DOWN_MS);
    for frozen in 0..2 {
        let name = cluster.name_on("job", 1 - frozen);
        cluster.nodes[frozen].server.pause()?;
        let client = client_with_long_timeouts(cluster.builder());
        join_thread(thread::spawn(move || {
            client.mutex(name).try_lock()?.unlock()
        }))?;
        cluster.nodes[frozen].server.resume()?;
    }
    Ok(())
}

#[test]
#[ignore = "long level"]
fn leader_that_only_renews_survives_the_replacement_of_every_node() -> TestResult {
    let cluster = ClusterFixture::start(1, 1);
    let (first, second) = (&cluster.nodes[0], &cluster.nodes[1]);
    wait_for_replica(first, second);
    let leader = seeded_with(&[first]).ttl(secs(12)).build()?;
    let guard = leader.mutex("leader").lock()?;
    wait_for_replica(first, second);
    first.server.kill()?;
    promote(second);

    // This node did not exist when the leader last sent anything but a renewal.
    let third =
        ProxiedServer::with_args(["--cluster-enabled", "yes", "--cluster-node-timeout", "1500"]);
    third.query::<()>(&format!("CLUSTER MEET 127.0.0.1 {}", second.server.port()));
    let replicate = format!("CLUSTER REPLICATE {}", cluster.id(1));
    eventually("the replica accepts its primary", || {
        try_query::<()>(&mut third.connection(), &replicate).is_ok()
    });
    wait_for_replica(second, &third);
    wait_for_renewals(&leader, 2);
    second.server.kill()?;
    promote(&third);

    wait_for_renewals(&leader, 1);
    Ok(guard.unlock()?)
}

#[test]
#[ignore = "long level"]
fn idle_client_ignores_another_cluster_at_the_address_of_a_dead_primary() -> TestResult {
    let cluster = ClusterFixture::start(1, 1);
    let (old, new) = (&cluster.nodes[0], &cluster.nodes[1]);
    let _guard = cluster
        .builder()
        .ttl(LONG_TTL)
        .build()?
        .mutex("job")
        .lock()?;
    wait_for_replica(old, new);
    let idle_client = |seeds: &[&ProxiedServer]| {
        let client = seeded_with(seeds).build().unwrap();
        assert_fails(probe(&client, "job"), ErrorKind::WouldBlock);
        client
    };
    let clients = [&[new][..], &[old, new], &[old]].map(idle_client);
    let [stranded, reseeded] = [new, old].map(|seed| idle_client(&[seed]));

    old.server.kill()?;
    promote(new);
    restart_as_stranger(old)?;
    for client in &clients {
        assert_fails(probe(client, "job"), ErrorKind::WouldBlock);
    }

    // Once the whole cluster is gone, only a majority of the seeds can introduce its successor.
    new.server.kill()?;
    assert_fails(probe(&clients[1], "job"), ErrorKind::Unavailable);
    let error = assert_fails(probe(&stranded, "job"), ErrorKind::Unavailable);
    assert_contains(format!("{:?}", error.nodes()), "another cluster");
    assert_eq!(old.query::<u32>("DBSIZE"), 0);
    Ok(probe(&reseeded, "job")?)
}

#[test]
#[ignore = "long level"]
fn idle_client_ignores_another_cluster_at_the_address_of_a_primary_without_replicas() -> TestResult
{
    let cluster = ClusterFixture::start(2, 0);
    let (dead, survivor) = (&cluster.nodes[0], &cluster.nodes[1]);
    let (client, name) = (cluster.builder().build()?, cluster.name_on("job", 0));
    probe(&client, &name)?;
    restart_as_stranger(dead)?;
    eventually("the cluster notices the stranger", || {
        survivor.query::<String>("CLUSTER NODES").contains("noaddr")
    });
    assert_fails(probe(&client, &name), ErrorKind::Unavailable);
    assert_eq!(dead.query::<u32>("DBSIZE"), 0);
    Ok(())
}

#[test]
#[ignore = "long level"]
fn seed_that_missed_a_failover_does_not_send_a_client_to_the_old_primary() -> TestResult {
    let cluster = ClusterFixture::start(1, 2);
    let [old, stale, new] = [0, 1, 2].map(|index| &cluster.nodes[index]);
    old.server.pause()?;
    stale.query::<()>(&format!("CLUSTER FORGET {}", cluster.id(2)));
    // Otherwise, Valkey 9 introduces itself again to a node that has stopped talking to it.
    new.query::<()>(&format!("CLUSTER FORGET {}", cluster.id(1)));
    promote(new);
    eventually("the seed notices that it is cut off", || {
        !is_cluster_ready(&mut stale.connection())
    });
    assert_eq!(first_shard(stale)[0], old.server.port());
    Ok(probe(&seeded_with(&[stale, new]).build()?, "job")?)
}

#[rstest]
#[case::rejected(loading_error())]
#[case::unanswered(Action::DropRequest)]
#[ignore = "long level"]
fn renewals_and_releases_do_not_depend_on_a_refresh(#[case] action: Action) -> TestResult {
    let cluster = ClusterFixture::start(1, 0);
    let client = cluster.builder().ttl(secs(6)).build()?;
    let guard = client.mutex("job").lock()?;
    let refreshes = cluster.nodes[0].proxy.always(named("CLUSTER"), action);
    wait_for_renewals(&client, 2);
    assert!(refreshes.hits() > 0);
    // The release needs a refresh too once the primary has been silent for a second.
    thread::sleep(ms(1100));
    guard.unlock()?;
    assert!(!cluster.nodes[0].exists("job"));
    Ok(())
}

#[test]
#[ignore = "long level"]
fn busy_threads_do_not_wait_for_the_refresh_of_another() {
    let cluster = ClusterFixture::start(1, 0);
    let proxy = &cluster.nodes[0].proxy;
    // After a long stall, the primary has been silent, and then every thread does have to wait.
    let has_progressed = repeat_if_stalled(ms(400), || {
        let client = client_with_long_timeouts(cluster.builder());
        client.ping().unwrap();
        let refresh = proxy.once(named("CLUSTER"), Action::DropRequest);
        let is_done = AtomicBool::new(false);
        let pings = cluster.nodes[0].watch(named("PING"));
        let has_progressed = thread::scope(|scope| {
            for _ in 0..2 {
                scope.spawn(|| {
                    while !is_done.load(Ordering::SeqCst) {
                        client.ping().unwrap();
                        thread::sleep(ms(20));
                    }
                });
            }
            let has_progressed =
                refresh.wait_hit(TIMEOUT) && pings.wait_hits(pings.hits() + 10, secs(10));
            is_done.store(true, Ordering::SeqCst);
            proxy.disconnect_all();
            has_progressed
        });
        pings.remove();
        has_progressed
    });
    assert!(has_progressed);
}

#[test]
#[ignore = "long level"]
fn process_without_threads_follows_a_failover() -> TestResult {
    let cluster = ClusterFixture::start(1, 1);
    let (old, new) = (&cluster.nodes[0], &cluster.nodes[1]);
    wait_for_replica(old, new);
    let child = Child::builder(renew_without_threads);
    let mut child = child.arg(old.server.url()).spawn();
    child.wait_for("locked", TIMEOUT);
    wait_for_replica(old, new);
    old.server.pause()?;
    promote(new);
    child.send_line("promoted");
    child.assert_success(2 * TIMEOUT);
    Ok(())
}

fn renew_without_threads() -> TestResult {
    let builder = Client::builder().cluster(child_args());
    let mutex = builder.io_timeout(secs(6)).build()?.mutex("job");
    let guard = mutex.with_options(fixed_lease(LONG_TTL)).lock()?;
    send_line("locked");
    recv_line();
    Ok(without_new_threads(|| {
        guard.lease().extend(LONG_TTL)?;
        guard.unlock()
    })?)
}
entry_point!(renew_without_threads);
