//! A uniform interface to the library's primitives.

use std::thread;
use std::time::Duration;

use leasehold::__private::{Admission, Skip, begin, report_token, unlock_both};
use leasehold::connection::TopologyKind;
use leasehold::{
    Client, FencingToken, JobRun, Lease, LockOptions, MultiMutex, MutexGuard, Predecessor, Result,
    RwLock, RwLockReadGuard, RwLockWriteGuard, SemaphorePermit, Wait,
};

use crate::args::plan::{Mode, Plan};
use crate::locks::policy::{HoldPolicy, WaitPolicy};

/// How long `--any` pauses when every lock that it could get has readers.
const READER_POLL_INTERVAL: Duration = Duration::from_millis(250);

pub(super) enum Guard {
    /// An exclusive lock on Redlock, which has no readers to exclude.
    Mutex(MutexGuard),
    Read(RwLockReadGuard),
    /// The write lock is released first, so that the next holder of the mutex finds it free.
    Pair {
        write: RwLockWriteGuard,
        mutex: MutexGuard,
    },
    Semaphore(SemaphorePermit),
    Job(JobRun),
}

impl Guard {
    pub(super) fn lease(&self) -> &Lease {
        match self {
            Self::Mutex(guard) => guard.lease(),
            Self::Read(guard) => guard.lease(),
            Self::Pair { mutex, .. } => mutex.lease(),
            Self::Semaphore(guard) => guard.lease(),
            Self::Job(run) => run.lease(),
        }
    }

    /// Returns both leases of a pair, or the only lease twice.
    pub(super) fn leases(&self) -> [&Lease; 2] {
        match self {
            Self::Pair { write, mutex } => [mutex.lease(), write.lease()],
            _ => [self.lease(); 2],
        }
    }

    /// Returns the larger token of a pair, which exceeds those of the earlier holders of both
    /// locks.
    pub(super) fn fencing_token(&self) -> FencingToken {
        let [first, second] = self.leases().map(Lease::fencing_token);
        first.max(second)
    }

    /// Returns a crash if either lock of a pair has one.
    pub(super) fn predecessor(&self) -> &Predecessor {
        match self.leases().map(Lease::predecessor) {
            [Predecessor::Clean, other] | [other, _] => other,
        }
    }

    /// Releases the lock after the command has exited. A `once` job is completed, unless there is a
    /// `failure` to record.
    pub(super) fn finish(self, failure: Option<&str>) -> Result<()> {
        match self {
            Self::Mutex(guard) => guard.unlock(),
            Self::Read(guard) => guard.unlock(),
            Self::Pair { write, mutex } => unlock_both(write, mutex),
            Self::Semaphore(guard) => guard.release(),
            Self::Job(run) => match failure {
                None => run.complete(),
                Some(reason) => run.fail(reason),
            },
        }
    }

    /// Releases a lock under which no command ran. This starts no cooldown and preserves the record
    /// of a crashed predecessor.
    pub(super) fn rollback(self) {
        let _ = match self {
            Self::Mutex(guard) => guard.release_unused(),
            Self::Read(guard) => guard.release_unused(),
            Self::Pair { write, mutex } => write.release_unused().and(mutex.release_unused()),
            Self::Semaphore(guard) => guard.release_unused(),
            Self::Job(run) => run.release_unused(),
        };
    }
}

pub(super) fn acquire(
    client: &Client,
    plan: &Plan,
    wait: WaitPolicy,
) -> Result<Admission<Guard, Skip>> {
    let options = plan.hold.options();
    let guard = match &plan.mode {
        Mode::Exclusive => acquire_exclusive(client, plan.name, plan.hold, wait)?,
        Mode::Any(names) => acquire_any(client, names, plan.hold, wait)?,
        Mode::Shared => {
            let rw_lock = client.rw_lock(plan.name).with_options(options);
            Guard::Read(rw_lock.read_with(wait)?)
        }
        Mode::Permits(permits) => {
            let semaphore = client.semaphore(plan.name, *permits).with_options(options);
            Guard::Semaphore(semaphore.acquire_with(wait)?)
        }
        Mode::Job(once) => {
            let job = once.job(client).with_options(options);
            match begin(&job, wait.into(), once.force)? {
                Admission::Granted(run) => Guard::Job(run),
                Admission::Done(skip) => return Ok(Admission::Done(skip)),
            }
        }
    };
    Ok(Admission::Granted(guard))
}

