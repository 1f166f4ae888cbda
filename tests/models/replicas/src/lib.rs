//! A seeded simulation of one primary, its replicas, their failovers and one client.
//!
//! Every decision comes from the real `transport::replication`. The `client` here only carries
//! those out, against simulated `servers`, as `transport::node::replicas` does against real ones.
//!
//! | File | Contents |
//! |---|---|
//! | `plan` | What happens in a run, and the random plans of a seed |
//! | `run` | Virtual time, and the report of a run |
//! | `limits` | The losses that the guide admits |
//! | `search` | The properties that every seed must have |
//! | `cases` | Single orders of events, each swept over its timings |
//!
//! Not simulated: renewals, releases, `min_replicas`, chained replicas, and how `WAIT` counts
//! before Redis 7.2. The tests on real servers cover those.
#![cfg(test)]

mod cases;
mod client;
mod limits;
mod plan;
#[allow(dead_code)]
#[path = "../../../../src/transport/replication/mod.rs"]
mod replication;
mod run;
mod search;
mod servers;
#[allow(dead_code)]
#[path = "../../../../src/timing.rs"]
mod timing;

/// A virtual time or duration, in milliseconds.
type Ms = i64;

const TICK: Ms = 10;
const NEVER: Ms = Ms::MAX / 4;
