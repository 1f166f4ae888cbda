//! Eight processes update a `SharedValue` while holders are paused, killed and force-unlocked.
//! About half of their updates also count themselves in a second value.
//!
//! `LEASEHOLD_INCREMENTS` sets the number of acknowledged updates in each test.

use std::collections::{BTreeMap, BTreeSet};
use std::env;

use leasehold::{ErrorKind, SharedValue, SharedValues};
use parking_lot::Mutex;
use rstest::rstest;
use serde::{Deserialize, Serialize};
use test_support::prelude::*;

const WORKERS: u64 = 8;
const TTL: Duration = ms(300);
/// Force-unlocks at arbitrary moments are paced by updates, so that they cannot starve a slow
/// machine.
const RANDOM_UNLOCK_INTERVAL: u64 = 15;

#[derive(Default, Deserialize, Serialize)]
struct Ledger {
    total: u64,
    by_writer: BTreeMap<String, u64>,
    /// How many of the updates have also changed the second value.
    sets: u64,
}

struct Values {
    ledger: SharedValue<Ledger>,
    sets: SharedValue<u64>,
}

fn values(spec: &str) -> Values {
    let client = client_with_long_timeouts(builder_from_spec(spec));
    Values {
        ledger: client.shared_value("ledger").with_ttl(TTL),
        sets: client.shared_value("{ledger}:sets").with_ttl(TTL),
    }
}

/// Makes one update, and returns the new total if it is applied. Any other must leave no trace.
fn update(values: &Values, writer: &str, is_set: bool, after_read: impl FnOnce()) -> Option<u64> {
    let Values { ledger, sets } = values;
    let (mut own_count, mut total) = (0, 0);
    let record = |ledger: &mut Ledger| {
        after_read();
        let count = ledger.by_writer.entry(writer.into()).or_default();
        *count += 1;
        ledger.total += 1;
        (own_count, total) = (*count, ledger.total);
    };
    let result = if !is_set {
        ledger.update(record)
    } else {
        (ledger, sets).update(|(ledger, sets)| {
            record(ledger);
            ledger.sets += 1;
            *sets += 1;
        })
    };
    let is_applied = match result {
        Ok(()) => true,
        // The server has been starved of CPU time for the rest of the short lease.
        Err(error) if error.is_indeterminate() => count_of(ledger, writer) == own_count,
        Err(error) => {
            let is_lost = error.kind() == ErrorKind::Lost;
            assert!(is_lost || error.is_retryable(), "{error}");
            false
        }
    };
    is_applied.then_some(total)
}

/// Reads under the lock, after which no earlier update can be applied.
fn count_of(ledger: &SharedValue<Ledger>, writer: &str) -> u64 {
    let mut count = None;
    eventually_within(secs(120), "the ledger is read", || {
        let read = |ledger: &mut Ledger| ledger.by_writer.get(writer).copied().unwrap_or(0);
        count = ledger.update(read).ok();
        count.is_some()
    });
    count.unwrap()
}

fn worker() {
    let args = child_args();
    let (values, writer) = (values(&args[0]), std::process::id().to_string());
    let [mut remaining, stall_interval] = [&args[1], &args[2]].map(|n| n.parse::<u64>().unwrap());
    let mut reads = 0;
    while remaining > 0 {
        let total = update(&values, &writer, fastrand::bool(), || {
            reads += 1;
            if reads % stall_interval == 0 {
                send_line("stalled");
                recv_line();
            }
        });
        if let Some(total) = total {
            remaining -= 1;
            send_line(total.to_string());
        } else {
            send_line("rejected");
        }
    }
}
entry_point!(worker);

#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
enum Fault {
    Pause,
    Kill,
    ForceUnlock,
}

const FAULTS: [Fault; 3] = [Fault::Pause, Fault::Kill, Fault::ForceUnlock];

