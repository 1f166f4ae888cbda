//! `leasehold history`: the recent attempts of a job.

use crate::args::History;
use crate::connection::Connection;
use crate::failure::Result;
use crate::output::attempt::{HEADERS, row};
use crate::output::term;
use crate::output::text::{table, to_json};

pub(super) fn history(connection: &Connection, options: &History) -> Result<u8> {
    let attempts = connection.client()?.job(&options.name).history()?;
    let text = if options.json {
        to_json(&attempts)
    } else {
        table(HEADERS, attempts.iter().map(row))
    };
    term::print(&text)?;
    Ok(0)
}
