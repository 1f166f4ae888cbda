//! Lost or spurious pub/sub notifications can delay a waiter, but never strand it.

use redis::Commands;

use crate::faults::util::*;

/// Returns the name of the subscribed channel.
#[track_caller]
fn wait_for_subscriber(server: &Server) -> String {
    let (mut raw, mut channels) = (server.connection(), Vec::new());
    eventually("the client subscribes", || {
        channels = query(&mut raw, "PUBSUB CHANNELS leasehold:*");
        !channels.is_empty()
    });
    channels.remove(0)
}

/// See <https://github.com/redisson/redisson/issues/763>.
#[test]
fn closed_subscription_is_restored() -> TestResult {
    let redis = ProxiedServer::start();
    let holder = hold_job(&redis);
    let waiter = spawn_waiter(&redis.client());
    for _ in 0..2 {
        wait_for_subscriber(&redis.server);
        assert_eq!(redis.query::<u64>("CLIENT KILL TYPE pubsub"), 1);
    }
    holder.unlock()?;
    Ok(join_thread(waiter)?)
}

#[test]
#[ignore = "long level"]
fn idle_subscription_is_kept_while_it_answers_pings() -> TestResult {
    let redis = ProxiedServer::start();
    let holder = hold_job(&redis);
    let waiter = spawn_waiter(&client_with_long_timeouts(redis.builder()));
    let subscriber = || redis.query::<String>("CLIENT LIST TYPE pubsub");
    eventually("the subscriber pings", || subscriber().contains("cmd=ping"));
    assert_eq!(redis.proxy.count(named("SUBSCRIBE")), 1);
    holder.unlock()?;
    Ok(join_thread(waiter)?)
}

/// A firewall may drop an idle connection without closing it.
#[test]
#[ignore = "long level"]
fn unresponsive_subscription_is_replaced() -> TestResult {
    let redis = ProxiedServer::start();
    let holder = hold_job(&redis);
    let subscribe = redis.watch(named("SUBSCRIBE"));
    let waiter = spawn_waiter(&redis.client());
    assert!(subscribe.wait_hit(TIMEOUT));
    let silence = redis.proxy.always(named("PING"), DropRequest);
    assert!(subscribe.wait_hits(2, TIMEOUT));
    silence.remove();
    let list = || redis.query::<String>("CLIENT LIST TYPE pubsub");
    eventually("the old one is closed", || list().lines().count() == 1);
    holder.unlock()?;
    Ok(join_thread(waiter)?)
}

#[test]
fn subscription_follows_a_failover_while_the_old_primary_is_up() -> TestResult {
    let (old, new) = (ProxiedServer::start(), ProxiedServer::start());
    let sentinel = start_sentinel(old.server.port(), 1, 60_000);
    let (_old_holder, holder) = (hold_job(&old), hold_job(&new));
    let builder = Client::builder().sentinel(SERVICE_NAME, [sentinel.url()]);
    let waiter = spawn_waiter(&builder.build()?);
    wait_for_subscriber(&old.server);
    let mut failover = redis::pipe();
    failover.cmd("SENTINEL").arg("REMOVE").arg(SERVICE_NAME);
    failover.cmd("SENTINEL").arg("MONITOR").arg(SERVICE_NAME);
    failover.arg("127.0.0.1").arg(new.server.port()).arg(1);
    failover.exec(&mut sentinel.connection())?;
    wait_for_subscriber(&new.server);
    holder.unlock()?;
    Ok(join_thread(waiter)?)
}

#[test]
fn waiter_that_cannot_subscribe_polls_faster() -> TestResult {
    if skip_before((6, 2), "ACL rules on channels") {
        return Ok(());
    }
    let redis = ProxiedServer::start();
    redis.query::<()>("ACL SETUSER app on >pw ~* +@all resetchannels");
    let holder = hold_job(&redis);
    let polls = redis.watch(is_acquire);
    let waiter = spawn_waiter(&redis.builder_as("app", "pw").build()?);
    assert!(polls.wait_hits(3, TIMEOUT));
    // A subscribed waiter polls about once per second.
    assert!(roughly_within(secs(2), || polls.wait_hits(13, TIMEOUT)));
    holder.unlock()?;
    Ok(join_thread(waiter)?)
}

/// In python-redis-lock, each wakeup restarted the timeout.
#[test]
#[ignore = "long level"]
fn spurious_notifications_neither_grant_the_lock_nor_extend_the_wait() -> TestResult {
    let redis = ProxiedServer::start();
    let holder = hold_job(&redis);
    let mutex = client_with_long_timeouts(redis.builder()).mutex("job");
    let waiter = thread::spawn(move || timed(|| mutex.try_lock_for(secs(4)).map(drop)));
    let channel = wait_for_subscriber(&redis.server);
    let [owner]: [String; 1] = redis.query("ZRANGE {job}:lh:queue 0 0");
    let (mut raw, mut delivered) = (redis.connection(), 0);
    eventually("the wait ends", || {
        for message in [&owner, "other", "", "\u{1}", &"x".repeat(4096)] {
            delivered += raw.publish::<_, _, u64>(&channel, message).unwrap_or(0);
        }
        thread::sleep(ms(50));
        waiter.is_finished()
    });
    assert!(delivered > 20, "{delivered}");
    let (elapsed, result) = join_thread(waiter);
    assert_in_time(elapsed, secs(4), "try_lock_for");
    assert_err(result, ErrorKind::TimedOut);
    Ok(holder.unlock()?)
}

/// See <https://github.com/redis/go-redis/issues/1798> and
/// <https://github.com/hashicorp/consul/issues/7523>.
#[test]
fn only_one_of_many_waiting_threads_polls() -> TestResult {
    let redis = ProxiedServer::start();
    let holder = hold_job(&redis);
    let client = client_with_long_timeouts(redis.builder());
    let waiters = [&client; 20].map(spawn_waiter);
    eventually("the other threads are queued", || queued(&client) == 19);
    assert!(redis.watch(is_acquire).wait_hits(2, TIMEOUT));
    // A request identifies the thread that sent it.
    let ids = waiters.iter().map(|w| format!("{:?}", w.thread().id()));
    let pollers = ids.filter(|id| redis.proxy.count(|r| r.contains(id)) > 0);
    assert_eq!((pollers.count(), queue_len(&redis)), (1, 1));
    holder.unlock()?;
    Ok(waiters.into_iter().try_for_each(join_thread)?)
}
