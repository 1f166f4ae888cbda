//! The simulated servers. A position in a primary's history is the time of its write.

use std::time::Duration;

use crate::plan::{Event, Failover, Info, Plan, Promotion, SERVERS, Topology};
use crate::replication::{self, Announcement, List, Survey};
use crate::{Ms, NEVER};

/// An operator's script promotes a replica this soon after it has caught up.
const PROMOTION_DELAY: Ms = 200;
const REPL_TIMEOUT: Ms = 60_000;
/// The time before the run, since when the first replicas have been in sync.
const LONG_AGO: Ms = -1_000_000;

#[derive(Clone, Copy, Default, PartialEq, Eq)]
pub(crate) enum Role {
    /// It accepts writes, even if it has been replaced.
    Primary,
    #[default]
    Replica,
    Dead,
}

#[derive(Clone, Copy, Default)]
struct Server {
    role: Role,
    /// The ID of its history, and of the one that it followed until its promotion.
    history: (u32, u32),
    syncs: i64,
    lag: Ms,
    is_frozen: bool,
    /// It has the current primary's writes up to this time.
    has: Ms,
    in_sync_since: Option<Ms>,
    /// When the sentinels or the cluster learn of it, and when they last heard from it.
    announced_at: Option<Ms>,
    alive_at: Ms,
}

#[derive(Clone, Copy)]
struct Link {
    primary: usize,
    /// `None` for a backup.
    replica: Option<usize>,
    online_at: Ms,
    loaded_at: Ms,
    /// From when on the replica no longer uses it, and when the primary notices that.
    abandoned_at: Ms,
    ends_at: Ms,
    acknowledged: Ms,
    heard_at: Ms,
}

/// A failover that has begun.
#[derive(Clone, Copy, Debug)]
pub(crate) struct Promoted {
    pub(crate) failover: Failover,
    pub(crate) at: Ms,
    pub(crate) old_primary: usize,
    /// The old primary's writes after this time are lost.
    pub(crate) has: Ms,
    pub(crate) lag: Ms,
}

impl Promoted {
    pub(crate) fn known_at(&self) -> Ms {
        self.at + self.failover.delay
    }
}

/// What has happened to the replicas, as pairs of a time and a server.
#[derive(Default)]
pub(crate) struct Log {
    pub(crate) arrivals: Vec<(Ms, usize)>,
    /// When one has begun to acknowledge within a second, and when it has stopped.
    pub(crate) recoveries: Vec<(Ms, usize)>,
    pub(crate) lapses: Vec<(Ms, usize)>,
    /// When a link has ended, including that of a backup.
    pub(crate) departures: Vec<Ms>,
    pub(crate) promotions: Vec<Promoted>,
}

pub(crate) struct Servers {
    plan: Plan,
    now: Ms,
    servers: [Server; SERVERS],
    links: Vec<Link>,
    /// The latest server to be promoted.
    primary: usize,
    /// Where the address leads, or whom the sentinels or the cluster name.
    pub(crate) named: usize,
    /// Counts the events that break the client's connections.
    pub(crate) cuts: u32,
    are_sentinels_dead: bool,
    pub(crate) log: Log,
}

impl Servers {
    pub(crate) fn new(plan: &Plan) -> Self {
        let mut servers = Self {
            plan: plan.clone(),
            now: LONG_AGO,
            servers: plan.lags.map(|lag| Server {
                lag,
                ..Server::default()
            }),
            links: Vec::new(),
            primary: 0,
            named: 0,
            cuts: 0,
            are_sentinels_dead: false,
            log: Log::default(),
        };
        servers.servers[0].role = Role::Primary;
        servers.servers[0].announced_at = Some(LONG_AGO);
        for replica in 1..=plan.replicas {
            servers.attach(replica, 0, 0);
            servers.servers[replica].in_sync_since = Some(LONG_AGO);
            servers.log.recoveries.push((LONG_AGO, replica));
        }
        servers
    }

    pub(crate) fn tick(&mut self, now: Ms) {
        self.now = now;
        for index in 0..self.plan.events.len() {
            if self.plan.events[index].0 == now {
                self.apply(self.plan.events[index].1);
            }
        }
        self.replicate();
        self.finish_failovers();
        self.begin_failover();
    }

