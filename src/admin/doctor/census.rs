//! What the nodes that store locks have said, for the checks that span several servers.

use std::collections::HashSet;

#[derive(Default)]
pub(super) struct Census {
    /// Identifies the nodes that have been examined so far.
    pub(super) run_ids: HashSet<String>,
    /// The `master_replid` of each, which its replicas share.
    pub(super) replication_ids: HashSet<String>,
    /// The `host:port` at which they see each of their working replicas.
    pub(super) working_replicas: Vec<String>,
    /// The latest reply to `CLUSTER NODES`, or empty if there was none.
    pub(super) cluster_nodes: String,
}
