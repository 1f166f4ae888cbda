//! The guarantees of each primitive. `cargo test --workspace` runs the other suites too.

mod every_lock;
mod failures;
mod fair_mutex;
mod family;
mod invariants_traits;
mod jobs;
mod multi_mutex;
mod mutex;
mod mutex_details;
mod once;
mod processes;
mod quickstart;
mod quorum;
mod reentrant_mutex;
mod rw_lock;
mod scheduled_jobs;
mod semaphore;
mod waiting;
#[cfg(target_os = "linux")]
mod watchdog;
