//! Formats durations and timestamps.

use std::time::{Duration, SystemTime};

/// Formats a duration with at most two units, such as `3m 5s` or `250ms`.
pub(crate) fn rounded(d: Duration) -> String {
    let rounded = match d.as_secs() {
        0 => Duration::from_millis(u64::from(d.subsec_millis())),
        seconds => Duration::from_secs(seconds),
    };
    let text = humantime::format_duration(rounded).to_string();
    text.split(' ').take(2).collect::<Vec<_>>().join(" ")
}

/// Formats a time as RFC 3339 in UTC, in whole seconds.
pub(crate) fn timestamp(time: SystemTime) -> String {
    humantime::format_rfc3339_seconds(clamp(time)).to_string()
}

/// Formats a scheduled time as RFC 3339 in UTC, with a fraction only if it has one.
pub(crate) fn exact_timestamp(time: SystemTime) -> String {
    humantime::format_rfc3339_millis(clamp(time))
        .to_string()
        .replace(".000Z", "Z")
}

/// Limits a stored time to the year 9999, which is the last that RFC 3339 can express.
fn clamp(time: SystemTime) -> SystemTime {
    time.min(SystemTime::UNIX_EPOCH + Duration::from_secs(253_402_300_799))
}

pub(super) fn time_and_age(since: SystemTime) -> String {
    format!("{} ({})", timestamp(since), rounded(age(since)))
}

/// Returns the time since a server timestamp. The result is subject to clock skew.
pub(crate) fn age(since: SystemTime) -> Duration {
    since.elapsed().unwrap_or_default()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn long_duration_is_shown_in_whole_seconds() {
        assert_eq!(rounded(Duration::from_millis(185_400)), "3m 5s");
        assert_eq!(rounded(Duration::from_micros(250_900)), "250ms");
        assert_eq!(rounded(Duration::from_secs(100_000)), "1day 3h");
    }
}
