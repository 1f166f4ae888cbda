//! Maps the time at which `leasehold once` starts to an occurrence of its schedule.

mod cron;

use std::env;
use std::time::{Duration, SystemTime};

use croner::Cron;
use jiff::Timestamp;
use jiff::tz::{TimeZone, TimeZoneDatabase};
use leasehold::parse_duration;

use self::cron::Dialect;
use crate::failure::{Failure, Result, USAGE};

/// How early a start may be, because Kubernetes fires on another node's clock.
const MAX_EARLY_START: Duration = Duration::from_secs(5);
/// Bounds on the start delay that a scheduler can explain.
const MIN_GRACE_PERIOD: Duration = Duration::from_secs(60);
const MAX_GRACE_PERIOD: Duration = Duration::from_secs(600);
/// The library's limit.
const MIN_PERIOD: Duration = Duration::from_millis(50);

/// A scheduled time and its successor.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct Occurrence {
    pub(crate) time: SystemTime,
    pub(crate) next: SystemTime,
}

impl Occurrence {
    /// Returns the delay of `start`, if it is so long that the scheduler probably did not fire for
    /// this occurrence.
    pub(crate) fn excessive_delay(self, start: SystemTime) -> Option<Duration> {
        let interval = self.next.duration_since(self.time).ok()?;
        let grace_period = (interval / 4).clamp(MIN_GRACE_PERIOD, MAX_GRACE_PERIOD);
        let delay = start.duration_since(self.time).ok()?;
        (delay >= grace_period).then_some(delay)
    }
}

/// The value of `--schedule`.
#[derive(Clone, Debug)]
pub(crate) struct Crontab {
    cron: Box<Cron>,
    zone: Option<TimeZone>,
}

enum Schedule<'a> {
    Cron(&'a Cron, TimeZone),
    Every(Duration),
}

/// Returns the occurrence that this invocation belongs to, if the job has a schedule.
pub(crate) fn current_occurrence(
    crontab: Option<&Crontab>,
    zone: Option<&TimeZone>,
    period: Option<Duration>,
) -> Result<Option<Occurrence>> {
    let schedule = match (crontab, period) {
        (Some(crontab), _) => Schedule::Cron(&crontab.cron, time_zone(crontab, zone)?),
        (None, Some(period)) => Schedule::Every(period),
        (None, None) => return Ok(None),
    };
    match schedule.occurrence(SystemTime::now()) {
        Some(occurrence) => Ok(Some(occurrence)),
        None => Err(Failure::new(
            USAGE,
            "the schedule never fires; check --schedule",
        )),
    }
}

fn time_zone(crontab: &Crontab, zone: Option<&TimeZone>) -> Result<TimeZone> {
    match (crontab.zone.as_ref(), zone) {
        (Some(_), Some(_)) => Err(Failure::new(
            USAGE,
            "--timezone cannot be used with a --schedule that names a time zone",
        )),
        (Some(zone), None) | (None, Some(zone)) => Ok(zone.clone()),
        (None, None) => local_time_zone(),
    }
}

