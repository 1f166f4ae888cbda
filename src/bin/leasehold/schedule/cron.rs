//! Parses the two dialects of cron expressions that schedulers use.
//!
//! Both accept the same syntax, which is that of robfig/cron. They differ in what an expression
//! means, so the caller names the [`Dialect`], and it is never guessed from a field's spelling.

use std::array;

use croner::Cron;
use croner::parser::{CronParser, FixedTimeRule};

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

/// The scheduler whose rules give an expression its meaning.
#[derive(Clone, Copy)]
pub(super) enum Dialect {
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

pub(super) fn parse(fields: &[&str], dialect: Dialect) -> Result<Cron, String> {
    const EXPECTED: &str = "expected five fields in quotes, such as '0 3 * * *', or @daily";
    // The parser's errors repeat an invalid field, which must not reveal credentials.
    let may_be_secret = fields.iter().any(|field| field.contains([':', '@', '=']));
    let parsed = match *fields {
        ["@every", _] => return Err("use --every for a fixed period".into()),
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
