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
#[derive(Debug, Default, PartialEq)]
pub(super) struct Faults {
    pub(super) loss: usize,
    pub(super) delay: usize,
    pub(super) duplicate: usize,
    /// The connection breaks at once, but the request still arrives later.
    pub(super) reset: usize,
}

/// What each client does.
#[derive(Debug)]
pub(super) struct Workload {
    /// The most calls that it makes during the storm, and again during the calm.
    pub(super) calls: usize,
    /// Each call picks one of these as the limit of the pause before it, in milliseconds.
    pub(super) max_pauses: &'static [u32],
    /// Each holder picks one of these as the limit of its hold, in milliseconds.
    pub(super) max_holds: &'static [u32],
    /// The chance, in percent, that a holder in the storm picks a long limit instead.
    pub(super) long_holds: usize,
    /// The chance, in percent, that a holder in the storm panics.
    pub(super) panics: usize,
}

/// Each seed determines one scenario of each kind.
#[derive(Clone, Copy, Debug)]
pub(super) enum Kind {
    /// Any combination of faults, under contention.
    Faults,
    /// The nodes and the network are healthy, but each client is far from one node, which sees its
    /// requests after those of later holders. Holds are brief, and many of them end in a panic.
    DistantNodes,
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
    pub(super) workload: Workload,
    pub(super) storm: Duration,
    pub(super) faults: Faults,
    pub(super) restarts: usize,
    pub(super) crashes: usize,
    /// How often an operator frees the lock, or deletes its key on some nodes.
    pub(super) interventions: usize,
}

impl Scenario {
    pub(super) fn new(kind: Kind, random: &Random) -> Self {
        match kind {
            Kind::Faults => Self::with_faults(random),
            Kind::DistantNodes => Self::with_distant_nodes(random),
        }
    }

    /// Each kind of fault is absent from many runs, so that it does not mask the others.
    fn with_faults(random: &Random) -> Self {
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
            workload: Workload {
                calls: 4,
                max_pauses: &[0, 2, 30],
                max_holds: &[2, 2, 2, 2, 2, 20, 20, 100, 100, 2500],
                long_holds: 30,
                panics: 20,
            },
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

    fn with_distant_nodes(random: &Random) -> Self {
        const SITES: usize = 3;
        let distance = random.pick(&[25, 40]) * MS;
        let mut links = vec![vec![MS; SITES]; SITES];
        for (client, latencies) in links.iter_mut().enumerate() {
            latencies[client] = distance;
        }
        let max_skew = random.pick(&[Duration::ZERO, 30 * MS, MAX_SKEW]);
        let skew = |_| random.duration(Duration::ZERO..max_skew);
        Self {
            nodes: SITES,
            clients: SITES,
            ttl: random.pick(&[1500, 9000]) * MS,
            skews: (0..SITES).map(skew).collect(),
            links,
            health: vec![Health::Up; SITES],
            allows_blocking: random.percent(70),
            workload: Workload {
                calls: 12,
                max_pauses: &[30, 100, 200],
                max_holds: &[2, 2, 2, 2, 20],
                long_holds: 0,
                panics: 50,
            },
            storm: 3000 * MS,
            faults: Faults::default(),
            restarts: 0,
            crashes: 0,
            interventions: 0,
        }
    }

    /// Whether the report of a failure must reach the next holder. A lost, repeated or delayed
    /// request can erase it, and so can a restart or an operator.
    pub(super) fn preserves_reports(&self) -> bool {
        self.faults == Faults::default() && self.restarts == 0 && self.interventions == 0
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
