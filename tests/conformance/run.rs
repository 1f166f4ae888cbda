//! What `run` returns, and what it tells the next holder.

use std::assert_matches;
use std::panic::{AssertUnwindSafe, catch_unwind, resume_unwind};

use leasehold::Predecessor::Clean;
use leasehold::testing::queued;
use leasehold::{Error, Guard, ReentrantMutexGuard};

use crate::conformance::fixture::*;

#[derive(Debug, PartialEq)]
enum Failure {
    Work,
    Lock(ErrorKind),
}

impl From<Error> for Failure {
    fn from(error: Error) -> Self {
        Self::Lock(error.kind())
    }
}

type Outcome = Result<u32, Failure>;

fn fail<G: ?Sized>(_: &G) -> Outcome {
    Err(Failure::Work)
}

/// The guards that have a `run` method.
#[derive(Clone, Copy)]
enum Kind {
    Mutex,
    Reentrant,
    Write,
    Multi,
}

impl Kind {
    fn run(self, client: &Client, work: impl FnOnce(&dyn Guard) -> Outcome) -> Outcome {
        self.run_with(client, LockOptions::new(), work)
    }

    fn run_with(
        self,
        client: &Client,
        options: LockOptions,
        work: impl FnOnce(&dyn Guard) -> Outcome,
    ) -> Outcome {
        match self {
            Kind::Mutex => {
                let mutex = client.mutex("a").with_options(options);
                mutex.lock()?.run(|guard| work(guard))
            }
            Kind::Reentrant => {
                let mutex = client.reentrant_mutex("a").with_options(options);
                mutex.lock()?.run(|guard| work(guard))
            }
            Kind::Write => {
                let lock = client.rw_lock("a").with_options(options);
                lock.write()?.run(|guard| work(guard))
            }
            Kind::Multi => {
                let mutexes = client.multi_mutex(["a", "b"]).with_options(options);
                mutexes.lock()?.run(|guard| work(guard))
            }
        }
    }

    /// Returns the locks that `run` acquires.
    fn locks(self, client: &Client) -> Vec<AnyLock> {
        let mutex = |name| LockType::Mutex.of(client, name);
        match self {
            Kind::Mutex | Kind::Reentrant => vec![mutex("a")],
            Kind::Write => vec![LockType::Write.of(client, "a")],
            Kind::Multi => vec![mutex("a"), mutex("b")],
        }
    }

    /// Asserts that the locks are free, and what their next holders see.
    #[track_caller]
    fn assert_next(self, client: &Client, is_expected: fn(&Lease) -> bool) {
        for lock in self.locks(client) {
            let next = lock.try_lock().unwrap();
            assert!(is_expected(&next), "{:?}", next.predecessor());
            next.release_unused().unwrap();
        }
    }
}

fn is_abandoned(lease: &Lease) -> bool {
    abandoned_token(lease).is_some()
}

