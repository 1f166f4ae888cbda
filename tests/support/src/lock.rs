//! A uniform interface to every lock type.

use crossbeam_channel::{Sender, bounded};
use leasehold::inspect::{AttemptOutcome, LockInfo};
use leasehold::{Error, FairMutex, Job, Mutex, ReentrantMutex, Result, RwLock, Semaphore};

use crate::prelude::*;

/// Returns the error's kind, or `None` on success.
pub fn error_kind<T>(result: Result<T>) -> Option<ErrorKind> {
    result.err().map(|error| error.kind())
}

/// Returns the error, which must be of the given kind.
#[track_caller]
pub fn assert_err<T>(result: Result<T>, kind: ErrorKind) -> Error {
    assert_err_in(result, &[kind])
}

#[track_caller]
pub fn assert_err_in<T>(result: Result<T>, kinds: &[ErrorKind]) -> Error {
    let error = result.map(drop).expect_err("unexpected success");
    assert!(kinds.contains(&error.kind()), "not {kinds:?}: {error:?}");
    error
}

/// Returns the error, which must report a definite loss for the given reason.
#[track_caller]
pub fn assert_lost<T>(result: Result<T>, reason: LossReason) -> Error {
    let error = assert_err(result, ErrorKind::Lost);
    assert_eq!(error.loss_reason(), Some(reason));
    assert!(error.is_lost() && !error.is_indeterminate(), "{error}");
    error
}

pub fn fixed_lease(lease: Duration) -> LockOptions {
    LockOptions::new().fixed_lease(lease)
}

pub fn max_hold(max: Duration) -> LockOptions {
    LockOptions::new().max_hold(max)
}

pub fn hold_at_least(duration: Duration) -> LockOptions {
    LockOptions::new().hold_at_least(duration)
}

/// A lock type, together with the mode in which it is acquired.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum LockType {
    Mutex,
    Reentrant,
    Fair,
    Write,
    Read,
    /// A job that is never completed.
    Job,
    /// The only permit of a semaphore.
    Permit,
    /// Two of a semaphore's three permits.
    Permits,
}

/// Selects one of a lock's acquire methods.
#[derive(Clone, Debug)]
pub enum AcquireMethod {
    Blocking,
    Try,
    For(Duration),
    Until(Instant),
    With(Wait),
}

impl LockType {
    pub const ALL: [LockType; 8] = [
        LockType::Mutex,
        LockType::Reentrant,
        LockType::Fair,
        LockType::Write,
        LockType::Read,
        LockType::Job,
        LockType::Permit,
        LockType::Permits,
    ];

    /// Parses the `Debug` representation, as passed to a child process.
    pub fn from_name(name: &str) -> LockType {
        let named = |kind: &LockType| format!("{kind:?}") == name;
        LockType::ALL
            .into_iter()
            .find(named)
            .expect("unknown lock type")
    }

    pub fn of(self, client: &Client, name: &str) -> AnyLock {
        let handle = match self {
            LockType::Mutex => Handle::Mutex(client.mutex(name)),
            LockType::Reentrant => Handle::Reentrant(client.reentrant_mutex(name)),
            LockType::Fair => Handle::Fair(client.fair_mutex(name)),
            LockType::Write | LockType::Read => Handle::Rw(client.rw_lock(name)),
            LockType::Job => Handle::Job(client.job(name)),
            LockType::Permit => Handle::Semaphore(client.semaphore(name, 1)),
            LockType::Permits => Handle::Semaphore(client.semaphore(name, 3)),
        };
        AnyLock { kind: self, handle }
    }

    /// Returns a lock type that contends with this one.
    pub fn conflicting(self) -> LockType {
        match self {
            LockType::Read => LockType::Write,
            same => same,
        }
    }

    /// Whether the server stores the leases in a sorted set instead of a string.
    pub fn is_counted(self) -> bool {
        self.is_rw() || self.is_semaphore()
    }

    fn is_rw(self) -> bool {
        matches!(self, LockType::Write | LockType::Read)
    }

    pub fn is_semaphore(self) -> bool {
        matches!(self, LockType::Permit | LockType::Permits)
    }

    /// Whether several threads can hold the lock at once. Such locks do not record how their
    /// holders ended.
    pub fn is_shared(self) -> bool {
        self.is_semaphore() || matches!(self, LockType::Read)
    }

    /// The expected [`LockInfo::kind`].
    pub fn lock_kind(self) -> LockKind {
        match self {
            LockType::Mutex | LockType::Reentrant | LockType::Fair => LockKind::Mutex,
            LockType::Write | LockType::Read => LockKind::RwLock,
            LockType::Job => LockKind::Job,
            LockType::Permit | LockType::Permits => LockKind::Semaphore,
        }
    }

