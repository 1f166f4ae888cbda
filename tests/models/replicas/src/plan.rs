//! What happens in a run. Server 0 is the first primary, and the others can be its replicas.

use fastrand::Rng;

use crate::{Ms, NEVER, TICK};

pub(crate) const SERVERS: usize = 4;

/// What `INFO` shows of the replicas.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) enum Info {
    Listed,
    /// Their host is `0.0.0.0`, so the list is real only while it is empty.
    Placeholder,
    /// Only the counters of syncs.
    Hidden,
    Denied,
}

pub(crate) const INFOS: [Info; 4] = [Info::Listed, Info::Placeholder, Info::Hidden, Info::Denied];

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Topology {
    Sentinel,
    Cluster,
    /// One address, whose old primary is demoted as it moves.
    Address,
    /// One address, whose old primary stays writable.
    StaysWritable,
}

impl Topology {
    pub(crate) fn has_one_address(self) -> bool {
        matches!(self, Self::Address | Self::StaysWritable)
    }
}

#[derive(Clone, Copy, Debug)]
pub(crate) enum Event {
    /// The replica connects, and takes this long to get its snapshot, and then to load it.
    Attach(usize, Ms, Ms),
    Detach(usize),
    /// Its machine stops responding, so its link stays until that times out.
    Freeze(usize),
    Thaw(usize),
    /// What it receives and what it acknowledges each take this long.
    Lag(usize, Ms),
    /// A tool downloads a snapshot for this long.
    Backup(Ms),
    /// All of the client's connections break.
    Cut,
    SentinelsDie,
}

/// What the old primary sees of a promotion.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Promotion {
    /// The replica ends its link.
    Planned,
    /// The link falls silent.
    Partitioned,
    /// Nothing, because it dies.
    Crash,
}

#[derive(Clone, Copy, Debug)]
pub(crate) struct Failover {
    /// The replica is promoted as soon after this as it is in sync.
    pub(crate) earliest: Ms,
    pub(crate) replica: usize,
    pub(crate) promotion: Promotion,
    /// The time until the address moves, or until the failover is announced.
    pub(crate) delay: Ms,
}

impl Failover {
    pub(crate) fn planned(earliest: Ms, replica: usize) -> Self {
        Self {
            earliest,
            replica,
            promotion: Promotion::Planned,
            delay: 1000,
        }
    }
}

#[derive(Clone, Debug)]
pub(crate) struct Plan {
    pub(crate) info: Info,
    pub(crate) topology: Topology,
    /// The client's round trip to any server.
    pub(crate) rtt: Ms,
    /// How many replicas have always been there.
    pub(crate) replicas: usize,
    pub(crate) lags: [Ms; SERVERS],
    /// When the client starts.
    pub(crate) start: Ms,
    /// The pause of each of its threads between writes.
    pub(crate) periods: Vec<Ms>,
    /// A span in which it begins no write.
    pub(crate) idle: (Ms, Ms),
    pub(crate) events: Vec<(Ms, Event)>,
    pub(crate) failovers: Vec<Failover>,
    pub(crate) end: Ms,
}

impl Plan {
    /// A busy client, and nothing that happens.
    pub(crate) fn quiet(info: Info, topology: Topology, replicas: usize) -> Self {
        Self {
            info,
            topology,
            rtt: 20,
            replicas,
            lags: [0; SERVERS],
            start: 2000,
            periods: vec![50],
            idle: (NEVER, NEVER),
            events: Vec::new(),
            failovers: Vec::new(),
            end: 20_000,
        }
    }
}

/// Makes the random plans of one seed.
pub(crate) struct Planner(Rng);

impl Planner {
    pub(crate) fn new(seed: u64) -> Self {
        Self(Rng::with_seed(seed.wrapping_mul(0x9E37_79B9_7F4A_7C15)))
    }

    /// Faults, and one or two failovers. The first crowds around a recovery, where the losses are.
    pub(crate) fn with_failovers(&mut self) -> Plan {
        let mut plan = self.deployment();
        let faults = self.add_faults(&mut plan);
        let offset = match self.0.u8(..8) {
            0 => -self.time(0, 2000),
            1 | 2 => self.time(0, 12_000),
            _ => 0,
        };
        let earliest = (faults.healed_at[faults.last] + offset).max(3500);
        let any = self.0.usize(1..=faults.replicas);
        let replica = self.pick(&[faults.last, faults.last, any]);
        plan.failovers
            .push(self.failover(plan.topology, earliest, replica));
        plan.end = earliest + 20_000;
        match self.0.u8(..12) {
            0..4 => plan.idle = (self.time(2500, earliest), earliest + self.time(0, 2000)),
            4 => plan.start = earliest + self.time(-3000, 2000),
            _ => {}
        }
        if self.0.u8(..4) == 0 {
            // This may also be the old primary, once it has become a replica.
            let second = self.0.usize(0..=faults.replicas);
            let earliest = earliest + self.time(2000, 15_000);
            plan.failovers
                .push(self.failover(plan.topology, earliest, second));
            plan.end = earliest + 25_000;
        }
        plan
    }

