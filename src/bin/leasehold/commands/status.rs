//! `leasehold status`: the health of jobs, with the exit codes of a Nagios check.

use leasehold::inspect::JobStatus;
use leasehold::{Client, ErrorKind, Job};

use crate::args::Status;
use crate::connection::Connection;
use crate::failure::{CRITICAL, Failure, Result, UNKNOWN};
use crate::output::status::{HEADERS, prometheus, row};
use crate::output::term;
use crate::output::text::{table, to_json};

pub(super) fn status(connection: &Connection, options: &Status) -> Result<u8> {
    check(connection, options).map_err(|failure| Failure {
        code: UNKNOWN,
        ..failure
    })
}

fn check(connection: &Connection, options: &Status) -> Result<u8> {
    let jobs = find(&connection.client()?, options)?;
    if jobs.is_empty() {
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
    let unhealthy = Vec::from_iter(jobs.iter().filter(|job| !job.state.is_healthy()));
    if options.json {
        term::print(&to_json(&jobs))?;
    } else if options.prometheus {
        term::print(&prometheus(&jobs))?;
    } else if !options.quiet {
        term::print(&table(HEADERS, jobs.iter().map(row)))?;
    } else if !unhealthy.is_empty() {
        term::print(&table(HEADERS, unhealthy.iter().copied().map(row)))?;
    }
    if unhealthy.is_empty() {
        Ok(0)
    } else {
        Ok(CRITICAL)
    }
}

/// An exact name takes precedence over a pattern, and needs no `SCAN`.
fn find(client: &Client, options: &Status) -> Result<Vec<JobStatus>> {
    let status = |job: Job| match options.grace {
        Some(grace) => job.with_grace_period(grace).status(),
        None => job.status(),
    };
    if let Some(name) = &options.pattern {
        let is_pattern = name.contains(['*', '?', '[']);
        match status(client.job(name)) {
            Ok(None) if is_pattern => {}
            Err(error) if is_pattern && error.kind() == ErrorKind::InvalidName => {}
            exact => return Ok(Vec::from_iter(exact?)),
        }
    }
    let mut found = Vec::new();
    for job in client.jobs(options.pattern.as_deref().unwrap_or("*"))? {
        found.extend(status(job)?);
    }
    Ok(found)
}
