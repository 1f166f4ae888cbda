//! A set that waits while the server loses its data takes no mutex from another holder.

use super::{Caller, spawn_lock};
use crate::conformance::fixture::*;

/// No holder renews its lease during a test, so only the set can notice the loss.
const HOUR: Duration = secs(3600);

struct Contest {
    redis: ProxiedServer,
    /// Bypasses the proxy.
    others: Client,
}

impl Contest {
    fn start() -> Self {
        let redis = ProxiedServer::start();
        let others = redis.direct_client_with_ttl(HOUR);
        Self { redis, others }
    }

    /// Returns a caller of the set `{a, b}`, once it has been refused twice at `busy`.
    fn wait_for(&self, busy: &str) -> Caller {
        let polls = self.redis.watch(runs_on("acquire", busy));
        let client = client_with_long_timeouts(self.redis.builder().ttl(HOUR));
        let caller = spawn_lock(&client, &["a", "b"], 2 * TIMEOUT);
        eventually("the set polls", || polls.array_replies() >= 2);
        polls.remove();
        caller
    }

    fn wait_for_cooldown(&self, name: &str) {
        eventually("the set protects the forgotten holder", || {
            self.others.mutex(name).inspect().unwrap().state == LockState::Cooldown
        });
    }

    /// Loses the data and runs `action`, while the set's requests are rejected.
    fn lose_data_and<T>(&self, action: impl FnOnce() -> T) -> T {
        let outage = self.redis.proxy.always(is_acquire, loading_error());
        assert!(outage.wait_hit(TIMEOUT));
        self.redis.query::<()>("FLUSHALL");
        let output = action();
        outage.remove();
        output
    }
}

#[test]
fn holder_of_a_later_mutex_is_protected() -> TestResult {
    let contest = Contest::start();
    let a = contest.others.mutex("a").lock()?;
    let b = contest.others.mutex("b").lock()?;
    let caller = contest.wait_for("a");
    contest.redis.query::<()>("FLUSHALL");
    contest.wait_for_cooldown("a");
    drop(a);
    contest.wait_for_cooldown("b");
    assert!(!caller.is_finished());
    drop(b);
    Ok(join_thread(caller)?.unlock()?)
}

#[test]
fn later_mutex_that_was_released_meanwhile_is_free() -> TestResult {
    let contest = Contest::start();
    let a = contest.others.mutex("a").lock()?;
    let b = contest.others.mutex("b").lock()?;
    let caller = contest.wait_for("a");
    b.unlock()?;
    a.unlock()?;
    let guard = join_thread(caller)?;
    assert!(guard.leases().iter().all(|l| l.predecessor().is_clean()));
    Ok(guard.unlock()?)
}

#[test]
fn earlier_mutex_is_found_lost_after_a_protective_cooldown() -> TestResult {
    let contest = Contest::start();
    let b = contest.others.mutex("b").lock()?;
    let caller = contest.wait_for("b");
    contest.redis.query::<()>("FLUSHALL");
    let newcomer = contest.others.mutex("a").try_lock()?;
    contest.wait_for_cooldown("b");
    drop(b);
    assert_lost(join_thread(caller), LossReason::Revoked);
    assert!(!contest.redis.exists("b"));
    Ok(newcomer.unlock()?)
}

/// The set gets `b` at its first attempt after the outage, so it sees no cooldown.
#[test]
fn earlier_mutex_is_found_lost_after_an_outage() -> TestResult {
    let contest = Contest::start();
    set_foreign_lock(&mut contest.redis.connection(), "b", HOUR);
    let caller = contest.wait_for("b");
    let newcomer = contest.lose_data_and(|| contest.others.mutex("a").try_lock())?;
    assert_lost(join_thread(caller), LossReason::Revoked);
    Ok(newcomer.unlock()?)
}

#[test]
fn earlier_mutex_is_found_lost_after_a_grant_that_no_release_announced() -> TestResult {
    let contest = Contest::start();
    set_foreign_lock(&mut contest.redis.connection(), "b", HOUR);
    let caller = contest.wait_for("b");
    contest.redis.query::<()>("FLUSHALL");
    assert_lost(join_thread(caller), LossReason::Revoked);
    Ok(())
}

#[test]
fn check_that_fails_is_repeated_and_an_intact_set_is_granted() -> TestResult {
    let contest = Contest::start();
    set_foreign_lock(&mut contest.redis.connection(), "b", HOUR);
    let caller = contest.wait_for("b");
    let proxy = &contest.redis.proxy;
    let fault = proxy.once(runs_on("inspect", "a"), loading_error());
    contest.redis.query::<()>("DEL b");
    join_thread(caller)?.unlock()?;
    assert_eq!(fault.hits(), 1);
    Ok(())
}

#[test]
fn ordinary_handoff_needs_no_check() -> TestResult {
    let contest = Contest::start();
    // A poll that happens to find the released mutex before its notification does causes a check.
    repeat_if_missed("the release precedes the next poll", || {
        let b = contest.others.mutex("b").lock().unwrap();
        let caller = contest.wait_for("b");
        contest.redis.proxy.reset_counts();
        b.unlock().unwrap();
        join_thread(caller).unwrap().unlock().unwrap();
        (contest.redis.proxy.count(is_admin) == 0).then_some(())
    });
    Ok(())
}