    /// Faults that all end, more than a minute before the run does.
    pub(crate) fn with_recovery(&mut self) -> Plan {
        let mut plan = self.deployment();
        let healed_at = self.add_faults(&mut plan).healed_at.into_iter().max();
        let healed_at = healed_at.unwrap_or(0).max(2500);
        if self.0.bool() {
            plan.idle = (self.time(2500, healed_at), healed_at + 64_000);
        }
        plan.end = healed_at + 76_000;
        plan
    }

    /// One replica is killed, or its machine dies.
    pub(crate) fn with_a_death(&mut self) -> Plan {
        let mut plan = self.deployment();
        plan.replicas = plan.replicas.max(1);
        // Behind a slow replica, a distant client's ordinary writes could pass for a pause.
        plan.lags = plan.lags.map(|lag| lag.min(40));
        let replica = self.0.usize(1..=plan.replicas);
        let death = self.pick(&[Event::Detach(replica), Event::Freeze(replica)]);
        plan.events.push((self.time(4000, 8000), death));
        plan.end = 80_000;
        plan
    }

    fn deployment(&mut self) -> Plan {
        use Topology::*;
        let info = self.pick(&INFOS);
        let topology = self.pick(&[Sentinel, Sentinel, Cluster, Address, StaysWritable]);
        let threads = self.0.usize(1..=3);
        let replicas = self.pick(&[0, 1, 1, 1, 2, 2, 3]);
        Plan {
            rtt: self.pick(&[10, 20, 80, 160]),
            lags: [(); SERVERS].map(|()| self.pick(&[0, 0, 0, 0, 0, 10, 40, 200])),
            periods: (0..threads)
                .map(|_| self.pick(&[20, 150, 700, 3000]))
                .collect(),
            ..Plan::quiet(info, topology, replicas)
        }
    }

    fn failover(&mut self, topology: Topology, earliest: Ms, replica: usize) -> Failover {
        use Promotion::*;
        let is_late = topology.has_one_address() && self.0.u8(..16) == 0;
        Failover {
            earliest,
            replica,
            promotion: self.pick(&[Planned, Planned, Planned, Planned, Partitioned, Crash]),
            delay: if is_late {
                self.time(2000, 6000)
            } else {
                self.time(100, 1900)
            },
        }
    }

    /// Faults tend to end around the end of a pause, or of the client's memory.
    fn add_faults(&mut self, plan: &mut Plan) -> Faults {
        let mut faults = Faults {
            replicas: plan.replicas,
            last: 1,
            healed_at: [0; SERVERS],
        };
        let mut time = self.pick(&[1500, 4000, 4000]);
        for _ in 0..self.pick(&[1, 1, 2, 2, 3, 3, 4, 4, 12]) {
            let has_room = faults.replicas < SERVERS - 1;
            let is_new = faults.replicas == 0 || (has_room && self.0.u8(..5) == 0);
            faults.replicas += usize::from(is_new);
            let replica = if is_new {
                faults.replicas
            } else {
                self.0.usize(1..=faults.replicas)
            };
            time = time.max(faults.healed_at[replica]);

            let span = if is_new { 0 } else { self.span() };
            let sync = self.pick(&[0, 0, 0, 300, 5000]);
            let load = self.pick(&[0, 0, 0, 2000]);
            let attach = Event::Attach(replica, sync, load);
            let (fault, cure) = match self.0.u8(..5) {
                _ if is_new => (Event::Detach(replica), attach),
                0 if span > 59_000 => (Event::Freeze(replica), attach),
                0 => (Event::Freeze(replica), Event::Thaw(replica)),
                1 => {
                    let lag = Event::Lag(replica, self.pick(&[300, 700, 1500]));
                    (lag, Event::Lag(replica, plan.lags[replica]))
                }
                _ => (Event::Detach(replica), attach),
            };
            plan.events.extend([(time, fault), (time + span, cure)]);
            let during = time + self.time(0, span + 1000);
            match self.0.u8(..12) {
                0..3 => plan.events.push((during, Event::Cut)),
                3 => plan.events.push((during, Event::Backup(500))),
                _ => {}
            }

            let catch_up = if matches!(cure, Event::Attach(..)) {
                sync + load
            } else {
                0
            };
            let healed_at = time + span + catch_up;
            faults.last = replica;
            faults.healed_at[replica] = healed_at;
            time = self.pick(&[healed_at, healed_at, time]) + self.time(0, 3000);
        }
        faults
    }

    fn span(&mut self) -> Ms {
        match self.0.u8(..16) {
            0 => self.time(62_000, 66_000),
            1..5 => self.time(100, 2800),
            5..12 => self.time(2800, 4200),
            _ => self.time(4200, 12_000),
        }
    }

    fn pick<T: Copy>(&mut self, items: &[T]) -> T {
        items[self.0.usize(..items.len())]
    }

    fn time(&mut self, from: Ms, to: Ms) -> Ms {
        self.0.i64(from / TICK..=to / TICK) * TICK
    }
}

struct Faults {
    /// How many replicas there are in the end.
    replicas: usize,
    /// The one that has the last fault.
    last: usize,
    healed_at: [Ms; SERVERS],
}
