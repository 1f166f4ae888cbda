//! Keeps the slot map, and refreshes it on behalf of all threads.
//!
//! One refresh runs at a time, on a thread and with a budget of its own. Each caller waits for as
//! long as it can afford, so one with little time does not spoil the refresh for the others, and
//! its next attempt finds the result.

use std::collections::HashMap;
use std::sync::{Arc, Weak};
use std::time::Duration;

use parking_lot::{Mutex, MutexGuard};

use super::member::Member;
use super::report::Report;
use super::slot_map::{SlotMap, distinct};
use super::survey;
use crate::error::{Error, Result};
use crate::transport::authority::Authority;
use crate::transport::budget::Budget;
use crate::transport::config::Config;
use crate::transport::connection::Endpoint;
use crate::transport::failure::{Failure, Limit};
use crate::transport::node::Node;
use crate::util::clock::{BootTime, Clock};
use crate::util::task::{RunsOn, Task};

/// How often a busy client refreshes the map, so that it knows the new nodes when it needs them.
const REFRESH_INTERVAL: Duration = Duration::from_secs(5);

/// How many targets of redirects keep their connections although they have no slots.
const MAX_SLOTLESS_NODES: usize = 8;

pub(super) struct Discovery {
    this: Weak<Self>,
    pub(super) clock: Clock,
    seeds: Vec<Arc<Member>>,
    config: Config,
    /// Never held during I/O, or while the application's address mapping runs.
    state: Mutex<State>,
}

#[derive(Default)]
struct State {
    map: Option<Arc<SlotMap>>,
    /// The latest targets of redirects that have no slots in the map, such as a new primary that is
    /// importing its first one.
    slotless: Vec<Redirect>,
    running_refresh: Option<Arc<Task<()>>>,
    /// When the last refresh that has finished began, and its result.
    last_refresh: Option<(BootTime, Result<()>)>,
}

struct Redirect {
    slot: u16,
    target: Arc<Member>,
}

impl State {
    /// Whether `endpoint` has slots in the latest map, or is the target of a redirect.
    fn is_primary(&self, endpoint: &Endpoint) -> bool {
        let is_target = |redirect: &Redirect| redirect.target.is(endpoint);
        let has_slots = self.map.as_ref().is_some_and(|map| map.has_slots(endpoint));
        has_slots || self.slotless.iter().any(is_target)
    }

    /// Replaces the map. That is a topology change for each primary that it leaves without slots.
    fn install(&mut self, map: SlotMap) {
        let map = Arc::new(map);
        let Some(old) = self.map.replace(map.clone()) else {
            return;
        };
        // Once the map has caught up with a redirect, it also decides about the redirect's target.
        let has_caught_up = |redirect: &mut Redirect| {
            let owner = |map: &SlotMap| map.primary(redirect.slot).map(Arc::as_ptr);
            map.has_slots(&redirect.target.node.endpoint) || owner(&map) != owner(&old)
        };
        let redirects = self.slotless.extract_if(.., has_caught_up);
        let targets = redirects.map(|redirect| redirect.target);
        for former in old.primaries.iter().cloned().chain(targets) {
            if !map.has_slots(&former.node.endpoint) {
                former.node.endpoint.record_topology_change();
            }
        }
    }
}

/// Nodes by their address.
type Members = HashMap<Arc<str>, Arc<Member>>;

impl Authority for Discovery {
    fn refresh(&self, budget: Budget) -> Result<(), Failure> {
        Discovery::refresh(self, budget, |_| false)?;
        Ok(())
    }

    /// A node keeps its address. A request that was waiting for a connection during the failover
    /// opens one to the old primary, in the current term.
    fn is_primary(&self, endpoint: &Endpoint) -> bool {
        self.state.lock().is_primary(endpoint)
    }
}

impl Discovery {
    pub(super) fn new(seeds: Vec<Endpoint>, config: &Config) -> Arc<Self> {
        Arc::new_cyclic(|this: &Weak<Self>| {
            let config = config.with_authority(this.clone());
            let seed = |endpoint| Member::new(Node::new(endpoint, &config), true);
            Self {
                this: this.clone(),
                clock: Clock::default(),
                seeds: distinct(seeds.into_iter().map(seed).collect()),
                config,
                state: Mutex::default(),
            }
        })
    }

    /// Returns the latest map, however old it is.
    pub(super) fn map(&self) -> Option<Arc<SlotMap>> {
        self.state.lock().map.clone()
    }

    /// Returns a map that satisfies `is_fresh`, or one from a refresh that began after this call.
    ///
    /// A refresh that is already running may have got its answer before the failover that the
    /// caller has just run into. Unless its map satisfies `is_fresh`, the caller begins another.
    pub(super) fn refresh(
        &self,
        budget: Budget,
        is_fresh: impl Fn(&SlotMap) -> bool,
    ) -> Result<Arc<SlotMap>> {
        let called_at = self.clock.now();
        let limit = Limit::Total(budget.remaining());
        loop {
            let state = self.state.lock();
            if let Some(map) = &state.map
                && (map.asked_at >= called_at || is_fresh(map))
            {
                return Ok(map.clone());
            }
            if let Some((began_at, Err(error))) = &state.last_refresh
                && *began_at >= called_at
            {
                return Err(error.clone());
            }
            if budget.remaining().is_zero() {
                let stalled = |seed: &Arc<Member>| seed.node.endpoint.stalled_lookup();
                if let Some(failure) = self.seeds.iter().find_map(stalled) {
                    return Err(failure.with_limit(limit).error);
                }
                let message = format!("request for the cluster's slot map timed out{limit}");
                return Err(Error::unavailable(message));
            }
            self.join_refresh(state, budget).wait(budget.deadline());
        }
    }

