//! A client with default settings waits for the replicas that are in sync.

mod bad_replicas;
mod counting;
mod failovers;
mod hosted;
mod recovery;
mod releases;
mod rules;
mod shard;
mod stand_ins;
mod switch;
mod table;
mod traffic;
mod verdicts;
