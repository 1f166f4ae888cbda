//! Topologies, failover, authentication, TLS and interoperability.

mod clients;
mod cluster;
mod credentials;
mod deciding_vote;
mod discovery;
mod failover_by_address;
mod fenced;
mod install;
mod interop;
mod managed_servers;
mod planned_failover;
mod python;
mod quorum;
#[cfg(target_os = "linux")]
mod redlock_workers;
mod replica_acknowledgment;
mod replicas;
mod replicated;
mod rights;
mod sentinel;
mod server;
mod settings;
mod slot_migration;
mod tls;
