//! Describes the health of jobs.

use std::time::{SystemTime, UNIX_EPOCH};

use leasehold::inspect::{AttemptOutcome, JobState, JobStatus};

use super::attempt;
use super::text::escape;
use super::time::timestamp;

pub(crate) const HEADERS: [&str; 5] = [
    "NAME",
    "STATE",
    "LAST SUCCESS",
    "NEXT OCCURRENCE",
    "LAST ATTEMPT",
];

const STATES: [JobState; 4] = [
    JobState::Ok,
    JobState::Running,
    JobState::Failed,
    JobState::Overdue,
];

/// Counts the jobs in each state, in the one line that Nagios displays.
pub(crate) fn summary(jobs: &[JobStatus]) -> String {
    let mut counts = Vec::new();
    for state in STATES.into_iter().rev() {
        match jobs.iter().filter(|job| job.state == state).count() {
            0 => {}
            count => counts.push(format!("{count} {state}")),
        }
    }
    let is_healthy = jobs.iter().all(|job| job.state.is_healthy());
    let level = if is_healthy { "OK" } else { "CRITICAL" };
    format!("{level}: {}\n", counts.join(", "))
}

/// Returns a job's cells in the order of [`HEADERS`].
pub(crate) fn row(job: &JobStatus) -> [String; 5] {
    let last = &job.last_attempt;
    let mut outcome = attempt::outcome(last);
    if last.outcome == AttemptOutcome::Running
        && let Some(failure) = &job.last_failure
    {
        outcome += &format!("; previous attempt {}", attempt::outcome(failure));
    }
    [
        escape(&job.name),
        state(job),
        last_success(job),
        job.next_occurrence.map_or("-".into(), timestamp),
        format!("{} {outcome}", timestamp(last.runner.since)),
    ]
}

pub(super) fn state(job: &JobStatus) -> String {
    match (job.state, job.last_attempt.outcome) {
        (JobState::Overdue, AttemptOutcome::Running) => "overdue (still running)".into(),
        (JobState::Overdue, _) if job.last_success > Some(SystemTime::now()) => {
            "overdue (completed in the future)".into()
        }
        (state, _) => state.to_string(),
    }
}

pub(super) fn last_success(job: &JobStatus) -> String {
    job.last_success.map_or("never".into(), timestamp)
}

/// Formats jobs in the Prometheus text format. The label is `name`, because Prometheus reserves
/// `job` for the scrape target.
pub(crate) fn prometheus(jobs: &[JobStatus], forgotten: &[String]) -> String {
    let metric = "leasehold_job_state";
    let mut text = gauge(metric, "Whether the job is in this state.");
    for job in jobs {
        let name = label(&job.name);
        for state in STATES {
            let value = u8::from(job.state == state);
            text += &format!("{metric}{{name=\"{name}\",state=\"{state}\"}} {value}\n");
        }
    }
    text += &timestamps(
        "leasehold_job_last_success_timestamp_seconds",
        "When the job last succeeded, or 0 if it never has.",
        jobs,
        |job| job.last_success.or(Some(UNIX_EPOCH)),
    );
    text += &timestamps(
        "leasehold_job_last_attempt_timestamp_seconds",
        "When the last attempt started.",
        jobs,
        |job| Some(job.last_attempt.runner.since),
    );
    text += &timestamps(
        "leasehold_job_next_occurrence_timestamp_seconds",
        "When the next occurrence of a scheduled job is due.",
        jobs,
        |job| job.next_occurrence,
    );
    let metric = "leasehold_job_forgotten";
    text += &gauge(metric, "A scheduled job that was forgotten on purpose.");
    for name in forgotten {
        text += &format!("{metric}{{name=\"{}\"}} 1\n", label(name));
    }
    let metric = "leasehold_status_timestamp_seconds";
    let now = UNIX_EPOCH.elapsed().unwrap_or_default().as_secs();
    text += &gauge(metric, "When these metrics were collected.");
    text + &format!("{metric} {now}\n")
}

fn gauge(metric: &str, help: &str) -> String {
    format!("# HELP {metric} {help}\n# TYPE {metric} gauge\n")
}

fn timestamps(
    metric: &str,
    help: &str,
    jobs: &[JobStatus],
    time: fn(&JobStatus) -> Option<SystemTime>,
) -> String {
    let mut text = gauge(metric, help);
    for job in jobs {
        if let Some(time) = time(job) {
            let name = label(&job.name);
            let value = time.duration_since(UNIX_EPOCH).unwrap_or_default();
            text += &format!("{metric}{{name=\"{name}\"}} {}\n", value.as_secs());
        }
    }
    text
}

/// Escapes a label value. The format has an escape for no control character but the newline, so
/// the others are spelled out as in the table.
fn label(name: &str) -> String {
    let mut label = String::new();
    for c in name.chars() {
        match c {
            '\n' => label += "\\n",
            '"' => label += "\\\"",
            _ => label += &escape(c).replace('\\', "\\\\"),
        }
    }
    label
}
