//! What a server says about its replicas.

use std::collections::BTreeMap;

use redis::InfoDict;

use crate::util::info::{lists_replicas, online_replicas};

/// A replica that works reports to its primary every second.
const MAX_SILENT_SECONDS: u64 = 2;

#[derive(Clone, Default)]
pub(super) struct Listing {
    /// Whether `INFO` has no real list, so that the numbers below come from `WAIT`.
    pub(super) is_hidden: bool,
    /// The number of those that have finished their initial sync.
    pub(super) connected: u32,
    /// The number of those that also keep reporting.
    pub(super) online: u32,
    /// How much of the history each has acknowledged, by its address.
    offsets: BTreeMap<String, u64>,
    /// The ID of the server's history, which a promotion or a restart changes. A replica has none.
    history: Option<String>,
    /// The ID of the history that it followed until its promotion.
    previous_history: Option<String>,
}

impl Listing {
    pub(super) fn parse(info: &InfoDict) -> Self {
        if !lists_replicas(info) {
            return Self::counted(0);
        }
        let mut listing = Self::default();
        if info.get::<String>("role").as_deref() == Some("slave") {
            return listing;
        }
        listing.history = info.get("master_replid");
        listing.previous_history = info.get("master_replid2");
        for replica in online_replicas(info) {
            listing.offsets.insert(replica.address, replica.offset);
            listing.connected += 1;
            listing.online += u32::from(replica.lag_secs <= MAX_SILENT_SECONDS);
        }
        listing
    }

    pub(super) fn counted(count: u32) -> Self {
        Self {
            is_hidden: true,
            connected: count,
            online: count,
            ..Self::default()
        }
    }

    /// Whether this is from another server than `old`, or from the same one after a restart, in
    /// another role, or with its first replica.
    pub(super) fn has_another_history_than(&self, old: &Self) -> bool {
        !self.is_hidden && old.history.is_some() && old.history != self.history
    }

    pub(super) fn has_history_of(&self, info: &InfoDict) -> bool {
        self.history.is_some() && self.history == info.get("master_replid")
    }

    /// Whether this is from a promoted replica of the server that has answered with `old`.
    pub(super) fn succeeds(&self, old: &Self) -> bool {
        old.history.is_some() && old.history == self.previous_history
    }

    /// Whether one replica has gone since `old`, and another has come that could answer for it.
    pub(super) fn has_swapped_since(&self, old: &Self) -> bool {
        self.offsets_not_in(old).next().is_some() && old.offsets_not_in(self).next().is_some()
    }

    /// Whether one of the `count` replicas that were furthest ahead in `old` has gone.
    pub(super) fn has_lost_any_of(&self, count: u32, old: &Self) -> bool {
        old.offsets_not_in(self).any(|gone| {
            let ahead = old.offsets.values().filter(|&&offset| offset > gone);
            ahead.count() < count as usize
        })
    }

    fn offsets_not_in(&self, other: &Self) -> impl Iterator<Item = u64> {
        let replicas = self.offsets.iter();
        replicas.filter_map(|(address, &offset)| {
            (!other.offsets.contains_key(address)).then_some(offset)
        })
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Lists a replica for each port and offset.
    fn listing(replicas: &[(u16, u64)]) -> Listing {
        let lines = replicas.iter().enumerate().map(|(index, (port, offset))| {
            format!("slave{index}:ip=::1,port={port},state=online,offset={offset},lag=0\r\n")
        });
        Listing::parse(&InfoDict::new(&lines.collect::<String>()))
    }

    #[test]
    fn replica_that_was_left_behind_goes_without_a_second_pause() {
        let old = listing(&[(1, 200), (2, 100)]);
        assert!(!listing(&[(1, 200)]).has_lost_any_of(1, &old));
        assert!(listing(&[(1, 200)]).has_lost_any_of(2, &old));
        assert!(listing(&[(2, 100)]).has_lost_any_of(1, &old));
    }

    #[test]
    fn either_of_two_equal_replicas_may_be_the_expected_one() {
        let old = listing(&[(1, 200), (2, 200)]);
        assert!(!old.has_lost_any_of(1, &old));
        assert!(listing(&[(1, 200)]).has_lost_any_of(1, &old));
        assert!(listing(&[(2, 200)]).has_lost_any_of(1, &old));
    }

    #[test]
    fn only_a_list_that_can_be_true_is_real() {
        for (info, is_real) in [
            ("connected_slaves:0", true),
            ("connected_slaves:1\r\nslave0:ip=::1,port=1", true),
            ("connected_slaves:1\r\nslave0:ip=0.0.0.0,port=0", false),
            ("connected_slaves:1", false),
            ("role:master", false),
            ("", false),
        ] {
            assert_eq!(lists_replicas(&InfoDict::new(info)), is_real, "{info}");
        }
    }
}