    /// The key that contains the lock.
    pub fn key(self, name: &str) -> String {
        match self {
            kind if kind.is_rw() => format!("{{{name}}}:lh:rw"),
            kind if kind.is_semaphore() => format!("{{{name}}}:lh:sem"),
            LockType::Job => format!("{{{name}}}:lh:job"),
            _ => name.to_owned(),
        }
    }

    /// Whether `request` runs an operation, such as `acquire` or `renew`, on the lock `name`.
    pub fn matches_script(self, operation: &str, name: &str, request: &Request) -> bool {
        let is_operation = |script: &str| script.split(['/', '_']).any(|word| word == operation);
        request.script().is_some_and(is_operation)
            && request
                .keys()
                .first()
                .is_some_and(|key| key == self.key(name).as_bytes())
    }

    /// Whether the server stores no lease for this lock.
    pub fn is_free<T: Topology>(self, topology: &T, name: &str) -> bool {
        let key = self.key(name);
        let mut connection = topology.connection();
        if self.is_counted() {
            leases(&mut connection, &key).is_empty()
        } else {
            !query::<bool>(&mut connection, &format!("EXISTS {key}"))
        }
    }
}

/// The leases of a counted lock, including expired ones.
fn leases(connection: &mut Connection, key: &str) -> Vec<String> {
    let mut members: Vec<String> = query(connection, &format!("ZRANGE {key} 0 -1"));
    members.retain(|member| member != "used");
    members
}

#[derive(Clone, Debug)]
enum Handle {
    Mutex(Mutex),
    Reentrant(ReentrantMutex),
    Fair(FairMutex),
    Rw(RwLock),
    Job(Job),
    Semaphore(Semaphore),
}

/// A handle of any type.
#[derive(Clone, Debug)]
pub struct AnyLock {
    pub kind: LockType,
    handle: Handle,
}

/// Calls the same method on a handle of any type.
macro_rules! dispatch {
    ($lock:expr, $handle:ident => $body:expr) => {
        match $lock {
            Handle::Mutex($handle) => $body,
            Handle::Reentrant($handle) => $body,
            Handle::Fair($handle) => $body,
            Handle::Rw($handle) => $body,
            Handle::Job($handle) => $body,
            Handle::Semaphore($handle) => $body,
        }
    };
}

/// Like [`dispatch!`], for methods that return the handle.
macro_rules! map_handle {
    ($lock:expr, $handle:ident => $body:expr) => {
        AnyLock {
            kind: $lock.kind,
            handle: match $lock.handle {
                Handle::Mutex($handle) => Handle::Mutex($body),
                Handle::Reentrant($handle) => Handle::Reentrant($body),
                Handle::Fair($handle) => Handle::Fair($body),
                Handle::Rw($handle) => Handle::Rw($body),
                Handle::Job($handle) => Handle::Job($body),
                Handle::Semaphore($handle) => Handle::Semaphore($body),
            },
        }
    };
}

macro_rules! acquire {
    ($handle:ident, $method:expr, $plain:ident, $try:ident, $try_for:ident, $until:ident, $with:ident) => {
        match $method {
            AcquireMethod::Blocking => $handle.$plain().map(AnyGuard::new),
            AcquireMethod::Try => $handle.$try().map(AnyGuard::new),
            AcquireMethod::For(d) => $handle.$try_for(d).map(AnyGuard::new),
            AcquireMethod::Until(i) => $handle.$until(i).map(AnyGuard::new),
            AcquireMethod::With(wait) => $handle.$with(wait).map(AnyGuard::new),
        }
    };
}

