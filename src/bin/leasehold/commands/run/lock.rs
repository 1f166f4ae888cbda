//! A uniform interface to the library's primitives.

use std::time::{Duration, Instant};

use leasehold::guard::{JobRun, MutexGuard, RwLockReadGuard, RwLockWriteGuard, SemaphorePermit};
use leasehold::{
    Client, Error, ErrorKind, FairMutex, Lease, LockOptions, Mutex, Result, RwLock, Semaphore, Wait,
};

use crate::args::{Job, Lock, WaitPolicy};
use crate::locks::Kind;
use crate::schedule::Occurrence;

/// The primitive to acquire, with the options specific to it.
#[derive(Clone, Copy)]
pub(crate) enum Mode {
    /// The mutex, which excludes Rust programs, and then the write lock, which excludes readers.
    Exclusive {
        fair: bool,
        hold_at_least: Option<Duration>,
    },
    Read,
    Semaphore {
        permits: u32,
        hold_at_least: Option<Duration>,
    },
    Once {
        occurrence: Option<Occurrence>,
        retention: Option<Duration>,
    },
}

impl Mode {
    pub(super) fn occurrence(self) -> Option<Occurrence> {
        match self {
            Self::Once { occurrence, .. } => occurrence,
            _ => None,
        }
    }

    pub(super) fn kind(self) -> Kind {
        match self {
            Self::Exclusive { .. } => Kind::Mutex,
            Self::Read => Kind::RwLock,
            Self::Semaphore { .. } => Kind::Semaphore,
            Self::Once { .. } => Kind::Job,
        }
    }
}

impl From<&Lock> for Mode {
    fn from(flags: &Lock) -> Self {
        let hold_at_least = flags.hold_at_least;
        match flags.permits {
            Some(permits) => Self::Semaphore {
                permits,
                hold_at_least,
            },
            None if flags.shared => Self::Read,
            None => Self::Exclusive {
                fair: flags.fair,
                hold_at_least,
            },
        }
    }
}

pub(super) enum Acquisition {
    Acquired(Guard),
    AlreadyCompleted,
}

