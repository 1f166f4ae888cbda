//! Maps the time at which `leasehold once` starts to an occurrence of its schedule.

use std::time::{Duration, SystemTime};

use croner::Cron;
use croner::parser::{CronParser, FixedTimeRule};
use jiff::Timestamp;
use jiff::tz::TimeZone;

use crate::args::Once;
use crate::duration;
use crate::failure::{Failure, Result, USAGE};

/// How early a start may be, because Kubernetes fires on another node's clock.
const MAX_EARLY_START: Duration = Duration::from_secs(5);
/// The library's limit.
const MIN_PERIOD: Duration = Duration::from_millis(50);

/// A scheduled time and its successor.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct Occurrence {
    pub(crate) time: SystemTime,
    pub(crate) next: SystemTime,
}

enum Schedule<'a> {
    Cron(&'a Cron, TimeZone),
    Every(Duration),
}

/// Returns the occurrence that this invocation belongs to, if the job has a schedule.
pub(crate) fn current_occurrence(options: &Once) -> Result<Option<Occurrence>> {
    let schedule = match (&options.schedule, &options.timezone, options.every) {
        (Some(cron), Some(zone), _) => Schedule::Cron(cron, zone.clone()),
        (Some(cron), None, _) => Schedule::Cron(cron, local_time_zone()?),
        (None, _, Some(period)) => Schedule::Every(period),
        (None, _, None) => return Ok(None),
    };
    match schedule.occurrence(SystemTime::now()) {
        Some(occurrence) => Ok(Some(occurrence)),
        None => Err(Failure::new(
            USAGE,
            "the schedule never fires; check --schedule",
        )),
    }
}

fn local_time_zone() -> Result<TimeZone> {
    match TimeZone::try_system() {
        Ok(zone) => Ok(zone),
        // Minimal containers configure no time zone, which means UTC to libc and cron.
        Err(_) if std::env::var_os("TZ").is_none() => Ok(TimeZone::UTC),
        Err(_) => Err(Failure::new(
            USAGE,
            "unknown time zone in $TZ; install tzdata or pass --timezone",
        )),
    }
}

impl Schedule<'_> {
    /// Returns the latest occurrence at or before `start`, or the next one if it is imminent.
    fn occurrence(&self, start: SystemTime) -> Option<Occurrence> {
        let latest = self.latest(start)?;
        let interval = latest.next.duration_since(latest.time).ok()?;
        if start + MAX_EARLY_START.min(interval / 10) >= latest.next {
            self.latest(latest.next)
        } else {
            Some(latest)
        }
    }

    fn latest(&self, now: SystemTime) -> Option<Occurrence> {
        let elapsed = now.duration_since(SystemTime::UNIX_EPOCH).ok()?;
        match self {
            Self::Cron(cron, zone) => {
                let now = Timestamp::from_second(elapsed.as_secs().try_into().ok()?).ok()?;
                let now = now.to_zoned_datetime(zone.clone());
                let time = cron.find_previous_occurrence(&now, true).ok()?;
                let next = cron.find_next_occurrence(&now, false).ok()?;
                Some(Occurrence {
                    time: time.timestamp().try_into().ok()?,
                    next: next.timestamp().try_into().ok()?,
                })
            }
            Self::Every(period) => {
                let late = elapsed.as_nanos() % period.as_nanos();
                let time = now - Duration::from_nanos(late.try_into().ok()?);
                Some(Occurrence {
                    time,
                    next: time + *period,
                })
            }
        }
    }
}

/// Parses a crontab expression with the semantics of Vixie cron and cronie, which treat a field as
/// a wildcard if it starts with `*`.
pub(crate) fn parse_cron(text: &str) -> std::result::Result<Box<Cron>, String> {
    let parser = CronParser::builder();
    let parser = match text.split_whitespace().collect::<Vec<_>>()[..] {
        [nickname] if nickname.starts_with('@') => parser,
        // The parser's errors repeat an invalid field, which must not reveal credentials.
        [minute, hour, day, _month, weekday] if !text.contains([':', '@', '=']) => {
            // Only fixed-time jobs are adjusted for daylight saving transitions.
            let rule = if minute.starts_with('*') || hour.starts_with('*') {
                FixedTimeRule::SingleValue
            } else {
                FixedTimeRule::All
            };
            parser
                .fixed_time_rule(rule)
                .dom_and_dow(day.starts_with('*') || weekday.starts_with('*'))
        }
        _ => return Err("expected five fields in quotes, such as '0 3 * * *', or @daily".into()),
    };
    parser
        .build()
        .parse(text)
        .map(Box::new)
        .map_err(|e| e.to_string())
}

pub(crate) fn parse_period(text: &str) -> std::result::Result<Duration, String> {
    let period = duration::parse(text)?;
    if period < MIN_PERIOD || period.subsec_nanos() % 1_000_000 != 0 {
        return Err("must be a whole number of milliseconds, and at least 50ms".into());
    }
    Ok(period)
}