#[template]
#[rstest]
#[case::standalone_mutex(Standalone::start(), Kind::Mutex)]
#[ignore = "long level"]
#[case::standalone_reentrant_mutex(Standalone::start(), Kind::Reentrant)]
#[ignore = "long level"]
#[case::standalone_rw_lock_write(Standalone::start(), Kind::Write)]
#[ignore = "long level"]
#[case::standalone_multi_mutex(Standalone::start(), Kind::Multi)]
#[case::redlock_mutex(Redlock::start(), Kind::Mutex)]
fn all_guards(#[case] servers: impl Topology, #[case] kind: Kind) {}

#[apply(all_guards)]
fn next_holder_sees_how_the_work_ended(servers: impl Topology, kind: Kind) {
    let client = &client_with_long_timeouts(servers.builder());
    let rival = &servers.direct_client();
    assert_eq!(kind.run(client, |guard| fail(guard)), Err(Failure::Work));
    kind.assert_next(rival, is_abandoned);

    let work = |guard: &dyn Guard| Ok(guard.check().map(|()| 7)?);
    assert_eq!(kind.run(client, work), Ok(7));
    kind.assert_next(rival, |next| next.predecessor().is_clean());

    let panic = || kind.run(client, |_| resume_unwind(Box::new(())));
    assert!(catch_unwind(AssertUnwindSafe(panic)).is_err());
    kind.assert_next(rival, |next| panicked_token(next).is_some());

    // A repair that fails leaves something to repair.
    let repair = |guard: &dyn Guard| {
        assert!(panicked_token(&guard.leases()[0]).is_some());
        fail(guard)
    };
    assert_eq!(kind.run(client, repair), Err(Failure::Work));
    kind.assert_next(rival, is_abandoned);
    assert_eq!(client.metrics().lost, 0);
}

#[apply(all_guards)]
fn lost_lock_is_an_error_unless_the_work_has_its_own(servers: impl Topology, kind: Kind) {
    let client = &client_with_long_timeouts(servers.builder());
    let rival = &servers.direct_client();
    for (outcome, expected) in [
        (Ok(7), Failure::Lock(Lost)),
        (Err(Failure::Work), Failure::Work),
    ] {
        let result = kind.run(client, |guard| {
            guard.leases().iter().for_each(lose);
            outcome
        });
        assert_eq!(result, Err(expected));
        kind.assert_next(rival, is_abandoned);
        assert_eq!(kind.run(client, |_| Ok(7)), Ok(7));
    }
}

#[rstest]
#[case::unlock(ReentrantMutexGuard::unlock)]
#[case::run(|outer: ReentrantMutexGuard| outer.run(|_| Ok(())))]
#[case::release_unused(ReentrantMutexGuard::release_unused)]
fn outer_guard_survives_a_nested_failure_and_reports_it(
    #[case] release: fn(ReentrantMutexGuard) -> Result<()>,
) -> TestResult {
    let server = Server::start()?;
    let mutex = server.client().reentrant_mutex("a");
    let outer = mutex.lock()?;
    let token = outer.fencing_token().get();
    assert_eq!(mutex.lock()?.run(fail), Err(Failure::Work));
    outer.lease().verify()?;
    assert_eq!(outer.depth(), 1);
    release(outer)?;
    assert_eq!(abandoned_token(mutex.try_lock()?.lease()), Some(token));
    assert_eq!(*mutex.try_lock()?.predecessor(), Clean);
    Ok(())
}

#[test]
fn nested_panic_is_reported_although_it_is_caught() -> TestResult {
    let server = Server::start()?;
    let mutex = server.client().reentrant_mutex("a");
    let outer = mutex.lock()?;
    let nested = || -> Outcome { mutex.lock()?.run(|_| resume_unwind(Box::new(()))) };
    assert!(catch_unwind(AssertUnwindSafe(nested)).is_err());
    outer.unlock()?;
    assert!(panicked_token(mutex.try_lock()?.lease()).is_some());
    Ok(())
}

#[test]
fn readers_see_a_failed_writer_until_a_writer_succeeds() -> TestResult {
    let server = Server::start()?;
    let lock = server.client().rw_lock("a");
    assert_eq!(lock.write()?.run(fail), Err(Failure::Work));
    for _ in 0..2 {
        let report = lock.try_read()?.predecessor().to_string();
        assert!(report.contains("failed, died or lost the lock"), "{report}");
    }
    lock.write()?.run(|guard| guard.check())?;
    assert_eq!(*lock.try_read()?.predecessor(), Clean);
    Ok(())
}

#[apply(all_guards)]
fn failure_starts_the_cooldown(servers: impl Topology, kind: Kind) -> TestResult {
    let client = client_with_long_timeouts(servers.builder());
    let result = kind.run_with(&client, hold_at_least(secs(50)), |guard| fail(guard));
    assert_eq!(result, Err(Failure::Work));
    for lock in kind.locks(&servers.direct_client()) {
        let info = lock.inspect()?;
        assert_eq!(info.state, LockState::Cooldown);
        assert_matches!(info.predecessor, Predecessor::Abandoned { .. });
    }
    Ok(())
}

#[apply(standalone_mutex)]
fn local_handoff_passes_a_failure_on(env: Env) -> TestResult {
    let builder = env.builder().local_handoff(secs(60)).ttl(secs(600));
    let client = client_with_long_timeouts(builder);
    let mutex = client.mutex("job");
    let guard = mutex.lock()?;
    let token = Some(guard.fencing_token().get());
    env.proxy().reset_counts();
    let next = thread::spawn(move || {
        let guard = mutex.lock()?;
        let seen = abandoned_token(guard.lease());
        guard.release_unused().map(|()| seen)
    });
    eventually("the thread is queued", || queued(&client) == 1);
    assert_eq!(guard.run(fail), Err(Failure::Work));
    assert_eq!(join_thread(next)?, token);
    assert_eq!(env.calls("acquire", "job"), 0);
    // That thread repaired nothing.
    assert_eq!(abandoned_token(&try_contend(&env.rival)?), token);
    Ok(())
}

fn fail_and_return() -> TestResult {
    let client = client_with_long_timeouts(child_env().0);
    assert_eq!(client.mutex("job").lock()?.run(fail), Err(Failure::Work));
    Ok(())
}
entry_point!(fail_and_return);

#[apply(standalone_mutex)]
fn process_that_ends_after_a_failure_has_reported_it(env: Env) -> TestResult {
    // A process that left its release to the background would end during this delay.
    let is_release = |request: &_| LockType::Mutex.matches_script("release", "job", request);
    env.proxy().once(is_release, Action::DelayRequest(ms(500)));
    env.spawn(fail_and_return).assert_success(TIMEOUT);
    assert!(is_abandoned(&try_contend(&env.rival)?));
    Ok(())
}

#[apply(standalone_mutex)]
fn failure_during_an_exit_is_returned_and_reported(env: Env) -> TestResult {
    let result = env.client.mutex("job").lock()?.run(|guard| {
        leasehold::testing::begin_exit(&env.client);
        fail(guard)
    });
    assert_eq!(result, Err(Failure::Work));
    assert!(is_abandoned(&contend_for(&env.rival, TIMEOUT)?));
    Ok(())
}
