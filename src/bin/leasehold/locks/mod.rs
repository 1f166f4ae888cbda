//! Locks as the CLI's user sees them: by name, whatever their kind.

pub(crate) mod deadlock;
pub(crate) mod exclusive;
mod kind;
pub(crate) mod policy;

// These work for every kind, and present the two halves of an exclusive lock as one.
pub(crate) use exclusive::inspect::{inspect, inspect_blocker, list, summarize_blocker};
pub(crate) use exclusive::revoke::{find_held, revoke};

pub(crate) use kind::{Kind, inspect_each_kind};

/// Splits the list of names that `run --any` takes.
pub(crate) fn split_names(list: &str) -> Vec<&str> {
    list.split(',').map(str::trim).collect()
}
