//! Replicas and failovers. `tests/README.md` has a map of the topics.

mod counting;
#[cfg(all(target_os = "linux", target_env = "gnu"))]
mod dead_primary;
mod demotion;
mod departures;
mod durability;
mod failing_replicas;
mod fixtures;
mod hidden_replicas;
mod holders;
mod min_replicas;
mod one_address;
pub(super) mod planned_failover;
mod releases;
mod renewals;
mod replaced_primary;
mod split_brain;
mod stand_ins;
mod table;
mod verdicts;
mod waiting;
