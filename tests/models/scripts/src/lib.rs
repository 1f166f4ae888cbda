//! Runs the real Lua scripts against an in-memory Redis with a virtual clock, over a simulated
//! network that drops, delays, duplicates and reorders messages.
//!
//! A failing test prints a minimized trace. Set `PROPTEST_CASES=100000` for a longer search.
#![cfg(test)]

#[allow(dead_code)]
#[path = "../../../../src/raw/acquire/deadline.rs"]
mod deadline;
mod every_script;
#[allow(dead_code)]
#[path = "../../../../src/protocol/lua/mod.rs"]
mod lua;
mod properties;
mod redis;
mod server;
mod simulation;
#[allow(dead_code)]
#[path = "../../../../src/timing.rs"]
mod timing;
#[allow(dead_code)]
#[path = "../../../../src/raw/acquire/wait_state.rs"]
mod wait_state;
