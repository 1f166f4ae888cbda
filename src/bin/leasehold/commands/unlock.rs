//! `leasehold unlock --force`: revokes a lock from its holders.

use leasehold::__private::check_keys;
use leasehold::inspect::{LockInfo, LockState};
use leasehold::{Client, ErrorKind};

use crate::args::Unlock;
use crate::connection::ConnectionArgs;
use crate::failure::{Failure, Result, USAGE, problem};
use crate::locks::{Kind, find_held, revoke};
use crate::output::info::summary;
use crate::output::term;
use crate::output::text::escape;

/// Returns 0 even if the lock was free.
pub(super) fn unlock(connection: &ConnectionArgs, options: &Unlock) -> Result<u8> {
    let client = connection.client()?;
    let name = &options.name;
    let mut held = find_held(&client, name, options.kind)?;
    // A foreign key may be data, such as a `SharedValue`, so deleting it must be explicit.
    let is_foreign =
        |(kind, info): &(Kind, LockInfo)| *kind == Kind::Mutex && info.state == LockState::Foreign;
    if options.kind.is_none()
        && let Some(index) = held.iter().position(is_foreign)
    {
        let (_, foreign) = held.remove(index);
        if held.is_empty() {
            check_revocable(&client, &foreign)?;
            let message = format!(
                "key {name:?} holds data or another library's lock; pass --kind mutex to delete it"
            );
            return Err(Failure::new(USAGE, message));
        }
    }
    if held.is_empty() {
        term::print(&format!("{}: not locked\n", escape(name)))?;
    }
    for (kind, mut info) in held {
        check_revocable(&client, &info)?;
        if !options.confirmation.yes {
            info = confirm(&client, kind, info)?;
        }
        let outcome = if revoke(&client, kind, name)? {
            "revoked"
        } else {
            "already released"
        };
        let name = escape(name);
        let kind = info.kind;
        let state = summary(&info);
        term::print(&format!("{name}: {kind} {outcome}; it was {state}\n"))?;
    }
    Ok(0)
}

/// Fails for a key that no flag can delete, so that nobody is advised or prompted to try.
fn check_revocable(client: &Client, lock: &LockInfo) -> Result<()> {
    match check_keys(client, lock) {
        Err(error) if error.kind() == ErrorKind::KeyConflict => {
            let advice = "choose another name, or if nothing needs the key, DEL it with redis-cli";
            Err(Failure::new(
                USAGE,
                format!("{}; {advice}", problem(&error)),
            ))
        }
        result => Ok(result?),
    }
}

/// Prompts for confirmation, and again if the holder changed in the meantime.
fn confirm(client: &Client, kind: Kind, mut info: LockInfo) -> Result<LockInfo> {
    loop {
        let name = &info.name;
        let state = summary(&info);
        term::confirm(&format!(
            "The {} {name:?} is {state}. Revoke it?",
            info.kind
        ))?;
        let now = kind.inspect(client, name)?;
        if !now.is_locked() || now.fencing_token == info.fencing_token {
            return Ok(info);
        }
        info = now;
    }
}
