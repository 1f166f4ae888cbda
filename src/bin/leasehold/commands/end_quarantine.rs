//! `leasehold end-quarantine`: ends the restart quarantine of new servers.

use crate::args::Confirmation;
use crate::connection::ConnectionArgs;
use crate::failure::Result;
use crate::output::term;

pub(super) fn end_quarantine(connection: &ConnectionArgs, options: &Confirmation) -> Result<u8> {
    let client = connection.client()?;
    if !options.yes {
        term::confirm(
            "Have all of these servers been free of locks for at least the maximum TTL?",
        )?;
    }
    client.end_quarantine()?;
    term::print("the servers are ready to grant locks\n")?;
    Ok(0)
}
