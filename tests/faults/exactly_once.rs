//! What a write and its `unlock` return tells the caller whether to repeat the work.

use leasehold::ErrorKind::Indeterminate;
use leasehold::{MutexGuard, Result};
use redis::pipe;

use crate::faults::util::*;

const LOCK: &str = "{a}lock";
const DATA: &str = "{a}data";

fn increment(guard: &MutexGuard) -> Result<()> {
    guard.transaction(pipe().incr(DATA, 1).ignore())
}

fn count(node: &ProxiedServer) -> usize {
    node.query::<Option<usize>>(&format!("GET {DATA}"))
        .unwrap_or(0)
}

fn commit_under_a_mutex(client: &Client, item: &str) -> Result<()> {
    let guard = client.mutex(format!("{LOCK}:{item}")).lock()?;
    guard.transaction::<()>(pipe().hincr(DATA, item, 1).ignore())?;
    guard.unlock()
}

fn commit_under_a_multi_mutex(client: &Client, item: &str) -> Result<()> {
    let names = ["from", "to"].map(|side| format!("{LOCK}:{item}:{side}"));
    let guard = client.multi_mutex(names).lock()?;
    guard.transaction::<()>(pipe().hincr(DATA, item, 1).ignore())?;
    guard.unlock()
}

#[rstest]
#[ignore = "long level"]
#[case::standalone(Standalone::start())]
#[ignore = "long level"]
#[case::sentinel(Sentinel::start())]
#[ignore = "long level"]
#[case::cluster(Cluster::start())]
fn retry_loop_commits_each_item_once_through_a_freeze(
    #[case] servers: impl Topology,
    #[values(commit_under_a_mutex, commit_under_a_multi_mutex)] commit: fn(
        &Client,
        &str,
    ) -> Result<()>,
) -> TestResult {
    const THREADS: usize = 64;
    const ITEMS: usize = 4;
    let client = servers.builder().build()?;
    let node = servers.node();
    // The server freezes between a commit and its release.
    let server = node.server.clone();
    let freeze = move |request: &Request| is_release(request) && server.pause().is_ok();
    let frozen = node.proxy.once(freeze, DelayRequest(ms(0)));
    thread::scope(|scope| {
        scope.spawn(|| {
            assert!(frozen.wait_hit(TIMEOUT));
            thread::sleep(secs(5));
            node.server.resume().unwrap();
        });
        for_each(0..THREADS, |thread| {
            for item in 0..ITEMS {
                let item = format!("{thread}:{item}");
                eventually("the item succeeds", || commit(&client, &item).is_ok());
            }
        });
    });
    let commits: Vec<usize> = node.query(&format!("HVALS {DATA}"));
    assert_eq!(commits, [1; THREADS * ITEMS]);
    Ok(())
}

#[test]
fn lease_that_expires_while_unlock_joins_the_watchdog_was_not_lost() -> TestResult {
    // Nothing shows that `unlock` has begun, so it gets a head start that only a stall can use up.
    let result = repeat_if_stalled(ms(200), || {
        let redis = ProxiedServer::start();
        let (client, guard) = with_stalled_renewals(&redis);
        let lease = guard.lease().clone();
        thread::scope(|scope| {
            scope.spawn(|| {
                thread::sleep(ms(500));
                suspend(&client, LONG_TTL);
                assert!(!lease.is_held());
                redis.proxy.disconnect_all();
            });
            guard.unlock()
        })
    });
    Ok(result?)
}

#[rstest]
#[case::standalone(Standalone::start())]
#[ignore = "long level"]
#[case::sentinel(Sentinel::start())]
#[ignore = "long level"]
#[case::cluster(Cluster::start())]
fn cancelled_client_stops_waiting_for_a_commit(#[case] servers: impl Topology) -> TestResult {
    let token = CancellationToken::new();
    let builder = servers.builder().ttl(secs(60)).cancelled_by(&token);
    let client = builder.build()?;
    let unanswered = servers.proxy().always(named("EXEC"), DropReply);
    let writers = [0, 1, 2, 3, 4, 5, 6, 7].map(|i| {
        let mutex = client.mutex(format!("{LOCK}:{i}"));
        thread::spawn(move || {
            let guard = mutex.lock().unwrap();
            // Dropping the guard is another call, with a limit of its own.
            (increment(&guard), guard.into_sendable())
        })
    });
    assert!(unanswered.wait_hits(writers.len(), TIMEOUT));
    servers.node().server.pause()?;

    // With the default timeouts: one budget, a second, and one more I/O timeout.
    let results = within(secs(4 + 1 + 2), || {
        token.cancel();
        writers.map(join_thread)
    });
    servers.node().server.resume()?;
    for (result, _guard) in results {
        assert_err(result, Indeterminate);
    }
    Ok(())
}

