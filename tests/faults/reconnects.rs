//! A client does not keep opening connections that will probably fail.
//!
//! The limits depend on the elapsed time, so a slow machine only makes them easier to meet.

use leasehold::connection::ConnectionManager;

use crate::faults::util::*;

const MAX_CLIENTS: &str = "-ERR max number of clients reached";

#[rstest]
#[case::acl(reply_with("-NOPERM No permissions to access a channel"))]
#[ignore = "long level"]
#[case::max_clients(reply_with(MAX_CLIENTS))]
#[ignore = "long level"]
#[case::proxy_without_pubsub(DisconnectBeforeRequest)]
fn refused_subscription_is_retried_with_backoff(#[case] refusal: Action) -> TestResult {
    let redis = ProxiedServer::start();
    let holder = hold_job(&redis);
    let refused = redis.proxy.always(named("SUBSCRIBE"), refusal);
    let start = Instant::now();
    let waiter = spawn_waiter(&client_with_long_timeouts(redis.builder()));
    assert!(refused.wait_hits(3, TIMEOUT));
    assert!(start.elapsed() >= secs(1 + 2), "{:?}", start.elapsed());

    refused.remove();
    let channels = || redis.query::<Vec<String>>("PUBSUB CHANNELS");
    eventually("the client subscribes", || !channels().is_empty());
    holder.unlock()?;
    Ok(join_thread(waiter)?)
}

#[test]
fn release_is_retried_once_a_second_at_the_connection_limit() -> TestResult {
    let redis = ProxiedServer::start();
    let guard = redis.client_with_ttl(LONG_TTL).mutex("job").lock()?;
    let refused = redis.proxy.always(any_request, reply_with(MAX_CLIENTS));
    let start = Instant::now();
    guard.unlock()?;
    // Each attempt tries two connections, so these are `unlock` and three in the background.
    assert!(refused.wait_hits(8, TIMEOUT));
    assert!(start.elapsed() >= secs(1), "{:?}", start.elapsed());
    refused.remove();
    wait_until_free(&redis, "job");
    Ok(())
}

#[test]
fn deferred_release_outlasts_a_demand_for_a_password() -> TestResult {
    let redis = ProxiedServer::start();
    let guard = redis.client_with_ttl(LONG_TTL).mutex("job").lock()?;
    let outage = redis.proxy.always(any_request, DisconnectBeforeRequest);
    guard.unlock()?;
    let mut admin = redis.connection();
    query::<()>(&mut admin, "CONFIG SET requirepass secret");
    redis.proxy.disconnect_all();
    outage.remove();
    redis.proxy.reset_counts();
    eventually("three attempts fail", || {
        redis.proxy.connections_total() >= 6
    });
    assert!(exists(&mut admin, "job"));
    query::<()>(&mut admin, "ACL SETUSER default nopass");
    eventually("the lock is released", || !exists(&mut admin, "job"));
    Ok(())
}

/// By default, r2d2 validates a connection at checkout, and replaces it until one passes.
#[test]
fn custom_pool_connects_once_with_a_wrong_password() -> TestResult {
    let redis = ProxiedServer::start();
    let url = redis.proxy.url().replace("://", "://nobody:wrong@");
    let pool = r2d2::Pool::new(ConnectionManager::open(&url)?)?;
    let client = client_with_long_timeouts(Client::builder().pool(pool));
    assert_err(client.ping(), ErrorKind::AccessDenied);
    assert_eq!(redis.proxy.connections_total(), 1);
    Ok(())
}

#[rstest]
#[case::password("-NOAUTH Authentication required.")]
#[case::max_clients(MAX_CLIENTS)]
#[ignore = "long level"]
fn redlock_node_that_refuses_the_client_is_not_dialed_for_every_lock(
    #[case] refusal: &str,
    // Requests pile up for a distant node, so that some are discarded instead of being resent.
    #[values(ms(0), ms(10))] round_trip: Duration,
) -> TestResult {
    let redlock = RedlockFixture::start(3);
    let node = &redlock.nodes[2];
    node.proxy.set_latency(round_trip);
    node.proxy.reset_counts();
    let refused = node.proxy.always(any_request, reply_with(refusal));
    let client = client_with_long_timeouts(redlock.builder().max_ttl(secs(60)));
    let cycle = || client.mutex("job").try_lock()?.unlock();
    let start = Instant::now();
    // The client tries the node again after a second, and no longer waits for its replies by then.
    while start.elapsed() < ms(1900) {
        cycle()?;
    }
    // Up to three batches are under way before a refusal is known, and each is sent twice.
    let (dials, elapsed) = (node.proxy.connections_total(), start.elapsed());
    let limit = 6 * (1 + elapsed.as_secs() as usize);
    assert!(dials <= limit, "{dials} in {elapsed:?}");

    refused.remove();
    let granted = node.watch(any_request);
    eventually("the node is used again", || {
        cycle().unwrap();
        granted.hits() > 0
    });
    Ok(())
}
