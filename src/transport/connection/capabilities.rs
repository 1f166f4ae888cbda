//! The record of what a server allows, so that few requests have to find that out.
//!
//! An answer holds for the connections of one [`Lineage`], and for as long as a connection does. An
//! answer that makes a request fail is never recorded, so correcting the server takes effect at
//! once.

use std::time::Duration;

use parking_lot::Mutex;

use super::lineage::Lineage;
use crate::util::clock::BootTime;

/// Connections are replaced at this age. If an address is reassigned to a new primary, this limits
/// how long the client keeps talking to the old one.
pub(super) const MAX_AGE: Duration = Duration::from_secs(300);

#[derive(Clone, Copy, PartialEq, Eq)]
pub(crate) enum Capability {
    /// It does not evict keys, or does not tell.
    KeepsKeys,
    /// Its `maxclients` is known to be high.
    ManyClients,
    /// A change to a watched key aborts a transaction.
    Watch,
    Wait,
    /// It answers `INFO`.
    Info,
    /// Its `INFO` accepts several sections.
    Sections,
    /// It knows `INFO`, even if this user may not call that. Proxies do not.
    KnowsInfo,
    /// It does not hang up on `HELLO`.
    Hello,
    /// It has not hung up on a new connection that began with `HELLO`.
    HelloFirst,
}

pub(super) struct Answer {
    pub(super) capability: Capability,
    pub(super) is_present: bool,
    pub(super) lineage: Lineage,
    pub(super) received_at: BootTime,
}

impl Answer {
    /// Settings can change at any time. Ignoring `WATCH` is not one, but a trait of some proxies.
    fn is_current(&self, now: BootTime) -> bool {
        self.capability == Capability::Watch || now.since(self.received_at) < MAX_AGE
    }
}

/// The answers of one endpoint's servers, oldest first.
#[derive(Default)]
pub(crate) struct Capabilities(Mutex<Vec<Answer>>);

impl Capabilities {
    pub(super) fn record(&self, answer: Answer) {
        let mut answers = self.0.lock();
        answers.retain(|old| old.capability != answer.capability || old.lineage != answer.lineage);
        answers.push(answer);
    }

    /// Makes the next request that needs `capability` find out again.
    pub(crate) fn forget(&self, capability: Capability) {
        self.0.lock().retain(|old| old.capability != capability);
    }

    /// Returns the latest answer from a lineage that `applies`, if there is one.
    pub(super) fn get(
        &self,
        capability: Capability,
        now: BootTime,
        applies: impl Fn(Lineage) -> bool,
    ) -> Option<bool> {
        let mut answers = self.0.lock();
        answers.retain(|answer| answer.is_current(now));
        let is_match =
            |answer: &&Answer| answer.capability == capability && applies(answer.lineage);
        Some(answers.iter().rfind(is_match)?.is_present)
    }
}
