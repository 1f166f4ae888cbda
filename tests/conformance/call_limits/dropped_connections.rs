//! With the default settings, acquires and releases keep the limits in the guide although every
//! attempt to connect takes the whole connect timeout.

use super::{WAIT, cancel_soon};
use crate::conformance::fixture::*;

/// Returns a builder whose clients reach the server that stores the locks through `host`.
fn builder_through(host: &Host, servers: &impl Topology) -> ClientBuilder {
    let ip = host.ip();
    let url = format!("redis://{ip}:{}/", servers.proxy().port());
    let spec = servers.spec().replace(&servers.proxy().url(), &url);
    let builder = builder_from_spec(&spec);
    if spec.starts_with("sentinel") || spec.starts_with("cluster") {
        builder.address_mapping(move |_, port| (ip.clone(), port))
    } else {
        builder
    }
}

#[rstest]
#[case::standalone(Standalone::start())]
#[case::sentinel(Sentinel::start())]
#[case::cluster(Cluster::start())]
#[case::redlock(Redlock::start())]
#[ignore = "long level"]
fn calls_keep_their_default_limits<T: Topology>(#[case] servers: T) -> TestResult {
    let host = Host::start(servers.proxy().port());
    let client = builder_through(&host, &servers).build()?;
    let guard = client.mutex("held").lock()?;
    let last_guard = client.mutex("last").lock()?;
    host.drop_new_connections();
    servers.proxy().disconnect_all();

    let waiting = client.mutex("other");
    let waiter =
        thread::spawn(move || within(T::DEFAULT_TTL + secs(10), || waiting.lock().map(drop)));
    within(secs(4), || guard.unlock())?;
    within(secs(4 + 2), || last_guard.unlock())?;
    assert!(servers.node().exists("held"));

    let mutex = client.mutex("job");
    assert_err(within(ms(4500), || mutex.try_lock()), T::OUTAGE_ERROR);
    assert_err(within(ms(4500), || mutex.inspect()), T::OUTAGE_ERROR);
    let timed_wait = within(WAIT + secs(1), || mutex.try_lock_for(WAIT));
    assert_err(timed_wait, T::OUTAGE_ERROR);

    let token = CancellationToken::new();
    let wait = Wait::forever().cancelled_by(&token);
    cancel_soon(&token);
    assert_err(within(WAIT + secs(5), || mutex.lock_with(wait)), Cancelled);

    assert_err(join_thread(waiter), T::OUTAGE_ERROR);
    Ok(())
}
