//! Runs the real Lua scripts against an in-memory Redis with a virtual clock, over a simulated
//! network that drops, delays, duplicates and reorders messages.
//!
//! A failing test prints a minimized trace. Set `PROPTEST_CASES=100000` for a longer search.
#![cfg(test)]

mod properties;
mod redis;
mod server;
mod simulation;
#[allow(dead_code)]
#[path = "../../../../src/raw/wait_state.rs"]
mod wait_state;
