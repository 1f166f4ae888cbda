//! End-to-end tests of the `leasehold` binary, with real signals, terminals and process groups.
//!
//! This suite covers what the CLI adds to the library: flags, output, exit codes and supervision of
//! the command. Arguments are written in shell syntax, and the lock is usually named `job`.

mod fixture;
mod process;
mod process_table;

mod admin;
mod alerts;
mod any;
mod background;
mod batch;
mod chaos;
mod cluster;
mod connection;
mod deadlock;
#[cfg(target_os = "linux")]
mod descendants;
mod device_pool;
mod errors;
mod exclusive;
mod help;
mod loss;
mod nested;
mod once;
mod outages;
mod persistence;
mod predecessor;
mod reaper;
mod replicas;
mod run;
mod signals;
mod status;
mod stock_failover;
mod terminal;
mod time_zones;
mod timeout;

mod prelude {
    pub(crate) use rustix::process::Signal;
    pub(crate) use test_support::predicates::str::contains;
    pub(crate) use test_support::prelude::*;
    pub(crate) use test_support::rstest::rstest;

    pub(crate) use crate::fixture::*;
    pub(crate) use crate::process::*;
    pub(crate) use crate::process_table::*;
}

/// Every `Child` of this binary starts in this test.
#[test]
fn child_process_runs_its_entry_point() -> std::process::ExitCode {
    test_support::run_or_test_child()
}
