//! Finds locks by scanning for their auxiliary keys.

use std::collections::{BTreeSet, HashMap};
use std::sync::Arc;

use redis::{InfoDict, Value};

use super::inspect::{LockInfo, describe_lock, describe_set};
use super::{glob, is_cluster, pipeline, query};
use crate::backend::{Backend, TopologyKind};
use crate::error::{Error, ErrorKind, Result};
use crate::protocol::{Inspect, Keys, LockKind, Question, Snapshot};
use crate::raw::{ClientHandle, RawLock};
use crate::transport::{Bundle, Node};

/// The keys per `SCAN`. A step of this size keeps the server busy for a few milliseconds.
const SCAN_COUNT: &str = "5000";

pub(crate) fn list(client: &ClientHandle, pattern: &str) -> Result<Vec<LockInfo>> {
    client.check_not_forked()?;
    let backend = &*client.backend;
    // A finished batch leaves keys for each of its jobs, and inspecting one takes a script.
    let found = scan_keys(client, pattern, Keys::may_be_in_use)?;
    let mut found: Vec<_> = found.into_iter().collect();
    if backend.is_redlock() {
        found.retain(|(_, kind, _)| matches!(kind, LockKind::Mutex | LockKind::MutexSet));
    }
    let snapshots = pipeline(backend, &found, |found, budget, bundle| {
        match keys_of(client, found) {
            Ok(keys) => {
                let inspect = Inspect::new(keys, Question::All);
                backend.store.begin_inspect(inspect, budget, bundle)
            }
            Err(error) => Bundle::failed(error),
        }
    });
    let mut locks = Vec::new();
    for ((name, kind, set_id), snapshot) in found.iter().zip(snapshots) {
        if snapshot.as_ref().is_ok_and(Snapshot::is_idle) {
            continue;
        }
        let lock = RawLock::new(client, name, *kind);
        let snapshot = snapshot.map_err(|failure| failure.error.about(lock.subject()));
        let described = match set_id {
            Some(_) => snapshot.map(|gate| describe_set(&lock, &gate)),
            None => describe_lock(&lock, snapshot),
        };
        let info = match described {
            // The key only looks like one of ours.
            Err(error) if error.kind() == ErrorKind::KeyConflict => continue,
            result => result?,
        };
        if info.is_locked() || info.waiter_count > 0 {
            locks.push(info);
        }
    }
    Ok(locks)
}

fn keys_of(client: &ClientHandle, (name, kind, set_id): &Found) -> Result<Arc<Keys>> {
    let keys = Keys::new(&client.settings.namespace, name.as_str().into(), *kind)?;
    match set_id {
        Some(id) => Ok(Arc::new(keys.gate(id))),
        None => Ok(Arc::new(keys)),
    }
}

/// A name, a kind, and the ID that tells the sets with the same first mutex apart.
type Found = (String, LockKind, Option<String>);

/// Finds the locks that have any key, whether or not they are in use.
pub(crate) fn scan(client: &ClientHandle, pattern: &str) -> Result<BTreeSet<Found>> {
    scan_keys(client, pattern, |_| true)
}

fn scan_keys(
    client: &ClientHandle,
    pattern: &str,
    is_relevant: fn(&str) -> bool,
) -> Result<BTreeSet<Found>> {
    let nodes = client.backend.nodes()?;
    // A Redlock lock is on a quorum of the nodes, so any other quorum has a node that knows it.
    let mut spare_nodes = if client.backend.is_redlock() {
        (nodes.len() - 1) / 2
    } else {
        0
    };
    let mut names = BTreeSet::new();
    for node in nodes {
        match scan_node(client, &node, pattern, is_relevant) {
            Ok(found) => names.extend(found),
            Err(_) if spare_nodes > 0 => spare_nodes -= 1,
            Err(error) => return Err(error),
        }
    }
    Ok(names)
}

fn scan_node(
    client: &ClientHandle,
    node: &Node,
    pattern: &str,
    is_relevant: fn(&str) -> bool,
) -> Result<BTreeSet<Found>> {
    let backend = &client.backend;
    let namespace = &client.settings.namespace;
    let filter = Keys::glob(namespace, pattern);
    let mut names = BTreeSet::new();
    node.ping(backend.budget())?;
    if backend.store.kind() != TopologyKind::Cluster && is_cluster_node(backend, node)? {
        let address = node.address();
        let message = format!("{address} is a cluster node, and has only one shard's locks");
        return Err(Error::new(ErrorKind::Unsupported, message).suggesting_cluster());
    }
    let mut cursor = "0".to_owned();
    loop {
        let keys: Vec<Vec<u8>>;
        (cursor, keys) = query(
            backend,
            node,
            &["SCAN", &cursor, "MATCH", &filter, "COUNT", SCAN_COUNT],
        )?;
        for key in keys.iter().filter_map(|key| str::from_utf8(key).ok()) {
            if is_relevant(key)
                && let Some((name, kind)) = Keys::name_of(namespace, key)
                && glob::matches(pattern, &name)
            {
                names.insert((name, kind, Keys::set_id_of(key)));
            }
        }
        if cursor == "0" {
            return Ok(names);
        }
    }
}

/// Asks with `HELLO`, which current servers allow without an ACL permission, and otherwise with
/// `INFO`. Returns `false` if the server replies to both with an error.
fn is_cluster_node(backend: &Backend, node: &Node) -> Result<bool> {
    // Redis 6.0 requires a protocol version. This is the one that every connection already uses.
    if let Ok(hello) = query::<HashMap<String, Value>>(backend, node, &["HELLO", "2"]) {
        return Ok(hello.get("mode") == Some(&Value::BulkString("cluster".into())));
    }
    match query::<InfoDict>(backend, node, &["INFO", "cluster"]) {
        Ok(info) => Ok(is_cluster(&info)),
        Err(error) if error.is_retryable() => Err(error),
        Err(_) => Ok(false),
    }
}
