//! What one node says about its cluster.

use std::collections::{BTreeMap, BTreeSet};
use std::ops::RangeInclusive;

use redis::{InfoDict, Value, from_redis_value_ref};

use crate::error::{Error, Result};
use crate::transport::budget::Budget;
use crate::transport::connection::Connection;
use crate::transport::failure::{Cause, Failure};
use crate::transport::node::{Node, send_all};

/// A host and a port, as the cluster announces them.
pub(super) type Address = (String, u16);

#[derive(Default)]
pub(super) struct Report {
    pub(super) primaries: BTreeMap<Address, Vec<RangeInclusive<u16>>>,
    /// Each replica, and its ID unless a proxy omits that.
    pub(super) replicas: BTreeMap<Address, Option<String>>,
    /// Those of each primary. The map omits a replica that has failed.
    pub(super) replicas_of: BTreeMap<Address, Vec<Address>>,
    /// The random IDs of those nodes. Unlike an address, an ID is never reused.
    pub(super) node_ids: BTreeSet<String>,
    /// Increases with every failover. `None` if the node does not allow `CLUSTER INFO`.
    pub(super) epoch: Option<u64>,
    /// Whether the node considers the cluster down, which it also does when it is cut off.
    pub(super) is_down: bool,
    /// Whether the node sees a primary failing, so that a failover may be imminent.
    pub(super) has_failing_slots: bool,
}

impl Report {
    pub(super) fn fetch(node: &Node, budget: Budget) -> Result<Self> {
        Ok(node.run_idempotent(budget, |connection| Self::query(connection, budget))?)
    }

    fn query(connection: &mut Connection, budget: Budget) -> Result<Self, Failure> {
        // In this order, the slots are at least as recent as the epoch.
        let mut commands = redis::pipe();
        commands
            .cmd("CLUSTER")
            .arg("INFO")
            .cmd("CLUSTER")
            .arg("SLOTS");
        let mut replies = send_all(connection, commands, budget);
        let slots = replies.remove(1)?;
        let info = replies.remove(0).ok();

        let mut report = Self::default();
        for entry in slots.as_sequence().unwrap_or_default() {
            report.add_range(entry);
        }
        if report.primaries.is_empty() {
            // This node may have left the cluster or have yet to join it, unlike the others behind
            // its host name. As after any disconnect, the query is repeated on a new socket.
            connection.reject_peer();
            let error = Error::unavailable("the cluster has no slots assigned");
            return Err(Failure::not_applied(error.on_node(&connection.address()))
                .with_cause(Cause::Disconnected));
        }
        if let Some(info) = info.and_then(|info| from_redis_value_ref::<InfoDict>(&info).ok()) {
            let number = |field| info.get::<u64>(field);
            report.epoch = number("cluster_current_epoch");
            report.is_down = info.get::<String>("cluster_state").as_deref() == Some("fail");
            report.has_failing_slots =
                number("cluster_slots_ok") < number("cluster_slots_assigned");
        }
        Ok(report)
    }

    /// Adds one entry of `CLUSTER SLOTS`, unless it is malformed.
    fn add_range(&mut self, entry: &Value) {
        let Some([first, last, primary, replicas @ ..]) = entry.as_sequence() else {
            return;
        };
        if let Ok(first) = from_redis_value_ref(first)
            && let Ok(last) = from_redis_value_ref(last)
            && let Some(address) = self.add_node(primary)
        {
            // A replica that has been reset stays in the map for good, without an address.
            let addresses = replicas.iter().filter_map(|replica| self.add_node(replica));
            let addresses = addresses.filter(|(_, port)| *port != 0).collect();
            self.replicas_of.insert(address.clone(), addresses);
            self.primaries
                .entry(address)
                .or_default()
                .push(first..=last);
        }
        for replica in replicas {
            if let Some(address) = self.add_node(replica) {
                self.replicas.insert(address, id_of(replica));
            }
        }
    }

    /// Records the ID of `node`, and returns its address.
    fn add_node(&mut self, node: &Value) -> Option<Address> {
        let [host, port, ..] = node.as_sequence()? else {
            return None;
        };
        self.node_ids.extend(id_of(node));
        let host = from_redis_value_ref(host).unwrap_or_default();
        Some((host, from_redis_value_ref(port).ok()?))
    }

    /// Whether both reports can be about the same cluster. A proxy may not report any IDs.
    pub(super) fn is_related_to(&self, earlier: &Self) -> bool {
        earlier.node_ids.is_empty() || !self.node_ids.is_disjoint(&earlier.node_ids)
    }

    /// Whether this node has missed a failover that the `earlier` one knew of.
    pub(super) fn is_behind(&self, earlier: &Self) -> bool {
        match (self.epoch, earlier.epoch) {
            (Some(epoch), Some(known)) => epoch < known,
            _ => false,
        }
    }
}

fn id_of(node: &Value) -> Option<String> {
    from_redis_value_ref(node.as_sequence()?.get(2)?).ok()
}
