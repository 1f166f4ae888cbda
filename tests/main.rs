//! The suites that plain `cargo test` skips. Select one by its name, as in
//! `cargo test --workspace --test suites faults::`.
//!
//! They share one binary because Cargo runs binaries one after another. Here, the tests that wait
//! for a lease overlap with those that keep the CPU busy.

// The `ignore` of a template's case can repeat that of its test.
#![allow(unused_attributes)]

mod chaos;
mod conformance;
mod deployment;
mod faults;
mod observability;

/// Every `Child` of this binary starts in this test.
#[test]
fn child_process_runs_its_entry_point() -> std::process::ExitCode {
    test_support::run_or_test_child()
}
