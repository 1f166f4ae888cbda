//! An outage that begins during a wait is reported as one, and within the wait's limit.

use leasehold::testing::queued;

use crate::conformance::fixture::*;

/// Leaves time for several polls after the outage has begun.
const WAIT: Duration = secs(6);

type Fault = fn(&Server) -> Result<()>;

#[track_caller]
fn assert_outage<T>(kind: ErrorKind, call: impl FnOnce() -> Result<T>) {
    assert_err(within(WAIT + secs(1), call), kind);
}

#[rstest]
#[ignore = "long level"]
#[case::standalone(Standalone::start())]
#[ignore = "long level"]
#[case::sentinel(Sentinel::start())]
#[ignore = "long level"]
#[case::cluster(Cluster::start())]
#[ignore = "long level"]
#[case::redlock(Redlock::start())]
fn every_kind_of_wait_reports_it<T: Topology>(
    #[case] servers: T,
    #[values(Server::kill, Server::pause)] fault: Fault,
) -> TestResult {
    let direct = servers.direct_client();
    let _held = direct.multi_mutex(["one", "set", "x", "y"]).lock()?;
    // With these timeouts, it is the call's own limit that ends its last attempt.
    let client = client_with_long_timeouts(servers.builder());
    let all = client.multi_mutex(["free", "set"]);
    let any = client.multi_mutex(["x", "y"]);
    let kind = T::OUTAGE_ERROR;
    thread::scope(|scope| {
        scope.spawn(|| assert_outage(kind, || client.mutex("one").try_lock_for(WAIT)));
        scope.spawn(|| assert_outage(kind, || all.try_lock_for(WAIT)));
        // One of these polls the mutexes, and the other waits behind it.
        for _ in 0..2 {
            scope.spawn(|| assert_outage(kind, || any.lock_any_with(WAIT)));
        }
        let waiters = |name| LockType::Mutex.of(&direct, name).waiters();
        eventually("all calls are waiting", || {
            waiters("one") + waiters("set") + any.inspect_any().unwrap().waiter_count == 4
        });
        fault(&servers.node().server)
    })?;
    let _ = servers.node().server.resume();
    Ok(())
}

#[rstest]
#[ignore = "long level"]
fn threads_that_share_a_released_mutex_report_it(
    #[values(Server::kill, Server::pause)] fault: Fault,
) -> TestResult {
    let server = Server::start()?;
    let builder = Client::builder().url(server.url());
    let client = builder.local_handoff(Duration::ZERO).build()?;
    let mutex = client.mutex("job");
    let guard = mutex.lock()?;
    thread::scope(|scope| {
        for _ in 0..6 {
            scope.spawn(|| assert_outage(Unavailable, || mutex.try_lock_for(WAIT)));
        }
        eventually("all threads are waiting", || queued(&client) == 6);
        fault(&server)?;
        Ok(guard.unlock()?)
    })
}

#[apply(standalone_mutex)]
fn thread_behind_an_unanswered_poll_reports_it(env: Env) -> TestResult {
    let held = env.rival.lock()?;
    let head = Contender::with(&env.lock, AcquireMethod::Blocking);
    env.wait_until_blocked();
    let outage = env.proxy().always(is_acquire, Action::WithholdReply);
    assert!(outage.wait_hit(TIMEOUT));
    assert_err(env.lock.try_lock_for(secs(1)), Unavailable);
    outage.remove();
    held.unlock()?;
    head.join()?;
    Ok(())
}