/// Formats a scheduled time as RFC 3339 in UTC, with a fraction only if it has one.
pub(crate) fn format(time: SystemTime) -> String {
    humantime::format_rfc3339_millis(time)
        .to_string()
        .replace(".000Z", "Z")
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Central European Time. In 2026, 02:00–03:00 is skipped on March 29 and repeated on
    /// October 25.
    const BERLIN: &str = "CET-1CEST,M3.5.0,M10.5.0/3";

    fn at(time: &str) -> SystemTime {
        let time: Timestamp = format!("2026-{time}").parse().unwrap();
        time.try_into().unwrap()
    }

    /// Checks that the consecutive `firings` of cron are exactly the occurrences, for starts on the
    /// boundary, just around it, and throughout each interval.
    fn assert_fires(table: &[(&str, &str)]) {
        for (expression, firings) in table {
            let cron = parse_cron(expression).unwrap();
            let schedule = Schedule::Cron(&cron, TimeZone::posix(BERLIN).unwrap());
            let firings: Vec<_> = firings.split(' ').map(at).collect();
            for pair in firings.windows(2) {
                let (time, next) = (pair[0], pair[1]);
                let tick = Duration::from_nanos(1);
                let edges = [
                    time - MAX_EARLY_START,
                    time - tick,
                    time + tick,
                    time + Duration::from_millis(999),
                    next - MAX_EARLY_START - tick,
                ];
                let inside = (0..).map(|n| time + Duration::from_secs(300 * n));
                for start in inside.take_while(|start| *start < next).chain(edges) {
                    assert_eq!(
                        schedule.occurrence(start),
                        Some(Occurrence { time, next }),
                        "{expression} at {}",
                        format(start)
                    );
                }
            }
        }
    }

    #[test]
    fn skipped_local_time() {
        assert_fires(&[
            ("30 2 * * *", "03-28T02:30+01 03-29T03:00+02 03-30T02:30+02"),
            ("0 2 * * *", "03-28T02:00+01 03-29T03:00+02 03-30T02:00+02"),
            ("0 3 * * *", "03-28T03:00+01 03-29T03:00+02 03-30T03:00+02"),
            (
                "15,45 2 * * *",
                "03-28T02:45+01 03-29T03:00+02 03-30T02:15+02",
            ),
            (
                "30 0-4/2 * * *",
                "03-29T00:30+01 03-29T03:00+02 03-29T04:30+02",
            ),
            (
                "*/15 * * * *",
                "03-29T01:45+01 03-29T03:00+02 03-29T03:15+02",
            ),
            ("30 * * * *", "03-29T01:30+01 03-29T03:30+02"),
            ("*/30 2 * * *", "03-28T02:30+01 03-30T02:00+02"),
        ]);
    }

    #[test]
    fn repeated_local_time() {
        assert_fires(&[
            ("30 2 * * *", "10-24T02:30+02 10-25T02:30+02 10-26T02:30+01"),
            ("0 2 * * *", "10-24T02:00+02 10-25T02:00+02 10-26T02:00+01"),
            ("0 3 * * *", "10-24T03:00+02 10-25T03:00+01 10-26T03:00+01"),
            (
                "15,45 2 * * *",
                "10-25T02:15+02 10-25T02:45+02 10-26T02:15+01",
            ),
            (
                "*/30 * * * *",
                "10-25T02:00+02 10-25T02:30+02 10-25T02:00+01 10-25T02:30+01 10-25T03:00+01",
            ),
            (
                "30 */2 * * *",
                "10-25T00:30+02 10-25T02:30+02 10-25T02:30+01 10-25T04:30+01",
            ),
            ("@hourly", "10-25T02:00+02 10-25T02:00+01 10-25T03:00+01"),
            ("@daily", "10-25T00:00+02 10-26T00:00+01"),
        ]);
    }

    #[test]
    fn monthly_schedules() {
        assert_fires(&[
            ("@monthly", "02-01T00:00+01 03-01T00:00+01 04-01T00:00+02"),
            ("0 3 31 * *", "01-31T03:00+01 03-31T03:00+02"),
        ]);
    }

    #[test]
    fn either_day_field_matches_unless_one_starts_with_a_wildcard() {
        assert_fires(&[
            (
                "0 0 13 * fri",
                "01-09T00:00+01 01-13T00:00+01 01-16T00:00+01",
            ),
            ("0 0 */2 * fri", "01-09T00:00+01 01-23T00:00+01"),
            ("0 0 * * 7", "01-04T00:00+01 01-11T00:00+01"),
        ]);
    }

    #[test]
    fn early_start_is_limited_to_five_seconds_and_a_tenth_of_the_period() {
        for (seconds, start, time) in [
            (300, "00:00", "00:00"),
            (300, "04:54.999", "00:00"),
            (300, "04:55", "05:00"),
            (10, "00:08.999", "00:00"),
            (10, "00:09", "00:10"),
            (10, "00:10.000000001", "00:10"),
        ] {
            let period = Duration::from_secs(seconds);
            let [start, time] = [start, time].map(|time| at(&format!("01-01T00:{time}Z")));
            let next = time + period;
            assert_eq!(
                Schedule::Every(period).occurrence(start),
                Some(Occurrence { time, next })
            );
        }
    }
}
