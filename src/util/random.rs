//! Random delays, which keep threads and processes from retrying in lockstep.

use std::time::Duration;

use uuid::Uuid;

/// Returns a random duration between zero and `max`.
pub(crate) fn up_to(max: Duration) -> Duration {
    // A UUID is the only source of randomness among the dependencies.
    let random = Uuid::new_v4().as_bytes()[0];
    max * u32::from(random) / u32::from(u8::MAX)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn durations_cover_the_range_and_stay_within_it() {
        let max = Duration::from_secs(1);
        let samples: Vec<_> = (0..1000).map(|_| up_to(max)).collect();
        assert!(samples.iter().all(|sample| *sample <= max));
        assert!(samples.iter().any(|sample| *sample < max / 4));
        assert!(samples.iter().any(|sample| *sample > max * 3 / 4));
    }
}
