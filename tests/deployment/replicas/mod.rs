//! On Sentinel and Cluster, a client with default settings waits for the replicas that are in sync.

mod bad_replicas;
mod failovers;
mod rules;
mod shard;
mod table;
mod traffic;
