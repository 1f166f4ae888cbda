//! The guarantees of each primitive, one file per primitive.
//!
//! This is the quick subset that a plain `cargo test` runs, so it must need no extra dependencies.
//! Behavior that all lock types share belongs in `tests/conformance`.

mod helpers;

mod fair_mutex;
mod gate;
mod lock_any;
mod multi_mutex;
mod mutex;
mod reentrant_mutex;
mod rwlock;
mod semaphore;

mod batch;
mod client;
mod job;
mod large_locks;
mod lease;
mod local_queue;
mod quickstart;
mod redlock;
mod scripts;
mod stored_format;
#[cfg(target_os = "linux")]
mod watchdog;

/// Every `Child` of this binary starts in this test.
#[test]
fn child_process_runs_its_entry_point() -> std::process::ExitCode {
    test_support::run_or_test_child()
}

/// Cargo silently omits a suite that lacks one of its `required-features`, so this speaks up for
/// it.
#[cfg(feature = "cli")]
#[test]
fn cli_suite_is_included() {
    if !test_support::HAS_CLI_DEPENDENCIES {
        test_support::skip("to run tests/cli, use `cargo test --workspace --test cli`");
    }
}
