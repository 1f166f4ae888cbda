//! Behavior that every lock type must have on every topology.
//!
//! A test applies a template from [`fixture`], which runs it once per combination on fresh servers.
//! Each case is named after its topology and lock type, so a filter such as `cluster_job` selects
//! it. Each topology is minimal: one shard, one sentinel or one Redlock node. Failovers and other
//! multi-node behavior belong in the `deployment` suite.

mod acquisition;
mod call_limits;
#[cfg(unix)]
mod exit;
mod fixture;
mod foreign_holders;
mod forgotten;
#[cfg(unix)]
mod fork;
mod inspection;
mod interference;
mod keys;
mod last_guard;
mod leaks;
mod leases;
mod network_faults;
mod overdue;
mod predecessor;
mod query;
mod resource_usage;
mod retention;
mod run;
mod server_limits;
mod sets;
mod shared_value;
mod timeouts;
mod transactions;
mod unconfirmed_release;
mod validation;
mod waiting;
#[cfg(target_os = "linux")]
mod without_threads;
