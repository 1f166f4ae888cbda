//! Prints the measurements of a scenario, and compares them with their targets.

use crate::meter::Measurement;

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

/// `runs` has the same operations for each of the `sizes`.
pub(crate) fn print(scenario: &str, sizes: [u32; 3], runs: &[Vec<Measurement>]) {
    let [usual, medium, large] = sizes;
    println!(
        "\n{scenario:<44}{:^33}{:7}{:^24}",
        "Redis CPU per call (µs)", "", "Calls a second"
    );
    println!(
        "{:<44}{usual:>11}{medium:>11}{large:>11}  Ratio{usual:>8}{medium:>8}{large:>8}  \
         Longest (ms)  Errors",
        "",
    );
    let rows: Vec<[&Measurement; 3]> = (0..runs[0].len())
        .map(|index| [0, 1, 2].map(|run| &runs[run][index]))
        .collect();
    for row in &rows {
        print!("  {:<42}", row[2].operation);
        for measurement in row {
            print!("{:>11.0}", cpu_per_call(measurement));
        }
        print!("{:>7.1}", growth(row));
        for measurement in row {
            print!("{:>8.0}", rate(measurement));
        }
        let errors: u32 = row.iter().map(|m| m.calls.failed).sum();
        println!("{:>14}{errors:>8}", longest_ms(row));
    }
    print_targets(scenario, large, &rows);
}

fn print_targets(scenario: &str, size: u32, rows: &[[&Measurement; 3]]) {
    let [_, medium, large] = rows[0];
    match scenario {
        "waiters" | "holders" | "cooldowns" => {
            for row in rows {
                let operation = &row[2].operation;
                if QUESTIONS.iter().any(|name| operation.contains(name)) {
                    at_most(&format!("ratio for {operation}"), growth(row), 2.0);
                }
            }
        }
        "rate-limit" => {
            // A call that does not wait runs two scripts, to acquire and to release.
            let polls = large.scripts as f64 - 2.0 * f64::from(large.calls.total);
            let each = polls / large.elapsed.as_secs_f64() / f64::from(size);
            at_most("polls a second by each waiter", each, 2.0);
        }
        "lock-any" => {
            let ratio = rate(large) / rate(medium);
            let label = "rate against a tenth of the workers";
            print_target(label, ratio, "at least 0.9", ratio >= 0.9);
        }
        _ => {}
    }
    if LARGE_LOCKS.contains(&scenario) {
        let longest = rows.iter().map(longest_ms).max().unwrap_or(0);
        at_most("longest script (ms)", longest as f64, 20.0);
    }
    let errors: u32 = rows.iter().flatten().map(|m| m.bystander.failed).sum();
    at_most("errors of an unrelated lock", errors.into(), 0.0);
}

fn at_most(label: &str, value: f64, limit: f64) {
    print_target(label, value, &format!("at most {limit}"), value <= limit);
}

fn print_target(label: &str, value: f64, target: &str, is_met: bool) {
    let verdict = if is_met { "met" } else { "MISSED" };
    println!("  {verdict:<7}{label}: {value:.2} (target: {target})");
}

fn cpu_per_call(measurement: &Measurement) -> f64 {
    measurement.cpu.as_secs_f64() * 1e6 / f64::from(measurement.calls.total)
}

fn rate(measurement: &Measurement) -> f64 {
    f64::from(measurement.calls.total) / measurement.elapsed.as_secs_f64()
}

/// Returns the CPU time at the largest size, relative to that at the usual one.
fn growth([usual, _, large]: &[&Measurement; 3]) -> f64 {
    cpu_per_call(large) / cpu_per_call(usual)
}

fn longest_ms(row: &[&Measurement; 3]) -> u64 {
    row.iter().map(|m| m.longest_ms).max().unwrap_or(0)
}
