//! The encoding of a duration, in arguments and in records.

use std::time::Duration;

/// Rounds up, so that a lease is never shorter on the server than the client believes.
pub(super) fn millis(duration: Duration) -> u64 {
    u64::try_from(duration.as_nanos().div_ceil(1_000_000)).unwrap_or(u64::MAX)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn durations_round_up() {
        assert_eq!(millis(Duration::from_micros(50_001)), 51);
        assert_eq!(millis(Duration::from_millis(50)), 50);
    }
}
