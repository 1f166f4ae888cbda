//! Redis Cluster: routes each lock to the primary of its hash slot and follows redirects.
//!
//! The cluster client of redis-rs 1.8 has no pub/sub, and resends commands after a timeout, which
//! hides the indeterminate outcome that calls for a rollback.

use std::ops::RangeInclusive;
use std::sync::Arc;
use std::time::{Duration, Instant};

use parking_lot::{Mutex, RwLock};
use redis::{Value, from_redis_value_ref};

use crate::backend::budget::Budget;
use crate::backend::config::NodeConfig;
use crate::backend::connection::{Endpoint, Tls, join_addresses};
use crate::backend::failure::{Cause, Failure};
use crate::backend::node::{Addressing, Node, resolve_retry};
use crate::error::{Delivery, Error, Result};
use crate::protocol::{Command, Keys, Ownership, PrimaryCheck, Release, Renew, Route};

const MAX_REDIRECTS: u32 = 5;
/// How many targets of redirects keep their connections although they have no slots.
const MAX_SLOTLESS_NODES: usize = 8;

pub(crate) struct Cluster {
    pub(crate) description: Arc<str>,
    seeds: Vec<Arc<Node>>,
    /// The latest targets of redirects that the slot map lacks, such as a new primary that is
    /// importing its first slot.
    slotless: Mutex<Vec<Arc<Node>>>,
    config: NodeConfig,
    slots: RwLock<SlotMap>,
    /// Held by the thread that refreshes the slot map.
    refreshing: Mutex<()>,
}

type SlotRange = (RangeInclusive<u16>, Arc<Node>);

#[derive(Default)]
struct SlotMap {
    ranges: Vec<SlotRange>,
    is_current: bool,
    /// The live node to query last: the one that failed, or else the one that supplied this map.
    suspect: Option<Arc<str>>,
}

impl Cluster {
    pub(crate) fn new(urls: &[String], tls: &Tls, config: &NodeConfig) -> Result<Self> {
        let seeds = urls
            .iter()
            .map(|url| Endpoint::parse(url, tls))
            .collect::<Result<Vec<_>>>()?;
        if let Some(seed) = seeds.iter().find(|seed| seed.db() != 0) {
            return Err(Error::invalid(format!(
                "{} selects a database, but a cluster has only database 0",
                seed.address()
            )));
        }
        // A discovered node inherits the settings of whichever seed announced it.
        if seeds.iter().any(Endpoint::has_tls) && !seeds.iter().all(Endpoint::has_tls) {
            return Err(Error::invalid(
                "the cluster's URLs mix redis:// and rediss://",
            ));
        }
        if seeds.is_empty() {
            return Err(Error::invalid("no cluster node was specified"));
        }
        Ok(Self {
            description: format!("cluster {}", join_addresses(&seeds)).into(),
            seeds: seeds
                .into_iter()
                .map(|seed| Arc::new(Node::new(seed, config)))
                .collect(),
            slotless: Mutex::default(),
            config: config.clone(),
            slots: RwLock::default(),
            refreshing: Mutex::default(),
        })
    }

    pub(crate) fn execute<C: Command>(
        &self,
        command: &C,
        budget: Budget,
    ) -> Result<C::Reply, Failure> {
        self.retry(command, Delivery::NotApplied, budget)
    }

    /// Executes `command`, given the delivery of any `earlier` attempts.
    fn retry<C: Command>(
        &self,
        command: &C,
        mut earlier: Delivery,
        budget: Budget,
    ) -> Result<C::Reply, Failure> {
        self.on_slot(
            Keys::slot_of(&command.keys().lock),
            command.primary_check(),
            command.route(),
            budget,
            |node, addressing| {
                let result = match addressing {
                    Addressing::Direct => node.execute(command, budget),
                    // `ASKING` applies only to the next command on its connection.
                    Addressing::Asking => node.execute_alone(addressing, command, budget),
                };
                resolve_retry(&node.endpoint, command, earlier, result)
                    .inspect_err(|failure| earlier = failure.delivery)
            },
        )
    }