#[derive(Default)]
struct Observed {
    /// The total that each acknowledged update returned.
    totals: BTreeSet<u64>,
    by_writer: BTreeMap<String, u64>,
    /// The faults that hit a holder between its read and its write.
    hits: BTreeMap<Fault, u64>,
    random_unlocks: u64,
}

impl Observed {
    fn acknowledge(&mut self, writer: &str, total: u64) {
        assert!(self.totals.insert(total), "two updates returned {total}");
        *self.by_writer.entry(writer.into()).or_default() += 1;
    }
}

/// Runs a worker until it and its replacements have made `quota` updates.
fn supervise(spec: &str, quota: u64, first_fault: usize, observed: &Mutex<Observed>) {
    let values = values(spec);
    let ledger = &values.ledger;
    let supervisor = format!("supervisor {first_fault}");
    let stall_interval = (quota / 20).max(20);
    let spawn = |remaining: u64| {
        let builder = Child::builder(worker).arg(spec);
        builder.arg(remaining).arg(stall_interval).spawn()
    };
    let mut faults = FAULTS.into_iter().cycle().skip(first_fault);
    let (mut child, mut remaining) = (spawn(quota), quota);
    while remaining > 0 {
        let line = child.recv_line(secs(120));
        if let Ok(total) = line.parse() {
            observed.lock().acknowledge(&child.pid().to_string(), total);
            remaining -= 1;
            if total % RANDOM_UNLOCK_INTERVAL == 0 && ledger.force_unlock().unwrap() {
                observed.lock().random_unlocks += 1;
            }
        }
        if line != "stalled" {
            continue;
        }
        let holders = ledger.inspect().unwrap().holders;
        if holders
            .first()
            .is_none_or(|holder| holder.pid != child.pid())
        {
            child.send_line("resume");
            continue;
        }

        let fault = faults.next().unwrap();
        match fault {
            Fault::Pause => {
                child.pause();
                thread::sleep(TTL);
            }
            Fault::Kill => drop(child.kill()),
            Fault::ForceUnlock => drop(ledger.force_unlock().unwrap()),
        }
        // Makes the worker's value stale, even if the other workers are done. It may still hold the
        // lock of the second value.
        eventually_within(secs(120), "another update succeeds", || {
            let total = update(&values, &supervisor, false, || ());
            total
                .inspect(|total| observed.lock().acknowledge(&supervisor, *total))
                .is_some()
        });
        if fault == Fault::Kill {
            child = spawn(remaining);
        } else {
            child.resume();
            child.send_line("resume");
            assert_eq!(child.recv_line(secs(120)), "rejected", "after {fault:?}");
        }
        *observed.lock().hits.entry(fault).or_default() += 1;
    }
    child.assert_success(TIMEOUT);
}

#[rstest]
#[case::standalone(Standalone::start)]
#[case::sentinel(Sentinel::start)]
#[case::cluster(|| Cluster::with_args([]))]
#[ignore = "long level"]
fn no_update_is_lost_or_applied_twice<T: Topology>(#[case] start: fn() -> T) {
    let _serial = serialize_cpu_heavy();
    let servers = start();
    let updates: u64 = env::var("LEASEHOLD_INCREMENTS").map_or(400, |n| n.parse().unwrap());
    let (spec, observed) = (servers.spec(), Mutex::default());
    for_each(0..WORKERS as usize, |worker| {
        supervise(&spec, updates.div_ceil(WORKERS), worker, &observed);
    });

    let Values { ledger, sets } = values(&spec);
    let (stored, sets) = (ledger, sets).get().unwrap();
    assert!(stored.sets == sets && sets > 0);
    let observed = observed.into_inner();
    let Observed {
        hits,
        random_unlocks,
        ..
    } = &observed;
    println!(
        "{} updates, {hits:?}, {random_unlocks} random unlocks",
        stored.total
    );
    assert_eq!(stored.by_writer, observed.by_writer);
    assert!(observed.totals.iter().copied().eq(1..=stored.total));
    assert!(hits.keys().eq(&FAULTS), "a fault never hit a holder");
}
