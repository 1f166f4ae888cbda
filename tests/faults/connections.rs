//! Connections that are closed while idle, break during a request, or deliver no replies.

use std::marker::PhantomData;

use leasehold::ErrorKind::{Indeterminate, Lost};
use rstest_reuse::{apply, template};

use crate::faults::util::*;

/// Connections are validated after one second of idle time.
const IDLE: Duration = ms(1100);

#[template]
#[rstest]
#[case::standalone(PhantomData::<Standalone>)]
#[ignore = "long level"]
#[case::sentinel(PhantomData::<Sentinel>)]
#[ignore = "long level"]
#[case::cluster(PhantomData::<Cluster>)]
#[ignore = "long level"]
#[case::redlock(PhantomData::<Redlock>)]
fn topologies<T: Topology>(#[case] _topology: PhantomData<T>) {}

fn proxied_lock(servers: &impl Topology, kind: LockType) -> AnyLock {
    kind.of(&client_with_long_timeouts(servers.builder()), "job")
}

/// Returns a lock whose requests time out well within the test.
fn impatient_lock(servers: &impl Topology, kind: LockType) -> AnyLock {
    kind.of(&servers.builder().ttl(secs(60)).build().unwrap(), "job")
}

fn script(kind: LockType, name: &'static str) -> impl Fn(&Request) -> bool {
    move |request| kind.matches_script(name, "job", request)
}

#[apply(topologies)]
fn unlock_on_a_stale_connection_reports_the_loss<T: Topology>(#[case] _topology: PhantomData<T>) {
    for_each_script_set::<T>(|servers, kind| {
        let guard = proxied_lock(servers, kind).lock().unwrap();
        servers.proxy().disconnect_all();
        let rival = kind.conflicting().of(&servers.direct_client(), "job");
        assert!(rival.force_unlock().unwrap());
        let next = rival.hold_in_background();
        thread::sleep(IDLE);
        assert_err(guard.unlock(), Lost);
        next.unlock().unwrap();
    });
}

#[rstest]
#[case::standalone(PhantomData::<Standalone>)]
#[case::sentinel(PhantomData::<Sentinel>)]
#[case::cluster(PhantomData::<Cluster>)]
#[ignore = "long level"]
fn fifo_survives_a_server_idle_timeout<T: Topology>(#[case] _topology: PhantomData<T>) {
    for_each_script_set::<T>(|servers, kind| {
        let raw = || servers.connection();
        query::<()>(&mut raw(), "CONFIG SET timeout 2");
        let lock = kind.conflicting().of(&servers.direct_client(), "job");
        let guard = lock.lock().unwrap();
        let enqueue = |kind, position| {
            let waiter = proxied_lock(servers, kind);
            let waiter = thread::spawn(move || waiter.lock().unwrap().fencing_token());
            eventually("the waiter is queued", || lock.waiters() == position);
            waiter
        };
        let first = enqueue(kind, 1);
        // A new connection times out no earlier than the waiter's pooled one.
        let mut canary = raw();
        query::<()>(&mut canary, "CLIENT SETNAME canary");
        eventually("idle connections are closed", || {
            thread::sleep(ms(100));
            !query::<String>(&mut raw(), "CLIENT LIST").contains("canary")
        });
        let second = enqueue(kind.conflicting(), 2);
        guard.unlock().unwrap();
        assert!(join_thread(first) < join_thread(second));
    });
}

#[apply(topologies)]
fn try_lock_reconnects_once<T: Topology>(#[case] _topology: PhantomData<T>) {
    for_each_script_set::<T>(|servers, kind| {
        let (acquire, action) = (script(kind, "acquire"), Action::DisconnectBeforeRequest);
        let fault = servers.proxy().once(acquire, action);
        let guard = proxied_lock(servers, kind).try_lock().unwrap();
        assert_eq!(fault.hits(), 1);
        guard.unlock().unwrap();
    });
}

#[test]
fn stale_sentinel_connection_does_not_fail_try_lock() -> TestResult {
    let server = Server::start()?;
    let sentinel = start_sentinel(server.port(), 1, 60_000);
    let proxy = Proxy::to(&sentinel);
    let client = client_with_long_timeouts(Client::builder().sentinel(SERVICE_NAME, [proxy.url()]));
    client.ping()?;
    // Both outlast the cached discovery. Only the first triggers idle validation.
    for idle in [IDLE, ms(600)] {
        proxy.disconnect_all();
        thread::sleep(idle);
        client.mutex("job").try_lock()?.unlock()?;
    }
    Ok(())
}

#[apply(topologies)]
fn only_a_forced_unlock_fails_if_it_is_interrupted<T: Topology>(#[case] _topology: PhantomData<T>) {
    for_each_script_set::<T>(|servers, kind| {
        let (lock, proxy) = (proxied_lock(servers, kind), servers.proxy());
        let guard = lock.lock().unwrap();
        proxy.once(script(kind, "force"), DisconnectBeforeReply);
        assert_err(lock.force_unlock(), Indeterminate);
        assert!(kind.is_free(servers, "job"));
        proxy.once(script(kind, "release"), DisconnectBeforeReply);
        guard.unlock().unwrap();
    });
}

#[test]
fn interrupted_release_of_a_deleted_lock_is_unconfirmed() {
    let redis = ProxiedServer::start();
    let client = redis.client();
    let fault = redis.proxy.once(is_release, DisconnectBeforeReply);
    let guard = client.mutex("job").lock().unwrap();
    redis.query::<()>("DEL job");
    assert_unconfirmed(&client, || guard.unlock());
    assert!(fault.wait_hit(TIMEOUT));
}

#[test]
fn interrupted_forget_is_indeterminate() -> TestResult {
    let redis = ProxiedServer::start();
    let job = redis.client().job("job");
    job.begin(Wait::default())?.unwrap().complete()?;
    let is_discard = |r: &Request| r.runs("discard");
    redis.proxy.once(is_discard, DisconnectBeforeReply);
    assert_err(job.forget(), Indeterminate);
    Ok(())
}

#[apply(topologies)]
#[ignore = "long level"]
fn rollback_needs_no_reply<T: Topology>(#[case] _topology: PhantomData<T>) {
    for_each_script_set::<T>(|servers, kind| {
        // Only the acquire script is cached.
        servers.node().flush_scripts();
        let direct = servers.direct_client();
        let _other = kind.of(&direct, "other").lock().unwrap();
        let partitioned = AtomicBool::new(false);
        let from_acquire_on = move |request: &Request| {
            let is_acquire = kind.matches_script("acquire", "job", request);
            partitioned.fetch_or(is_acquire, Ordering::SeqCst) || is_acquire
        };
        servers.proxy().always(from_acquire_on, DropReply);
        assert_err(impatient_lock(servers, kind).try_lock(), T::OUTAGE_ERROR);
        eventually("the grant is rolled back", || kind.is_free(servers, "job"));
        let info = kind.of(&direct, "job").inspect().unwrap();
        assert!(info.fencing_token.is_some(), "the lock was never granted");
    });
}

#[apply(topologies)]
fn background_release_needs_no_reply<T: Topology>(#[case] _topology: PhantomData<T>) {
    for_each_script_set::<T>(|servers, kind| {
        servers.node().flush_scripts();
        let guard = impatient_lock(servers, kind).lock().unwrap();
        servers.proxy().once(script(kind, "release"), DropRequest);
        servers.proxy().always(any_request, DropReply);
        guard.unlock().unwrap();
        eventually("the lock is released", || kind.is_free(servers, "job"));
    });
}

/// The waiter polls on a separate connection, so its pooled connection is idle when it times out.
#[test]
fn rollback_on_an_idle_connection_sends_no_ping() {
    let redis = ProxiedServer::start();
    let _holder = hold_job(&redis);
    let mutex = redis.client().fair_mutex("job");
    mutex.try_lock_for(ms(2500)).unwrap_err();
    eventually("the waiter leaves", || redis.proxy.count(is_rollback) > 0);
    let requests = redis.proxy.commands();
    let rollback = requests.iter().position(|r| is_rollback(r)).unwrap();
    assert_eq!(requests[rollback].name(), "EVAL");
    assert_ne!(requests[rollback - 1].name(), "PING");
}

/// The shorter timeout ends while the first request is in flight.
///
/// That request and its rollback share 800 ms after the timeout, which a unit test of the waiter
/// checks. The link leaves a slow machine most of that time.
#[rstest]
#[ignore = "long level"]
fn timed_out_waits_keep_their_connections_on_a_slow_link(#[values(30, 375)] timeout: u64) {
    let redis = ProxiedServer::start();
    let link = &redis.proxy;
    link.set_latency(ms(150));
    let _holder = hold_job(&redis);
    let client = client_with_long_timeouts(redis.builder());
    let mutex = client.mutex("job");
    // Opens the connections for notifications and for polls.
    assert_err(mutex.try_lock_for(secs(3)), ErrorKind::TimedOut);
    for _ in 0..4 {
        // A request may overrun the timeout by two round trips. A longer stall costs a connection.
        let (result, opened) = repeat_if_stalled(ms(100), || {
            assert!(client.flush(TIMEOUT));
            assert_err(mutex.try_lock(), ErrorKind::WouldBlock);
            let before = link.connections_total();
            let result = mutex.try_lock_for(ms(timeout));
            // A connection that the wait has closed would be replaced here.
            assert_err(mutex.try_lock(), ErrorKind::WouldBlock);
            (result, link.connections_total() - before)
        });
        assert_err(result, ErrorKind::TimedOut);
        assert_eq!((opened, queue_len(&redis)), (0, 0));
    }
}
