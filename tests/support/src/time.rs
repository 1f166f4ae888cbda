//! Polling and timing assertions.

use std::env;
use std::fs::File;
use std::io::Write;
use std::sync::Once;

use parking_lot::Mutex;

use crate::prelude::*;
use crate::threads::test_name;

/// How long to wait for something that must happen. Shorter than the default TTL, so that an
/// expiring lease cannot hide a missing release.
pub const TIMEOUT: Duration = secs(20);

const POLL_INTERVAL: Duration = ms(2);
const MAX_POLL_INTERVAL: Duration = ms(50);
const STALL_PROBE_INTERVAL: Duration = ms(20);
const MAX_OVERRUN: Duration = secs(1);

/// When the stall monitor woke up late, and by how much.
static STALLS: Mutex<Vec<(Instant, Duration)>> = Mutex::new(Vec::new());

pub const fn ms(n: u64) -> Duration {
    Duration::from_millis(n)
}

pub const fn secs(n: u64) -> Duration {
    Duration::from_secs(n)
}

/// Polls `condition` until it holds. Panics after [`TIMEOUT`].
///
/// The condition observes a state. To run a scenario again, use [`repeat_if_missed`].
#[track_caller]
pub fn eventually(description: &str, condition: impl FnMut() -> bool) {
    eventually_within(TIMEOUT, description, condition);
}

/// Like [`eventually`], with a custom timeout.
#[track_caller]
pub fn eventually_within(
    timeout: Duration,
    description: &str,
    mut condition: impl FnMut() -> bool,
) {
    let start = Instant::now();
    while !condition() {
        assert!(
            start.elapsed() < timeout,
            "timed out after {timeout:?} waiting until {description}"
        );
        // A check can cost a connection, so a long wait checks less often.
        thread::sleep((start.elapsed() / 8).clamp(POLL_INTERVAL, MAX_POLL_INTERVAL));
    }
}

/// Returns how long `f` took, and its result.
pub fn timed<T>(f: impl FnOnce() -> T) -> (Duration, T) {
    monitor_stalls();
    let start = Instant::now();
    let result = f();
    (start.elapsed(), result)
}

/// Asserts that `f` keeps a `limit` that the guide publishes. See [`assert_within`].
#[track_caller]
pub fn within<T>(limit: Duration, f: impl FnOnce() -> T) -> T {
    let (elapsed, result) = timed(f);
    assert_within(elapsed, limit, "published limit");
    result
}

/// Asserts that an operation has kept a `limit` that the guide publishes. Unless the machine is
/// known to be idle, it may overrun by as much as [`assert_in_time`] tolerates.
#[track_caller]
pub fn assert_within(elapsed: Duration, limit: Duration, description: &str) {
    if is_idle() {
        assert_below(elapsed, limit, description);
    } else {
        assert_below(elapsed, limit + MAX_OVERRUN, description);
    }
}

/// Asserts that `f` overruns `limit` by no more than [`assert_in_time`] tolerates. Use it for a
/// timeout that the library itself enforces.
#[track_caller]
pub fn roughly_within<T>(limit: Duration, f: impl FnOnce() -> T) -> T {
    let (elapsed, result) = timed(f);
    assert_below(elapsed, limit + MAX_OVERRUN, "upper bound");
    result
}

/// Asserts that an operation took at least `limit`, and at most one second more plus any scheduler
/// stalls. Call it right after measuring the operation with [`timed`].
#[track_caller]
pub fn assert_in_time(elapsed: Duration, limit: Duration, description: &str) {
    assert!(
        elapsed >= limit,
        "{description}: returned after {elapsed:?}, before {limit:?}"
    );
    assert_below(elapsed, limit + MAX_OVERRUN, description);
}

/// Whether the allowance for a busy machine is turned off, as `.ci/run idle` does. Many small
/// stalls can add up to enough time to hide a real overrun.
fn is_idle() -> bool {
    env::var_os("LEASEHOLD_IDLE").is_some()
}

/// Appends this test's name to the file `LEASEHOLD_TIMED_TESTS`, so that `.ci/run idle` repeats it.
#[track_caller]
fn record_timed_test() {
    let Some(path) = env::var_os("LEASEHOLD_TIMED_TESTS") else {
        return;
    };
    let name = test_name().expect("start the thread of a timing assertion with `spawn_timed`");
    let mut file = File::options().append(true).open(path).unwrap();
    // A single write keeps the lines of concurrent tests apart.
    file.write_all(format!("{name}\n").as_bytes()).unwrap();
}

#[track_caller]
fn assert_below(elapsed: Duration, limit: Duration, description: &str) {
    let start = Instant::now() - elapsed;
    record_timed_test();
    if elapsed < limit {
        return;
    }
    // Lets the monitor record a stall that has only just ended.
    thread::sleep(5 * STALL_PROBE_INTERVAL);
    let stalled: Duration = STALLS
        .lock()
        .iter()
        .filter(|(at, _)| *at >= start)
        .map(|(_, stall)| *stall)
        .sum();
    assert!(
        !is_idle() && elapsed < limit + stalled,
        "{description}: took {elapsed:?}, limit {limit:?} (scheduler stalls: {stalled:?})"
    );
}

/// Starts the stall monitor, except in child processes, which may count or limit their threads.
///
/// The monitor starts a thread for each of its sleeps, because the timed calls start threads too.
/// That needs the kernel's lock on the address space, which all tests in this process share. They
/// can keep it busy for a second, while a thread that only sleeps still wakes up on time.
fn monitor_stalls() {
    static STARTED: Once = Once::new();
    if crate::child::is_child() {
        return;
    }
    STARTED.call_once(|| {
        thread::spawn(|| {
            loop {
                let due = Instant::now() + STALL_PROBE_INTERVAL;
                let sleeper = thread::spawn(|| thread::sleep(STALL_PROBE_INTERVAL));
                sleeper.join().unwrap();
                let stall = due.elapsed();
                if stall > POLL_INTERVAL {
                    STALLS.lock().push((Instant::now(), stall));
                }
            }
        });
    });
}

/// Builds a client with a long TTL and I/O timeouts, so that only a deadline ends a wait early.
pub fn client_with_long_timeouts(builder: ClientBuilder) -> Client {
    let minute = secs(60);
    let builder = builder.io_timeout(minute).connect_timeout(minute);
    builder.ttl(minute).build().unwrap()
}
