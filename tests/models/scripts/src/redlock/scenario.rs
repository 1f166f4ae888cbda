//! What a seed decides before the run: the nodes, the links, the workload and the kinds of faults.

use std::cell::Cell;
use std::ops::Range;
use std::time::Duration;

use crate::timing::RESERVATION;

pub(super) const MS: Duration = Duration::from_millis(1);
/// The longest time for which the network keeps a message.
pub(super) const MAX_DELAY: Duration = Duration::from_secs(3);
/// The largest difference between the clocks of two nodes.
const MAX_SKEW: Duration = Duration::from_secs(2);

/// The SplitMix64 generator.
pub(super) struct Random(pub(super) Cell<u64>);

impl Random {
    pub(super) fn next(&self) -> u64 {
        self.0.set(self.0.get().wrapping_add(0x9e37_79b9_7f4a_7c15));
        let mut z = self.0.get();
        z = (z ^ (z >> 30)).wrapping_mul(0xbf58_476d_1ce4_e5b9);
        z = (z ^ (z >> 27)).wrapping_mul(0x94d0_49bb_1331_11eb);
        z ^ (z >> 31)
    }

    pub(super) fn below(&self, limit: usize) -> usize {
        (self.next() % limit as u64) as usize
    }

    pub(super) fn percent(&self, chance: usize) -> bool {
        self.below(100) < chance
    }

    pub(super) fn pick<T: Copy>(&self, choices: &[T]) -> T {
        choices[self.below(choices.len())]
    }

    pub(super) fn duration(&self, range: Range<Duration>) -> Duration {
        range.start + (range.end - range.start) * self.below(1000) as u32 / 1000
    }

    /// Returns a time for which a message is held up. Short and long ones cause different races.
    pub(super) fn delay(&self) -> Duration {
        self.duration(MS..self.pick(&[10 * MS, 60 * MS, 400 * MS, MAX_DELAY]))
    }
}

#[derive(Clone, Copy, Debug, PartialEq)]
pub(super) enum Health {
    Up,
    /// Refuses connections.
    Killed,
    /// Never replies.
    Frozen,
}

/// The chance of each fault, in percent of the messages.
#[derive(Debug, Default)]
pub(super) struct Faults {
    pub(super) loss: usize,
    pub(super) delay: usize,
    pub(super) duplicate: usize,
    /// The connection breaks at once, but the request still arrives later.
    pub(super) reset: usize,
}

/// A run has a *storm*, with faults, and a *calm*, in which a majority of the nodes is healthy.
#[derive(Debug)]
pub(super) struct Scenario {
    pub(super) nodes: usize,
    pub(super) clients: usize,
    pub(super) ttl: Duration,
    /// How far each node's clock is ahead.
    pub(super) skews: Vec<Duration>,
    /// The one-way latency from each client to each node.
    pub(super) links: Vec<Vec<Duration>>,
    /// Each node's health after the storm.
    pub(super) health: Vec<Health>,
    pub(super) allows_blocking: bool,
    pub(super) storm: Duration,
    pub(super) faults: Faults,
    pub(super) restarts: usize,
    pub(super) crashes: usize,
    /// How often an operator frees the lock, or deletes its key on some nodes.
    pub(super) interventions: usize,
}

impl Scenario {
    /// Each kind of fault is absent from many runs, so that it does not mask the others.
    pub(super) fn new(random: &Random) -> Self {
        let (nodes, clients) = (random.pick(&[3, 3, 5]), random.pick(&[2, 3, 3, 4]));
        let max_skew = random.pick(&[Duration::ZERO, 30 * MS, MAX_SKEW]);
        let latencies = random.pick(&[[1, 1, 1], [1, 1, 10], [1, 4, 25]]);
        let link = |_| random.pick(&latencies) * MS;
        let mut health = vec![Health::Up; nodes];
        for _ in 0..random.below(nodes / 2 + 1) {
            health[random.below(nodes)] = random.pick(&[Health::Killed, Health::Frozen]);
        }
        let chance = || random.pick(&[0, 0, 5, 25]);
        Self {
            nodes,
            clients,
            ttl: random.pick(&[1500, 9000]) * MS,
            skews: Vec::from_iter((0..nodes).map(|_| random.duration(Duration::ZERO..max_skew))),
            links: Vec::from_iter((0..clients).map(|_| Vec::from_iter((0..nodes).map(link)))),
            health,
            allows_blocking: random.percent(70),
            storm: random.pick(&[100, 500, 3000]) * MS,
            faults: Faults {
                loss: chance(),
                delay: chance(),
                duplicate: chance(),
                reset: chance(),
            },
            restarts: random.pick(&[0, 0, 0, 1, 2]),
            crashes: random.pick(&[0, 0, 1]),
            interventions: random.pick(&[0, 0, 1, 4]),
        }
    }

    pub(super) fn quorum(&self) -> usize {
        self.nodes / 2 + 1
    }

    /// Like the real quarantine, this covers the longest lease and the skew of the clocks.
    pub(super) fn quarantine(&self) -> Duration {
        self.ttl + MAX_SKEW + 100 * MS
    }

    /// Returns when the calm begins: the last delayed message has arrived, and the leases,
    /// quarantines, queue entries and reservations that the storm left behind have expired.
    pub(super) fn calm(&self) -> Duration {
        self.storm + MAX_DELAY + self.quarantine() + 2 * RESERVATION
    }
}
