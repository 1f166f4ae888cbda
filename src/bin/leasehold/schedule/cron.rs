//! Parses the two dialects of cron expressions that schedulers use.
//!
//! Vixie cron and cronie define the usual one. Kubernetes uses robfig/cron, which accepts more
//! syntax and differs in what it counts as a wildcard. An expression that needs that syntax cannot
//! come from a crontab, so it is translated and follows the rules of robfig/cron.

use std::iter::zip;

use croner::Cron;
use croner::parser::{CronParser, FixedTimeRule};

/// The last value of each field in robfig/cron, where Sunday is only 0.
const MAXIMA: [u8; 5] = [59, 23, 31, 12, 6];
/// Any step of at least this size selects only the start of its range.
const MAX_STEP: u64 = 1000;

pub(super) fn parse(fields: &[&str]) -> Result<Cron, String> {
    let text = fields.join(" ");
    let parsed = match *fields {
        ["@every", _] => return Err("use --every for a fixed period".into()),
        [nickname] if nickname.starts_with('@') => CronParser::new().parse(nickname),
        // The parser's errors repeat an invalid field, which must not reveal credentials.
        [minute, hour, day, _month, weekday] if !text.contains([':', '@', '=']) => {
            let translated: Vec<_> = zip(fields, MAXIMA)
                .map(|(field, max)| translate_field(field, max))
                .collect();
            let (is_fixed_time, has_wildcard_day);
            if translated == fields {
                is_fixed_time = !minute.starts_with('*') && !hour.starts_with('*');
                has_wildcard_day = day.starts_with('*') || weekday.starts_with('*');
            } else {
                is_fixed_time = false;
                has_wildcard_day = is_wildcard(&translated[2]) || is_wildcard(&translated[4]);
            }
            // Only fixed-time jobs are adjusted for daylight saving transitions.
            let rule = if is_fixed_time {
                FixedTimeRule::All
            } else {
                FixedTimeRule::SingleValue
            };
            let parser = CronParser::builder().fixed_time_rule(rule);
            let parser = parser.dom_and_dow(has_wildcard_day).build();
            parser.parse(&translated.join(" "))
        }
        _ => return Err("expected five fields in quotes, such as '0 3 * * *', or @daily".into()),
    };
    parsed.map_err(|e| e.to_string())
}

/// Returns whether robfig/cron counts a translated field as a wildcard.
fn is_wildcard(field: &str) -> bool {
    field.split(',').any(|item| match item.strip_prefix("*/") {
        Some(step) => step.parse() == Ok(1),
        None => item == "*",
    })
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
