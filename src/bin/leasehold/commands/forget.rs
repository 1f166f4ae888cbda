//! `leasehold forget`: deletes a job's completion and clears its status.

use crate::connection::Connection;
use crate::failure::Result;
use crate::output::text::escape;

/// Succeeds even if there was nothing to forget.
pub(super) fn forget(connection: &Connection, name: &str) -> Result<String> {
    let outcome = if connection.client()?.job(name).forget()? {
        "forgotten; it has no status, and the next call runs it"
    } else {
        "nothing to forget"
    };
    Ok(format!("{}: {outcome}\n", escape(name)))
}
