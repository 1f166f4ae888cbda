//! Worker processes contend for locks under injected faults, and a checker verifies their records.
//!
//! The tests are in `soak`, `maintenance`, `crashes`, `increments` and `shared_value`. A test of
//! one specific failure belongs in the `faults` suite instead.

mod checker;
mod crashes;
mod deployment;
mod harness;
mod history;
mod increments;
mod maintenance;
mod resource;
mod shared_value;
mod signals;
mod soak;
mod worker;