    /// Calls `request` with the primary of `slot`, and again after each redirect.
    pub(super) fn on_slot<T>(
        &self,
        slot: u16,
        check: PrimaryCheck,
        route: Route,
        budget: Budget,
        mut request: impl FnMut(&Node, Addressing) -> Result<T, Failure>,
    ) -> Result<T, Failure> {
        let mut node = self
            .locate(slot, check, route, budget)
            .map_err(Failure::not_applied)?;
        let mut addressing = Addressing::Direct;
        let mut redirects = 0;
        loop {
            let failure = match request(&node, addressing) {
                Ok(reply) => return Ok(reply),
                Err(failure) => failure,
            };
            if !matches!(failure.cause, Cause::Ask(_) | Cause::Migrating) {
                self.invalidate_slots(&node);
            }
            let target;
            (target, addressing) = match &failure.cause {
                Cause::Moved(target) => (target, Addressing::Direct),
                Cause::Ask(target) => (target, Addressing::Asking),
                _ => return Err(failure),
            };
            redirects += 1;
            node = match self.redirect_target(target, &node) {
                Some(next) if redirects < MAX_REDIRECTS && !budget.remaining().is_zero() => next,
                _ => {
                    let address = node.address();
                    let message =
                        format!("failed to follow a redirect from {address} to {target:?}");
                    return Err(Failure::not_applied(
                        Error::unavailable(message).on_node(&address),
                    )
                    .after(failure.delivery));
                }
            };
        }
    }

    /// Renews a lease. An exclusive lock needs only its own key for that during a migration.
    pub(crate) fn renew(&self, renew: &Renew, budget: Budget) -> Result<Ownership, Failure> {
        match self.execute(renew, budget) {
            Err(failure) if failure.cause == Cause::Migrating && renew.keys.kind.is_exclusive() => {
                self.retry(&renew.lock_key_only(), failure.delivery, budget)
            }
            result => result,
        }
    }

    /// Releases a lock. An exclusive lock is released one key at a time during a migration.
    pub(crate) fn release(&self, release: &Release, budget: Budget) -> Result<Ownership, Failure> {
        let failure = match self.execute(release, budget) {
            Err(failure)
                if failure.cause == Cause::Migrating && release.keys.kind.is_exclusive() =>
            {
                failure
            }
            result => return result,
        };
        // Accepting a completion after the lease expired takes all keys at once, so make sure that
        // the lease outlasts the individual steps.
        let renew = Renew::new(release.keys.clone(), release.owner, budget.remaining());
        if release.is_completion()
            && self.execute(&renew.lock_key_only(), budget)? == Ownership::NotHeld
        {
            return Err(failure);
        }
        for step in release.other_keys() {
            self.execute(&step, budget)?;
        }
        self.retry(&release.lock_key_only(), failure.delivery, budget)
    }

    /// Returns all primaries according to a fresh slot map.
    pub(crate) fn primaries(&self, budget: Budget) -> Result<Vec<Arc<Node>>> {
        self.slots.write().is_current = false;
        self.refresh_slots(Route::Main, budget)?;
        Ok(self.cached_primaries())
    }

    /// Whether the primary of `slot` is unresponsive. Time spent waiting for another node does not
    /// make its last timeout obsolete.
    pub(crate) fn is_unresponsive(&self, slot: u16, now: Instant) -> bool {
        let is_unresponsive = |node: &Arc<Node>| node.endpoint.health.is_unresponsive(now);
        self.cached_primary(slot)
            .is_some_and(|node| node.endpoint.health.has_timed_out())
            && self.cached_primaries().iter().any(is_unresponsive)
    }

    pub(crate) fn cached_primary(&self, slot: u16) -> Option<Arc<Node>> {
        let slots = self.slots.read();
        let (_, node) = slots
            .ranges
            .iter()
            .find(|(range, _)| range.contains(&slot))?;
        Some(node.clone())
    }

    fn cached_primaries(&self) -> Vec<Arc<Node>> {
        distinct(
            self.slots
                .read()
                .ranges
                .iter()
                .map(|(_, node)| node.clone())
                .collect(),
        )
    }

    fn known_nodes(&self) -> Vec<Arc<Node>> {
        let slotless = self.slotless.lock().clone();
        distinct([self.cached_primaries(), self.seeds.clone(), slotless].concat())
    }

    fn locate(
        &self,
        slot: u16,
        check: PrimaryCheck,
        route: Route,
        budget: Budget,
    ) -> Result<Arc<Node>> {
        match self.cached_primary(slot) {
            Some(node) if self.slots.read().is_current => return Ok(node),
            // A refresh needs a reply, which cleanup must not depend on.
            Some(_) if check == PrimaryCheck::BestEffort => {
                drop(self.refresh_slots(route, budget.half()))
            }
            _ => {
                self.slots.write().is_current = false;
                self.refresh_slots(route, budget)?;
            }
        }
        self.cached_primary(slot).ok_or_else(|| {
            Error::unavailable(format!(
                "no node of {} serves slot {slot}",
                self.description
            ))
        })
    }

