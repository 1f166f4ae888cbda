//! `leasehold status`: the health of jobs, with the exit codes of a Nagios check.

use leasehold::__private::statuses;
use leasehold::inspect::JobStatus;
use leasehold::{Client, Error, ErrorKind, Job};

use crate::args::Status;
use crate::connection::ConnectionArgs;
use crate::failure::{CRITICAL, Failure, Result, UNKNOWN, problem};
use crate::output::status::{HEADERS, prometheus, row, summary};
use crate::output::stderr::report_blocking;
use crate::output::term;
use crate::output::text::{escape, table, to_json};

/// Reports every failure itself, as `UNKNOWN`.
pub(super) fn status(connection: &ConnectionArgs, options: &Status) -> Result<u8> {
    check(connection, options).map_err(|failure| {
        if let Some(message) = failure.message {
            report_unknown(&message, options);
        }
        Failure::silent(UNKNOWN)
    })
}

fn report_unknown(message: &str, options: &Status) {
    if options.json || options.prometheus {
        report_blocking(message);
    } else {
        // Nagios reads only standard output.
        let _ = term::print(&format!("UNKNOWN: {}\n", escape(message)));
    }
}

fn check(connection: &ConnectionArgs, options: &Status) -> Result<u8> {
    let Found {
        mut jobs,
        forgotten,
        unreadable,
    } = find(&connection.client()?, options)?;
    for error in &unreadable {
        report_unknown(&problem(error), options);
    }
    // The metrics must be updated even if the last job has been forgotten.
    if jobs.is_empty() && (forgotten.is_empty() || !options.prometheus) {
        if !unreadable.is_empty() {
            return Ok(UNKNOWN);
        }
        let problem = match &options.pattern {
            Some(url) if url.contains("://") => {
                "no job has this URL as its name (try --url)".into()
            }
            Some(pattern) => format!("no job matches {pattern:?}"),
            None => "no jobs found".into(),
        };
        let mut message = format!("{problem}; a job is listed after its first attempt");
        if options
            .pattern
            .as_ref()
            .is_some_and(|name| !name.contains("://"))
        {
            message += "; for a lock, use 'leasehold show'";
        }
        return Err(Failure::new(UNKNOWN, message));
    }
    let summary = summary(&jobs);
    let is_healthy = jobs.iter().all(|job| job.state.is_healthy());
    jobs.retain(|job| is_listed(job, options));
    if options.json {
        term::print(&to_json(&jobs))?;
    } else if options.prometheus {
        term::print(&prometheus(&jobs, &forgotten))?;
    } else if !jobs.is_empty() {
        term::print(&(summary + &table(HEADERS, jobs.iter().map(row))))?;
    } else if !options.quiet {
        term::print(&summary)?;
    }
    if !is_healthy {
        Ok(CRITICAL)
    } else if !unreadable.is_empty() {
        Ok(UNKNOWN)
    } else {
        Ok(0)
    }
}

/// A healthy job without a schedule needs no watching, and a batch leaves thousands of them.
fn is_listed(job: &JobStatus, options: &Status) -> bool {
    let is_watched = options.pattern.is_some() || job.next_occurrence.is_some();
    !job.state.is_healthy() || (is_watched && !options.quiet)
}

/// The jobs that match a pattern.
#[derive(Default)]
struct Found {
    jobs: Vec<JobStatus>,
    /// The names of those that had a schedule and were forgotten.
    forgotten: Vec<String>,
    /// The errors of those whose keys hold other data.
    unreadable: Vec<Error>,
}

/// Fetches the status of every matching job.
///
/// An exact name takes precedence over a pattern, and needs no `SCAN`.
fn find(client: &Client, options: &Status) -> Result<Found> {
    let with_grace = |job: Job| match options.grace {
        Some(grace) => job.with_grace_period(grace),
        None => job,
    };
    let is_exact = |name: &str| {
        !name.contains(['*', '?', '[']) || matches!(client.job(name).status(), Ok(Some(_)))
    };
    let jobs = match options.pattern.as_deref() {
        Some(name) if is_exact(name) => vec![client.job(name)],
        pattern => client.jobs(pattern.unwrap_or("*"))?,
    };
    let jobs: Vec<_> = jobs.into_iter().map(with_grace).collect();
    let mut found = Found::default();
    for (job, status) in jobs.iter().zip(statuses(client, &jobs)?) {
        match status {
            Ok(Some(status)) => found.jobs.push(status),
            Ok(None) => {
                if job.history()?.iter().any(|run| run.occurrence.is_some()) {
                    found.forgotten.push(job.name().to_owned());
                }
            }
            Err(error) if error.kind() == ErrorKind::KeyConflict => found.unreadable.push(error),
            Err(error) => return Err(error.into()),
        }
    }
    Ok(found)
}