#[rstest]
#[case::standalone(Standalone::start())]
#[ignore = "long level"]
#[case::sentinel(Sentinel::start())]
#[ignore = "long level"]
#[case::cluster(Cluster::start())]
fn error_from_a_proxy_that_forwarded_the_exec_is_indeterminate(
    #[case] servers: impl Topology,
    #[values("-ERR upstream failed", "-TRYAGAIN later", "-LOADING try again")] reply: &str,
) -> TestResult {
    let client = client_with_long_timeouts(servers.builder());
    let guard = client.mutex(LOCK).lock()?;
    servers.proxy().once(named("EXEC"), reply_with(reply));
    assert_err(increment(&guard), Indeterminate);
    assert_eq!(count(servers.node()), 1);
    assert_lost(guard.check(), LossReason::IndeterminateTransaction);

    let value = client.shared_value::<u32>("value");
    load_scripts(&mut servers.connection(), &["value/"]);
    let is_store = |request: &Request| request.runs("value/store");
    servers.proxy().once(is_store, reply_with(reply));
    let update = value.update(|n| *n += 1);
    // After a transient error, the script is resent and finds its receipt.
    let expected = reply.starts_with("-ERR").then_some(Indeterminate);
    assert_eq!(error_kind(update), expected);
    assert_eq!(value.get()?, 1);
    Ok(())
}

/// Makes the server discard the next `EXEC`, and the proxy answer it with `reply`.
fn reject_next_exec(node: &ProxiedServer, reply: &str) -> RuleHandle {
    let server = node.server.clone();
    // A transaction watches its lock, so touching that key discards it.
    let touch = format!("PEXPIRE {LOCK} 60000");
    let discard = move |request: &Request| named("EXEC")(request) && server.query(&touch);
    node.proxy.once(discard, reply_with(reply))
}

#[test]
fn execabort_means_that_nothing_was_applied() -> TestResult {
    let redis = ProxiedServer::start();
    let guard = client_with_long_timeouts(redis.builder())
        .mutex(LOCK)
        .lock()?;
    reject_next_exec(&redis, "-EXECABORT Transaction discarded");
    let error = increment(&guard).unwrap_err();
    assert!(!error.is_indeterminate(), "{error:?}");
    increment(&guard)?;
    assert_eq!(count(&redis), 1);
    Ok(())
}

#[rstest]
fn redirected_exec_is_repeated(#[values("MOVED", "ASK")] redirect: &str) -> TestResult {
    let cluster = Cluster::start();
    let node = cluster.node();
    let guard = client_with_long_timeouts(cluster.builder())
        .mutex(LOCK)
        .lock()?;
    let slot: u16 = node.query(&format!("CLUSTER KEYSLOT {LOCK}"));
    let reply = format!("-{redirect} {slot} 127.0.0.1:{}", node.proxy.port());
    let redirected = reject_next_exec(node, &reply);
    increment(&guard)?;
    assert_eq!((redirected.hits(), count(node)), (1, 1));
    Ok(())
}

/// Valkey 9.1 answers `EXEC` in this way, whereas Redis rejects an earlier command.
#[test]
fn exec_that_is_refused_during_a_migration_is_repeated() -> TestResult {
    let cluster = Cluster::start();
    let node = cluster.node();
    let guard = client_with_long_timeouts(cluster.builder())
        .mutex(LOCK)
        .lock()?;
    let reply = "-TRYAGAIN Multiple keys request during rehashing of slot";
    let refused = reject_next_exec(node, reply);
    increment(&guard)?;
    assert_eq!((refused.hits(), count(node)), (1, 1));
    Ok(())
}
