//! `leasehold list`: a table of locks.

use crate::args::List;
use crate::connection::Connection;
use crate::failure::Result;
use crate::locks::pair;
use crate::output::info::{HEADERS, row};
use crate::output::term;
use crate::output::text::{table, to_json};

pub(super) fn list(connection: &Connection, options: &List) -> Result<u8> {
    let locks = pair::list(&connection.client()?, &options.pattern)?;
    let text = if options.json {
        to_json(&locks)
    } else {
        table(HEADERS, locks.iter().map(row))
    };
    term::print(&text)?;
    Ok(0)
}
