//! The caller's timeouts and hold limits apply on every path.

use std::thread;
use std::time::{Duration, Instant};

use leasehold::{CancellationToken, Client, ClientBuilder, ErrorKind, RwLock, Wait};
use test_support::prelude::*;

fn with_latency() -> ProxiedServer {
    let scene = ProxiedServer::start();
    scene
        .proxy
        .rule(|_| true, Action::DelayReply(ms(150)), Times::Always);
    scene
}

#[test]
fn zero_timeout_makes_one_full_attempt() {
    let scene = with_latency();
    let (client, zero) = (scene.client(), Duration::ZERO);
    drop(client.mutex("a").try_lock_for(zero).unwrap());
    drop(
        client
            .fair_mutex("b")
            .try_lock_until(Instant::now() - secs(1))
            .unwrap(),
    );
    drop(client.rw_lock("c").try_write_for(zero).unwrap());
    drop(client.semaphore("d", 1).try_acquire_for(zero).unwrap());
    assert!(client.once("e").try_begin_for(zero).unwrap().is_some());

    let _busy = scene.direct_client().mutex("busy").lock().unwrap();
    scene.proxy.reset_counts();
    let error = on_other_thread(|| client.mutex("busy").try_lock_for(zero).unwrap_err());
    assert_eq!(error.kind(), ErrorKind::TimedOut);
    assert_eq!(scene.proxy.count(is_acquire), 1);
}

#[test]
fn zero_timeout_attempts_every_lock_of_a_multi_mutex() {
    let scene = with_latency();
    let all = scene.client().multi_mutex(["a", "b", "c"]);
    all.try_lock_for(Duration::ZERO).unwrap().unlock().unwrap();
    let _busy = scene.direct_client().mutex("c").lock().unwrap();
    let error = on_other_thread(|| all.try_lock_for(Duration::ZERO).unwrap_err());
    assert_eq!(error.kind(), ErrorKind::TimedOut);
}

#[test]
fn explicit_timeout_rides_out_an_outage() {
    let scene = ProxiedServer::start();
    let client = scene.client_with_ttl(secs(1));
    scene.proxy.refuse(true);
    thread::scope(|scope| {
        let one = scope.spawn(|| client.mutex("a").try_lock_for(secs(60)).map(drop));
        let both = scope.spawn(|| {
            client
                .multi_mutex(["b", "c"])
                .try_lock_for(secs(60))
                .map(drop)
        });
        // Outlast the outage limit of a plain `lock()` by more than one retry interval.
        assert_eq!(
            client.mutex("d").lock().unwrap_err().kind(),
            ErrorKind::Unavailable
        );
        thread::sleep(secs(2));
        scene.proxy.refuse(false);
        one.join().unwrap().unwrap();
        both.join().unwrap().unwrap();
    });
}

/// Asserts that a 3 s timeout is not granted to each step separately.
#[track_caller]
fn assert_single_deadline(builder: ClientBuilder) {
    let mutex = client_with_long_timeouts(builder).mutex("job");
    let (elapsed, result) = timed(|| mutex.try_lock_for(secs(3)));
    assert!(elapsed < secs(5), "{elapsed:?}");
    assert_eq!(result.unwrap_err().kind(), ErrorKind::Unavailable);
}

#[test]
fn deadline_covers_authentication_and_the_request() {
    let scene = ProxiedServer::start();
    scene.query::<()>("CONFIG SET requirepass secret");
    scene.proxy.rule(
        |c| c.name() == "AUTH",
        Action::DelayReply(ms(2700)),
        Times::Always,
    );
    scene
        .proxy
        .rule(is_acquire, Action::DropRequest, Times::Always);
    assert_single_deadline(Client::builder().url(&scene.proxy.url().replace("//", "//:secret@")));
}

#[test]
fn deadline_covers_pool_checkout_and_the_request() {
    let scene = ProxiedServer::start();
    let manager = leasehold::ConnectionManager::open(&scene.proxy.url()).unwrap();
    let pool = r2d2::Pool::builder().max_size(1).build(manager).unwrap();
    let mutex = client_with_long_timeouts(Client::builder().pool(pool.clone())).mutex("job");
    scene
        .proxy
        .rule(is_acquire, Action::DropRequest, Times::Always);
    let connection = pool.get().unwrap();
    let waiter = thread::spawn(move || timed(|| mutex.try_lock_for(secs(3)).unwrap_err()));
    thread::sleep(ms(2700));
    drop(connection);
    let (elapsed, error) = waiter.join().unwrap();
    assert!(elapsed < secs(5), "{elapsed:?}: {error}");
}