impl AnyLock {
    pub fn acquire(&self, method: AcquireMethod) -> Result<AnyGuard> {
        match &self.handle {
            Handle::Mutex(m) => {
                acquire! { m, method, lock, try_lock, try_lock_for, try_lock_until, lock_with }
            }
            Handle::Reentrant(m) => {
                acquire! { m, method, lock, try_lock, try_lock_for, try_lock_until, lock_with }
            }
            Handle::Fair(m) => {
                acquire! { m, method, lock, try_lock, try_lock_for, try_lock_until, lock_with }
            }
            Handle::Rw(rw) if self.kind == LockType::Write => {
                acquire! { rw, method, write, try_write, try_write_for, try_write_until, write_with }
            }
            Handle::Rw(rw) => {
                acquire! { rw, method, read, try_read, try_read_for, try_read_until, read_with }
            }
            Handle::Job(job) => {
                let run = match method {
                    AcquireMethod::Blocking => job.begin(Wait::default()),
                    AcquireMethod::Try => job.begin(Wait::immediate()),
                    AcquireMethod::For(d) => job.begin(d),
                    AcquireMethod::Until(i) => job.begin(i),
                    AcquireMethod::With(wait) => job.begin(wait),
                };
                run.map(|run| AnyGuard::new(run.expect("already completed")))
            }
            Handle::Semaphore(s) if self.kind == LockType::Permit => {
                acquire! { s, method, acquire, try_acquire, try_acquire_for, try_acquire_until, acquire_with }
            }
            Handle::Semaphore(s) => {
                let permits = match method {
                    AcquireMethod::Blocking => s.acquire_many(2),
                    AcquireMethod::Try => s.try_acquire_many(2),
                    AcquireMethod::For(d) => s.acquire_many_with(2, d),
                    AcquireMethod::Until(i) => s.acquire_many_with(2, i),
                    AcquireMethod::With(wait) => s.acquire_many_with(2, wait),
                };
                permits.map(AnyGuard::new)
            }
        }
    }

    pub fn lock(&self) -> Result<AnyGuard> {
        self.acquire(AcquireMethod::Blocking)
    }

    pub fn try_lock(&self) -> Result<AnyGuard> {
        self.acquire(AcquireMethod::Try)
    }

    pub fn try_lock_for(&self, timeout: Duration) -> Result<AnyGuard> {
        self.acquire(AcquireMethod::For(timeout))
    }

    pub fn with_ttl(self, ttl: Duration) -> AnyLock {
        map_handle!(self, handle => handle.with_ttl(ttl))
    }

    pub fn with_options(self, options: LockOptions) -> AnyLock {
        map_handle!(self, handle => handle.with_options(options))
    }

    pub fn name(&self) -> &str {
        dispatch!(&self.handle, handle => handle.name())
    }

    pub fn is_locked(&self) -> Result<bool> {
        match &self.handle {
            Handle::Mutex(handle) => handle.is_locked(),
            Handle::Reentrant(handle) => handle.is_locked(),
            Handle::Fair(handle) => handle.is_locked(),
            Handle::Rw(handle) => handle.is_locked(),
            Handle::Semaphore(handle) => Ok(handle.inspect()?.is_locked()),
            Handle::Job(job) => Ok(job.inspect()?.state == LockState::Held),
        }
    }

    pub fn inspect(&self) -> Result<LockInfo> {
        dispatch!(&self.handle, handle => handle.inspect())
    }

    /// Asserts that the holder before `latest`, if any, released this lock rather than lost it.
    ///
    /// Unlocking a `Job` fails its run, which the next run cannot tell from an expiry. The history
    /// can.
    #[track_caller]
    pub fn assert_released_before(&self, latest: &Lease) {
        let Handle::Job(job) = &self.handle else {
            assert_eq!(*latest.predecessor(), Predecessor::Clean);
            return;
        };
        let history = job.history().unwrap();
        let earlier = &history[1..];
        for attempt in earlier {
            assert_eq!(attempt.outcome, AttemptOutcome::Failed, "{history:?}");
        }
        if earlier.is_empty() {
            assert_eq!(*latest.predecessor(), Predecessor::Clean);
        } else {
            assert!(abandoned_token(latest).is_some(), "{history:?}");
        }
    }

    pub fn force_unlock(&self) -> Result<bool> {
        dispatch!(&self.handle, handle => handle.force_unlock())
    }

    pub fn waiters(&self) -> u64 {
        self.inspect().unwrap().waiter_count
    }

    /// Acquires the lock on a background thread.
    #[track_caller]
    pub fn hold_in_background(&self) -> BackgroundHolder {
        let (lock, (sender, acquired), (release, released)) =
            (self.clone(), bounded(1), bounded::<()>(1));
        let thread = thread::spawn(move || {
            let guard = lock.lock().unwrap();
            sender.send(guard.lease()).unwrap();
            // Blocks until the sender is dropped.
            let _ = released.recv();
            guard.unlock()
        });
        let lease = acquired.recv().expect("failed to acquire");
        BackgroundHolder {
            lease,
            release,
            thread,
        }
    }
}

/// A lock that another thread holds until this is unlocked or dropped.
pub struct BackgroundHolder {
    pub lease: Lease,
    release: Sender<()>,
    thread: thread::JoinHandle<Result<()>>,
}

impl BackgroundHolder {
    pub fn unlock(self) -> Result<()> {
        drop(self.release);
        self.thread.join().unwrap()
    }
}
