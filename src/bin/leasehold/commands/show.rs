//! `leasehold show`: describes every lock with a given name.

use leasehold::ErrorKind;
use leasehold::inspect::{JobStatus, LockInfo, LockKind, LockState};
use serde::Serialize;

use crate::args::Show;
use crate::connection::ConnectionArgs;
use crate::failure::Result;
use crate::locks::{inspect, inspect_each_kind, split_names};
use crate::output::info::details;
use crate::output::term;
use crate::output::text::to_json;

const NO_RECORD: &str = "There is no record of this name. Either it has not been used recently, or \
    the name or the namespace is wrong.\n";

#[derive(Serialize)]
struct Section {
    #[serde(flatten)]
    info: LockInfo,
    #[serde(skip_serializing_if = "Option::is_none")]
    job: Option<JobStatus>,
}

impl Section {
    fn is_worth_showing(&self) -> bool {
        self.info.state != LockState::Free
            || self.info.waiter_count > 0
            || !self.info.predecessor.is_clean()
            || self.job.is_some()
    }

    /// A released lock keeps its last fencing token for a while.
    fn has_record(&self) -> bool {
        self.is_worth_showing() || self.info.fencing_token.is_some()
    }
}

/// Returns 0 if any lock with the name is held, and 1 if all are free. No error exits with either.
pub(super) fn quiet(connection: &ConnectionArgs, options: &Show) -> Result<u8> {
    let locks = inspect_each_kind(&connection.client()?, &options.name)?;
    let is_held = locks.iter().any(|(_, info)| info.is_locked());
    Ok(if is_held { 0 } else { 1 })
}

/// Succeeds even if the lock is free.
pub(super) fn show(connection: &ConnectionArgs, options: &Show) -> Result<u8> {
    let client = connection.client()?;
    let mut sections = Vec::new();
    for info in inspect(&client, &options.name)? {
        let job = match info.kind {
            LockKind::Job => client.job(&options.name).status()?,
            _ => None,
        };
        sections.push(Section { info, job });
    }
    match client.multi_mutex(split_names(&options.name)).inspect_any() {
        Ok(info) => sections.push(Section { info, job: None }),
        // A valid name is not always a valid list of names.
        Err(e) if matches!(e.kind(), ErrorKind::InvalidName | ErrorKind::InvalidOptions) => {}
        Err(e) => return Err(e.into()),
    }
    let is_known = sections.iter().any(Section::has_record);
    if sections.iter().any(Section::is_worth_showing) {
        sections.retain(Section::is_worth_showing);
    } else {
        // An unused name is shown as a free mutex.
        sections.truncate(1);
    }
    if options.json {
        term::print(&to_json(&sections))?;
        return Ok(0);
    }
    let text = |section: &Section| details(&section.info, section.job.as_ref());
    let mut texts: Vec<_> = sections.iter().map(text).collect();
    if !is_known {
        texts.push(NO_RECORD.into());
    }
    term::print(&texts.join("\n"))?;
    Ok(0)
}
