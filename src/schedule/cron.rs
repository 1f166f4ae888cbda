//! Finds the occurrences of a cron expression, in the two dialects that schedulers use.
//!
//! Both accept the same syntax, which is that of robfig/cron. They differ in what an expression
//! means. Only robfig/cron lets one start with a time zone, so that prefix selects its [`Dialect`],
//! which is never guessed from a field's spelling.

use std::{array, env};

use croner::Cron;
use croner::parser::{CronParser, FixedTimeRule};
use jiff::Timestamp;
use jiff::tz::{TimeZone, TimeZoneDatabase};

use super::Occurrence;
use crate::error::{Error, Result};

/// The last value of each field in robfig/cron, where Sunday is only 0.
const MAXIMA: [u8; 5] = [59, 23, 31, 12, 6];
/// The name of each field, and its valid values.
const FIELDS: [(&str, &str); 5] = [
    ("minute", "0-59"),
    ("hour", "0-23"),
    ("day of month", "1-31"),
    ("month", "1-12 or JAN-DEC"),
    ("day of week", "0-7 or SUN-SAT"),
];
/// Any step of at least this size selects only the start of its range.
const MAX_STEP: u64 = 1000;
const UNKNOWN_ZONE: &str = "unknown time zone; use an IANA name such as Europe/Berlin";

/// The scheduler whose rules give an expression its meaning.
#[derive(Clone, Copy)]
enum Dialect {
    /// Vixie cron and cronie.
    Vixie,
    /// robfig/cron, which Kubernetes uses.
    Kubernetes,
}

impl Dialect {
    /// Returns whether a translated day field counts as a wildcard. If either day field does, a
    /// date must match both. Otherwise it must match one.
    fn is_wildcard(self, field: &str) -> bool {
        match self {
            Self::Vixie => field.starts_with('*'),
            Self::Kubernetes => field.split(',').any(|item| match item.strip_prefix("*/") {
                Some(step) => step.parse() == Ok(1),
                None => item == "*",
            }),
        }
    }

    /// Returns whether the job runs exactly once when daylight saving skips or repeats its time.
    fn is_fixed_time(self, minute: &str, hour: &str) -> bool {
        match self {
            Self::Vixie => !minute.starts_with('*') && !hour.starts_with('*'),
            Self::Kubernetes => false,
        }
    }
}

/// A cron expression in a time zone.
#[derive(Clone, Debug)]
pub(crate) struct Crontab {
    cron: Box<Cron>,
    zone: TimeZone,
}

impl Crontab {
    /// Parses an expression in the zone that it names, or else in `zone`, or else in local time.
    pub(crate) fn new(expression: &str, zone: Option<&str>) -> Result<Self> {
        let invalid = |message: &str| Error::invalid(message).for_option("cron");
        let zone_option = if zone.is_some() { "timezone" } else { "cron" };
        let unknown_zone = || Error::invalid(UNKNOWN_ZONE).for_option(zone_option);
        let fields: Vec<_> = expression.split_whitespace().collect();
        let (zone, fields, dialect) = match fields.first().and_then(|first| first.split_once('=')) {
            Some(("TZ" | "CRON_TZ", _)) if zone.is_some() => {
                return Err(invalid("CRON_TZ cannot be used with a separate time zone"));
            }
            Some(("TZ" | "CRON_TZ", name)) => (Some(name), &fields[1..], Dialect::Kubernetes),
            _ => (zone, &fields[..], Dialect::Vixie),
        };
        let cron = Box::new(parse(fields, dialect).map_err(|message| invalid(&message))?);
        let zone = match zone {
            Some(name) => named_zone(name).ok_or_else(unknown_zone)?,
            None => local_zone().ok_or_else(|| invalid("unknown time zone in $TZ"))?,
        };
        Ok(Self { cron, zone })
    }

    /// Returns the latest occurrence at or before `now`, which is in Unix milliseconds.
    pub(super) fn latest(&self, now: u64) -> Option<Occurrence> {
        let now = Timestamp::from_second((now / 1000).try_into().ok()?).ok()?;
        let now = now.to_zoned_datetime(self.zone.clone());
        let time = self.cron.find_previous_occurrence(&now, true).ok()?;
        let next = self.cron.find_next_occurrence(&now, false).ok()?;
        Some(Occurrence {
            time: time.timestamp().as_millisecond().try_into().ok()?,
            next: next.timestamp().as_millisecond().try_into().ok()?,
        })
    }
}

/// Prefers the system's time zone database, which receives updates, to the bundled one.
fn named_zone(name: &str) -> Option<TimeZone> {
    TimeZone::get(name)
        .or_else(|_| TimeZoneDatabase::bundled().get(name))
        .ok()
}