    fn apply(&mut self, event: Event) {
        let is_replica = |index: usize| self.servers[index].role == Role::Replica;
        match event {
            Event::Attach(replica, sync, load) if is_replica(replica) => {
                self.attach(replica, sync, load);
            }
            Event::Detach(replica) if is_replica(replica) => self.abandon_link(replica, self.now),
            Event::Freeze(replica) if is_replica(replica) => self.servers[replica].is_frozen = true,
            Event::Thaw(replica) => self.servers[replica].is_frozen = false,
            Event::Lag(replica, lag) => self.servers[replica].lag = lag,
            Event::Backup(duration) => self.add_link(None, NEVER, NEVER, self.now + duration),
            Event::Cut => self.cuts += 1,
            Event::SentinelsDie => self.are_sentinels_dead = true,
            Event::Attach(..) | Event::Detach(_) | Event::Freeze(_) => {}
        }
    }

    fn attach(&mut self, replica: usize, sync: Ms, load: Ms) {
        self.abandon_link(replica, self.now);
        self.add_link(Some(replica), sync, load, NEVER);
        // A sentinel asks for the list of replicas every ten seconds, whereas a cluster gossips.
        let discovery = match self.plan.topology {
            Topology::Sentinel => 10_000,
            _ => 1000,
        };
        let server = &mut self.servers[replica];
        server.role = Role::Replica;
        server.is_frozen = false;
        server.announced_at.get_or_insert(self.now + discovery);
        self.log.arrivals.push((self.now, replica));
    }

    fn add_link(&mut self, replica: Option<usize>, sync: Ms, load: Ms, ends_at: Ms) {
        let primary = &mut self.servers[self.named];
        // A server begins a new history when it first needs a backlog.
        if primary.history.0 == 0 {
            primary.history.0 = 1;
        }
        primary.syncs += 1;
        self.links.push(Link {
            primary: self.named,
            replica,
            online_at: self.now + sync,
            loaded_at: self.now + sync + load,
            abandoned_at: NEVER,
            ends_at,
            acknowledged: 0,
            heard_at: self.now.max(0),
        });
    }

    /// Makes `replica` stop using its link, which its primary notices at `noticed_at`.
    fn abandon_link(&mut self, replica: usize, noticed_at: Ms) {
        for link in &mut self.links {
            if link.replica == Some(replica) && link.abandoned_at == NEVER {
                link.abandoned_at = self.now;
                link.ends_at = noticed_at;
            }
        }
    }

    fn replicate(&mut self) {
        let now = self.now;
        let has_ended = |link: &mut Link| now >= link.ends_at.min(link.heard_at + REPL_TIMEOUT);
        for _ in self.links.extract_if(.., has_ended) {
            self.log.departures.push(now);
        }
        let mut are_in_sync = [false; SERVERS];
        for link in &mut self.links {
            let Some(index) = link.replica else { continue };
            let replica = &mut self.servers[index];
            if replica.is_frozen || link.abandoned_at <= now {
                continue;
            }
            link.heard_at = now;
            replica.alive_at = now;
            if now >= link.loaded_at && link.primary == self.primary {
                replica.has = replica.has.max(now - replica.lag);
            }
            let round_trip = 2 * replica.lag;
            if now >= link.loaded_at + replica.lag {
                link.acknowledged = link.acknowledged.max(now - round_trip);
                are_in_sync[index] = round_trip <= 1000 && link.primary == self.named;
            }
        }
        for (index, server) in self.servers.iter_mut().enumerate() {
            if are_in_sync[index] && server.in_sync_since.is_none() {
                server.in_sync_since = Some(now);
                self.log.recoveries.push((now, index));
            } else if !are_in_sync[index] && server.in_sync_since.take().is_some() {
                self.log.lapses.push((now, index));
            }
        }
    }

    fn begin_failover(&mut self) {
        let Some(&failover) = self.plan.failovers.get(self.log.promotions.len()) else {
            return;
        };
        let replica = self.servers[failover.replica];
        let ready_at = replica.in_sync_since.unwrap_or(NEVER) + PROMOTION_DELAY + replica.lag;
        let is_known = self.plan.topology.has_one_address() || self.is_announced(&replica);
        if self.now < failover.earliest.max(ready_at) || !is_known || self.named != self.primary {
            return;
        }
        let noticed_at = match failover.promotion {
            Promotion::Planned | Promotion::Crash => self.now + replica.lag,
            Promotion::Partitioned => NEVER,
        };
        self.abandon_link(failover.replica, noticed_at);
        if failover.promotion == Promotion::Crash {
            self.retire(self.primary, Role::Dead);
        }
        let old_history = self.servers[self.primary].history.0;
        let successor = &mut self.servers[failover.replica];
        successor.role = Role::Primary;
        successor.history = (old_history + 1, old_history);
        self.log.promotions.push(Promoted {
            failover,
            at: self.now,
            old_primary: self.primary,
            has: replica.has,
            lag: replica.lag,
        });
        self.primary = failover.replica;
    }

