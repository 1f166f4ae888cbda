//! Reports the measurements of a scenario, and compares them with their targets.

use crate::Scenario;
use crate::goal::Limit::{AtLeast, AtMost};
use crate::meter::Measurement;
use crate::page::Page;

/// The operations whose cost must not depend on the number of live entries.
const QUESTIONS: [&str; 5] = [
    "available_permits",
    "verify",
    "is_locked",
    "gate",
    "status line",
];
/// The scenarios in which no script may block the server for long.
const LARGE_LOCKS: [&str; 5] = ["waiters", "holders", "cooldowns", "expired", "queue"];

/// One operation, at each size.
type Row<'a> = [&'a Measurement; 3];

/// `runs` has the same operations for each of the scenario's sizes.
pub(crate) fn add(page: &mut Page, scenario: &Scenario, runs: &[Vec<Measurement>]) {
    let rows: Vec<Row> = (0..runs[0].len())
        .map(|index| [0, 1, 2].map(|run| &runs[run][index]))
        .collect();
    let [usual, medium, large] = scenario.sizes();
    page.table(
        &format!("`{}`", scenario.name),
        scenario.description,
        [
            "Operation",
            &format!("Server CPU per call (µs), N = {usual}"),
            &medium.to_string(),
            &large.to_string(),
            "Growth",
            &format!("Calls/s, N = {usual}"),
            &medium.to_string(),
            &large.to_string(),
            "Longest script (ms)",
            "Errors",
        ],
        rows.iter().map(cells),
    );
    add_targets(page, scenario, &rows);
}

fn cells(row: &Row) -> [String; 10] {
    let errors: u32 = row.iter().map(|m| m.calls.failed).sum();
    [
        row[2].operation.clone(),
        format!("{:.0}", cpu_per_call(row[0])),
        format!("{:.0}", cpu_per_call(row[1])),
        format!("{:.0}", cpu_per_call(row[2])),
        format!("{:.1}", growth(row)),
        format!("{:.0}", rate(row[0])),
        format!("{:.0}", rate(row[1])),
        format!("{:.0}", rate(row[2])),
        longest_ms(row).to_string(),
        errors.to_string(),
    ]
}

fn add_targets(page: &mut Page, scenario: &Scenario, rows: &[Row]) {
    let name = scenario.name;
    let mut target = |label: &str, value, limit| {
        page.target(format!("`{name}`: {label}"), value, limit);
    };
    let [usual_size, medium_size, large_size] = scenario.sizes();
    let [_, medium, large] = rows[0];
    match name {
        "waiters" | "holders" | "cooldowns" => {
            for row in rows {
                let operation = &row[2].operation;
                if QUESTIONS.iter().any(|name| operation.contains(name)) {
                    let label = format!("CPU for {operation}, {large_size} against {usual_size}");
                    target(&label, growth(row), AtMost(2.0));
                }
            }
        }
        "rate-limit" => {
            // A call that does not wait runs two scripts, to acquire and to release.
            let polls = large.scripts as f64 - 2.0 * f64::from(large.calls.total);
            let each = polls / large.elapsed.as_secs_f64() / f64::from(large_size);
            let label = format!("polls a second by each of {large_size} waiters");
            target(&label, each, AtMost(2.0));
        }
        "lock-any" => {
            let label = format!("rate of {large_size} workers, against {medium_size}");
            target(&label, rate(large) / rate(medium), AtLeast(0.9));
        }
        _ => {}
    }
    if LARGE_LOCKS.contains(&name) {
        let longest = rows.iter().map(longest_ms).max().unwrap_or(0);
        target("longest script (ms)", longest as f64, AtMost(20.0));
    }
    // A call that fails is cheap, and a `force_unlock` that leaves a permit taken counts as failed.
    let measurements = rows.iter().flatten();
    let errors: u32 = measurements
        .map(|m| m.calls.failed + m.bystander.failed)
        .sum();
    let label = "errors, including those of an unrelated lock";
    target(label, errors.into(), AtMost(0.0));
}

fn cpu_per_call(measurement: &Measurement) -> f64 {
    measurement.cpu.as_secs_f64() * 1e6 / f64::from(measurement.calls.total)
}

fn rate(measurement: &Measurement) -> f64 {
    f64::from(measurement.calls.total) / measurement.elapsed.as_secs_f64()
}

/// Returns the CPU time at the largest size, relative to that at the usual one.
fn growth([usual, _, large]: &Row) -> f64 {
    cpu_per_call(large) / cpu_per_call(usual)
}

fn longest_ms(row: &Row) -> u64 {
    row.iter().map(|m| m.longest_ms).max().unwrap_or(0)
}
