//! `leasehold list`: a table of locks.

use std::io::{IsTerminal, Write, stdout};
use std::thread;
use std::time::SystemTime;

use leasehold::inspect::LockInfo;

use crate::args::List;
use crate::connection::ConnectionArgs;
use crate::failure::{Failure, Result, USAGE, problem_and_advice};
use crate::locks::{self, deadlock};
use crate::output::info::{HEADERS, row};
use crate::output::stderr::report_blocking;
use crate::output::term::{self, REFRESH_INTERVAL};
use crate::output::text::{escape, table, to_json};

/// Moves the cursor to the top left corner, and erases the screen.
const CLEAR: &str = "\x1b[H\x1b[J";

#[allow(clippy::disallowed_methods, reason = "only a diagnostic")]
pub(super) fn list(connection: &ConnectionArgs, options: &List) -> Result<u8> {
    let listed_at = SystemTime::now();
    let locks = locks::list(&connection.client()?, &options.pattern)?;
    if options.json {
        term::print(&to_json(&locks))?;
    } else {
        term::print(&table_by_age(&locks))?;
    }
    report_deadlock(&locks, listed_at);
    Ok(0)
}

/// Puts the longest hold first, because that is the likeliest to be stuck. Locks without a holder
/// come last.
fn table_by_age(locks: &[LockInfo]) -> String {
    let mut locks: Vec<_> = locks.iter().collect();
    locks.sort_by_key(|lock| {
        let since = lock.holders.first().map(|holder| holder.since);
        (since.is_none(), since)
    });
    table(HEADERS, locks.into_iter().map(row))
}

fn report_deadlock(locks: &[LockInfo], listed_at: SystemTime) {
    if let Some(message) = deadlock::diagnose(locks, listed_at) {
        report_blocking(&message);
    }
}

/// Redraws the table until a signal ends the process. Only the first refresh can fail.
#[allow(clippy::disallowed_methods, reason = "only a diagnostic")]
pub(super) fn watch(connection: &ConnectionArgs, options: &List) -> Result<u8> {
    if !stdout().is_terminal() {
        return Err(Failure::new(USAGE, "--watch needs a terminal"));
    }
    let client = connection.client()?;
    let mut listed_at = SystemTime::now();
    let mut locks = Ok(locks::list(&client, &options.pattern)?);
    loop {
        // Unlike colors, this does not depend on `NO_COLOR`.
        let _ = stdout().write_all(CLEAR.as_bytes());
        term::print(&match &locks {
            Ok(locks) => table_by_age(locks),
            Err(error) => format!("{}; retrying\n", escape(problem_and_advice(error))),
        })?;
        if let Ok(locks) = &locks {
            report_deadlock(locks, listed_at);
        }
        thread::sleep(REFRESH_INTERVAL);
        listed_at = SystemTime::now();
        locks = locks::list(&client, &options.pattern);
    }
}
