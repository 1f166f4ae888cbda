//! How a client behaves when the network, the server or its own process fails.
//!
//! Each test injects a specific fault. Failovers belong in `deployment`, randomized faults in
//! `chaos`, and the contract that all lock types share in `conformance`.

mod access_token;
mod backlog;
mod batch;
mod blocked_claims;
mod busy_pool;
mod cleanup;
mod closed_streams;
mod connections;
#[cfg(all(target_os = "linux", target_env = "gnu"))]
mod detach;
mod exactly_once;
mod host_process;
mod lease_validity;
mod malformed_replies;
mod memory;
mod multiplexing;
mod notifications;
mod recipes;
mod reconnects;
mod refused_connections;
mod renewal;
mod repeated_completion;
mod server_errors;
mod shared_renewals;
#[cfg(target_os = "linux")]
mod signals;
mod timeouts;
mod transactions;
mod util;
