//! Redis Cluster: routes each lock to the primary of its hash slot and follows redirects.
//!
//! The cluster client of redis-rs 1.8 has no pub/sub, and resends commands after a timeout, which
//! hides the indeterminate outcome that calls for a rollback.
//!
//! After a failover, the old primary may be frozen. A request that is sent there costs a full
//! timeout and has an indeterminate outcome, so a primary without a recent reply gets a request
//! only after the `slot_map` has been refreshed:
//!
//! | The slot's primary | Acquires, transactions and reads | Renewals and releases |
//! |---|---|---|
//! | Has served a request within a second | Go there. Every few seconds, one of them waits briefly for a refresh | The same |
//! | Has not, or has failed | Wait for a fresh map, and fail without one | Wait briefly, and then use the old map |
//!
//! `discovery` runs those refreshes. Each is a `survey`, which picks the best `report` that a
//! `member` of the cluster has to offer.

mod discovery;
mod member;
mod report;
mod slot_map;
mod survey;

use std::sync::Arc;
use std::time::{Duration, Instant};

use self::discovery::Discovery;
use self::member::Member;
use self::slot_map::SlotMap;
use crate::error::{Error, Result};
use crate::transport::connection::{Endpoint, join_addresses};
use crate::transport::node::Addressing;
use crate::transport::{Budget, Cause, Config, Failure, Node, PrimaryCheck};
use crate::util::clock::BootTime;

const MAX_REDIRECTS: u32 = 5;

pub(crate) struct Cluster {
    pub(super) description: Arc<str>,
    discovery: Arc<Discovery>,
}

/// Where a request goes.
pub(super) struct Destination {
    slot: u16,
    pub(super) member: Arc<Member>,
    pub(super) addressing: Addressing,
    redirects: u32,
    /// When this was chosen. A reply shows only that the member has served the slot since then,
    /// however late a bundle collects it.
    chosen_at: BootTime,
}