fn unresponsive_nodes(scene: &ProxiedServer) -> [Proxy; 4] {
    [(); 4].map(|()| {
        let proxy = Proxy::start(format!("127.0.0.1:{}", scene.server.port()));
        proxy.black_hole(true);
        proxy
    })
}

#[test]
fn deadline_covers_sentinel_discovery() {
    let scene = ProxiedServer::start();
    let port = scene.proxy.port();
    let sentinel = start_sentinel(port, 1, 60_000);
    let slow = Proxy::start(format!("127.0.0.1:{}", sentinel.port()));
    slow.rule(
        |c| c.name() == "SENTINEL",
        Action::DelayReply(ms(2700)),
        Times::Once,
    );
    scene
        .proxy
        .rule(is_acquire, Action::DropRequest, Times::Always);
    assert_single_deadline(Client::builder().sentinel("mymaster", [slow.url()]));
    let nodes = unresponsive_nodes(&scene);
    assert_single_deadline(Client::builder().sentinel("mymaster", nodes.iter().map(Proxy::url)));
}

#[test]
fn deadline_covers_slot_refresh() {
    let cluster = ClusterFixture::start(1, 0);
    let proxy = &cluster.nodes[0].proxy;
    proxy.rule(
        |c| c.name() == "CLUSTER",
        Action::DelayReply(ms(2700)),
        Times::Once,
    );
    proxy.rule(is_acquire, Action::DropRequest, Times::Always);
    assert_single_deadline(cluster.builder());
    let nodes = unresponsive_nodes(&cluster.nodes[0]);
    assert_single_deadline(Client::builder().cluster(nodes.iter().map(Proxy::url)));
}

/// Downgrades 2 s into a hold that is limited to 4 s.
fn assert_downgrade_keeps_the_limit(lock: RwLock) {
    let writer = lock.write().unwrap();
    let start = Instant::now();
    thread::sleep(secs(2));
    let reader = writer.downgrade().unwrap();
    reader.check().unwrap();
    thread::sleep(secs(5).saturating_sub(start.elapsed()));
    assert!(!reader.is_held());
    assert!(!lock.is_locked().unwrap());
}

#[test]
fn downgrade_keeps_max_hold() {
    let scene = ProxiedServer::start();
    assert_downgrade_keeps_the_limit(
        scene
            .client_with_ttl(secs(3))
            .rw_lock("job")
            .with_max_hold(secs(4)),
    );
}

#[test]
fn downgrade_keeps_the_end_of_a_fixed_lease() {
    let scene = ProxiedServer::start();
    assert_downgrade_keeps_the_limit(scene.client().rw_lock("job").with_fixed_lease(secs(4)));
}

/// Returns how `wait` ends when it is queued locally behind a thread that rides out an outage.
fn queued_during_an_outage(wait: Wait) -> ErrorKind {
    let scene = ProxiedServer::start();
    let mutex = scene.client_with_ttl(secs(1)).mutex("job");
    let outage = scene
        .proxy
        .rule(is_acquire, Action::DisconnectBeforeRequest, Times::Always);
    let canceller = CancellationToken::new();
    let lock = |wait: Wait| {
        mutex
            .lock_with(wait.cancelled_by(&canceller))
            .unwrap_err()
            .kind()
    };
    let (sender, receiver) = crossbeam_channel::bounded(1);
    thread::scope(|scope| {
        scope.spawn(|| lock(Wait::forever().through_outages()));
        eventually("the first thread retries", || outage.hits() > 3);
        scope.spawn(|| sender.send(lock(wait)));
        let kind = receiver.recv_timeout(secs(15));
        canceller.cancel();
        kind.expect("the wait ends")
    })
}

#[test]
fn locally_queued_lock_keeps_its_outage_limit() {
    assert_eq!(
        queued_during_an_outage(Wait::forever()),
        ErrorKind::Unavailable
    );
}

#[test]
fn locally_queued_timeout_reports_the_outage() {
    assert_eq!(
        queued_during_an_outage(Wait::for_duration(ms(500))),
        ErrorKind::Unavailable
    );
}
