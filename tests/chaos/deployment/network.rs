//! Slow links, refused connections, and a partition that moves between nodes.
//!
//! These faults need traffic to act on, so each returns whether it took effect.

use std::collections::HashSet;

use redis::InfoDict;
use test_support::prelude::*;

use super::node::Node;
use super::{Deployment, Topology, retry, try_connect};
use crate::chaos::worker::TTL;

/// What each Redlock node adds to the round-trip time of its proxy.
const REDLOCK_DISTANCES: [Duration; 5] = [ms(0), ms(3), ms(18), ms(1), ms(8)];

impl Deployment {
    /// Sets the round-trip time to the nearest server.
    pub(crate) fn set_latency(&self, round_trip: Duration) {
        if let Topology::Redlock(count) = self.topology {
            for (node, &distance) in REDLOCK_DISTANCES[..count].iter().enumerate() {
                self.proxy(node).set_latency(round_trip + distance);
            }
        } else {
            for proxy in self.proxies.values() {
                proxy.set_latency(round_trip);
            }
        }
    }

    /// Runs `fault`, and returns whether any requests passed through the proxies meanwhile.
    pub(crate) fn has_traffic_during(&self, fault: impl FnOnce()) -> bool {
        let round_trips = || self.proxies.values().map(Proxy::round_trips).sum::<usize>();
        let before = round_trips();
        fault();
        round_trips() > before
    }

    /// Closes the port of a shard's proxy. Takes effect if the workers are left with fewer
    /// connections, and use them.
    pub(crate) fn refuse_connections(&self, shard: usize, duration: Duration) -> bool {
        let (node, proxy) = (&self.primaries[shard], self.proxy(shard));
        let mut admin = node.connect();
        proxy.refuse(true);
        let (connections, round_trips) = (proxy.connections(), proxy.round_trips());
        disconnect_half(&mut admin);
        thread::sleep(duration);
        let took_effect = proxy.connections() < connections && proxy.round_trips() > round_trips;
        proxy.refuse(false);
        took_effect
    }

    /// Lowers a shard's `maxclients`. Takes effect if the server rejects a connection.
    pub(crate) fn limit_clients(&self, shard: usize, duration: Duration) -> bool {
        let admin = &mut self.primaries[shard].connect();
        let (_, normal): (String, u64) = query(admin, "CONFIG GET maxclients");
        let before = rejected_connections(admin);
        query::<()>(admin, "CONFIG SET maxclients 1");
        disconnect_half(admin);
        thread::sleep(duration);
        query::<()>(admin, &format!("CONFIG SET maxclients {normal}"));
        rejected_connections(admin) > before
    }

    /// Waits until no node stores a mutex, or until any abandoned one must have expired.
    pub(crate) fn wait_for_free_mutexes(&self) {
        let deadline = Instant::now() + 2 * TTL;
        let is_in_use = |node: &Node| node.query::<u32>("EXISTS mutex:a mutex:b mutex:c") > 0;
        while self.primaries.iter().any(is_in_use) && Instant::now() < deadline {
            thread::sleep(ms(20));
        }
    }

    /// Loses the grants of the Redlock nodes `first`, and then partitions the nodes `second`.
    ///
    /// `hold` makes a worker keep a lock, and returns its name. The fault takes effect if that
    /// worker's grants were lost, because its renewals then depend on votes that it never received.
    /// Rollbacks and yields reach `first` only after the lease has expired on `second`. If one of
    /// them deletes the holder's key, the worker that bypasses the proxies finds a free quorum.
    pub(crate) fn move_partition(
        &self,
        first: &[usize],
        second: &[usize],
        hold: impl FnOnce() -> Option<String>,
    ) -> bool {
        let owners = Arc::new(parking_lot::Mutex::new(HashSet::new()));
        let record_acquire = {
            let owners = Arc::clone(&owners);
            move |request: &Request| {
                if is_acquire(request) {
                    owners.lock().insert(request.owner().unwrap().to_vec());
                }
                is_acquire(request)
            }
        };
        let is_cleanup = |request: &Request| is_rollback(request) || request.runs("yield");
        let (mut lost_cleanups, mut lost_grants) = (Vec::new(), Vec::new());
        for &node in first {
            let proxy = self.proxy(node);
            lost_cleanups.push(proxy.always(is_cleanup, Action::DisconnectBeforeRequest));
            lost_grants.push(proxy.always(record_acquire.clone(), Action::DisconnectBeforeReply));
        }
        let lock = hold();
        lost_grants.iter().for_each(RuleHandle::remove);

        let took_effect = lock.is_some_and(|lock| {
            let vote_of =
                |node: usize| self.primaries[node].query::<Vec<u8>>(&format!("GET {lock}"));
            let vote = vote_of(first[0]);
            // A vote is an owner ID, followed by `#` and the number of the attempt.
            let owner = vote.split(|&byte| byte == b'#').next().unwrap();
            let is_lost = owners.lock().contains(owner);
            is_lost
                && first
                    .iter()
                    .chain(second)
                    .all(|&node| vote_of(node) == vote)
        });
        if !took_effect {
            lost_cleanups.iter().for_each(RuleHandle::remove);
            return false;
        }
        let partition = |is_on| {
            for &node in second {
                self.proxy(node).black_hole(is_on);
            }
        };
        partition(true);
        thread::sleep(TTL);
        lost_cleanups.iter().for_each(RuleHandle::remove);
        thread::sleep(TTL);
        partition(false);
        true
    }
}

impl Node {
    /// Returns a connection that the server has accepted.
    fn connect(&self) -> Connection {
        retry("connect", || {
            let mut connection = try_connect(&self.server)?;
            try_query::<()>(&mut connection, "PING").map(|()| connection)
        })
    }
}

/// Closes a random half of the workers' connections, so that they need new ones.
fn disconnect_half(admin: &mut Connection) {
    let clients: String = query(admin, "CLIENT LIST TYPE normal");
    for client in clients.lines() {
        if !client.contains("name=sentinel-") && fastrand::bool() {
            let id = client.split(' ').next().unwrap().trim_start_matches("id=");
            // This form of the command spares the caller.
            query::<()>(admin, &format!("CLIENT KILL ID {id}"));
        }
    }
}

fn rejected_connections(admin: &mut Connection) -> u64 {
    let stats: InfoDict = query(admin, "INFO stats");
    stats.get("rejected_connections").unwrap()
}
