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

/// Cargo silently omits a suite that lacks one of its `required-features`. Under `--workspace`, the
/// package in `tests` has to enable them.
#[test]
fn cli_suite_is_included() {
    let manifest = include_str!("../../Cargo.toml");
    let (_, suite) = manifest
        .split_once(r#"path = "tests/cli/main.rs""#)
        .unwrap();
    let required = suite
        .lines()
        .find(|line| line.starts_with("required-features"));
    for feature in required.unwrap().split('"').skip(1).step_by(2) {
        let (package, feature) = feature.split_once('/').unwrap_or(("leasehold", feature));
        let mut lines = include_str!("../Cargo.toml").lines();
        let dependency = lines.find(|line| line.starts_with(&format!("{package} = ")));
        let is_enabled = dependency.is_some_and(|line| line.contains(&format!("{feature:?}")));
        assert!(
            is_enabled,
            "tests/Cargo.toml must enable {package}/{feature}"
        );
    }
    if cfg!(feature = "cli") && !test_support::HAS_CLI_DEPENDENCIES {
        test_support::skip("to run tests/cli, use `cargo test --workspace --test cli`");
    }
}
