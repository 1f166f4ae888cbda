//! Which primary serves each slot, according to one node at one time.

use std::collections::HashSet;
use std::ops::RangeInclusive;
use std::sync::Arc;
use std::time::Duration;

use super::member::Member;
use super::report::{Address, Report};
use crate::transport::connection::Endpoint;
use crate::transport::replication::Announcement;
use crate::util::clock::BootTime;

/// How long a map is good enough for a primary without a recent reply, unless it shows a failing
/// one. Most servers wait this long between flagging a primary and electing another, but Valkey 9.1
/// may not. Safety does not depend on that, because a promoted replica acknowledges no write.
const MAX_FRESH_AGE: Duration = Duration::from_millis(500);

/// How many primaries, and how many replicas, may be asked for the next map. This bounds the
/// connections that discovery opens in a large cluster.
const MAX_CONTACTS: usize = 8;

pub(super) struct SlotMap {
    /// Sorted by slot.
    ranges: Vec<(RangeInclusive<u16>, Arc<Member>)>,
    pub(super) primaries: Vec<Arc<Member>>,
    /// The nodes that serve as further seeds.
    pub(super) contacts: Vec<Arc<Member>>,
    pub(super) source: Arc<Member>,
    pub(super) report: Report,
    /// When the refresh began that produced this map.
    pub(super) asked_at: BootTime,
}

impl SlotMap {
    /// `member_at` returns the node at an address that `source` has announced, if that is usable.
    pub(super) fn new(
        report: Report,
        source: Arc<Member>,
        asked_at: BootTime,
        mut member_at: impl FnMut(&Address) -> Option<Arc<Member>>,
    ) -> Self {
        let mut ranges = Vec::new();
        let mut primaries = Vec::new();
        for (address, slots) in &report.primaries {
            if let Some(primary) = member_at(address) {
                ranges.extend(slots.iter().map(|slots| (slots.clone(), primary.clone())));
                let replicas = report.replicas_of.get(address);
                primary.node.replicas.announce(Announcement {
                    count: replicas.map_or(0, |replicas| replicas.len() as u32),
                    addresses: replicas.cloned(),
                    is_complete: true,
                    is_promoting: false,
                });
                primaries.push(primary);
            }
        }
        ranges.sort_by_key(|(slots, _)| *slots.start());
        let primaries = distinct(primaries);
        let replicas = sample(report.replicas.keys()).filter_map(member_at);
        let contacts = sample(primaries.iter()).cloned().chain(replicas).collect();
        Self {
            ranges,
            primaries,
            contacts,
            source,
            report,
            asked_at,
        }
    }

    pub(super) fn primary(&self, slot: u16) -> Option<&Arc<Member>> {
        let index = self
            .ranges
            .partition_point(|(slots, _)| *slots.end() < slot);
        let (slots, primary) = self.ranges.get(index)?;
        slots.contains(&slot).then_some(primary)
    }

    pub(super) fn has_slots(&self, endpoint: &Endpoint) -> bool {
        self.primaries.iter().any(|primary| primary.is(endpoint))
    }

    /// Whether a call that began at `now` can rely on this map for `slot`, even if its primary has
    /// not replied recently.
    pub(super) fn is_fresh(&self, slot: u16, now: BootTime) -> bool {
        if self.asked_at >= now {
            return true;
        }
        let is_undoubted = |primary: &Arc<Member>| !primary.is_doubted_since(self.asked_at);
        now.since(self.asked_at) < MAX_FRESH_AGE
            && !self.report.is_down
            && !self.report.has_failing_slots
            && self.primary(slot).is_some_and(is_undoubted)
    }
}

/// Picks up to [`MAX_CONTACTS`] evenly spaced nodes. Neighboring addresses tend to fail together.
fn sample<I: ExactSizeIterator>(nodes: I) -> impl Iterator<Item = I::Item> {
    let step = nodes.len().div_ceil(MAX_CONTACTS).max(1);
    nodes.step_by(step)
}

/// Removes repeated addresses, and keeps the order of the rest.
pub(super) fn distinct(mut members: Vec<Arc<Member>>) -> Vec<Arc<Member>> {
    let mut seen = HashSet::new();
    members.retain(|member| seen.insert(member.node.address()));
    members
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn sample_is_bounded_and_spans_the_cluster() {
        let picked = |count: usize| sample(0..count).collect::<Vec<_>>();
        assert!(picked(0).is_empty());
        assert_eq!(picked(3), [0, 1, 2]);
        assert_eq!(picked(1000), [0, 125, 250, 375, 500, 625, 750, 875]);
        assert!((0..100).all(|count| picked(count).len() <= MAX_CONTACTS));
    }
}
