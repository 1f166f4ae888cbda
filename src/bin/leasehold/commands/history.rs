//! `leasehold history`: the recent attempts of a job.

use crate::args::History;
use crate::connection::ConnectionArgs;
use crate::failure::Result;
use crate::output::attempt::{HEADERS, row};
use crate::output::text::{table, to_json};

pub(super) fn history(connection: &ConnectionArgs, options: &History) -> Result<String> {
    let attempts = connection.client()?.job(&options.name).history()?;
    if options.json {
        Ok(to_json(&attempts))
    } else {
        Ok(table(HEADERS, attempts.iter().map(row)))
    }
}
