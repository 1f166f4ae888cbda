//! `leasehold list`: a table of locks.

use crate::args::List;
use crate::connection::Connection;
use crate::failure::Result;
use crate::locks::pair;
use crate::output::info::{HEADERS, row};
use crate::output::text::{table, to_json};

pub(super) fn list(connection: &Connection, options: &List) -> Result<String> {
    let locks = pair::list(&connection.client()?, &options.pattern)?;
    if options.json {
        Ok(to_json(&locks))
    } else {
        Ok(table(HEADERS, locks.iter().map(row)))
    }
}