/// Acquires the mutex, and then the write lock.
fn acquire_exclusive(
    client: &Client,
    name: &str,
    hold: HoldPolicy,
    wait: WaitPolicy,
) -> Result<Guard> {
    let lock_mutex = |options| client.mutex(name).with_options(options).lock_with(wait);
    if client.topology() == TopologyKind::Redlock {
        return lock_mutex(hold.options()).map(Guard::Mutex);
    }
    let rw_lock = client.rw_lock(name).with_options(hold.options());

    // Waiting for readers would use up a limited hold time, so such a mutex does not wait for them.
    if hold.limit.is_some() {
        let mutex = lock_mutex(hold.options())?;
        match add_write_lock(mutex, &rw_lock, Wait::immediate()) {
            // Start over with a renewed mutex, and let the write lock enforce the limit.
            Err(error) if error.is_retryable() && wait != WaitPolicy::NonBlocking => {}
            result => return result,
        }
    }
    loop {
        let mutex = lock_mutex(hold.options_without_limit())?;
        match add_write_lock(mutex, &rw_lock, wait.into()) {
            Err(error) if error.is_lost() && wait.has_time_left() => {}
            result => return result,
        }
    }
}

/// Acquires the mutex and the write lock of any one of `names`.
///
/// It never waits for the readers of one name, because another name may become available first.
fn acquire_any(
    client: &Client,
    names: &[&str],
    hold: HoldPolicy,
    wait: WaitPolicy,
) -> Result<Guard> {
    let options = hold.options();
    let set = client.multi_mutex(names).with_options(options.clone());
    if client.topology() == TopologyKind::Redlock {
        return set.lock_any_with(wait).map(Guard::Mutex);
    }
    loop {
        let first = set.lock_any_with(wait)?;
        match pair_with_any_write_lock(client, &set, &options, first) {
            Err(error) if error.is_retryable() && wait.has_time_left() => {}
            result => return result,
        }
        thread::sleep(READER_POLL_INTERVAL);
    }
}

/// Tries the write lock of `mutex`, and then those of the other available mutexes of `set`.
fn pair_with_any_write_lock(
    client: &Client,
    set: &MultiMutex,
    options: &LockOptions,
    mutex: MutexGuard,
) -> Result<Guard> {
    let rw_lock = client.rw_lock(mutex.name()).with_options(options.clone());
    let result = match rw_lock.try_write() {
        Ok(write) => return pair(write, mutex),
        // The set skips this mutex, because the thread still holds it.
        Err(error) if error.is_busy() => set
            .try_lock_any()
            .and_then(|next| pair_with_any_write_lock(client, set, options, next)),
        Err(error) => Err(error),
    };
    let _ = mutex.release_unused();
    result
}

/// Releases the mutex if the write lock cannot be acquired.
fn add_write_lock(mutex: MutexGuard, rw_lock: &RwLock, wait: Wait) -> Result<Guard> {
    match rw_lock.write_with(wait) {
        Ok(write) => pair(write, mutex),
        Err(error) => {
            let _ = mutex.release_unused();
            Err(error)
        }
    }
}

/// Fails with `ErrorKind::Lost`, holding neither lock, if the mutex was lost in the meantime.
fn pair(write: RwLockWriteGuard, mutex: MutexGuard) -> Result<Guard> {
    let pair = Guard::Pair { write, mutex };
    if let Err(loss) = pair.lease().check() {
        pair.rollback();
        return Err(loss);
    }
    for lease in pair.leases() {
        report_token(lease, pair.fencing_token());
    }
    Ok(pair)
}
