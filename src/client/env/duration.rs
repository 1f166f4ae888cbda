//! The syntax of durations in variables and CLI flags.

use std::time::Duration;

use crate::error::{Error, Result};
use crate::options::MAX_DURATION;

/// Rejected although `humantime` accepts them, because `M` is easily mistaken for minutes.
const REJECTED_UNITS: [&str; 6] = ["M", "month", "months", "y", "year", "years"];

/// Parses either a number of seconds, such as `0.5`, or a duration with units, such as `1m 30s`.
///
/// Fails if the text is malformed, counts months or years, or exceeds 365 days. The error never
/// quotes the text.
pub fn parse_duration(text: &str) -> Result<Duration> {
    let duration = match text.trim().parse() {
        Ok(seconds) => Duration::try_from_secs_f64(seconds).ok(),
        Err(_) => humantime::parse_duration(text).ok(),
    };
    let mut units = text.split(|c: char| !c.is_ascii_alphabetic());
    match duration {
        Some(_) if units.any(|unit| REJECTED_UNITS.contains(&unit)) => Err(Error::invalid(
            "months and years are not allowed; write minutes as 'm', or use days",
        )),
        Some(duration) if duration > MAX_DURATION => Err(Error::invalid("longer than 365 days")),
        Some(duration) => Ok(duration),
        // The parser's own message would quote part of the argument, which may be a secret.
        None => Err(Error::invalid(
            "not a duration; write seconds (0.5) or units (1m 30s)",
        )),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn duration_is_seconds_or_has_units() {
        for (text, millis) in [
            ("0", 0),
            ("5", 5000),
            ("0.25", 250),
            ("1m 30s", 90_000),
            ("250ms", 250),
        ] {
            assert_eq!(
                parse_duration(text).unwrap(),
                Duration::from_millis(millis),
                "{text}"
            );
        }
        for invalid in [
            "",
            "-1",
            "NaN",
            "inf",
            "soon",
            "5 parsecs",
            "1e300",
            "1e19",
            "2 years",
            "10M",
            "1month",
            "1y",
        ] {
            assert!(parse_duration(invalid).is_err(), "{invalid}");
        }
    }
}
