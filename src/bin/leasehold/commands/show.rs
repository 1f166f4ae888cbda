//! `leasehold show`: describes every lock with a given name.

use leasehold::inspect::{JobStatus, LockInfo, LockKind, LockState};
use serde::Serialize;

use crate::args::Show;
use crate::connection::Connection;
use crate::failure::Result;
use crate::locks::{inspect_all, pair};
use crate::output::info::describe;
use crate::output::term;
use crate::output::text::to_json;

#[derive(Serialize)]
struct Entry {
    #[serde(flatten)]
    info: LockInfo,
    #[serde(skip_serializing_if = "Option::is_none")]
    job: Option<JobStatus>,
}

impl Entry {
    fn is_in_use(&self) -> bool {
        self.info.state != LockState::Free || self.info.waiter_count > 0 || self.job.is_some()
    }
}

/// Returns 0 even if the lock is free.
pub(super) fn show(connection: &Connection, options: &Show) -> Result<u8> {
    let client = connection.client()?;
    let mut entries = Vec::new();
    let locks = inspect_all(&client, &options.name)?;
    for info in pair::merge(locks.into_iter().map(|(_, info)| info).collect()) {
        let job = match info.kind {
            LockKind::Job => client.job(&options.name).status()?,
            _ => None,
        };
        entries.push(Entry { info, job });
    }
    if entries.iter().any(Entry::is_in_use) {
        entries.retain(Entry::is_in_use);
    } else {
        // An unused name is shown as a free mutex.
        entries.truncate(1);
    }
    let text = if options.json {
        to_json(&entries)
    } else {
        let sections = entries
            .iter()
            .map(|entry| describe(&entry.info, entry.job.as_ref()));
        sections.collect::<Vec<_>>().join("\n")
    };
    term::print(&text)?;
    Ok(0)
}
