//! Network, server and process faults.

mod bad_replies;
mod bad_servers;
mod full_server;
mod host_process;
mod invariants_bounds;
mod invariants_deadline;
mod invariants_drop;
mod invariants_renewal;
mod lost_replies;
mod odd_runs;
mod one_way_partition;
mod renewal_and_loss;
mod servers;
mod stale_connections;
mod time_limits;
mod waiting;
