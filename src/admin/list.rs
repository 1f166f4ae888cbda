//! Finds locks by scanning for their auxiliary keys.

use std::collections::{BTreeSet, HashMap};

use redis::{InfoDict, Value};

use super::inspect::{LockInfo, inspect, inspect_set};
use super::{is_cluster, query};
use crate::backend::{Backend, Node, TopologyKind};
use crate::error::{Error, ErrorKind, Result};
use crate::protocol::{Keys, LockKind};
use crate::raw::{ClientHandle, RawLock};

pub(crate) fn list(client: &ClientHandle, pattern: &str) -> Result<Vec<LockInfo>> {
    client.check_not_forked()?;
    let mut locks = Vec::new();
    for (name, kind, set_id) in scan(client, pattern)? {
        let inspected = match set_id {
            Some(id) => inspect_set(&RawLock::new(client, name, LockKind::Mutex), &id),
            None if client.backend.is_redlock() && kind != LockKind::Mutex => continue,
            None => inspect(&RawLock::new(client, name, kind)),
        };
        let info = match inspected {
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

/// A name, a kind, and the ID that tells the sets with the same first mutex apart.
type Found = (String, LockKind, Option<String>);

pub(crate) fn scan(client: &ClientHandle, pattern: &str) -> Result<BTreeSet<Found>> {
    let backend = &client.backend;
    let namespace = &client.settings.namespace;
    let mut names = BTreeSet::new();
    for node in backend.nodes()? {
        node.ping(backend.budget())?;
        if backend.topology_kind() != TopologyKind::Cluster && is_cluster_node(backend, &node)? {
            let address = node.address();
            let message = format!("{address} is a cluster node, and has only one shard's locks");
            return Err(Error::new(ErrorKind::Unsupported, message).suggesting_cluster());
        }
        for glob in Keys::globs(namespace, pattern) {
            let mut cursor = "0".to_owned();
            loop {
                let keys: Vec<Vec<u8>>;
                (cursor, keys) = query(
                    backend,
                    &node,
                    &["SCAN", &cursor, "MATCH", &glob, "COUNT", "500"],
                )?;
                for key in keys.iter().filter_map(|key| str::from_utf8(key).ok()) {
                    if let Some((name, kind)) = Keys::name_of(namespace, key) {
                        names.insert((name, kind, Keys::set_id_of(key)));
                    }
                }
                if cursor == "0" {
                    break;
                }
            }
        }
    }
    Ok(names)
}

/// Asks with `HELLO`, which current servers allow without an ACL permission, and otherwise with
/// `INFO`. Returns `false` if the server accepts neither.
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
