//! A deterministic simulation of Redlock in virtual time.
//!
//! It runs the real scripts, `Decider` and `WaitState`. The code between those performs I/O, so
//! `client`, `collector`, `voter` and `multiplexer` mirror it, and must change when it does. A seed
//! determines one run of each kind: `scenario` lists what it varies, and `checks` the properties.
//!
//! `LEASEHOLD_SEEDS=10000` runs more seeds, starting at `LEASEHOLD_FIRST_SEED` or at 0.
//! `LEASEHOLD_SEED=7` runs one and prints its events.
//!
//! Not simulated: clock jumps and drift, cooldowns, `NOSCRIPT`, and several threads per client.

mod checks;
mod client;
mod collector;
mod controls;
mod multiplexer;
mod network;
mod node;
mod operator;
mod scenario;
mod voter;
mod world;

use std::{env, thread};

use self::checks::Violation;
use self::scenario::Kind;
use self::world::World;
use crate::server::Server;

const DEFAULT_SEEDS: u64 = 100;

/// A rule of the client that a negative control can remove.
#[derive(Clone, Copy, Debug, PartialEq)]
enum Rule {
    YieldedAttemptNeverWins,
    ReleaseEndsOwner,
    RollbackEndsOwner,
    /// A node whose request has failed is not rolled back while the owner ID is in use.
    RollbackAwaitsTheEnd,
    Ticket,
    /// Unless a quorum issued the same token, a second round stores the highest one on a quorum.
    TokenAgreement,
    /// A rollback also goes to the nodes that have not replied.
    RollbackOnEveryNode,
    /// So does a release.
    ReleaseOnEveryNode,
    /// A cleanup is repeated if it fails, or if an attempt may arrive after it.
    CleanupIsRepeated,
    /// A holder asks for the votes that it lacks.
    Restore,
}

fn variable(name: &str) -> Option<u64> {
    Some(env::var(name).ok()?.parse().expect(name))
}

/// Runs each kind of scenario, until one of them violates a property.
fn run_seed(server: &Server, seed: u64, is_traced: bool) -> Result<(), Violation> {
    for kind in [Kind::Faults, Kind::DistantNodes] {
        let mut world = World::new(server, kind, seed, None);
        world.is_traced = is_traced;
        world.run()?;
    }
    Ok(())
}

#[test]
fn every_seed_is_safe_live_fair_and_cheap() {
    if let Some(seed) = variable("LEASEHOLD_SEED") {
        return run_seed(&Server::new(), seed, true).unwrap();
    }
    let start = variable("LEASEHOLD_FIRST_SEED").unwrap_or(0);
    let end = start + variable("LEASEHOLD_SEEDS").unwrap_or(DEFAULT_SEEDS);
    let threads = thread::available_parallelism().map_or(1, usize::from);
    let search = |offset: u64| {
        let server = Server::new();
        let run = |seed| Some((seed, run_seed(&server, seed, false).err()?));
        Vec::from_iter((start + offset..end).step_by(threads).filter_map(run))
    };
    let failures = thread::scope(|scope| {
        let spawn = |offset| scope.spawn(move || search(offset));
        let workers = Vec::from_iter((0..threads as u64).map(spawn));
        Vec::from_iter(workers.into_iter().flat_map(|w| w.join().unwrap()))
    });
    for (seed, (property, message)) in &failures {
        println!("LEASEHOLD_SEED={seed} violates {property:?}: {message}");
    }
    assert!(failures.is_empty(), "{} seeds fail", failures.len());
}
