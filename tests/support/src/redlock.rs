//! Redlock fixtures.

use std::ops::Range;

use crate::prelude::*;

/// Independent Redlock nodes, each behind its own proxy.
pub struct RedlockFixture {
    pub nodes: Vec<ProxiedServer>,
}

impl RedlockFixture {
    /// Starts `count` nodes and ends their restart quarantine.
    pub fn start(count: usize) -> RedlockFixture {
        let fixture = RedlockFixture::quarantined(count);
        fixture.client().end_quarantine().unwrap();
        fixture
    }

    /// Starts nodes that are still in restart quarantine.
    pub fn quarantined(count: usize) -> RedlockFixture {
        let nodes = (0..count)
            .map(|_| ProxiedServer::redlock_node([]))
            .collect();
        RedlockFixture { nodes }
    }

    pub fn builder(&self) -> ClientBuilder {
        Client::builder().redlock(self.nodes.iter().map(|node| node.proxy.url()))
    }

    pub fn client(&self) -> Client {
        self.builder().build().unwrap()
    }

    /// Partitions a node from all clients, or heals the partition.
    pub fn set_partitioned(&self, node: usize, on: bool) {
        let proxy = &self.nodes[node].proxy;
        proxy.refuse(on);
        proxy.disconnect_all();
    }

    /// Counts the nodes in the range on which `key` exists.
    pub fn count_with_key(&self, nodes: Range<usize>, key: &str) -> usize {
        nodes.filter(|&node| self.nodes[node].exists(key)).count()
    }
}
