//! What the clients have been told, and the check of that against the servers.

use std::collections::{BTreeMap, HashSet};

use leasehold::Error;
use serde::{Deserialize, Serialize};
use test_support::prelude::*;

use crate::chaos::checker::check;
use crate::chaos::history::{Commit, History, Operation};

#[derive(Default, Serialize, Deserialize)]
pub(super) struct Records {
    pub(super) operations: Vec<Operation>,
    /// The keys that confirmed transactions have set.
    pub(super) commits: Vec<String>,
    /// The jobs whose completion has been confirmed.
    pub(super) completions: Vec<String>,
    pub(super) updates: Vec<Update>,
    /// The commits that cannot know their fate, which only a failover may cause.
    pub(super) indeterminate: Vec<String>,
    /// The kind and the details of what must never happen.
    pub(super) violations: Vec<(String, String)>,
}

/// An attempt to append `id` to the shared value.
#[derive(Debug, Serialize, Deserialize)]
pub(super) struct Update {
    pub(super) id: u32,
    /// The length of the list that the update saw.
    pub(super) position: usize,
    pub(super) commit: Commit,
}

impl Records {
    pub(super) fn append(&mut self, mut other: Records) {
        self.operations.append(&mut other.operations);
        self.commits.append(&mut other.commits);
        self.completions.append(&mut other.completions);
        self.updates.append(&mut other.updates);
        self.indeterminate.append(&mut other.indeterminate);
        self.violations.append(&mut other.violations);
    }

    pub(super) fn add_violation(&mut self, kind: &str, details: impl ToString) {
        self.violations.push((kind.to_owned(), details.to_string()));
    }

    pub(super) fn add_error(&mut self, error: &Error) {
        match error.kind() {
            ErrorKind::Indeterminate => self.indeterminate.push(error.to_string()),
            kind => self.add_violation(&format!("call failed with {kind:?}"), error),
        }
    }

    /// Panics unless `primary` has all that was confirmed, and `value` is its shared value.
    pub(super) fn assert_valid(mut self, primary: &Server, value: &[u32], has_failed_over: bool) {
        let summary = format!(
            "{} guards, {} commits, {} completions, {} updates, {} indeterminate",
            self.operations.len(),
            self.commits.len(),
            self.completions.len(),
            self.updates.len(),
            self.indeterminate.len(),
        );
        self.check_guards();
        self.check_writes(primary);
        self.check_updates(value);
        if !has_failed_over {
            for error in self.indeterminate.clone() {
                self.add_violation("indeterminate commit", error);
            }
        }

        let mut by_kind = BTreeMap::<_, Vec<_>>::new();
        for (kind, details) in self.violations {
            by_kind.entry(kind).or_default().push(details);
        }
        let mut report = summary;
        for (kind, all) in &by_kind {
            report += &format!("\n  {} times: {kind}, such as {}", all.len(), all[0]);
        }
        assert!(by_kind.is_empty(), "{report}");
        println!("{report}");
    }

    /// No loss of data is declared, so the checker excuses nothing.
    fn check_guards(&mut self) {
        let history = History {
            operations: self.operations.clone(),
            ..History::default()
        };
        for (violation, details) in check(&history).violations {
            self.add_violation(&format!("{violation:?}"), details);
        }
    }

    fn check_writes(&mut self, primary: &Server) {
        let mut connection = primary.connection();
        for key in self.commits.clone() {
            if !exists(&mut connection, &key) {
                self.add_violation("lost commit", key);
            }
        }
        let builder = Client::builder().url(primary.url()).min_replicas(0);
        let client = client_with_long_timeouts(builder);
        for name in self.completions.clone() {
            if !matches!(client.job(&name).begin(Wait::immediate()), Ok(None)) {
                self.add_violation("lost completion", name);
            }
        }
    }

    /// Each acknowledged update has seen all earlier ones, and has been applied exactly once.
    fn check_updates(&mut self, value: &[u32]) {
        let mut problems = Vec::new();
        for update in &self.updates {
            let is_applied = value.get(update.position) == Some(&update.id);
            if update.commit == Commit::Acknowledged && !is_applied {
                problems.push(("lost update", format!("{update:?}")));
            } else if update.commit == Commit::Rejected && value.contains(&update.id) {
                problems.push(("applied update reported as failed", format!("{update:?}")));
            }
        }
        let mut seen = HashSet::new();
        for id in value.iter().filter(|&id| !seen.insert(id)) {
            problems.push(("update applied twice", id.to_string()));
        }
        for (kind, details) in problems {
            self.add_violation(kind, details);
        }
    }
}