    /// Refreshes the map if that is due, or if `primary` has put it in doubt. Only the caller that
    /// begins the refresh waits for it, and a failure is not repeated until the next one is due.
    pub(super) fn refresh_if_due(&self, primary: &Member, budget: Budget) {
        let now = self.clock.now();
        let state = self.state.lock();
        let is_due = state.last_refresh.as_ref().is_none_or(|(began_at, _)| {
            now.since(*began_at) >= REFRESH_INTERVAL || primary.is_doubted_since(*began_at)
        });
        if is_due && state.running_refresh.is_none() {
            self.join_refresh(state, budget).wait(budget.deadline());
        }
    }

    /// Returns the running refresh, and first begins one if necessary. The caller's `budget` applies
    /// only if it has to run on the caller's thread.
    fn join_refresh(&self, mut state: MutexGuard<'_, State>, budget: Budget) -> Arc<Task<()>> {
        if let Some(refresh) = &state.running_refresh {
            return refresh.clone();
        }
        let refresh = state.running_refresh.insert(Task::new()).clone();
        drop(state);
        let discovery = self.this.upgrade().expect("the caller has a reference");
        refresh.start("leasehold-slots", move |runs_on| match runs_on {
            RunsOn::OwnThread => discovery.run_refresh(discovery.config.timeouts.budget()),
            RunsOn::Caller => discovery.run_refresh(budget),
        });
        refresh
    }

    fn run_refresh(&self, budget: Budget) {
        let began_at = self.clock.now();
        let result = self.fetch_map(began_at, budget);
        let mut state = self.state.lock();
        let result = result.map(|map| state.install(map));
        state.last_refresh = Some((began_at, result));
        state.running_refresh = None;
    }

    fn fetch_map(&self, now: BootTime, budget: Budget) -> Result<SlotMap> {
        let mut candidates = self.contacts();
        candidates.sort_by_cached_key(|member| member.query_order(now));
        let previous = self.map();
        let nothing = Report::default();
        let known = previous.as_ref().map_or(&nothing, |map| &map.report);
        let (source, report) = survey::run(&candidates, known, &self.clock, budget)?;

        let mut members = self.members();
        let map = SlotMap::new(report, source.clone(), now, |(host, port)| {
            self.member_at(host, *port, &source, &mut members)
        });
        if map.primaries.is_empty() {
            let address = source.node.address();
            let message = format!("{address} announced no usable address for any primary");
            let error = Error::unavailable(message).on_node(&address);
            let mut announced = map.report.primaries.keys();
            let cause =
                announced.find_map(|(host, port)| self.endpoint_at(host, *port, &source).err());
            return Err(match cause {
                Some(cause) => error.with_hint_of(&cause),
                None => error,
            });
        }
        source.reinstate();
        Ok(map)
    }

    /// Returns the nodes that may be asked for the map.
    fn contacts(&self) -> Vec<Arc<Member>> {
        let state = self.state.lock();
        let discovered = state.map.iter().flat_map(|map| &map.contacts);
        let slotless = state.slotless.iter().map(|redirect| &redirect.target);
        let all = self.seeds.iter().chain(discovered).chain(slotless);
        distinct(all.cloned().collect())
    }

    /// Returns every node that the client remembers. Dropping the others closes their connections.
    fn members(&self) -> Members {
        let mut members = self.contacts();
        if let Some(map) = self.map() {
            members.extend_from_slice(&map.primaries);
        }
        let with_address = |member: Arc<Member>| (member.node.address(), member);
        members.into_iter().map(with_address).collect()
    }

    /// Returns the node at the `host:port` that `source` has redirected a request for `slot` to.
    pub(super) fn redirect_target(
        &self,
        slot: u16,
        target: &str,
        source: &Member,
    ) -> Option<Arc<Member>> {
        let (host, port) = target.rsplit_once(':')?;
        let member = self.member_at(host, port.parse().ok()?, source, &mut self.members())?;
        let mut state = self.state.lock();
        if !state.is_primary(&member.node.endpoint) {
            let target = member.clone();
            state.slotless.insert(0, Redirect { slot, target });
            state.slotless.truncate(MAX_SLOTLESS_NODES);
        }
        Some(member)
    }

    /// Finds the node that `source` has announced in `members`, or adds it.
    fn member_at(
        &self,
        host: &str,
        port: u16,
        source: &Member,
        members: &mut Members,
    ) -> Option<Arc<Member>> {
        let endpoint = self.endpoint_at(host, port, source).ok()?;
        let member = members
            .entry(endpoint.address())
            .or_insert_with(|| Member::new(Node::new(endpoint, &self.config), false));
        Some(member.clone())
    }

