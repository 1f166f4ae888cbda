//! Finds the occurrences of a cron expression, by the rules of Vixie cron and cronie.
//!
//! Kubernetes also accepts `?` and `5/15`, and cronie the weekdays `6-0`, which are translated. An
//! expression whose day fields mean something else in Kubernetes is rejected.

use std::path::Path;
use std::{array, env, fs, iter};

use croner::Cron;
use croner::parser::{CronParser, FixedTimeRule};
use jiff::tz::{TimeZone, TimeZoneDatabase};
use jiff::{SignedDuration, Timestamp};

use crate::error::{Error, Result};
use crate::protocol::Occurrence;

/// The last value of each field in Kubernetes, where Sunday is only 0.
const MAXIMA: [u8; 5] = [59, 23, 31, 12, 6];
/// The name of each field, and its valid values.
const FIELDS: [(&str, &str); 5] = [
    ("minute", "0-59"),
    ("hour", "0-23"),
    ("day of month", "1-31"),
    ("month", "1-12 or JAN-DEC"),
    ("day of week", "0-7 or SUN-SAT"),
];
const UNKNOWN_ZONE: &str = "unknown time zone; use an IANA name such as Europe/Berlin";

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
        let (zone, fields) = match fields.first().and_then(|first| first.split_once('=')) {
            Some(("TZ" | "CRON_TZ", _)) if zone.is_some() => {
                return Err(invalid("CRON_TZ cannot be used with a separate time zone"));
            }
            Some(("TZ" | "CRON_TZ", name)) => (Some(name), &fields[1..]),
            _ => (zone, &fields[..]),
        };
        let cron = Box::new(parse(fields).map_err(|message| invalid(&message))?);
        if let Some(name) = zone {
            let zone = named_zone(name.trim()).ok_or_else(unknown_zone)?;
            return Ok(Self { cron, zone });
        }
        let zone = local_zone().map_err(|message| invalid(&message))?;
        let crontab = Self { cron, zone };
        if let Some(name) = env::var_os("CRON_TZ") {
            crontab.check_cron_tz(name.to_string_lossy().trim(), Timestamp::now())?;
        }
        Ok(crontab)
    }

    /// Fails if it matters whether the scheduler obeys `$CRON_TZ`, as cronie does, or uses local
    /// time, as Debian's cron does. Both pass the variable on, so there is no way to tell.
    fn check_cron_tz(&self, name: &str, now: Timestamp) -> Result<()> {
        let zone = named_zone(name).or_else(|| TimeZone::posix(name).ok());
        if name.is_empty() || zone.is_some_and(|zone| self.is_same_in(zone, now)) {
            return Ok(());
        }
        let offset = self.zone.to_offset_info(now);
        // A zone that was read from a file has only its path as a name.
        let local = self.zone.iana_name().filter(|name| !name.starts_with('/'));
        let local = local.unwrap_or(offset.abbreviation());
        let message = format!(
            "required, because $CRON_TZ is {name:?} and local time is {local:?}; name the first \
             zone if your cron obeys that variable, as cronie does, and otherwise the second"
        );
        Err(Error::invalid(message).for_option("timezone"))
    }

    /// Returns whether the occurrences of the coming year would be the same in `zone`, as they are
    /// for `*/5 * * * *`, or in a zone that only has another name.
    ///
    /// Looking a year ahead reports a difference in daylight saving right away, rather than on some
    /// night in spring. Steps of 25 hours visit every hour of the week.
    fn is_same_in(&self, zone: TimeZone, now: Timestamp) -> bool {
        const STEP: SignedDuration = SignedDuration::from_hours(25);
        const STEPS_PER_YEAR: usize = 352;
        let cron = self.cron.clone();
        let other = Self { cron, zone };
        let times = iter::successors(Some(now), |time| time.checked_add(STEP).ok());
        for time in times.take(STEPS_PER_YEAR) {
            if self.zone.to_offset(time) == other.zone.to_offset(time) {
                continue;
            }
            let millis = time.as_millisecond().unsigned_abs();
            match self.latest(millis) {
                // The schedule never fires, which is reported on use.
                None => return true,
                latest if latest != other.latest(millis) => return false,
                Some(_) => {}
            }
        }
        true
    }

    /// Returns a text that identifies the schedule, whatever its time zone and its spelling.
    ///
    /// Completions store it, so versions that disagree about it see two different schedules.
    pub(super) fn id(&self) -> String {
        let pattern = &self.cron.pattern;
        // `L`, `W` and `#` select days that depend on the month, and are not among the values.
        if pattern.days.has_modifiers() || pattern.days_of_week.has_modifiers() {
            return pattern.as_str().to_ascii_uppercase();
        }
        let fields = [
            &pattern.minutes,
            &pattern.hours,
            &pattern.days,
            &pattern.months,
            &pattern.days_of_week,
        ];
        let masks = fields.map(|field| {
            let mask: u64 = field.values().iter().map(|value| 1 << value).sum();
            format!("{mask:x}")
        });
        let needs_both_days =
            pattern.matches_dom_and_dow() || pattern.is_dom_wildcard() || pattern.is_dow_wildcard();
        let days = if needs_both_days { "both" } else { "either" };
        format!("{} {days}", masks.join(" "))
    }

    /// Returns a text that identifies the time zone: its lowest and highest offset in the coming
    /// year. A name would not do, because a zone can have several, or none.
    pub(super) fn zone_id(&self, now: Timestamp) -> String {
        const FORTNIGHT: SignedDuration = SignedDuration::from_hours(14 * 24);
        let times = iter::successors(Some(now), |time| time.checked_add(FORTNIGHT).ok());
        let offsets = times
            .take(27)
            .map(|time| self.zone.to_offset(time).seconds());
        let lowest = offsets.clone().min().unwrap_or_default();
        let highest = offsets.max().unwrap_or_default();
        format!("{lowest}/{highest}")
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

fn local_zone() -> Result<TimeZone, String> {
    if let Some(zone) = zone_from_file() {
        return Ok(zone);
    }
    if let Ok(zone) = TimeZone::try_system() {
        return Ok(zone);
    }
    // Minimal containers configure no time zone, which means UTC to libc and cron.
    let Some(name) = env::var_os("TZ") else {
        return Ok(TimeZone::UTC);
    };
    // The quoted name reveals a stray space, a carriage return or a byte order mark.
    named_zone(name.to_string_lossy().trim_start_matches(':'))
        .ok_or_else(|| format!("unknown time zone {name:?} in $TZ"))
}

/// Reads the local zone from its file as libc does, unless `$TZ` has a name or a rule.
///
/// Jiff goes by the name that the file links to. That is wrong in a container whose link leads to
/// `UTC`, if the host's file has been mounted over it.
fn zone_from_file() -> Option<TimeZone> {
    let variable = env::var_os("TZ").unwrap_or_else(|| "/etc/localtime".into());
    let path = variable.to_str()?.trim_start_matches(':');
    if !Path::new(path).is_absolute() {
        return None;
    }
    TimeZone::tzif(path, &fs::read(path).ok()?).ok()
}

fn parse(fields: &[&str]) -> Result<Cron, String> {
    const EXPECTED: &str = "expected five fields, such as '0 3 * * *', or @daily";
    // The parser's errors repeat an invalid field, which must not reveal credentials.
    let may_be_secret = fields.iter().any(|field| field.contains([':', '@', '=']));
    let parsed = match *fields {
        ["@every", _] => {
            let advice = "for a nightly job, give its time; for a fixed period, use Job::every or \
                          --every";
            return Err(advice.into());
        }
        [nickname] if nickname.starts_with('@') => {
            return CronParser::new()
                .parse(nickname)
                .map_err(|_| EXPECTED.into());
        }
        [_, _, _, _, _] if fields.iter().any(|field| field.contains('~')) => {
            let problem = "hosts cannot agree on a random time (~)";
            let advice = "give the earliest time of the range here, and keep ~ in the crontab";
            return Err(format!("{problem}; {advice}"));
        }
        [_, _, _, _, _] if !may_be_secret => {
            let mut translated = array::from_fn(|i| translate_field(fields[i], MAXIMA[i]));
            translated[4] = translate_weekdays(&translated[4]);
            check_fields(&translated)?;
            let [minute, hour, day, month, weekday] = &translated;
            // Cron adjusts a job for daylight saving unless its minute or hour starts with `*`. In
            // croner, a wildcard in the seconds turns that off, and `*/60` selects only second 0.
            let (rule, second) = if minute.starts_with('*') || hour.starts_with('*') {
                (FixedTimeRule::NoWildcard, "*/60")
            } else {
                (FixedTimeRule::All, "0")
            };
            CronParser::builder()
                .fixed_time_rule(rule)
                .dom_and_dow(needs_both_days([day, weekday])?)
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

/// Returns whether a date must match both day fields, rather than either.
///
/// Cron requires both if one of them starts with `*`, and Kubernetes only if one allows every day.
fn needs_both_days(fields: [&str; 2]) -> Result<bool, String> {
    let allows_every_day = fields.iter().any(|field| matches!(*field, "*" | "*/1"));
    if !allows_every_day && fields.iter().any(|field| field.contains('*')) {
        let problem = "cron and Kubernetes disagree about these two day fields";
        let advice = "use * for both, here and in your scheduler, and let the job succeed without \
                      doing anything on unwanted days";
        return Err(format!("{problem}; {advice}"));
    }
    Ok(allows_every_day)
}

/// Rewrites `?` as `*`, and `5/15` as `5-59/15`.
fn translate_field(field: &str, max: u8) -> String {
    let translate = |item: &str| match item.split_once('/') {
        Some((start, step)) if !start.contains(['*', '-']) => format!("{start}-{max}/{step}"),
        _ => item.to_owned(),
    };
    let items: Vec<_> = field.replace('?', "*").split(',').map(translate).collect();
    items.join(",")
}

/// Rewrites `6-0` as `6-7`. As in cronie, that does not apply to a range with a step.
fn translate_weekdays(field: &str) -> String {
    let is_zero = |day: &str| day.parse() == Ok(0_u8) || day.eq_ignore_ascii_case("sun");
    let translate = |item: &str| match item.split_once('-') {
        Some((start, end)) if is_zero(end) && !is_zero(start) => format!("{start}-7"),
        _ => item.to_owned(),
    };
    let items: Vec<_> = field.split(',').map(translate).collect();
    items.join(",")
}

#[cfg(test)]
mod tests {
    use std::collections::HashSet;
    use std::time::{Duration, SystemTime};

    use super::*;
    use crate::job::schedule::{MAX_EARLY_START, Schedule, from_unix_millis};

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
                let time = pair[0];
                let next = pair[1];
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
    #[ignore = "long level"]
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
    #[ignore = "long level"]
    fn monthly_schedules() {
        assert_fires(&[
            ("@monthly", "02-01T00:00+01 03-01T00:00+01 04-01T00:00+02"),
            ("0 3 31 * *", "01-31T03:00+01 03-31T03:00+02"),
        ]);
    }

    #[test]
    #[ignore = "long level"]
    fn either_day_field_matches_unless_one_is_a_wildcard() {
        assert_fires(&[
            (
                "0 0 13 * fri",
                "01-09T00:00+01 01-13T00:00+01 01-16T00:00+01",
            ),
            ("0 0 */1 * fri", "01-09T00:00+01 01-16T00:00+01"),
            ("0 0 */10 * *", "01-11T00:00+01 01-21T00:00+01"),
            ("0 0 * * 7", "01-04T00:00+01 01-11T00:00+01"),
        ]);
    }

    #[test]
    #[ignore = "long level"]
    fn question_marks_and_open_steps_are_accepted() {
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
        ]);
    }

    #[test]
    fn day_fields_on_which_kubernetes_disagrees_are_rejected() {
        for days in [
            "*/2 * FRI",
            "?/2 * FRI",
            "1 * */2",
            "1,* * FRI",
            "*/2 * */2",
        ] {
            let error = Crontab::new(&format!("0 0 {days}"), Some(BERLIN)).unwrap_err();
            assert!(error.message().contains("Kubernetes"), "{days}: {error}");
        }
    }

    fn id(expression: &str) -> String {
        Crontab::new(expression, Some(BERLIN)).unwrap().id()
    }

    #[test]
    fn range_of_weekdays_can_end_with_zero() {
        let weekend = "01-03T03:00+01 01-04T03:00+01 01-10T03:00+01";
        assert_fires(&[("0 3 * * 6-0", weekend)]);
        for (range, days) in [
            ("sat-0", "0,6"),
            ("2,5-00", "0,2,5,6"),
            ("1-0", "*"),
            ("7-0", "0"),
            ("0-0", "0"),
            ("SUN-0", "0"),
        ] {
            let [range, days] = [range, days].map(|field| format!("0 3 * * {field}"));
            assert_eq!(id(&range), id(&days), "{range}");
        }
        // cronie accepts these, and never runs the job.
        for expression in ["0 3 * * 5-0/2", "0 3 * * 6-1", "0 22-0 * * *"] {
            assert!(Crontab::new(expression, Some(BERLIN)).is_err());
        }
    }

    #[test]
    fn id_depends_on_the_meaning_of_an_expression() {
        assert_eq!(id("0 3 * * *"), "1 8 fffffffe 1ffe 7f both");
        let schedules: &[&[&str]] = &[
            &["@daily", "0 0 * * *", " 00  0 ? * ?\r\n", "0 0 1-31 * *"],
            &["@hourly", "0 * * * *", "0 */1 * * *"],
            &["@weekly", "0 0 * * 0", "0 0 * * 7", "0 0 */1 * sun"],
            &["0/20 3 * * *", "*/20 3 * * *", "40,20,0 3 * * *"],
            &["0 0 1-31 * 0"],
            &["0 0 1 * *"],
            &["0 0 1 1 *"],
            &["0 0 L * *", "0 0 l * *"],
            &["0 0 15W * *"],
            &["0 0 * * 5#1"],
            &["0 0 * * 5#2"],
        ];
        let mut seen = HashSet::new();
        for spellings in schedules {
            assert!(seen.insert(id(spellings[0])), "{spellings:?}");
            for spelling in *spellings {
                assert_eq!(id(spelling), id(spellings[0]), "{spelling}");
            }
        }
    }

    #[test]
    fn cron_tz_is_ambiguous_only_if_it_changes_the_occurrences() {
        let winter = "2026-01-15T12:30Z".parse().unwrap();
        for (expression, local, cron_tz, is_accepted) in [
            ("0 9-17 * * *", "UTC", "Asia/Tokyo", false),
            ("0 9-17 * * *", BERLIN, "Europe/London", false),
            ("0 3 * * *", "UTC", "Europe/London", false),
            ("0 * * * *", "UTC", "Asia/Kolkata", false),
            ("* * * * 1", "UTC", "Etc/GMT-1", false),
            ("0 3 * * *", "UTC", "Mars/Base", false),
            ("0 3 * * *", "UTC", "", true),
            ("0 3 * * *", "UTC", "Etc/UTC", true),
            ("0 3 * * *", BERLIN, "Europe/Paris", true),
            ("0 3 * * *", "Asia/Tokyo", "JST-9", true),
            ("*/5 * * * *", "UTC", "Asia/Kolkata", true),
            ("@hourly", "UTC", BERLIN, true),
        ] {
            let crontab = Crontab::new(expression, Some(local)).unwrap();
            let result = crontab.check_cron_tz(cron_tz, winter);
            assert_eq!(result.is_ok(), is_accepted, "{expression} in {cron_tz}");
        }
    }

    #[test]
    fn prefix_only_names_the_time_zone() {
        for prefix in ["CRON_TZ", "TZ"] {
            let expression = format!("{prefix}=Europe/Berlin 30 2 * * *");
            assert_fires(&[
                (&expression, "03-28T02:30+01 03-29T03:00+02 03-30T02:30+02"),
                (&expression, "10-24T02:30+02 10-25T02:30+02 10-26T02:30+01"),
            ]);
        }
    }
}
