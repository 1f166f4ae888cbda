//! `leasehold forget`: deletes a job's completion and clears its status.

use crate::connection::ConnectionArgs;
use crate::failure::{Failure, Result};
use crate::output::term;
use crate::output::text::escape;

pub(super) fn forget(connection: &ConnectionArgs, name: &str) -> Result<u8> {
    if !connection.client()?.job(name).forget()? {
        return Err(Failure::new(1, format!("job {name:?}: nothing to forget")));
    }
    let outcome = "forgotten; it has no status, and the next call runs it";
    term::print(&format!("{}: {outcome}\n", escape(name)))?;
    Ok(0)
}
