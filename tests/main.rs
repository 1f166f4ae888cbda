//! The suites that plain `cargo test` skips. Select one by its name, as in
//! `cargo test --workspace --test suites faults::`.
//!
//! They share one binary because Cargo runs binaries one after another. Here, the tests that wait
//! for a lease overlap with those that keep the CPU busy.

mod chaos;
mod conformance;
mod deployment;
mod faults;
mod observability;
