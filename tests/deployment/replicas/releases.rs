//! A release that only the old primary has received is repeated on the new one.

use leasehold::Result;
use rstest::rstest;
use test_support::prelude::*;

use super::fixtures::shard::Discovery::{self, Cluster, OneAddress, Sentinel};
use super::fixtures::shard::{Shard, bystander};

const LOCK: &str = "a";

/// A way to stop holding `LOCK`.
#[derive(Clone, Copy, Debug)]
enum Ending {
    Unlock(LockType),
    UnlockSet,
    /// A set takes `LOCK`, finds its next mutex busy, and gives up.
    Rollback,
    Downgrade,
}

const ENDINGS: [Ending; 9] = [
    Ending::Unlock(LockType::Mutex),
    Ending::Unlock(LockType::Fair),
    Ending::Unlock(LockType::Write),
    Ending::Unlock(LockType::Read),
    Ending::Unlock(LockType::Permits),
    Ending::Unlock(LockType::Job),
    Ending::UnlockSet,
    Ending::Rollback,
    Ending::Downgrade,
];

impl Ending {
    /// Acquires `LOCK`, and ends the hold. Returns the guard that remains, if any.
    fn run(self, client: &Client) -> Result<Option<leasehold::RwLockReadGuard>> {
        match self {
            Ending::Unlock(kind) => kind.of(client, LOCK).lock()?.unlock()?,
            Ending::UnlockSet => client.multi_mutex([LOCK, "b"]).lock()?.unlock()?,
            Ending::Rollback => {
                let set = client.multi_mutex([LOCK, "busy"]);
                assert_err(set.try_lock(), ErrorKind::WouldBlock);
            }
            Ending::Downgrade => return client.rw_lock(LOCK).write()?.downgrade().map(Some),
        }
        Ok(None)
    }

    /// Returns the type of lock that the ending admits.
    fn admits(self) -> LockType {
        match self {
            Ending::Unlock(kind) => kind.conflicting(),
            Ending::UnlockSet | Ending::Rollback => LockType::Mutex,
            Ending::Downgrade => LockType::Read,
        }
    }
}

/// Cuts the replica off just before the first request that ends a hold.
fn cut_before_the_ending(shard: &Arc<Shard>) -> RuleHandle {
    let weak = Arc::downgrade(shard);
    let cut = move |request: &Request| {
        let script = request.script().unwrap_or_default();
        let endings = ["release", "rollback", "downgrade"];
        let is_ending = endings.iter().any(|ending| script.ends_with(ending));
        if is_ending && let Some(shard) = weak.upgrade() {
            shard.wait_for_replication();
            shard.links[0].cut();
        }
        is_ending
    };
    shard.primary.proxy.once(cut, Action::DelayReply(ms(0)))
}

/// Runs `program`, and fails over as soon as the old primary has applied its ending.
fn fail_over_during<T>(shard: &Arc<Shard>, program: impl FnOnce() -> T) -> T {
    set_foreign_lock(&mut shard.primary.connection(), "busy", secs(3600));
    let ending = cut_before_the_ending(shard);
    thread::scope(|scope| {
        scope.spawn(|| {
            assert!(ending.wait_hit(TIMEOUT));
            shard.fail_over();
        });
        program()
    })
}

#[rstest]
#[ignore = "long level"]
fn idle_client_frees_its_lock_on_the_new_primary(
    #[values(Sentinel, Cluster, OneAddress)] discovery: Discovery,
) {
    for_each(ENDINGS, |ending| {
        let shard = Arc::new(Shard::start(discovery));
        let client = shard.client();
        let _remaining = fail_over_during(&shard, || ending.run(&client).unwrap());
        let lock = ending.admits().of(&bystander(shard.successor()), LOCK);
        let next = within(secs(5), || lock.try_lock_for(TIMEOUT)).unwrap();
        lock.assert_released_before(&next);
    });
}

#[rstest]
#[ignore = "long level"]
fn flush_waits_until_the_new_primary_has_the_release(
    #[values(Sentinel, Cluster, OneAddress)] discovery: Discovery,
) {
    for_each(ENDINGS, |ending| {
        let shard = Arc::new(Shard::start(discovery));
        let client = shard.client();
        let _remaining = fail_over_during(&shard, || {
            let remaining = ending.run(&client).unwrap();
            assert!(client.flush(TIMEOUT));
            remaining
        });
        let lock = ending.admits().of(&bystander(shard.successor()), LOCK);
        lock.assert_released_before(&lock.try_lock().unwrap());
    });
}

/// The program may exit next.
#[rstest]
#[ignore = "long level"]
fn last_guard_waits_until_the_new_primary_has_the_release(
    #[values(Sentinel, Cluster, OneAddress)] discovery: Discovery,
) -> TestResult {
    let shard = Arc::new(Shard::start(discovery));
    let guard = shard.client().mutex(LOCK).lock()?;
    fail_over_during(&shard, || drop(guard));
    let next = bystander(shard.successor()).mutex(LOCK).try_lock()?;
    assert_eq!(*next.predecessor(), Predecessor::Clean);
    Ok(())
}

#[test]
fn flush_does_not_wait_for_later_releases() -> TestResult {
    let shard = Shard::start(Sentinel);
    let client = shard.client();
    let _guard = client.mutex("held").lock()?;
    shard.primary.proxy.set_latency(ms(20));
    let is_flushed = std::sync::atomic::AtomicBool::new(false);
    thread::scope(|scope| {
        for index in 0..16 {
            let (mutex, is_flushed) = (client.mutex(index.to_string()), &is_flushed);
            scope.spawn(move || {
                while !is_flushed.load(Ordering::SeqCst) {
                    mutex.lock().unwrap().unlock().unwrap();
                }
            });
        }
        client.mutex(LOCK).lock().map(drop).ok();
        let result = client.flush(TIMEOUT);
        is_flushed.store(true, Ordering::SeqCst);
        assert!(result);
    });
    Ok(())
}

/// A restart changes the primary's history, as a promotion does, but its waiters must still protect
/// the holders that they have seen.
#[test]
#[ignore = "long level"]
fn restart_is_not_taken_for_a_planned_failover() -> TestResult {
    let shard = Shard::start(OneAddress);
    let names = ["a", "b", "c", "d"];
    let (holder, client) = (bystander(&shard.primary), shard.client());
    let hold = |name| {
        holder
            .mutex(name)
            .with_options(fixed_lease(secs(600)))
            .lock()
    };
    let _guards = names.map(|name| hold(name).unwrap());
    let token = CancellationToken::new();
    let waiters = names.map(|name| {
        let (mutex, wait) = (client.mutex(name), Wait::default().cancelled_by(&token));
        thread::spawn(move || mutex.lock_with(wait).map(|guard| guard.into_sendable()))
    });
    eventually("the waiters poll", || {
        shard.count(is_acquire) >= 3 * names.len()
    });
    shard.primary.server.restart()?;
    eventually("each waiter has found its lock missing", || {
        names.iter().all(|name| shard.primary.exists(name))
    });
    token.cancel();
    for waiter in waiters {
        assert_err(join_thread(waiter), ErrorKind::Cancelled);
    }
    Ok(())
}