    fn invalidate_slots(&self, failed: &Node) {
        let mut slots = self.slots.write();
        slots.is_current = false;
        slots.suspect = Some(failed.address());
    }

    /// Fetches the slot map from the first node that has one.
    fn refresh_slots(&self, route: Route, budget: Budget) -> Result<()> {
        // While one thread waits for an unresponsive node, the others use the old map.
        let timeout = if self.slots.read().ranges.is_empty() {
            budget.io_timeout()
        } else {
            Duration::ZERO
        };
        let refreshing = self.refreshing.try_lock_for(timeout);
        if refreshing.is_none() || self.slots.read().is_current {
            return Ok(());
        }

        let mut nodes = self.known_nodes();
        let suspect = self.slots.read().suspect.clone();
        // A node that was down gets another chance, because all others may have an outdated map.
        nodes.sort_by_cached_key(|node| {
            let is_down = node.endpoint.health.is_suspended(Instant::now());
            (is_down, Some(node.address()) == suspect)
        });
        let request = redis::cmd("CLUSTER").arg("SLOTS").get_packed_command();
        let mut errors = Vec::new();
        for node in nodes.clone() {
            let reply = match node.query_on(route, &request, budget.half()) {
                Ok(reply) => reply,
                Err(failure) => {
                    errors.push(failure.error);
                    continue;
                }
            };
            let entries = reply.as_sequence().unwrap_or_default().iter();
            let ranges: Vec<_> = entries
                .filter_map(|entry| self.parse_range(entry, &node, &mut nodes))
                .collect();
            if !ranges.is_empty() {
                let has_slots = |node: &_| ranges.iter().any(|(_, own)| Arc::ptr_eq(own, node));
                self.slotless.lock().retain(|node| !has_slots(node));
                *self.slots.write() = SlotMap {
                    ranges,
                    is_current: true,
                    suspect: Some(node.address()),
                };
                return Ok(());
            }
        }
        Err(errors
            .into_iter()
            .reduce(|first, next| first.with_nodes_of(&next))
            .unwrap_or_else(|| Error::unavailable("the cluster has no slots assigned")))
    }

    /// Parses one entry of `CLUSTER SLOTS`: first slot, last slot, primary, replicas.
    fn parse_range(
        &self,
        entry: &Value,
        source: &Node,
        nodes: &mut Vec<Arc<Node>>,
    ) -> Option<SlotRange> {
        let [first, last, primary, ..] = entry.as_sequence()? else {
            return None;
        };
        let [host, port, ..] = primary.as_sequence()? else {
            return None;
        };
        let number = |value| from_redis_value_ref::<u16>(value).ok();
        let host: String = from_redis_value_ref(host).unwrap_or_default();
        Some((
            number(first)?..=number(last)?,
            self.node_at(&host, number(port)?, source, nodes)?,
        ))
    }

    fn redirect_target(&self, target: &str, source: &Node) -> Option<Arc<Node>> {
        let (host, port) = target.rsplit_once(':')?;
        let mut nodes = self.known_nodes();
        let known = nodes.len();
        let node = self.node_at(host, port.parse().ok()?, source, &mut nodes)?;
        if nodes.len() > known {
            let mut slotless = self.slotless.lock();
            slotless.insert(0, node.clone());
            slotless.truncate(MAX_SLOTLESS_NODES);
        }
        Some(node)
    }

    /// Finds the node that `source` announced in `nodes`, or adds it.
    fn node_at(
        &self,
        host: &str,
        port: u16,
        source: &Node,
        nodes: &mut Vec<Arc<Node>>,
    ) -> Option<Arc<Node>> {
        let (host, port) = match (host, port) {
            // The cluster does not know this node's endpoint.
            ("?", _) | (_, 0) => return None,
            ("", _) => self
                .config
                .address_mapping
                .apply(&source.endpoint.host(), port)
                .ok()?,
            _ => self.config.address_mapping.apply(host, port).ok()?,
        };
        let endpoint = source.endpoint.at(&host, port);
        if let Some(node) = nodes
            .iter()
            .find(|node| node.address() == endpoint.address())
        {
            return Some(node.clone());
        }
        nodes.push(Arc::new(Node::new(endpoint, &self.config)));
        nodes.last().cloned()
    }
}

fn distinct(mut nodes: Vec<Arc<Node>>) -> Vec<Arc<Node>> {
    nodes.sort_by_key(|node| node.address());
    nodes.dedup_by_key(|node| node.address());
    nodes
}