impl Cluster {
    pub(crate) fn new(urls: &[String], config: &Config) -> Result<Self> {
        let seeds = urls
            .iter()
            .map(|url| Endpoint::parse(url, &config.access.tls))
            .collect::<Result<Vec<_>>>()?;
        if let Some(seed) = seeds.iter().find(|seed| seed.db() != 0) {
            return Err(Error::invalid(format!(
                "{} selects a database, but leasehold supports only database 0 on a cluster; \
                 to keep locks apart, use a namespace",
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
            discovery: Discovery::new(seeds, config),
        })
    }

    /// Records the `failure`, if any, of a request to `destination`. Returns whether the slot may be
    /// elsewhere now.
    pub(super) fn record(&self, destination: &Destination, failure: Option<&Failure>) -> bool {
        let member = &destination.member;
        let Some(failure) = failure else {
            member.record_success(destination.chosen_at);
            return false;
        };
        let now = self.discovery.clock.now();
        match failure.cause {
            Cause::Ask(_) => return true,
            Cause::Moved(_) => member.record_redirect(now),
            Cause::Migrating => return false,
            _ if failure.is_transient() => member.record_failure(now),
            _ => return false,
        }
        // The source of this map may be out of date without knowing it, so ask another node next.
        if let Some(map) = self.discovery.map() {
            map.source.pass_over(now);
        }
        true
    }

    /// Points `destination` at the node that `failure` redirects to, or else at a new primary of its
    /// slot. Fails if there is none.
    pub(super) fn reroute(
        &self,
        destination: &mut Destination,
        failure: Failure,
        budget: Budget,
    ) -> Result<(), Failure> {
        let Destination { slot, member, .. } = &*destination;
        let successor = |map: &SlotMap| {
            map.primary(*slot)
                .filter(|it| !it.is(&member.node.endpoint))
                .cloned()
        };
        let (target, addressing) = match &failure.cause {
            Cause::Ask(target) => (target, Addressing::Asking),
            Cause::Moved(target) => {
                // The slot may have moved because `member` was replaced. The client must know that
                // before it uses the new primary, or it would still accept late grants of the old.
                let _ = self
                    .discovery
                    .refresh(briefly(budget), |map| successor(map).is_some());
                (target, Addressing::Plain)
            }
            _ => {
                let map = self.discovery.refresh(briefly(budget), |_| false).ok();
                let next = map.and_then(|map| successor(&map)).ok_or(failure)?;
                *destination = self.destination(*slot, next);
                return Ok(());
            }
        };
        let may_continue =
            destination.redirects + 1 < MAX_REDIRECTS && !budget.remaining().is_zero();
        let next = self.discovery.redirect_target(*slot, target, member);
        let Some(next) = next.filter(|_| may_continue) else {
            let address = member.node.address();
            let message = format!("failed to follow a redirect from {address} to {target:?}");
            let error = Error::unavailable(message).on_node(&address);
            return Err(Failure::not_applied(error).after(failure.delivery));
        };
        destination.member = next;
        destination.addressing = addressing;
        destination.redirects += 1;
        Ok(())
    }

    /// Returns the primary of `slot`, according to the table at the top of this file.
    ///
    /// `age` is the time since the request's bundle began. Any map that has been fetched since
    /// then will do, or a distant client would fetch one for each request. A brief wait counts from
    /// then too, or the waits for a map that never comes would add up.
    pub(super) fn locate(
        &self,
        slot: u16,
        check: PrimaryCheck,
        age: Duration,
        budget: Budget,
    ) -> Result<Destination> {
        let now = self.discovery.clock.now();
        let is_fresh = |map: &SlotMap| map.is_fresh(slot, now) || now.since(map.asked_at) < age;
        let brief = briefly(budget);
        let brief = brief.capped_at(brief.deadline().checked_sub(age));
        match self.cached_member(slot) {
            Some(primary) if primary.is_responsive(now) => {
                self.discovery.refresh_if_due(&primary, brief);
            }
            // These requests concern a lock that is already held, so they cannot acquire one on the
            // wrong node. A primary that is cut off stops serving them by itself.
            Some(_) if check != PrimaryCheck::Recent => {
                let _ = self.discovery.refresh(brief, is_fresh);
            }
            _ => {
                self.discovery.refresh(budget, is_fresh)?;
            }
        }
        let primary = self.cached_member(slot).ok_or_else(|| {
            Error::unavailable(format!(
                "no node of {} serves slot {slot}",
                self.description
            ))
        })?;
        Ok(self.destination(slot, primary))
    }

    fn destination(&self, slot: u16, member: Arc<Member>) -> Destination {
        Destination {
            slot,
            member,
            addressing: Addressing::Plain,
            redirects: 0,
            chosen_at: self.discovery.clock.now(),
        }
    }

    /// Returns all primaries according to a fresh slot map.
    pub(crate) fn primaries(&self, budget: Budget) -> Result<Vec<Arc<Node>>> {
        let map = self.discovery.refresh(budget, |_| false)?;
        let nodes = map.primaries.iter().map(|primary| primary.node.clone());
        Ok(nodes.collect())
    }

    /// Returns all replicas according to the latest slot map.
    pub(super) fn replicas(&self, config: &Config) -> Vec<(String, String, Result<Node>)> {
        let Some(map) = self.discovery.map() else {
            return Vec::new();
        };
        let replicas = map.report.replicas.iter();
        replicas
            .map(|((host, port), id)| {
                let endpoint = self.discovery.endpoint_at(host, *port, &map.source);
                let node = endpoint.map(|endpoint| Node::new(endpoint, config));
                (
                    id.clone().unwrap_or_default(),
                    format!("{host}:{port}"),
                    node,
                )
            })
            .collect()
    }

    /// Whether the primary of `slot` is unresponsive. Time spent waiting for another node does not
    /// make its last timeout obsolete.
    pub(crate) fn is_unresponsive(&self, slot: u16, now: Instant) -> bool {
        let Some(map) = self.discovery.map() else {
            return false;
        };
        let has_timed_out = |member: &Arc<Member>| member.node.has_timed_out();
        let is_unresponsive = |member: &Arc<Member>| member.node.is_unresponsive(now);
        map.primary(slot).is_some_and(has_timed_out) && map.primaries.iter().any(is_unresponsive)
    }

    pub(crate) fn cached_primary(&self, slot: u16) -> Option<Arc<Node>> {
        Some(self.cached_member(slot)?.node.clone())
    }

    fn cached_member(&self, slot: u16) -> Option<Arc<Member>> {
        self.discovery.map()?.primary(slot).cloned()
    }
}

/// Limits the wait for a refresh that a request can do without. With the default budget, the
/// request still gets its full I/O timeout afterward.
fn briefly(budget: Budget) -> Budget {
    let limit = (budget.remaining() / 4).min(budget.io_timeout() / 2);
    budget.capped_at(Instant::now() + limit)
}
