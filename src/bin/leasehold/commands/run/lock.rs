//! A uniform interface to the library's primitives.

use std::thread;
use std::time::Duration;

use leasehold::__private::{Admission, Skip, begin, report_token, unlock_both};
use leasehold::connection::TopologyKind;
use leasehold::{
    Client, FencingToken, JobRun, Lease, LockOptions, MultiMutex, Mutex, MutexGuard, Predecessor,
    Result, RwLock, RwLockReadGuard, RwLockWriteGuard, SemaphorePermit, Wait,
};

use crate::args::{LockFlags, Once, RunOptions, WaitPolicy};
use crate::locks::{Kind, split_names};

/// How long `--any` pauses when every lock that it could get has readers.
const READER_POLL_INTERVAL: Duration = Duration::from_millis(250);
/// The library's default TTL, unless `--max-ttl` lowers it.
const MAX_DEFAULT_TTL: Duration = Duration::from_secs(30);
/// The library's limit on [`LockOptions::max_hold`].
const MAX_HOLD: Duration = Duration::from_secs(365 * 24 * 3600);

/// The primitive to acquire, with the options specific to it.
#[derive(Clone, Copy)]
pub(crate) enum Mode<'a> {
    Run(LockFlags),
    Once(&'a Once),
}

impl Mode<'_> {
    /// Returns the names of the locks that would satisfy the run. There is at least one.
    pub(super) fn names(self, run_options: &RunOptions) -> Vec<&str> {
        match self {
            Self::Run(lock) if lock.any => split_names(&run_options.name),
            _ => vec![&run_options.name],
        }
    }

    pub(super) fn kind(self) -> Kind {
        match self {
            Self::Run(lock) if lock.shared => Kind::RwLock,
            Self::Run(lock) if lock.permits.is_some() => Kind::Semaphore,
            Self::Run(_) => Kind::Mutex,
            Self::Once(_) => Kind::Job,
        }
    }
}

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
    run_options: &RunOptions,
    mode: Mode,
    policy: WaitPolicy,
) -> Result<Admission<Guard, Skip>> {
    match mode {
        Mode::Run(lock) => acquire_lock(client, run_options, lock, policy).map(Admission::Granted),
        Mode::Once(options) => {
            match begin(&job_handle(client, options), policy.into(), options.force)? {
                Admission::Granted(run) => Ok(Admission::Granted(Guard::Job(run))),
                Admission::Done(skip) => Ok(Admission::Done(skip)),
            }
        }
    }
}

pub(super) fn job_handle(client: &Client, options: &Once) -> leasehold::Job {
    let mut once = client
        .job(&options.run.name)
        .with_options(limits(&options.run));
    if let Some(retention) = options.keep {
        once = once.with_retention(retention);
    }
    if let Some(max_attempts) = options.max_attempts {
        once = once.with_max_attempts(max_attempts);
    }
    match (&options.schedule, &options.timezone, options.every) {
        (Some(cron), Some(zone), _) => once.with_cron_in(cron, zone),
        (Some(cron), None, _) => once.with_cron(cron),
        (None, _, Some(period)) => once.every(period),
        (None, _, None) => once,
    }
}

fn acquire_lock(
    client: &Client,
    run_options: &RunOptions,
    lock: LockFlags,
    policy: WaitPolicy,
) -> Result<Guard> {
    let cooldown = |options: LockOptions| match lock.hold_at_least {
        Some(duration) => options.hold_at_least(duration),
        None => options,
    };
    let name = &run_options.name;
    let options = cooldown(limits(run_options));
    if let Some(permits) = lock.permits {
        let semaphore = client.semaphore(name, permits).with_options(options);
        semaphore.acquire_with(policy).map(Guard::Semaphore)
    } else if lock.shared {
        let rw_lock = client.rw_lock(name).with_options(options);
        rw_lock.read_with(policy).map(Guard::Read)
    } else if lock.any {
        let set = client.multi_mutex(split_names(name));
        acquire_any(client, &set.with_options(options.clone()), &options, policy)
    } else {
        let mutex = client
            .mutex(name)
            .with_options(cooldown(LockOptions::new()));
        let rw_lock = client.rw_lock(name).with_options(options);
        let rw_lock = (client.topology() != TopologyKind::Redlock).then_some(&rw_lock);
        acquire_exclusive(run_options, &mutex, rw_lock, policy)
    }
}

/// Acquires the mutex, which excludes Rust programs, and then the write lock, which excludes
/// readers.
fn acquire_exclusive(
    run_options: &RunOptions,
    mutex: &Mutex,
    rw_lock: Option<&RwLock>,
    policy: WaitPolicy,
) -> Result<Guard> {
    let lock_mutex = |options| mutex.clone().with_options(options).lock_with(policy);
    let Some(rw_lock) = rw_lock else {
        return lock_mutex(limits(run_options)).map(Guard::Mutex);
    };
    let mut options = LockOptions::new();

    // Waiting for readers would use up a limited hold time, so such a mutex does not wait for them.
    if run_options.lease.is_some() || run_options.max_hold.is_some() {
        let guard = lock_mutex(limits(run_options))?;
        match add_write_lock(guard, rw_lock, Wait::immediate()) {
            Err(error) if error.is_retryable() && policy != WaitPolicy::NonBlocking => {}
            result => return result,
        }
        // Start over with a renewed mutex, and let the write lock enforce the limit.
        if let Some(lease) = run_options.lease {
            options = options.ttl(lease);
        }
    }
    loop {
        let guard = lock_mutex(options.clone())?;
        match add_write_lock(guard, rw_lock, policy.into()) {
            Err(error) if error.is_lost() && policy.has_time_left() => {}
            result => return result,
        }
    }
}

/// Acquires any mutex of `set` whose name has no readers, and the write lock of that name.
///
/// It never waits for the readers of one name, because another name may become available first.
fn acquire_any(
    client: &Client,
    set: &MultiMutex,
    options: &LockOptions,
    policy: WaitPolicy,
) -> Result<Guard> {
    if client.topology() == TopologyKind::Redlock {
        return set.lock_any_with(policy).map(Guard::Mutex);
    }
    loop {
        let first = set.lock_any_with(policy)?;
        match pair_with_any_write_lock(client, set, options, first) {
            Err(error) if error.is_retryable() && policy.has_time_left() => {}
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

/// Returns the options that limit the hold time.
///
/// The reaper enforces `--max-hold`. The library's limit only frees the lock if that fails or this
/// process hangs, so it must not cut the grace period short. It adds one TTL for starting and
/// killing the command, and 2% because the library deducts 1% for clock drift.
fn limits(run_options: &RunOptions) -> LockOptions {
    let ttl = run_options.ttl.unwrap_or(MAX_DEFAULT_TTL);
    let backstop = |timeout: Duration| (timeout + run_options.kill_after) * 102 / 100 + ttl;
    match (run_options.lease, run_options.max_hold.map(backstop)) {
        (Some(lease), _) => LockOptions::new().fixed_lease(lease),
        (None, Some(max)) if max <= MAX_HOLD => LockOptions::new().max_hold(max),
        (None, _) => LockOptions::new(),
    }
}