    /// Returns where to connect to a node that `source` has announced.
    pub(super) fn endpoint_at(&self, host: &str, port: u16, source: &Member) -> Result<Endpoint> {
        let (host, port) = match (host, port) {
            ("?", _) => {
                let error = Error::unavailable("the cluster announces no host name for it");
                return Err(error.with_hint(
                    "set cluster-announce-hostname on every node, or set \
                     cluster-preferred-endpoint-type to ip",
                ));
            }
            (_, 0) => {
                let error = Error::unavailable("the cluster announces no endpoint for it");
                return Err(error.with_hint("check its cluster-announce-hostname and its ports"));
            }
            ("", _) => self
                .config
                .access
                .map_address(&source.node.endpoint.host(), port)?,
            _ => self.config.access.map_address(host, port)?,
        };
        Ok(source.node.endpoint.at(&host, port))
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::telemetry::Reporter;
    use crate::timing::SUSPENSION;
    use crate::transport::failure::{Cause, Failure};
    use crate::transport::primary::Cluster;
    use crate::transport::{Access, Timeouts};

    const TIMEOUTS: Timeouts = Timeouts {
        connect: Duration::from_secs(60),
        io: Duration::from_secs(60),
    };

    /// Returns a cluster whose only seed is a closed port.
    fn cluster() -> Cluster {
        let config = Config::new(
            TIMEOUTS,
            Access::default(),
            Reporter::new(&Default::default()),
        )
        .unwrap();
        let seeds = ["redis://127.0.0.1:1".to_owned()];
        Cluster::new(&seeds, &config).unwrap()
    }

    /// Installs a map in which the node at `ports[n]` serves slot `n`. Returns that of slot 0.
    fn install(discovery: &Discovery, ports: &[u16]) -> Arc<Member> {
        let mut report = Report::default();
        for (slot, &port) in (0..).zip(ports) {
            let address = ("127.0.0.1".to_owned(), port);
            let slots = slot..=slot;
            report.primaries.insert(address, vec![slots]);
        }
        let seed = &discovery.seeds[0];
        let map = SlotMap::new(
            report,
            seed.clone(),
            discovery.clock.now(),
            |(host, port)| discovery.member_at(host, *port, seed, &mut discovery.members()),
        );
        let primary = map.primary(0).unwrap().clone();
        discovery.state.lock().install(map);
        primary
    }

    #[test]
    fn term_of_a_primary_ends_when_it_loses_its_last_slot() {
        let discovery = cluster().discovery;
        let node = &install(&discovery, &[2]).node;
        let term = node.endpoint.term();
        install(&discovery, &[3, 2]);
        assert!(discovery.is_primary(&node.endpoint));
        assert_eq!(node.endpoint.term(), term);

        install(&discovery, &[3, 4]);
        assert!(!discovery.is_primary(&node.endpoint));
        assert_ne!(node.endpoint.term(), term);
    }

    #[test]
    fn target_of_a_redirect_is_a_primary_until_the_map_catches_up() {
        // Either the slot goes to a third node, or the target gains another slot and loses it.
        for maps in [[[4, 5], [4, 5]], [[2, 3], [2, 5]]] {
            let discovery = cluster().discovery;
            let source = install(&discovery, &[2, 5]);
            let target = discovery.redirect_target(0, "127.0.0.1:3", &source);
            let node = &target.unwrap().node;
            let term = node.endpoint.term();
            install(&discovery, &[2, 5]);
            assert!(discovery.is_primary(&node.endpoint));

            for ports in maps {
                install(&discovery, &ports);
            }
            assert!(!discovery.is_primary(&node.endpoint), "{maps:?}");
            assert_ne!(node.endpoint.term(), term, "{maps:?}");
        }
    }

    #[test]
    fn seed_is_asked_first_unless_it_has_failed_recently() {
        let discovery = cluster().discovery;
        let seed = &discovery.seeds[0];
        let discovered = install(&discovery, &[2]);
        let is_first = |now| seed.query_order(now) < discovered.query_order(now);
        let now = discovery.clock.now();
        assert!(is_first(now));
        seed.record_failure(now);
        assert!(!is_first(now));
        assert!(is_first(now + SUSPENSION));
    }

    #[test]
    fn redirect_makes_a_refresh_due() {
        let cluster = cluster();
        let discovery = &cluster.discovery;
        let primary = install(discovery, &[1]);
        discovery.state.lock().last_refresh = Some((discovery.clock.now(), Ok(())));
        let moved = Failure {
            cause: Cause::Moved("127.0.0.1:2".into()),
            ..Failure::not_applied(Error::unavailable("moved"))
        };
        cluster.record(&cluster.destination(0, primary.clone()), Some(&moved));
        discovery.refresh_if_due(&primary, TIMEOUTS.budget());
        let state = discovery.state.lock();
        assert!(matches!(state.last_refresh, Some((_, Err(_)))));
    }
}
