//! Helpers for running and counting threads.

use std::collections::BTreeSet;
use std::env;
use std::fs::{self, File};
use std::panic::resume_unwind;
use std::thread::JoinHandle;

use rustix::process::{Resource, Rlimit, getrlimit, getuid, setrlimit};

use crate::prelude::*;

/// Set in a process that belongs to a single test, by nextest or by the parent of a [`Child`].
pub(crate) const TEST_NAME_VAR: &str = "NEXTEST_TEST_NAME";

/// The kernel sets this flag before `join` returns, but may list the thread for a moment longer.
const PF_EXITING: u32 = 4;

/// Returns the IDs of the threads whose names start with `prefix`. Linux keeps 15 bytes of a name.
pub fn live_threads(pid: u32, prefix: &str) -> BTreeSet<u32> {
    fs::read_dir(format!("/proc/{pid}/task"))
        .unwrap()
        .filter_map(|task| {
            let stat = fs::read_to_string(task.ok()?.path().join("stat")).ok()?;
            let (id, rest) = stat.split_once(" (")?;
            let (name, fields) = rest.rsplit_once(") ")?;
            let flags: u32 = fields.split(' ').nth(6).unwrap().parse().unwrap();
            (name.starts_with(prefix) && flags & PF_EXITING == 0).then(|| id.parse().unwrap())
        })
        .collect()
}

/// Returns the number of threads in this process, or `None` if `/proc` is unavailable.
pub fn thread_count() -> Option<usize> {
    let tasks = fs::read_dir("/proc/self/task").inspect_err(|_| crate::skip("needs /proc"));
    tasks.ok().map(Iterator::count)
}

/// Runs `f` with the soft limit of `resource` set to zero. Call it only from a child process.
pub fn with_exhausted<T>(resource: Resource, f: impl FnOnce() -> T) -> T {
    let limit = getrlimit(resource);
    // The standard streams use up three descriptors.
    let current = Some(if resource == Resource::Nofile { 3 } else { 0 });
    setrlimit(resource, Rlimit { current, ..limit }).unwrap();
    let result = f();
    setrlimit(resource, limit).unwrap();
    result
}

/// Runs `f` while this process cannot spawn threads. Permanently drops root privileges.
#[allow(unsafe_code)]
pub fn without_new_threads<T>(f: impl FnOnce() -> T) -> T {
    if getuid().is_root() {
        // SAFETY: `setuid` has no memory preconditions. Root is exempt from the thread limit.
        assert_eq!(unsafe { libc::setuid(65534) }, 0);
    }
    with_exhausted(Resource::Nproc, f)
}

/// Runs CPU-heavy tests one at a time, so that they do not starve timing-sensitive ones.
///
/// This locks a directory, because nextest runs each test in its own process.
#[must_use]
pub fn serialize_cpu_heavy() -> Option<File> {
    // The parent of an `isolated` test already holds the lock.
    if is_child() {
        return None;
    }
    let directory = File::open(env!("CARGO_MANIFEST_DIR")).unwrap();
    directory.lock().unwrap();
    Some(directory)
}

/// Runs `f` on another thread, so that deadlock detection treats it as a separate holder.
#[track_caller]
pub fn on_other_thread<T: Send>(f: impl FnOnce() -> T + Send) -> T {
    thread::scope(|scope| scope.spawn(f).join()).unwrap_or_else(|panic| resume_unwind(panic))
}

/// Like [`thread::spawn`], for a thread that makes a timing assertion, which has to know its test.
pub fn spawn_timed<T: Send + 'static>(f: impl FnOnce() -> T + Send + 'static) -> JoinHandle<T> {
    let builder = thread::Builder::new().name(test_name().unwrap_or_default());
    builder.spawn(f).expect("failed to spawn a thread")
}

/// Returns the name of the test that this thread belongs to, if that is known.
///
/// The harness names a test's thread after it. [`spawn_timed`] and [`for_each`] pass that name on.
pub(crate) fn test_name() -> Option<String> {
    let thread = thread::current();
    let from_thread = || Some(thread.name()?.split(' ').next()?.to_owned());
    let name = env::var(TEST_NAME_VAR).ok().or_else(from_thread);
    name.filter(|name| !name.is_empty())
}

/// Joins a thread, propagating its panic. Panics if it is still running after a minute.
#[track_caller]
pub fn join_thread<T>(thread: JoinHandle<T>) -> T {
    eventually_within(secs(60), "the thread finishes", || thread.is_finished());
    thread.join().unwrap_or_else(|panic| resume_unwind(panic))
}

pub(crate) fn spawn_named(name: &str, f: impl FnOnce() + Send + 'static) -> JoinHandle<()> {
    let builder = thread::Builder::new().name(name.to_owned());
    builder.spawn(f).expect("failed to spawn a thread")
}
