//! Validating lock options never panics, and rejects durations that are out of range.
#![no_main]

use std::time::Duration;

use leasehold::fuzzing::options;
use libfuzzer_sys::fuzz_target;

const MIN: Duration = Duration::from_millis(50);
const MAX: Duration = Duration::from_secs(365 * 24 * 3600);

fuzz_target!(|input: (Duration, Option<Duration>, Option<Duration>)| {
    let (ttl, max_hold, hold_at_least) = input;
    if options(ttl, max_hold, hold_at_least) {
        assert!((MIN..=MAX).contains(&ttl));
        assert!(max_hold.is_none_or(|hold| (MIN..=MAX).contains(&hold)));
        assert!(hold_at_least.is_none_or(|hold| !hold.is_zero() && hold <= MAX));
    }
});
