//! The caller's timeouts and hold limits apply on every path, whatever the server does.

use std::assert_matches;
use std::net::{Ipv4Addr, TcpStream};

use leasehold::Error;
use leasehold::ErrorKind::{Cancelled, TimedOut, Unavailable};
use leasehold::connection::ConnectionManager;

use crate::faults::util::*;

const SHORT_WAIT: Duration = ms(400);
const LONG_WAIT: Duration = secs(3);
/// Uses up most of [`LONG_WAIT`], so that restarting the timeout for the next step overruns it.
const SLOW_STEP: Duration = ms(2700);
/// How long `lock()` tolerates an outage if the TTL is shorter than this.
const OUTAGE_LIMIT: Duration = secs(5);

#[derive(Clone, Copy, Debug)]
enum Fault {
    Killed,
    Paused,
    Refused,
    BlackHole,
    NoReplyToCommand(&'static str),
    NoReplyToScript(&'static str),
}

impl Fault {
    fn inject(self, redis: &ProxiedServer) {
        match self {
            Self::Killed => redis.server.kill().unwrap(),
            Self::Paused => redis.server.pause().unwrap(),
            Self::Refused => {
                redis.proxy.partition();
            }
            Self::BlackHole => redis.proxy.black_hole(true),
            Self::NoReplyToCommand(name) => {
                redis.proxy.always(named(name), DropReply);
            }
            Self::NoReplyToScript(name) => {
                redis.proxy.always(|r| r.runs(name), DropReply);
            }
        }
    }
}

/// Asserts that `try_lock_for` fails neither before nor long after its timeout.
#[track_caller]
fn assert_fails_at_deadline(client: &Client, name: &str, timeout: Duration) -> Error {
    let (elapsed, result) = timed(|| client.mutex(name).try_lock_for(timeout));
    assert_in_time(elapsed, timeout, "try_lock_for");
    let error = result.unwrap_err();
    assert_matches!(error.kind(), TimedOut | Unavailable, "{error:?}");
    error
}

/// Injects `fault` once the client is queued, and returns the error that ends its wait.
fn time_out_after(fault: Fault, redis: &ProxiedServer, client: Client) -> Error {
    let waiter = spawn_timed(move || assert_fails_at_deadline(&client, "job", LONG_WAIT));
    eventually("the waiter is queued", || queue_len(redis) > 0);
    fault.inject(redis);
    join_thread(waiter)
}

#[track_caller]
fn assert_single_deadline(builder: ClientBuilder) {
    let error = assert_fails_at_deadline(&client_with_long_timeouts(builder), "job", LONG_WAIT);
    assert_eq!(error.kind(), Unavailable, "{error}");
}

fn unresponsive_nodes(server: &Server) -> [Proxy; 4] {
    let nodes = [server; 4].map(Proxy::to);
    nodes.iter().for_each(|node| node.black_hole(true));
    nodes
}

/// See <https://github.com/redisson/redisson/issues/543>.
#[rstest]
#[case::killed(Fault::Killed)]
#[ignore = "long level"]
#[case::paused(Fault::Paused)]
#[ignore = "long level"]
#[case::refused(Fault::Refused)]
#[ignore = "long level"]
#[case::black_hole(Fault::BlackHole)]
#[ignore = "long level"]
#[case::stalled_subscribe(Fault::NoReplyToCommand("SUBSCRIBE"))]
#[ignore = "long level"]
#[case::stalled_acquire(Fault::NoReplyToScript("acquire"))]
#[ignore = "long level"]
#[case::stalled_dequeue(Fault::NoReplyToScript("rollback"))]
fn timeout_holds_despite_a_fault(#[case] fault: Fault, #[values(false, true)] mid_wait: bool) {
    let redis = ProxiedServer::start();
    let _holder = hold_job(&redis);
    let client = client_with_long_timeouts(redis.builder());
    if mid_wait {
        time_out_after(fault, &redis, client);
    } else {
        fault.inject(&redis);
        assert_fails_at_deadline(&client, "job", SHORT_WAIT);
    }
}

#[rstest]
fn timeout_holds_for_threads_that_share_a_connection(
    #[values(Fault::Paused, Fault::BlackHole, Fault::Refused)] fault: Fault,
) -> TestResult {
    let redis = ProxiedServer::start();
    let client = client_with_long_timeouts(redis.builder().pool_size(1));
    client.ping()?;
    fault.inject(&redis);
    for_each(["a", "a", "b"], |name| {
        assert_fails_at_deadline(&client, name, SHORT_WAIT);
    });
    redis.server.resume()?;
    redis.proxy.black_hole(false);
    redis.proxy.refuse(false);
    assert!(client.flush(TIMEOUT));
    assert!(!redis.exists("a") && !redis.exists("b"));
    assert_eq!(entries(&client), 0);
    Ok(())
}

#[rstest]
#[case::killed(Fault::Killed)]
#[ignore = "long level"]
#[case::paused(Fault::Paused)]
fn timeout_reports_an_outage_that_began_mid_wait(#[case] fault: Fault) -> TestResult {
    let redis = ProxiedServer::start();
    let _holder = hold_job(&redis);
    let client = redis.builder().io_timeout(ms(300)).build()?;
    let error = time_out_after(fault, &redis, client);
    assert_eq!((error.kind(), error.name()), (Unavailable, Some("job")));
    assert!(
        error.to_string().contains(&redis.proxy.port().to_string()),
        "{error:?}"
    );
    Ok(())
}

#[test]
fn timeout_does_not_hide_the_first_error_of_an_outage() {
    let redis = ProxiedServer::start();
    redis.proxy.once(is_acquire, loading_error());
    redis.proxy.always(is_acquire, DropRequest);
    let client = client_with_long_timeouts(redis.builder());
    let error = assert_fails_at_deadline(&client, "job", LONG_WAIT);
    assert!(error.to_string().contains("LOADING"), "{error}");
}

#[test]
fn unanswered_dequeue_is_not_an_outage() {
    let redis = ProxiedServer::start();
    set_foreign_lock(&mut redis.connection(), "job", LONG_TTL);
    let client = client_with_long_timeouts(redis.builder());
    let dequeue = redis.proxy.always(is_rollback, DropReply);
    assert_eq!(
        assert_fails_at_deadline(&client, "job", LONG_WAIT).kind(),
        TimedOut
    );
    assert!(dequeue.wait_hit(TIMEOUT));
}

#[test]
fn request_cut_short_after_a_local_wait_is_an_outage() -> TestResult {
    let redis = ProxiedServer::start();
    let client = client_with_long_timeouts(redis.builder());
    // A fixed lease is never handed off, so the waiter has to contact the server.
    let guard = client
        .mutex("job")
        .with_options(fixed_lease(LONG_TTL))
        .lock()?;
    let acquire = redis.proxy.always(is_acquire, DropRequest);
    let clone = client.clone();
    let waiter = spawn_timed(move || assert_fails_at_deadline(&clone, "job", LONG_WAIT));
    eventually("the waiter is queued", || queued(&client) == 1);
    guard.unlock()?;
    assert!(acquire.wait_hit(TIMEOUT));
    assert_eq!(join_thread(waiter).kind(), Unavailable);
    Ok(())
}

#[test]
fn deadline_covers_connecting() -> TestResult {
    // A full backlog drops handshakes, like a host that is powered off.
    let server = Server::start_with(["--tcp-backlog", "1"])?;
    server.pause()?;
    let address = (Ipv4Addr::LOCALHOST, server.port()).into();
    let dial = |_| TcpStream::connect_timeout(&address, ms(200)).ok();
    let backlog: Vec<_> = (0..100).map_while(dial).collect();
    assert!(backlog.len() < 100, "the backlog is not full");
    assert_single_deadline(Client::builder().url(server.url()));
    Ok(())
}

#[test]
fn deadline_covers_authentication() {
    let redis = ProxiedServer::start();
    redis.query::<()>("CONFIG SET requirepass secret");
    redis.proxy.always(named("AUTH"), DelayReply(SLOW_STEP));
    redis.proxy.always(is_acquire, DropRequest);
    assert_single_deadline(redis.builder_as("", "secret"));
}

#[test]
#[ignore = "long level"]
fn deadline_covers_pool_checkout() -> TestResult {
    let redis = ProxiedServer::start();
    let manager = ConnectionManager::open(redis.proxy.url())?;
    let pool = r2d2::Pool::builder().max_size(1).build(manager)?;
    redis.proxy.always(is_acquire, DropRequest);
    let connection = pool.get()?;
    let waiter = thread::spawn(|| assert_single_deadline(Client::builder().pool(pool)));
    thread::sleep(SLOW_STEP);
    drop(connection);
    join_thread(waiter);
    Ok(())
}

#[test]
#[ignore = "long level"]
fn deadline_covers_sentinel_discovery() {
    let redis = ProxiedServer::start();
    let sentinel = start_sentinel(redis.proxy.port(), 1, 60_000);
    let proxy = Proxy::to(&sentinel);
    proxy.once(named("SENTINEL"), DelayReply(SLOW_STEP));
    redis.proxy.always(is_acquire, DropRequest);
    assert_single_deadline(Client::builder().sentinel(SERVICE_NAME, [proxy.url()]));
    let nodes = unresponsive_nodes(&sentinel);
    assert_single_deadline(Client::builder().sentinel(SERVICE_NAME, nodes.iter().map(Proxy::url)));
}

#[test]
#[ignore = "long level"]
fn deadline_covers_slot_refresh() {
    let cluster = ClusterFixture::start(1, 0);
    let node = &cluster.nodes[0];
    node.proxy.once(named("CLUSTER"), DelayReply(SLOW_STEP));
    node.proxy.always(is_acquire, DropRequest);
    assert_single_deadline(cluster.builder());
    let nodes = unresponsive_nodes(&node.server);
    assert_single_deadline(Client::builder().cluster(nodes.iter().map(Proxy::url)));
}

#[test]
#[ignore = "long level"]
fn zero_timeout_makes_one_full_attempt() -> TestResult {
    let redis = ProxiedServer::start();
    redis.proxy.always(any_request, DelayReply(ms(150)));
    let client = client_with_long_timeouts(redis.builder());
    for kind in LockType::ALL {
        let lock = kind.of(&client, &format!("{kind:?}"));
        lock.try_lock_for(Duration::ZERO)?.unlock()?;
    }
    let (mutex, multi) = (client.mutex("job"), client.multi_mutex(["a", "b", "job"]));
    mutex.try_lock_until(Instant::now() - secs(1))?.unlock()?;
    multi.try_lock_for(Duration::ZERO)?.unlock()?;

    let _holder = hold_job(&redis);
    redis.proxy.reset_counts();
    assert_err(mutex.try_lock_for(Duration::ZERO), TimedOut);
    assert_eq!(redis.proxy.count(is_acquire), 1);
    assert_err(multi.try_lock_for(Duration::ZERO), TimedOut);
    Ok(())
}

#[test]
fn failed_acquires_are_retried_with_backoff() {
    let redis = ProxiedServer::start();
    let attempts = redis.proxy.always(is_acquire, loading_error());
    assert_single_deadline(redis.builder());
    assert!((2..=20).contains(&attempts.hits()), "{}", attempts.hits());
}

#[test]
#[ignore = "long level"]
fn only_an_explicit_timeout_outlasts_the_outage_limit() -> TestResult {
    let redis = ProxiedServer::start();
    let client = redis.client_with_ttl(secs(3));
    redis.proxy.refuse(true);
    let (mutex, multi) = (client.mutex("a"), client.multi_mutex(["b", "c"]));
    let mutex = thread::spawn(move || mutex.try_lock_for(secs(60)).map(drop));
    let multi = thread::spawn(move || multi.try_lock_for(secs(60)).map(drop));
    // The limit is checked at each retry, and retries are up to a second apart.
    let lock = || timed(|| client.mutex("job").lock());
    let (elapsed, result) = roughly_within(OUTAGE_LIMIT + secs(1), lock);
    assert!(elapsed >= OUTAGE_LIMIT, "{elapsed:?}");
    assert_err(result, Unavailable);

    // A new call starts a new limit.
    let mutex_again = client.mutex("job");
    let fresh = thread::spawn(move || mutex_again.lock().map(drop));
    thread::sleep(secs(2));
    redis.proxy.refuse(false);
    Ok([mutex, multi, fresh]
        .into_iter()
        .try_for_each(join_thread)?)
}

#[test]
#[ignore = "long level"]
fn locally_queued_threads_reach_the_outage_limit_together() -> TestResult {
    let redis = ProxiedServer::start();
    let builder = redis.builder().local_handoff(Duration::ZERO);
    let client = builder.ttl(secs(1)).build()?;
    let guard = client.mutex("job").with_ttl(LONG_TTL).lock()?;
    let waiters = [&client; 10].map(spawn_waiter);
    eventually("all threads are queued", || queued(&client) == 10);
    redis.server.kill()?;
    guard.unlock()?;
    for result in roughly_within(OUTAGE_LIMIT + secs(2), || waiters.map(join_thread)) {
        assert_err(result, Unavailable);
    }
    Ok(())
}

#[test]
#[ignore = "long level"]
fn promotion_does_not_restart_the_outage_limit() {
    let redis = ProxiedServer::start();
    let client = redis.client_with_ttl(secs(1));
    let outage = redis.proxy.always(is_acquire, loading_error());
    let mutex = client.mutex("job");
    let head = thread::spawn(move || mutex.try_lock_for(secs(4)).map(drop));
    assert!(outage.wait_hit(TIMEOUT));
    let result = roughly_within(OUTAGE_LIMIT + secs(1), || client.mutex("job").lock());
    assert_err(result, Unavailable);
    assert_err(join_thread(head), Unavailable);
}

#[rstest]
#[ignore = "long level"]
#[case::outage_limit(Wait::default(), OUTAGE_LIMIT + secs(1))]
#[case::timeout(Wait::for_duration(SHORT_WAIT), SHORT_WAIT)]
fn locally_queued_thread_keeps_its_own_limit(#[case] wait: Wait, #[case] limit: Duration) {
    let redis = ProxiedServer::start();
    let client = redis.client_with_ttl(secs(1));
    let outage = redis.proxy.always(is_acquire, DisconnectBeforeRequest);
    let token = CancellationToken::new();
    let (mutex, forever) = (client.mutex("job"), Wait::forever().cancelled_by(&token));
    let head = thread::spawn(move || mutex.lock_with(forever).map(drop));
    assert!(outage.wait_hits(4, TIMEOUT));
    // Spawning can take a second in a busy process, so the thread measures its own call.
    let mutex = client.mutex("job");
    let queued = spawn_timed(move || roughly_within(limit, || mutex.lock_with(wait).map(drop)));
    assert_err(join_thread(queued), Unavailable);
    token.cancel();
    assert_err(join_thread(head), Cancelled);
}

#[test]
fn cancellation_ends_a_wait_on_an_unresponsive_server() -> TestResult {
    let redis = ProxiedServer::start();
    let _holder = hold_job(&redis);
    let token = CancellationToken::new();
    let waiter = spawn_waiter(&redis.builder().cancelled_by(&token).build()?);
    eventually("the waiter is queued", || queue_len(&redis) == 1);
    redis.proxy.black_hole(true);
    token.cancel();
    // A request in flight may use its I/O timeout, and the dequeue another half second.
    assert_err(roughly_within(ms(2500), || join_thread(waiter)), Cancelled);
    redis.proxy.black_hole(false);
    eventually("the waiter is dequeued", || queue_len(&redis) == 0);
    Ok(())
}

#[rstest]
#[case::max_hold(max_hold(secs(8)))]
#[case::fixed_lease(fixed_lease(secs(8)))]
#[ignore = "long level"]
fn downgrade_keeps_the_hold_limit(#[case] limit: LockOptions) -> TestResult {
    let redis = ProxiedServer::start();
    let lock = redis
        .client_with_ttl(secs(6))
        .rw_lock("job")
        .with_options(limit);
    let writer = lock.write()?;
    thread::sleep(secs(4));
    let reader = writer.downgrade()?;
    reader.check()?;
    roughly_within(secs(4), || {
        wait_until_ended(reader.lease());
        eventually("the lease expires", || !lock.is_locked().unwrap());
    });
    Ok(())
}