    fn finish_failovers(&mut self) {
        for index in 0..self.log.promotions.len() {
            let promoted = self.log.promotions[index];
            let old = promoted.old_primary;
            let since_known = self.now - promoted.known_at();
            if since_known == 0 {
                self.named = promoted.failover.replica;
                self.servers[old].alive_at = self.now;
            }
            let demotion = match self.plan.topology {
                Topology::Sentinel => 8000,
                Topology::Cluster | Topology::Address => 0,
                Topology::StaysWritable => NEVER,
            };
            // The other replicas follow the new primary a moment later, unless they are frozen.
            if since_known == 300 {
                for replica in 0..SERVERS {
                    let server = &self.servers[replica];
                    let has_link = server.alive_at >= promoted.at;
                    if server.role == Role::Replica
                        && has_link
                        && !server.is_frozen
                        && replica != old
                    {
                        self.attach(replica, 0, 0);
                    }
                }
            }
            if since_known == demotion && self.servers[old].role == Role::Primary {
                self.retire(old, Role::Replica);
                // Its history has diverged, so it needs a full sync.
                self.attach(old, promoted.at % 3000, 0);
            }
        }
    }

    fn retire(&mut self, primary: usize, role: Role) {
        self.servers[primary].role = role;
        self.links.retain(|link| link.primary != primary);
    }

    fn is_announced(&self, server: &Server) -> bool {
        let down_after = match self.plan.topology {
            Topology::Sentinel => 30_000,
            _ => 15_000,
        };
        server.announced_at.is_some_and(|at| self.now >= at)
            && self.now < server.alive_at + down_after
    }

    pub(crate) fn role(&self, server: usize) -> Role {
        self.servers[server].role
    }

    pub(crate) fn in_sync(&self) -> u32 {
        let servers = self.servers.iter();
        servers.filter(|it| it.in_sync_since.is_some()).count() as u32
    }

    /// Returns how many replicas have acknowledged what `primary` had written by `time`.
    pub(crate) fn acknowledged(&self, primary: usize, time: Ms) -> u32 {
        let has_it = |link: &&Link| self.now >= link.online_at && link.acknowledged >= time;
        self.links_of(primary).filter(has_it).count() as u32
    }

    /// Only the sentinel that leads a failover knows of it at first, so that takes `has_leader`.
    pub(crate) fn announcement(&self, has_leader: bool) -> Option<Announcement> {
        let is_replica = |&index: &usize| index != self.named;
        let is_announced = |&index: &usize| self.is_announced(&self.servers[index]);
        let replicas = (0..SERVERS).filter(is_replica).filter(is_announced);
        let addresses: Vec<_> = replicas.map(|index| address("host", index)).collect();
        let is_led = has_leader && self.plan.topology == Topology::Sentinel;
        (!self.are_sentinels_dead).then_some(Announcement {
            count: addresses.len() as u32,
            addresses: Some(addresses),
            is_complete: true,
            is_promoting: is_led && self.named != self.primary,
        })
    }

    pub(crate) fn survey(&self, index: usize) -> Survey {
        let server = &self.servers[index];
        let links = self.links_of(index).count() as i64;
        let (list, host) = match self.plan.info {
            Info::Denied => return Survey::default(),
            Info::Hidden => {
                return Survey {
                    departures: Some(server.syncs),
                    ..Survey::default()
                };
            }
            Info::Placeholder if links > 0 => (List::Placeholder, "0.0.0.0"),
            Info::Placeholder | Info::Listed => (List::Real, "host"),
        };
        if server.role != Role::Primary {
            return Survey {
                list,
                ..Survey::default()
            };
        }
        let describe = |link: &Link| {
            let silence = Duration::from_secs((self.now / 1000 - link.heard_at / 1000) as u64);
            replication::Link {
                address: address(host, link.replica.unwrap_or(SERVERS)),
                silence: (self.now >= link.online_at).then_some(silence),
            }
        };
        Survey {
            list,
            links: self.links_of(index).map(describe).collect(),
            departures: Some(server.syncs - links),
            history: Some(server.history.0.to_string()),
            previous_history: (server.history.1 > 0).then(|| server.history.1.to_string()),
        }
    }

    fn links_of(&self, primary: usize) -> impl Iterator<Item = &Link> {
        self.links.iter().filter(move |it| it.primary == primary)
    }
}

fn address(host: &str, server: usize) -> (String, u16) {
    (host.to_owned(), server as u16)
}