pub(super) enum Guard {
    Mutex(MutexGuard),
    Read(RwLockReadGuard),
    /// The write lock is released first, so that the next holder of the mutex finds it free.
    Pair {
        write: RwLockWriteGuard,
        mutex: Box<Guard>,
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

    /// Releases the lock after the command has exited. A successful `once` job is completed.
    pub(super) fn finish(self, exit_code: u8) -> Result<()> {
        match self {
            Self::Mutex(guard) => guard.unlock(),
            Self::Read(guard) => guard.unlock(),
            Self::Pair { write, mutex } => match (write.unlock(), mutex.finish(exit_code)) {
                // A loss takes precedence over a release that is being retried.
                (Err(e), _) if e.is_lost() || e.kind() == ErrorKind::Indeterminate => Err(e),
                (write, mutex) => mutex.and(write),
            },
            Self::Semaphore(guard) => guard.release(),
            Self::Job(run) if exit_code == 0 => run.complete(),
            Self::Job(run) => run.fail(exit_code.into()),
        }
    }

    pub(super) fn rollback(self) -> Result<()> {
        match self {
            Self::Mutex(guard) => guard.release_unused(),
            Self::Read(guard) => guard.release_unused(),
            Self::Pair { write, mutex } => write.release_unused().and(mutex.rollback()),
            Self::Semaphore(guard) => guard.release_unused(),
            Self::Job(run) => run.release_unused(),
        }
    }
}

pub(super) fn acquire(
    client: &Client,
    job: &Job,
    mode: Mode,
    policy: WaitPolicy,
) -> Result<Acquisition> {
    let guard = match mode {
        Mode::Exclusive {
            fair,
            hold_at_least,
        } => acquire_pair(client, job, policy, |limits, policy| {
            if fair {
                lock_fair_mutex(client.fair_mutex(&job.name), limits, policy)
            } else {
                let lock = apply(client.mutex(&job.name), hold_at_least, |lock, value| {
                    lock.with_options(LockOptions::new().hold_at_least(value))
                });
                lock_mutex(lock, limits, policy)
            }
        })?,
        Mode::Read => {
            let lock = rw_lock(client, job);
            Guard::Read(match policy {
                WaitPolicy::NonBlocking => lock.try_read()?,
                WaitPolicy::Timeout(timeout) => lock.try_read_for(timeout)?,
                WaitPolicy::Forever => lock.read()?,
            })
        }
        Mode::Semaphore {
            permits,
            hold_at_least,
        } => {
            let lock = semaphore(client, job, permits);
            let lock = apply(lock, hold_at_least, |lock, value| {
                lock.with_options(LockOptions::new().hold_at_least(value))
            });
            Guard::Semaphore(match policy {
                WaitPolicy::NonBlocking => lock.try_acquire()?,
                WaitPolicy::Timeout(timeout) => lock.try_acquire_for(timeout)?,
                WaitPolicy::Forever => lock.acquire()?,
            })
        }
        Mode::Once {
            occurrence,
            retention,
        } => {
            let mut lock = apply(once(client, job), retention, leasehold::Job::with_retention);
            if let Some(Occurrence { time, next }) = occurrence {
                lock = lock.for_occurrence(time, next);
            }
            let run = match policy {
                WaitPolicy::NonBlocking => lock.begin(Wait::immediate())?,
                WaitPolicy::Timeout(timeout) => lock.begin(timeout)?,
                WaitPolicy::Forever => lock.begin(Wait::forever())?,
            };
            let Some(run) = run else {
                return Ok(Acquisition::AlreadyCompleted);
            };
            Guard::Job(run)
        }
    };
    Ok(Acquisition::Acquired(guard))
}

/// The lease options of a pair's mutex.
#[derive(Clone, Copy)]
struct Limits {
    ttl: Option<Duration>,
    lease: Option<Duration>,
    max_hold: Option<Duration>,
}

/// Acquires the mutex and then the write lock, under one deadline.
fn acquire_pair(
    client: &Client,
    job: &Job,
    policy: WaitPolicy,
    lock_mutex: impl Fn(Limits, WaitPolicy) -> Result<Guard>,
) -> Result<Guard> {
    let start = Instant::now();
    let remaining = || match policy {
        WaitPolicy::Timeout(timeout) => {
            WaitPolicy::Timeout(timeout.saturating_sub(start.elapsed()))
        }
        _ => policy,
    };
    let lock = rw_lock(client, job);
    let mut limits = Limits {
        ttl: None,
        lease: job.lease,
        max_hold: job.max_hold,
    };
    loop {
        let mutex = lock_mutex(limits, remaining())?;
        let is_limited = limits.lease.or(limits.max_hold).is_some();
        let write = match remaining() {
            WaitPolicy::Timeout(timeout) if !is_limited => lock.try_write_for(timeout),
            WaitPolicy::Forever if !is_limited => lock.write(),
            _ => lock.try_write(),
        };
        match write {
            Ok(write) => {
                let checked = mutex.lease().check();
                let pair = Guard::Pair {
                    write,
                    mutex: Box::new(mutex),
                };
                let Err(loss) = checked else {
                    return Ok(pair);
                };
                let _ = pair.rollback();
                if matches!(
                    remaining(),
                    WaitPolicy::NonBlocking | WaitPolicy::Timeout(Duration::ZERO)
                ) || is_limited
                {
                    return Err(loss);
                }
            }
            Err(error) if is_redlock(&error) => return Ok(mutex),
            Err(error) => {
                let _ = mutex.rollback();
                let can_wait =
                    policy != WaitPolicy::NonBlocking && (error.is_busy() || error.is_retryable());
                if !(is_limited && can_wait) {
                    return Err(error);
                }
                // Waiting for readers would use up the mutex's hold time. Retry with a renewed
                // mutex, and let the write lock enforce the limit.
                limits = Limits {
                    ttl: job.lease,
                    lease: None,
                    max_hold: None,
                };
            }
        }
    }
}

/// Redlock has no readers to exclude. A command that a server rejected must remain an error.
fn is_redlock(error: &Error) -> bool {
    error.kind() == ErrorKind::Unsupported && error.nodes().is_empty()
}

fn lock_mutex(lock: Mutex, limits: Limits, policy: WaitPolicy) -> Result<Guard> {
    let lock = apply(lock, limits.ttl, Mutex::with_ttl);
    let lock = apply(lock, limits.lease, |lock, value| {
        lock.with_options(LockOptions::new().fixed_lease(value))
    });
    let lock = apply(lock, limits.max_hold, |lock, value| {
        lock.with_options(LockOptions::new().max_hold(value))
    });
    Ok(Guard::Mutex(match policy {
        WaitPolicy::NonBlocking => lock.try_lock()?,
        WaitPolicy::Timeout(timeout) => lock.try_lock_for(timeout)?,
        WaitPolicy::Forever => lock.lock()?,
    }))
}

fn lock_fair_mutex(lock: FairMutex, limits: Limits, policy: WaitPolicy) -> Result<Guard> {
    let lock = apply(lock, limits.ttl, FairMutex::with_ttl);
    let lock = apply(lock, limits.lease, |lock, value| {
        lock.with_options(LockOptions::new().fixed_lease(value))
    });
    let lock = apply(lock, limits.max_hold, |lock, value| {
        lock.with_options(LockOptions::new().max_hold(value))
    });
    Ok(Guard::Mutex(match policy {
        WaitPolicy::NonBlocking => lock.try_lock()?,
        WaitPolicy::Timeout(timeout) => lock.try_lock_for(timeout)?,
        WaitPolicy::Forever => lock.lock()?,
    }))
}

fn rw_lock(client: &Client, job: &Job) -> RwLock {
    let lock = client.rw_lock(&job.name);
    let lock = apply(lock, job.lease, |lock, value| {
        lock.with_options(LockOptions::new().fixed_lease(value))
    });
    apply(lock, job.max_hold, |lock, value| {
        lock.with_options(LockOptions::new().max_hold(value))
    })
}

fn semaphore(client: &Client, job: &Job, permits: u32) -> Semaphore {
    let lock = client.semaphore(&job.name, permits);
    let lock = apply(lock, job.lease, |lock, value| {
        lock.with_options(LockOptions::new().fixed_lease(value))
    });
    apply(lock, job.max_hold, |lock, value| {
        lock.with_options(LockOptions::new().max_hold(value))
    })
}

fn once(client: &Client, job: &Job) -> leasehold::Job {
    let lock = client.job(&job.name);
    let lock = apply(lock, job.lease, |lock, value| {
        lock.with_options(LockOptions::new().fixed_lease(value))
    });
    apply(lock, job.max_hold, |lock, value| {
        lock.with_options(LockOptions::new().max_hold(value))
    })
}

/// Calls a builder method if its option was given.
fn apply<L>(lock: L, option: Option<Duration>, method: fn(L, Duration) -> L) -> L {
    match option {
        Some(value) => method(lock, value),
        None => lock,
    }
}