fn local_time_zone() -> Result<TimeZone> {
    if let Ok(zone) = TimeZone::try_system() {
        return Ok(zone);
    }
    // Minimal containers configure no time zone, which means UTC to libc and cron.
    let Some(name) = env::var_os("TZ") else {
        return Ok(TimeZone::UTC);
    };
    parse_time_zone(name.to_string_lossy().trim_start_matches(':'))
        .map_err(|_| Failure::new(USAGE, "unknown time zone in $TZ; fix it or pass --timezone"))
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

/// Prefers the system's time zone database, which receives updates, to the bundled one.
pub(crate) fn parse_time_zone(name: &str) -> std::result::Result<TimeZone, String> {
    TimeZone::get(name)
        .or_else(|_| TimeZoneDatabase::bundled().get(name))
        .map_err(|_| "unknown time zone; use an IANA name such as Europe/Berlin".into())
}

/// Parses an expression. Only robfig/cron lets one start with a time zone, so that prefix selects
/// its dialect.
pub(crate) fn parse_cron(text: &str) -> std::result::Result<Crontab, String> {
    let mut fields: Vec<_> = text.split_whitespace().collect();
    let (mut zone, mut dialect) = (None, Dialect::Vixie);
    if let Some(("TZ" | "CRON_TZ", name)) = fields.first().and_then(|first| first.split_once('=')) {
        zone = Some(parse_time_zone(name)?);
        dialect = Dialect::Kubernetes;
        fields.remove(0);
    }
    let cron = Box::new(cron::parse(&fields, dialect)?);
    Ok(Crontab { cron, zone })
}

pub(crate) fn parse_period(text: &str) -> std::result::Result<Duration, String> {
    let period = parse_duration(text).map_err(|e| e.to_string())?;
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
            let cron = parse_cron(expression).unwrap().cron;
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
    fn kubernetes_syntax_is_accepted_without_a_prefix() {
        assert_fires(&[
            (
                "0/5 * * * *",
                "01-01T00:55+01 01-01T01:00+01 01-01T01:05+01",
            ),
            (
                "7/30 ? ? ? ?",
                "01-01T00:07+01 01-01T00:37+01 01-01T01:07+01",
            ),
            ("0 0 1 nov/1 *", "11-01T00:00+01 12-01T00:00+01"),
            // A step from Monday ends on Saturday, and does not reach 7.
            (
                "0 0 * * 1/2",
                "01-07T00:00+01 01-09T00:00+01 01-12T00:00+01",
            ),
            ("0 0 * * +0-sun", "01-04T00:00+01 01-11T00:00+01"),
            ("0 0 5 * +5", "01-02T00:00+01 01-05T00:00+01 01-09T00:00+01"),
            (",+1,,2, *-5/12 * * *", "01-01T00:02+01 01-01T12:01+01"),
            ("1-9/99999 0 * * *", "01-01T00:01+01 01-02T00:01+01"),
        ]);
    }

    #[test]
    fn spelling_of_one_field_does_not_change_the_others() {
        let both_days = "05-01T00:00+02 07-31T00:00+02";
        let skipped_time = "03-28T02:45+01 03-29T03:00+02 03-30T02:15+02";
        assert_fires(&[
            ("0 0 */10 * fri", both_days),
            ("0/60 0 */10 * fri", both_days),
            ("0 0 ?/10 * fri", both_days),
            ("15,45 2 * * ?", skipped_time),
            ("15/30 2 * * *", skipped_time),
        ]);
    }

    #[test]
    fn time_zone_prefix_selects_the_rules_of_kubernetes() {
        let only_fridays = "01-02T00:00+01 01-09T00:00+01";
        let either_day = "01-09T00:00+01 01-11T00:00+01";
        for prefix in ["CRON_TZ", "TZ"] {
            for (expression, firings) in [
                // A day field is a wildcard if any item is one, unless that has a step.
                ("0 0 1,? * fri", only_fridays),
                ("0 0 ?/01 * fri", only_fridays),
                ("0 0 ?/10 * fri", either_day),
                ("0 0 */10 * fri", either_day),
                ("0/60 0 */10 * fri", either_day),
                // Nothing is adjusted for daylight saving.
                ("30 2 * * *", "03-28T02:30+01 03-30T02:30+02"),
                ("30 2 * * *", "10-25T02:30+02 10-25T02:30+01 10-26T02:30+01"),
                (
                    "30 0/2 * * *",
                    "10-25T02:30+02 10-25T02:30+01 10-25T04:30+01",
                ),
            ] {
                assert_fires(&[(&format!("{prefix}=Europe/Berlin {expression}"), firings)]);
            }
        }
    }

    #[test]
    fn grace_period_is_a_quarter_of_the_interval_between_one_and_ten_minutes() {
        for (interval, grace_period) in [(120, 60), (1200, 300), (86_400, 600)] {
            let [interval, grace_period] = [interval, grace_period].map(Duration::from_secs);
            let time = at("01-01T00:00Z");
            let next = time + interval;
            let delay = |start| Occurrence { time, next }.excessive_delay(start);
            let tick = Duration::from_nanos(1);
            assert_eq!(delay(time - tick), None);
            assert_eq!(delay(time + grace_period - tick), None);
            assert_eq!(delay(time + grace_period), Some(grace_period));
        }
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
