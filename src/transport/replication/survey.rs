//! What the primary, and the sentinels or the slot map, say about the replicas.

use std::time::Duration;

/// A replica that works reports to its primary every second.
const MAX_SILENCE: Duration = Duration::from_secs(2);

/// The primary ends a link that has been silent for `repl-timeout`, which is a minute by default.
const DEAD_SILENCE: Duration = Duration::from_secs(30);

/// How long a link that has been dead is assumed to stay so. The prober looks every second.
const MAX_DEAD_AGE: Duration = Duration::from_secs(3);

/// A host and a port.
type Address = (String, u16);

/// What the sentinels or the slot map say.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub(crate) struct Announcement {
    /// The number of replicas that are not considered down.
    pub(crate) count: u32,
    /// Where they are, if that is known. Only one of these can be promoted.
    pub(crate) addresses: Option<Vec<Address>>,
    /// Whether everybody who could lead a failover has just been asked.
    pub(crate) is_complete: bool,
    /// Whether one of them has been chosen to replace the primary.
    pub(crate) is_promoting: bool,
}

/// What a server's `INFO` says. The default is the answer of one that says nothing.
#[derive(Default)]
pub(crate) struct Survey {
    pub(crate) list: List,
    pub(crate) links: Vec<Link>,
    /// How many links have ended, give or take a constant.
    pub(crate) departures: Option<i64>,
    /// The ID of the server's history, which a promotion or a restart changes. A replica has none.
    pub(crate) history: Option<String>,
    /// The ID of the history that it followed until its promotion.
    pub(crate) previous_history: Option<String>,
}

/// Hosted servers omit the list of replicas, or make one up.
#[derive(Clone, Copy, Default, PartialEq, Eq)]
pub(crate) enum List {
    Real,
    Placeholder,
    #[default]
    Absent,
}

/// The connection of a replica to the primary, or that of a tool that downloads a backup.
pub(crate) struct Link {
    pub(crate) address: Address,
    /// The time since its last report. `None` until it has finished its initial sync.
    pub(crate) silence: Option<Duration>,
}

impl Link {
    pub(super) fn is_online(&self) -> bool {
        self.silence.is_some_and(|silence| silence <= MAX_SILENCE)
    }
}

impl Survey {
    /// Whether fewer links have ended than in `other`, which only a reset could otherwise explain.
    pub(super) fn precedes(&self, other: &Self) -> bool {
        matches!((self.departures, other.departures), (Some(own), Some(other)) if own < other)
    }

    /// Whether a replica may have been promoted since `old`, which is `age` older.
    pub(super) fn shows_departure_since(&self, old: &Self, age: Duration) -> bool {
        if self.precedes(old) && self.history != old.history {
            // The server has restarted.
            return false;
        }
        let is_gone = |old: &&Link| self.links.iter().all(|link| link.address != old.address);
        let gone = old.links.iter().filter(is_gone);
        // The calls have paused when that replica's machine died, and need not pause again.
        let has_timed_out =
            |link: &&Link| link.silence >= Some(DEAD_SILENCE) && age <= MAX_DEAD_AGE;
        let timed_out = gone.clone().filter(has_timed_out).count();
        match (self.departures, old.departures) {
            (Some(new), Some(before)) => {
                // `CONFIG RESETSTAT` clears the syncs, and leaves the links.
                let before = if new < before {
                    -(old.links.len() as i64)
                } else {
                    before
                };
                !(0..=timed_out as i64).contains(&new.wrapping_sub(before))
            }
            // A list alone misses a replica that has come and gone.
            _ => gone.count() > timed_out,
        }
    }

    /// Whether every replica that could have been promoted still follows this server.
    pub(super) fn accounts_for(&self, announced: &Announcement) -> bool {
        let is_online = |address: &Address| {
            let mut online = self.links.iter().filter(|link| link.is_online());
            online.any(|link| link.address == *address)
        };
        let addresses = announced.addresses.as_ref();
        addresses.is_some_and(|addresses| addresses.iter().all(is_online))
    }
}
