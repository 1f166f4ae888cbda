//! A client with default settings waits for the replicas that are in sync.

mod bad_replicas;
mod counting;
mod failovers;
mod one_address;
mod recovery;
mod releases;
mod rules;
mod shard;
mod table;
mod traffic;
mod verdicts;
