//! How many replicas a client waits for, when the servers' lists are missing or misleading.

use std::collections::HashMap;

use rstest::rstest;
use test_support::prelude::*;

use super::fixtures::proxied_primary::ProxiedPrimary;
use super::fixtures::shard::Discovery::{Cluster, OneAddress, Sentinel};
use super::fixtures::shard::{Shard, is_wait};

#[rstest]
fn either_list_of_replicas_is_enough(#[values(false, true)] only_announced: bool) -> TestResult {
    let servers = ProxiedPrimary::start();
    if only_announced {
        let denial = reply_with("-NOPERM this user has no permissions to run the 'info' command");
        servers.proxy.always(named("INFO"), denial);
    } else {
        servers.forbid_listing_replicas();
    }
    let _guard = servers.client().mutex("job").lock()?;
    assert_eq!(servers.waits(), 1);
    Ok(())
}

/// Returns the most replicas that any `WAIT` has asked for.
fn most_wanted(shard: &Shard) -> u32 {
    let requests = shard.primary.proxy.commands();
    let waits = requests.iter().filter(|request| is_wait(request));
    let wanted = waits.map(|wait| str::from_utf8(&wait.args[1]).unwrap().parse().unwrap());
    wanted.max().unwrap_or(0)
}

fn wanted_by_a_new_client(shard: &Shard) -> TestResult<u32> {
    shard.primary.proxy.reset_counts();
    let _guard = shard.builder().build()?.mutex("job").try_lock()?;
    Ok(most_wanted(shard))
}

#[test]
#[ignore = "long level"]
fn replica_with_two_addresses_counts_once() -> TestResult {
    let shard = Shard::start(Sentinel);
    let replica = shard.successor();
    let alias = Forwarder::to(&replica.server);
    let announce = format!("CONFIG SET replica-announce-port {}", alias.port());
    replica.query::<()>(&announce);
    // A replica of Valkey has no link to cut until it has loaded its snapshot.
    eventually("the link is cut", || {
        replica.query::<u32>("CLIENT KILL TYPE master") == 1
    });
    eventually_within(STOCK_TIMEOUT, "the sentinel knows both addresses", || {
        let command = format!("SENTINEL REPLICAS {SERVICE_NAME}");
        let listed: Vec<HashMap<String, String>> = shard.sentinel().query(&command);
        listed.iter().filter(|it| !it["runid"].is_empty()).count() == 2
    });
    assert_eq!(wanted_by_a_new_client(&shard)?, 1);
    Ok(())
}

#[test]
#[ignore = "long level"]
fn ghost_does_not_count() -> TestResult {
    let shard = Shard::with_replicas(Cluster, 2);
    eventually("the slot map has both replicas", || {
        let shards: Vec<Vec<redis::Value>> = shard.primary.query("CLUSTER SLOTS");
        shards[0].len() == 5
    });
    shard.replicas[1].query::<()>("CLUSTER RESET HARD");
    eventually("the primary has lost the address", || {
        let nodes: String = shard.primary.query("CLUSTER NODES");
        nodes.contains("noaddr")
    });
    assert_eq!(wanted_by_a_new_client(&shard)?, 1);
    Ok(())
}

#[test]
#[ignore = "long level"]
fn connected_replica_that_has_long_been_silent_does_not_count() -> TestResult {
    let shard = Shard::with_replicas(OneAddress, 2);
    shard.replicas[1].server.pause()?;
    eventually("the primary reports the silence", || {
        let info: String = shard.primary.query("INFO replication");
        let fields = info.lines().flat_map(|line| line.split(','));
        let lags = fields.filter_map(|field| field.strip_prefix("lag="));
        lags.map(|lag| lag.parse().unwrap()).max() >= Some(3_u32)
    });
    assert_eq!(wanted_by_a_new_client(&shard)?, 1);
    Ok(())
}

/// The primary lists only a replica that the sentinels omit, and they list only the promoted one.
/// Just the leader flags it, and that sentinel is the last to answer.
#[test]
#[ignore = "long level"]
fn promoted_replica_counts_in_addition_to_the_connected_ones() {
    let shard = Shard::start(Sentinel);
    let sentinels = [(); 3].map(|()| Proxy::to(shard.sentinel()));
    for (sentinel, flags) in sentinels.iter().zip(["slave", "slave", "slave,promoted"]) {
        let list = format!("*1\r\n*6\r\n+ip\r\n+127.0.0.1\r\n+port\r\n+1\r\n+flags\r\n+{flags}");
        sentinel.always(|it| it.contains("REPLICAS"), reply_with(&list));
    }
    sentinels[2].set_latency(ms(20));
    let error = repeat_if_stalled(ms(50), || {
        let token = CancellationToken::new();
        let builder = Client::builder().sentinel(SERVICE_NAME, sentinels.iter().map(Proxy::url));
        let builder = shard.through_proxies(builder).cancelled_by(&token);
        let mutex = client_with_long_timeouts(builder).mutex(uuid::Uuid::new_v4().to_string());
        shard.primary.proxy.reset_counts();
        let call = thread::spawn(move || mutex.lock().map(drop));
        eventually("the call waits", || most_wanted(&shard) > 0);
        token.cancel();
        // The flag stays, so this is the only way for a held call to end.
        error_kind(join_thread(call))
    });
    assert_eq!(error, Some(ErrorKind::Cancelled));
}