fn local_zone() -> Option<TimeZone> {
    if let Ok(zone) = TimeZone::try_system() {
        return Some(zone);
    }
    match env::var_os("TZ") {
        Some(name) => named_zone(name.to_string_lossy().trim_start_matches(':')),
        // Minimal containers configure no time zone, which means UTC to libc and cron.
        None => Some(TimeZone::UTC),
    }
}

fn parse(fields: &[&str], dialect: Dialect) -> Result<Cron, String> {
    const EXPECTED: &str = "expected five fields, such as '0 3 * * *', or @daily";
    // The parser's errors repeat an invalid field, which must not reveal credentials.
    let may_be_secret = fields.iter().any(|field| field.contains([':', '@', '=']));
    let parsed = match *fields {
        ["@every", _] => return Err("for a fixed period, use Job::every or --every".into()),
        [nickname] if nickname.starts_with('@') => {
            return CronParser::new()
                .parse(nickname)
                .map_err(|_| EXPECTED.into());
        }
        [_, _, _, _, _] if !may_be_secret => {
            let translated = array::from_fn(|i| translate_field(fields[i], MAXIMA[i]));
            check_fields(&translated)?;
            let [minute, hour, day, month, weekday] = translated;
            // croner has no rule under which no job is fixed-time, but a wildcard in the seconds
            // field has that effect. `*/60` selects only second 0.
            let (rule, second) = if dialect.is_fixed_time(&minute, &hour) {
                (FixedTimeRule::All, "0")
            } else {
                (FixedTimeRule::NoWildcard, "*/60")
            };
            CronParser::builder()
                .fixed_time_rule(rule)
                .dom_and_dow(dialect.is_wildcard(&day) || dialect.is_wildcard(&weekday))
                .build()
                .parse(&format!("{second} {minute} {hour} {day} {month} {weekday}"))
        }
        _ => return Err(EXPECTED.into()),
    };
    parsed.map_err(|e| e.to_string().trim_end_matches('.').into())
}

/// Parses each field on its own, because croner's errors do not say which one is invalid.
fn check_fields(fields: &[String; 5]) -> Result<(), String> {
    for (i, (name, values)) in FIELDS.into_iter().enumerate() {
        let mut alone = ["*"; 5];
        alone[i] = &fields[i];
        if CronParser::new().parse(&alone.join(" ")).is_err() {
            return Err(format!(
                "the {name} field is invalid (its values are {values})"
            ));
        }
    }
    Ok(())
}

/// Rewrites the syntax that only robfig/cron accepts, and leaves anything else unchanged.
fn translate_field(field: &str, max: u8) -> String {
    let items = field.split(',').filter(|item| !item.is_empty());
    let items: Vec<_> = items.map(|item| translate_item(item, max)).collect();
    if items.is_empty() {
        return field.into();
    }
    items.join(",")
}

fn translate_item(item: &str, max: u8) -> String {
    let (range, step) = match item.split_once('/') {
        Some((range, step)) => (range, Some(step)),
        None => (item, None),
    };
    let bounds: Vec<_> = range.split('-').map(without_plus).collect();
    let range = match bounds[..] {
        ["*" | "?", ..] => "*".into(),
        [start] if step.is_some() => format!("{start}-{max}"),
        // croner would read the end of this range as 7.
        [start, end] if start.parse() == Ok(0) && end.eq_ignore_ascii_case("sun") => {
            format!("{end}-{end}")
        }
        _ => bounds.join("-"),
    };
    match step.map(without_plus) {
        None => range,
        Some(step) if step.parse().is_ok_and(|step: u64| step > MAX_STEP) => {
            format!("{range}/{MAX_STEP}")
        }
        Some(step) => format!("{range}/{step}"),
    }
}

/// Removes the sign that Go accepts in front of a number.
fn without_plus(text: &str) -> &str {
    match text.strip_prefix('+') {
        Some(number) if number.parse::<u64>().is_ok() => number,
        _ => text,
    }
}

#[cfg(test)]
mod tests {
    use std::time::{Duration, SystemTime};

    use super::*;
    use crate::schedule::{MAX_EARLY_START, Schedule, from_unix_millis};

    /// In 2026, 02:00–03:00 is skipped on March 29 and repeated on October 25.
    const BERLIN: &str = "Europe/Berlin";

    fn at(time: &str) -> SystemTime {
        let time: Timestamp = format!("2026-{time}").parse().unwrap();
        time.try_into().unwrap()
    }

    /// Checks that the consecutive `firings` of cron are exactly the occurrences, for starts on the
    /// boundary, just around it, and throughout each interval.
    fn assert_fires(table: &[(&str, &str)]) {
        for (expression, firings) in table {
            let zone = (!expression.contains("TZ=")).then_some(BERLIN);
            let schedule = Schedule::Cron(Crontab::new(expression, zone));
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
                    let found = schedule.occurrence(start).unwrap();
                    assert_eq!(
                        [found.time, found.next].map(from_unix_millis),
                        [time, next],
                        "{expression} at {}",
                        humantime::format_rfc3339(start)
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
}
