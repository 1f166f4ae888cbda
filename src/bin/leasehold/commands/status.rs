//! `leasehold status`: the health of jobs, with the exit codes of a Nagios check.

use leasehold::inspect::JobStatus;
use leasehold::{Client, Job};

use crate::args::Status;
use crate::connection::Connection;
use crate::failure::{CRITICAL, Failure, Result, UNKNOWN};
use crate::output::status::{HEADERS, prometheus, row, summary};
use crate::output::term;
use crate::output::text::{escape, table, to_json};
use crate::thread::map_in_parallel;

pub(super) fn status(connection: &Connection, options: &Status) -> Result<u8> {
    check(connection, options).or_else(|failure| match failure.message {
        // Nagios reads only standard output.
        Some(message) if !options.json && !options.prometheus => {
            let _ = term::print(&format!("UNKNOWN: {}\n", escape(message)));
            Ok(UNKNOWN)
        }
        message => Err(Failure {
            code: UNKNOWN,
            message,
        }),
    })
}

fn check(connection: &Connection, options: &Status) -> Result<u8> {
    let (mut jobs, forgotten) = find(&connection.client()?, options)?;
    // The metrics must be updated even if the last job has been forgotten.
    if jobs.is_empty() && (forgotten.is_empty() || !options.prometheus) {
        let problem = match &options.pattern {
            Some(url) if url.contains("://") => {
                "no job has this URL as its name (try --url)".into()
            }
            Some(pattern) => format!("no job matches {pattern:?}"),
            None => "no jobs found".into(),
        };
        let message = format!("{problem}; a job is listed after its first attempt");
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
    Ok(if is_healthy { 0 } else { CRITICAL })
}

/// A healthy job without a schedule needs no watching, and a batch leaves thousands of them.
fn is_listed(job: &JobStatus, options: &Status) -> bool {
    let is_watched = options.pattern.is_some() || job.next_occurrence.is_some();
    !job.state.is_healthy() || (is_watched && !options.quiet)
}

/// Returns the matching jobs, and the names of those that had a schedule and were forgotten.
///
/// An exact name takes precedence over a pattern, and needs no `SCAN`.
fn find(client: &Client, options: &Status) -> Result<(Vec<JobStatus>, Vec<String>)> {
    let status = |job: &Job| match options.grace {
        Some(grace) => job.clone().with_grace_period(grace).status(),
        None => job.status(),
    };
    let is_exact = |name: &str| {
        !name.contains(['*', '?', '[']) || matches!(client.job(name).status(), Ok(Some(_)))
    };
    let jobs = match options.pattern.as_deref() {
        Some(name) if is_exact(name) => vec![client.job(name)],
        pattern => client.jobs(pattern.unwrap_or("*"))?,
    };
    let mut found = Vec::new();
    let mut forgotten = Vec::new();
    for (job, status) in jobs.iter().zip(map_in_parallel(&jobs, status)) {
        if let Some(status) = status? {
            found.push(status);
        } else if job.history()?.iter().any(|run| run.occurrence.is_some()) {
            forgotten.push(job.name().to_owned());
        }
    }
    Ok((found, forgotten))
}
