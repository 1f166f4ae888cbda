//! Scenarios that a busy machine can spoil, such as a release that must arrive within 100 ms.

use std::sync::mpsc::{RecvTimeoutError, channel};

use crate::prelude::*;

const MAX_ROUNDS: usize = 50;
const PROBE_INTERVAL: Duration = ms(2);

/// Returns the outcome of the first round that hits its `target`, for the caller to check.
///
/// A round returns `None` if it has missed. It must decide that without looking at the outcome,
/// because repeating a round that went wrong would hide an intermittent bug.
///
/// # Panics
///
/// Panics if 50 rounds miss.
#[track_caller]
pub fn repeat_if_missed<T>(target: &str, mut round: impl FnMut() -> Option<T>) -> T {
    for _ in 0..MAX_ROUNDS {
        if let Some(outcome) = round() {
            return outcome;
        }
    }
    panic!("all {MAX_ROUNDS} rounds missed their target: {target}");
}

/// Runs `f`, and returns `None` if the scheduler stalled for `limit` or longer in the meantime.
///
/// Only the stalls of a probe thread are visible, so choose a limit well below the stall that would
/// change the outcome.
pub fn unless_stalled<T>(limit: Duration, f: impl FnOnce() -> T) -> Option<T> {
    let (running, finished) = channel::<()>();
    let mut awake_at = Instant::now();
    let probe = thread::spawn(move || {
        loop {
            let is_running =
                finished.recv_timeout(PROBE_INTERVAL) == Err(RecvTimeoutError::Timeout);
            let now = Instant::now();
            let has_stalled = now - awake_at >= PROBE_INTERVAL + limit;
            if has_stalled || !is_running {
                return has_stalled;
            }
            awake_at = now;
        }
    });
    let outcome = f();
    drop(running);
    let has_stalled = probe.join().unwrap();
    (!has_stalled).then_some(outcome)
}

/// Returns the outcome of the first call of `f` during which [`unless_stalled`] sees no stall.
#[track_caller]
pub fn repeat_if_stalled<T>(limit: Duration, mut f: impl FnMut() -> T) -> T {
    let target = format!("no scheduler stall of {limit:?}");
    repeat_if_missed(&target, || unless_stalled(limit, &mut f))
}
