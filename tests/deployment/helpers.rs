//! Assertions and steps shared by this suite.

use std::fmt::{Debug, Display};
use std::fs;
use std::path::PathBuf;
use std::thread::JoinHandle;

use leasehold::{Error, Result};
use test_support::prelude::*;

/// URLs on which nothing listens.
pub(crate) const CLOSED: [&str; 3] = [
    "redis://127.0.0.1:1",
    "redis://127.0.0.1:2",
    "redis://127.0.0.1:3",
];

/// Every password in this suite contains this text, which no output may reveal.
pub(crate) const SECRET: &str = "s3cret";

/// The key that records when a server's restart quarantine began.
pub(crate) const MARKER: &str = "leasehold:lh:boot";

pub(crate) fn with_credentials(url: &str, credentials: &str) -> String {
    url.replace("://", &format!("://{credentials}@"))
}

#[track_caller]
pub(crate) fn assert_contains(text: impl Display, expected: &str) {
    let text = text.to_string();
    assert!(text.contains(expected), "no {expected:?} in: {text}");
}

#[track_caller]
pub(crate) fn assert_no_secret(value: impl Debug) {
    assert!(!format!("{value:?}").contains(SECRET), "{value:?}");
}

/// Returns the error, which must be of the given kind and must not reveal a password.
#[track_caller]
pub(crate) fn assert_fails<T>(result: Result<T>, kind: ErrorKind) -> Error {
    let error = assert_err(result, kind);
    assert_no_secret(&error);
    error
}

/// Asserts that a blocking acquire of `job` fails instead of retrying until its timeout.
#[track_caller]
pub(crate) fn assert_fails_fast(builder: ClientBuilder, kind: ErrorKind) -> Error {
    let client = builder.ttl(secs(60)).build().unwrap();
    let acquire = move || client.mutex("job").try_lock_for(secs(3600)).map(drop);
    let call = thread::spawn(acquire);
    eventually("the call fails", || call.is_finished());
    assert_fails(join_thread(call), kind)
}

#[track_caller]
pub(crate) fn assert_invalid(builder: ClientBuilder) -> Error {
    assert_fails(builder.build(), ErrorKind::InvalidOptions)
}

/// Acquires and releases a mutex without waiting, on another thread to avoid deadlock detection.
pub(crate) fn probe(client: &Client, name: &str) -> Result<()> {
    on_other_thread(|| client.mutex(name).try_lock()?.unlock())
}

/// Returns once a thread is queued for `lock`. It will acquire, verify and release the lock.
#[track_caller]
pub(crate) fn enqueue_waiter(lock: AnyLock) -> JoinHandle<Result<Lease>> {
    let observer = lock.clone();
    let waiter = thread::spawn(move || {
        let guard = lock.lock()?;
        guard.verify()?;
        let lease = guard.lease();
        guard.unlock().map(|()| lease)
    });
    eventually("the waiter is queued", || observer.waiters() == 1);
    waiter
}

/// Asserts that `guard` is still valid, and that releasing it hands the lock to `waiter`.
pub(crate) fn assert_handoff(guard: AnyGuard, waiter: JoinHandle<Result<Lease>>) -> Result<Lease> {
    guard.verify()?;
    assert!(!waiter.is_finished(), "{:?}", waiter.join());
    let token = guard.fencing_token();
    guard.unlock()?;
    let next = join_thread(waiter)?;
    assert!(next.fencing_token() > token);
    Ok(next)
}

/// Renews a lock and hands it to a second client, which uses every kind of connection.
pub(crate) fn renew_and_hand_off(builder: ClientBuilder) -> TestResult {
    let holder = builder.clone().ttl(secs(6)).build()?;
    let guard = LockType::Mutex.of(&holder, "job").lock()?;
    let waiter = enqueue_waiter(LockType::Mutex.of(&builder.build()?, "job"));
    wait_for_renewals(&holder, 1);
    assert_handoff(guard, waiter)?;
    Ok(())
}

/// A thread whose call is going to wait inside the client, where no request shows it.
pub(crate) struct Caller<T> {
    pub(crate) thread: JoinHandle<T>,
    /// The file in which Linux reports the thread's state.
    stat: Option<PathBuf>,
}

impl<T: Send + 'static> Caller<T> {
    pub(crate) fn spawn(call: impl FnOnce() -> T + Send + 'static) -> Self {
        let (sender, receiver) = crossbeam_channel::bounded(1);
        let thread = thread::spawn(move || {
            let stat = fs::canonicalize("/proc/thread-self/stat").ok();
            sender.send(stat).unwrap();
            call()
        });
        let stat = receiver.recv_timeout(TIMEOUT).unwrap();
        Self { thread, stat }
    }

    /// Waits until the call blocks or ends. Without `/proc`, this returns at once, so a test must
    /// also pass if the call is late.
    #[track_caller]
    pub(crate) fn wait_until_blocked(&self) {
        let Some(path) = &self.stat else {
            return;
        };
        eventually("the call blocks", || {
            // The state follows the thread's name, which is in parentheses.
            let is_asleep = fs::read_to_string(path).is_ok_and(|stat| stat.contains(") S "));
            is_asleep || self.thread.is_finished()
        });
    }
}

/// Like [`for_each`], for cases that use `?`.
pub(crate) fn try_each<C: Debug + Send>(
    cases: impl IntoIterator<Item = C>,
    test: impl Fn(C) -> TestResult + Sync,
) -> TestResult {
    for_each(cases, |case| test(case).unwrap());
    Ok(())
}

/// Applies `action` to the next call of `script`.
pub(crate) fn inject_once(
    node: &ProxiedServer,
    script: &'static str,
    action: Action,
) -> RuleHandle {
    node.proxy.once(|r| r.runs(script), action)
}

/// Applies `action` to every call of `script`.
pub(crate) fn inject(node: &ProxiedServer, script: &'static str, action: Action) -> RuleHandle {
    node.proxy.always(|r| r.runs(script), action)
}

pub(crate) fn delay_replies(node: &ProxiedServer, delay: Duration) -> RuleHandle {
    node.proxy.always(|_| true, Action::DelayReply(delay))
}
