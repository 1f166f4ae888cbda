//! Bounded model checking of `src/backend/topology/redlock` and its Lua scripts.
//!
//! Two clients contend for one lock on three nodes. Requests can be dropped, delayed, duplicated
//! and reordered, and clients can crash at any point. A node can lose its data or restart from a
//! stale snapshot. One node's clock runs a minute ahead.
//!
//! Cleanup runs in the background: a release or rollback can arrive any number of times and at any
//! later point, also during the client's next attempt. A grant can be lost on its way to the
//! client, whose renewals then count that node all the same.
//!
//! The tests verify the invariants in every reachable state. As negative controls, they also
//! disable each safeguard and expect a counterexample, which `-- --nocapture` prints.
//!
//! The model is written by hand, but two of its rules come from watching the real client: when it
//! rolls back a lost grant, and whether it reuses an owner ID. Breaking either in the library makes
//! a search fail.
//!
//! The wait queue needs no model: it only delays, refuses or repeats requests, as the network does.
//!
//! The model does not cover clock jumps or drift, keys deleted by an operator, or an acquire that
//! arrives after its final rollback and is left to expire.
#![cfg(test)]

mod client;
mod model;
mod node;
mod properties;
mod state;
