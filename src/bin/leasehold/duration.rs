//! Duration parsing and formatting.

use std::time::Duration;

/// The library's limit.
const MAX_DURATION: Duration = Duration::from_secs(365 * 86_400);

/// Rejected although `humantime` accepts them, because `M` is easily mistaken for minutes.
const REJECTED_UNITS: [&str; 6] = ["M", "month", "months", "y", "year", "years"];

/// Parses `5`, `0.5`, `90s` or `1m 30s`. A bare number means seconds, as in flock(1).
pub(crate) fn parse(text: &str) -> Result<Duration, String> {
    let duration = match text.trim().parse() {
        Ok(seconds) => Duration::try_from_secs_f64(seconds).ok(),
        Err(_) => humantime::parse_duration(text).ok(),
    };
    let mut units = text.split(|c: char| !c.is_ascii_alphabetic());
    match duration {
        Some(_) if units.any(|unit| REJECTED_UNITS.contains(&unit)) => {
            Err("months and years are not allowed; write minutes as 'm', or use days".into())
        }
        Some(duration) if duration > MAX_DURATION => Err("longer than 365 days".into()),
        Some(duration) => Ok(duration),
        // The parser's own message would quote part of the argument, which may be a secret.
        None => Err("not a duration; write seconds (0.5) or units (1m 30s)".into()),
    }
}

/// Formats a duration with at most two units, such as `3m 5s` or `250ms`.
pub(crate) fn rounded(d: Duration) -> String {
    let rounded = match d.as_secs() {
        0 => Duration::from_millis(u64::from(d.subsec_millis())),
        seconds => Duration::from_secs(seconds),
    };
    let text = humantime::format_duration(rounded).to_string();
    text.split(' ').take(2).collect::<Vec<_>>().join(" ")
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
            assert_eq!(parse(text), Ok(Duration::from_millis(millis)), "{text}");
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
            assert!(parse(invalid).is_err(), "{invalid}");
        }
    }

    #[test]
    fn long_duration_is_shown_in_whole_seconds() {
        assert_eq!(rounded(Duration::from_millis(185_400)), "3m 5s");
        assert_eq!(rounded(Duration::from_micros(250_900)), "250ms");
        assert_eq!(rounded(Duration::from_secs(100_000)), "1day 3h");
    }
}
