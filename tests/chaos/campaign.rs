//! Worker processes lock, work and write, while faults hit their servers.
//!
//! `LEASEHOLD_CAMPAIGN` sets the duration, such as `30m` or `90s`. The default is some seconds. `LEASEHOLD_SEED` is a number that
//! determines all faults. Clocks are only changed if `LEASEHOLD_CLOCK` names the file with their offset, and
//! `LEASEHOLD_SERVER_BIN` is `tests/chaos/campaign/server`.
//!
//! The campaign checks that:
//! - No write is accepted if a later holder has already written.
//! - Each type of lock behaves as its model says, except for a short time after its server has lost data.
//! - Holders know by their deadline that their lock is lost.
//! - After the last fault, all locks can be acquired again, and no lock or connection is left over.

mod field;
mod schedule;
mod verdict;

use std::env;
use std::path::PathBuf;
use std::time::Duration;

use field::Field;
use schedule::{Place, schedule};

/// Long enough for one loss of data. The time after the loss must not contain more than a tenth of the operations.
const SHORT: Duration = Duration::from_secs(14);

fn length() -> Duration {
    let Ok(said) = env::var("LEASEHOLD_CAMPAIGN") else {
        return SHORT;
    };
    let unit = match said.chars().last() {
        Some('m') => 60,
        Some('h') => 3600,
        _ => 1,
    };
    let number = said.trim_end_matches(['s', 'm', 'h']).parse::<u64>();
    Duration::from_secs(unit * number.expect("a number, and s, m or h"))
}

fn seed() -> u64 {
    env::var("LEASEHOLD_SEED").map_or(1, |seed| seed.parse().expect("a number"))
}

/// The file with the offset of the server's clock.
fn clock() -> Option<PathBuf> {
    env::var_os("LEASEHOLD_CLOCK").map(PathBuf::from)
}

fn run(place: Place) {
    let (seed, length) = (seed(), length());
    let mut field = Field::new(place);
    for (pause, fault) in schedule(place, seed, length) {
        field.go_on(pause);
        field.inflict(fault);
    }
    let campaign = field.end();
    // The guide quotes this output. Use --nocapture to see it.
    println!("seed {seed}, {length:?}, {place:?}\n{campaign}");
    campaign.judge();
}

#[test]
fn one_server_accepts_no_stale_write_despite_faults() {
    run(Place::Server);
}

/// All faults hit the same node, which is a minority.
#[test]
fn quorum_accepts_no_stale_write_despite_a_faulty_node() {
    run(Place::Quorum);
}

/// Each failover may lose the locks that only the old master knew.
#[test]
fn no_stale_write_is_accepted_despite_failovers() {
    run(Place::Sentinels);
}

/// Clients keep their connections to the old master, which is a replica then.
#[test]
fn no_stale_write_is_accepted_while_an_address_moves() {
    run(Place::Address);
}
