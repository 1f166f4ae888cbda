//! What the commands share: how they call their scripts, and how those are delivered.

use super::keys::Keys;
use super::lua::Script;
use super::record::Owner;
use crate::transport::{Invocation, Lane, Policy, PrimaryCheck};

/// Begins the names of the locks with which `doctor` tries out a server. They protect nothing.
pub(crate) const PROBE_NAME: &str = "leasehold-doctor";

impl Script {
    pub(super) fn with_keys(&'static self, keys: &[&str]) -> Invocation {
        let hash = || redis::Script::new(self.source).get_hash().to_owned();
        Invocation::script(self.source, self.sha1.get_or_init(hash), keys)
    }
}

pub(super) fn by_kind(
    keys: &Keys,
    exclusive: &'static Script,
    counted: &'static Script,
) -> &'static Script {
    if keys.kind.is_exclusive() {
        exclusive
    } else {
        counted
    }
}

/// Returns the policy of a command that stores `owner` as a holder or a waiter of a lock.
///
/// It is never resent. The copy could be granted first. If the original then arrived after the
/// release, it would take the lock again, for an owner that would never release it.
pub(super) fn adding(keys: &Keys, owner: Owner) -> Policy {
    Policy {
        is_retry_safe: false,
        needs_eviction_check: !keys.name.starts_with(PROBE_NAME),
        session: Some(owner.id()),
        ..Policy::IDEMPOTENT
    }
}

/// Returns the policy of a command that ends what `owner` has stored.
///
/// An owner ID is not reused afterward, so a late copy cannot affect another holder.
pub(super) fn removing(owner: Owner, is_blind: bool) -> Policy {
    Policy {
        lane: Lane::Cleanups,
        primary_check: PrimaryCheck::BestEffort,
        is_blind,
        session: Some(owner.id()),
        ..Policy::IDEMPOTENT
    }
}

#[cfg(test)]
mod tests {
    use crate::protocol::lua;
    use std::collections::BTreeSet;
    use std::fs;
    use std::path::PathBuf;

    /// Returns the source of each file in `lua/lib`.
    fn shared_files() -> Vec<String> {
        let root = concat!(env!("CARGO_MANIFEST_DIR"), "/src/protocol/lua/lib");
        let mut paths = vec![PathBuf::from(root)];
        let mut sources = Vec::new();
        while let Some(path) = paths.pop() {
            match fs::read_dir(&path) {
                Ok(entries) => paths.extend(entries.map(|entry| entry.unwrap().path())),
                Err(_) => sources.push(fs::read_to_string(path).unwrap()),
            }
        }
        sources
    }

    /// Returns the identifiers and keywords of `source`, without comments, strings and members.
    fn words(source: &str) -> impl Iterator<Item = &str> {
        source
            .lines()
            .filter_map(|line| line.split("--").next())
            .flat_map(|code| code.split('\'').step_by(2))
            .flat_map(|code| code.split(|c: char| !c.is_alphanumeric() && !"_.".contains(c)))
            .filter_map(|path| path.split('.').next())
    }

    /// Returns the functions and constants that `source` defines at its top level.
    fn definitions(source: &str) -> impl Iterator<Item = &str> {
        source
            .lines()
            .filter_map(|line| line.strip_prefix("local ")?.split(['(', '=']).next())
            .flat_map(words)
            .filter(|word| !["", "function"].contains(word))
    }

    #[test]
    fn shared_files_never_read_keys_or_argv() {
        for source in shared_files() {
            let reads_input = words(&source).any(|word| word == "KEYS" || word == "ARGV");
            assert!(!reads_input, "{source}");
        }
    }

    /// Lua would report a missing file only when a rare branch uses one of its functions.
    #[test]
    fn scripts_include_what_they_use() {
        let files = shared_files();
        let shared: BTreeSet<_> = files
            .iter()
            .flat_map(|source| definitions(source))
            .collect();
        assert!(shared.contains("hand_off") && shared.contains("RESERVED_PREFIX"));
        for script in lua::ALL {
            let mut defined = BTreeSet::new();
            for line in script.source.lines() {
                defined.extend(definitions(line));
                for word in words(line).filter(|word| shared.contains(word)) {
                    assert!(defined.contains(word), "{} lacks {word}", script.name);
                }
            }
        }
    }
}
