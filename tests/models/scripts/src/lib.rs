//! Runs the real Lua scripts against an in-memory Redis with a virtual clock, over a simulated
//! network that drops, delays, duplicates and reorders messages.
//!
//! `properties` tests a single server, and prints a minimized trace if it fails. Set
//! `PROPTEST_CASES=100000` for a longer search. `redlock` simulates several nodes.
#![cfg(test)]

#[allow(dead_code)]
#[path = "../../../../src/raw/acquire/deadline.rs"]
mod deadline;
#[allow(dead_code)]
#[path = "../../../../src/backend/redlock/decider.rs"]
mod decider;
mod every_script;
mod fast_paths;
mod forgotten;
#[allow(dead_code)]
#[path = "../../../../src/protocol/lua/mod.rs"]
mod lua;
mod properties;
mod redis;
mod redlock;
mod rollback;
mod server;
mod simulation;
#[allow(dead_code)]
#[path = "../../../../src/timing.rs"]
mod timing;
