//! `leasehold history`: the recent attempts of a job.

use crate::args::History;
use crate::connection::ConnectionArgs;
use crate::failure::Result;
use crate::output::attempt::{HEADERS, row};
use crate::output::term;
use crate::output::text::{table, to_json};

pub(super) fn history(connection: &ConnectionArgs, options: &History) -> Result<u8> {
    let attempts = connection.client()?.job(&options.name).history()?;
    if options.json {
        term::print(&to_json(&attempts))?;
    } else {
        term::print(&table(HEADERS, attempts.iter().map(row)))?;
    }
    Ok(0)
}
