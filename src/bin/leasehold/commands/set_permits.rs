//! `leasehold set-permits`: changes a semaphore's permit limit.

use crate::args::SetPermits;
use crate::connection::Connection;
use crate::failure::Result;
use crate::output::text::escape;

pub(super) fn set_permits(connection: &Connection, options: &SetPermits) -> Result<String> {
    let name = &options.name;
    let semaphore = connection
        .client()?
        .semaphore(name, options.permits.unwrap_or(1));
    let outcome = if let Some(permits) = options.permits {
        semaphore.set_permits(permits)?;
        format!("{permits} permits until it is reset or unused for a week")
    } else {
        semaphore.reset_permits()?;
        "reset; once it is idle, its next user sets the limit".to_owned()
    };
    Ok(format!("{}: {outcome}\n", escape(name)))
}
