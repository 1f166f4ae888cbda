//! Behavior that depends on how Redis is deployed and reached: multi-node topologies, failover,
//! client configuration, authentication, TLS, other lock libraries, and the test server.
//!
//! Behavior that is the same on every topology belongs in the conformance suite.

mod acl;
mod batch;
mod cluster;
mod cluster_discovery;
mod cluster_reports;
mod configuration;
#[cfg(all(target_os = "linux", target_env = "gnu"))]
mod connection_failures;
mod credentials;
mod doctor_advice;
mod environment;
mod error_messages;
mod eviction;
mod helpers;
mod hidden_eviction;
#[cfg(all(target_os = "linux", target_env = "gnu"))]
mod host_names;
mod managed_servers;
mod pool_growth;
mod redis_py;
mod redlock;
mod redundancy;
mod replicas;
mod restart_quarantine;
mod saved_input;
mod sentinel;
mod slot_migration;
mod test_server;
mod tls;
mod transaction_connections;
mod twemproxy;
