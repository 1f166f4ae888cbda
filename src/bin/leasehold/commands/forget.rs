//! `leasehold forget`: deletes a job's completion.

use crate::connection::Connection;
use crate::failure::Result;
use crate::output::term;
use crate::output::text::escape;

/// Returns 0 even if there was no completion.
pub(super) fn forget(connection: &Connection, name: &str) -> Result<u8> {
    let outcome = if connection.client()?.job(name).forget()? {
        "completion deleted; the next caller runs the job"
    } else {
        "not completed"
    };
    term::print(&format!("{}: {outcome}\n", escape(name)))?;
    Ok(0)
}
