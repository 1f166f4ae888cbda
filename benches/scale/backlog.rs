//! Whether a lock recovers from the backlog that one slow holder leaves behind.
//!
//! Calls arrive at random, however many are already waiting, as the requests of a service do. In a
//! backlog, every call waits until it is about to time out. If that makes the lock slower than the
//! calls arrive, the backlog never clears.

use std::sync::OnceLock;
use std::sync::atomic::{AtomicU32, Ordering::Relaxed};
use std::time::{Duration, Instant};
use std::{slice, thread};

use leasehold::testing::Server;
use leasehold::{Client, ClientBuilder};

use crate::Result;
use crate::goal::Limit::AtLeast;
use crate::link::{Link, Relay};
use crate::page::Page;
use crate::sentinel::Sentinel;

const CLIENTS: usize = 8;
const TIMEOUT: Duration = Duration::from_secs(2);
const HOLD: Duration = Duration::from_millis(1);
const SLOW_HOLD: Duration = Duration::from_secs(3);
/// The rate of the calls, as a share of the lock's peak rate.
const LOAD: f64 = 0.7;
/// The time from the end of the slow hold to the first call that counts, and from there to the last.
const RECOVERY: Duration = Duration::from_secs(20);
const WINDOW: Duration = Duration::from_secs(8);
const NEAR: Duration = Duration::from_millis(2);
const FAR: Duration = Duration::from_millis(50);

#[derive(Clone, Copy, Debug)]
enum Kind {
    Mutex,
    FairMutex,
    MultiMutex,
    RwLock,
    Semaphore,
}

const KINDS: [Kind; 5] = [
    Kind::Mutex,
    Kind::FairMutex,
    Kind::MultiMutex,
    Kind::RwLock,
    Kind::Semaphore,
];

impl Kind {
    /// Locks, holds the lock for `hold`, and unlocks. The slow holder keeps everybody else out.
    fn call(self, client: &Client, hold: Duration) -> leasehold::Result<()> {
        fn work<G>(_guard: G, hold: Duration) {
            thread::sleep(hold);
        }
        let is_slow = hold == SLOW_HOLD;
        match self {
            Self::Mutex => work(client.mutex("a").lock()?, hold),
            Self::FairMutex => work(client.fair_mutex("a").lock()?, hold),
            Self::MultiMutex => work(client.multi_mutex(["a", "b"]).lock()?, hold),
            Self::RwLock if is_slow || random() < 0.5 => work(client.rw_lock("a").write()?, hold),
            Self::RwLock => work(client.rw_lock("a").read()?, hold),
            Self::Semaphore if is_slow => work(client.semaphore("a", 2).acquire_many(2)?, hold),
            Self::Semaphore => work(client.semaphore("a", 2).acquire()?, hold),
        }
        Ok(())
    }
}

#[derive(Clone, Copy, Debug, PartialEq)]
enum Topology {
    Standalone,
    Sentinel,
}

#[derive(Clone, Copy)]
struct Case {
    kind: Kind,
    topology: Topology,
    round_trip: Duration,
}

struct Outcome {
    peak_rate: f64,
    calls: u32,
    successes: u32,
}

/// Runs the cases whose labels contain `filter`.
pub(crate) fn measure(page: &mut Page, filter: &str) -> Result {
    let mut rows = Vec::new();
    let mut worst = f64::INFINITY;
    for mut cases in groups() {
        cases.retain(|case| case.label().contains(filter));
        let outcomes: Vec<_> = thread::scope(|scope| {
            let runs = cases.iter().map(|case| scope.spawn(|| case.run()));
            let runs: Vec<_> = runs.collect();
            let outcomes = runs.into_iter().map(|run| run.join());
            outcomes.map(|run| run.expect("a case panicked")).collect()
        });
        for (case, outcome) in cases.iter().zip(outcomes) {
            let outcome = outcome?;
            let percent = 100.0 * f64::from(outcome.successes) / f64::from(outcome.calls);
            worst = worst.min(percent);
            rows.push([
                case.label(),
                format!("{:.0}", outcome.peak_rate),
                outcome.calls.to_string(),
                format!("{percent:.1}"),
            ]);
        }
    }
    if rows.is_empty() {
        return Err(format!("no case contains {filter:?}").into());
    }
    let introduction = format!(
        "The peak rate is that of {CLIENTS} clients that each hold the lock for {HOLD:?} in a \
        loop. Their calls then\narrive at random, at {:.0}% of that rate and with a timeout of \
        {TIMEOUT:?}, and one holder takes {SLOW_HOLD:?}. The table\ncounts the calls of \
        {WINDOW:?}, from {RECOVERY:?} after that holder's release. The set has two mutexes, the\n\
        semaphore has two permits, and half of the calls on the `RwLock` are writes. Sentinel has \
        one replica.",
        LOAD * 100.0
    );
    let columns = ["Lock", "Peak rate (1/s)", "Calls", "Successful (%)"];
    page.table("`backlog`", &introduction, columns, rows);
    let label = "`backlog`: successful calls in the worst case (%)";
    page.target(label, worst, AtLeast(99.0));
    Ok(())
}

/// Returns the cases that run at the same time. Only those on the slow link need so little CPU
/// time that they cannot disturb each other.
fn groups() -> Vec<Vec<Case>> {
    let cases = |round_trip| {
        let topologies = [Topology::Standalone, Topology::Sentinel];
        topologies.into_iter().flat_map(move |topology| {
            KINDS.map(|kind| Case {
                kind,
                topology,
                round_trip,
            })
        })
    };
    let mut groups: Vec<_> = cases(NEAR).map(|case| vec![case]).collect();
    groups.push(cases(FAR).collect());
    groups
}

impl Case {
    fn label(&self) -> String {
        format!(
            "`{:?}`, {:?}, {:?}",
            self.kind, self.topology, self.round_trip
        )
    }

    fn run(&self) -> Result<Outcome> {
        let (builder, _servers) = self.start_servers()?;
        let connect = |_| builder.clone().max_wait(TIMEOUT).build();
        let clients: leasehold::Result<Vec<_>> = (0..CLIENTS).map(connect).collect();
        let clients = clients?;
        let peak_rate = self.peak_rate(&clients);

        let slow_client = builder.build()?;
        let released_at = OnceLock::new();
        let calls = AtomicU32::new(0);
        let successes = AtomicU32::new(0);
        let call = |client: &Client, counts: bool| {
            let result = self.kind.call(client, HOLD);
            calls.fetch_add(u32::from(counts), Relaxed);
            successes.fetch_add(u32::from(counts && result.is_ok()), Relaxed);
        };
        thread::scope(|scope| {
            let slow_holder = scope.spawn(|| {
                let result = self.kind.call(&slow_client, SLOW_HOLD);
                released_at.get_or_init(Instant::now);
                result
            });
            let mut due = Instant::now();
            for client in clients.iter().cycle() {
                let pause = -(1.0 - random()).ln() / (LOAD * peak_rate);
                due += Duration::from_secs_f64(pause);
                thread::sleep(due.saturating_duration_since(Instant::now()));
                let since_release = released_at.get().map_or(Duration::ZERO, Instant::elapsed);
                if since_release > RECOVERY + WINDOW {
                    break;
                }
                scope.spawn(move || call(client, since_release > RECOVERY));
            }
            slow_holder.join().expect("the slow holder panicked")
        })?;
        Ok(Outcome {
            peak_rate,
            calls: calls.into_inner(),
            successes: successes.into_inner(),
        })
    }

    fn peak_rate(&self, clients: &[Client]) -> f64 {
        let start = Instant::now();
        // A distant client needs longer to open its connections, and has fewer turns to count.
        let warm_up = Duration::from_secs(1) + 100 * self.round_trip;
        let window = warm_up..2 * warm_up + Duration::from_secs(1);
        let count = AtomicU32::new(0);
        thread::scope(|scope| {
            for client in clients {
                scope.spawn(|| {
                    while start.elapsed() < window.end {
                        let result = self.kind.call(client, HOLD);
                        if result.is_ok() && window.contains(&start.elapsed()) {
                            count.fetch_add(1, Relaxed);
                        }
                    }
                });
            }
        });
        f64::from(count.into_inner().max(1)) / (window.end - window.start).as_secs_f64()
    }

    /// Returns a builder for clients at the other end of the link, and the servers.
    fn start_servers(&self) -> Result<(ClientBuilder, Vec<Server>)> {
        let relay = Relay::start()?;
        relay.set_delay(self.round_trip);
        let primary = Server::start()?;
        let to_primary = Link::new(Some(&relay), slice::from_ref(&primary), 1)?;
        if self.topology == Topology::Standalone {
            return Ok((Client::builder().url(&to_primary.urls[0]), vec![primary]));
        }
        let sentinel = Sentinel::start(&primary, &to_primary, &relay)?;
        Ok((
            sentinel.builder,
            vec![sentinel.server, sentinel.replica, primary],
        ))
    }
}

/// Returns a number that is at least 0 and less than 1.
fn random() -> f64 {
    let bits = getrandom::u32().expect("no source of randomness");
    f64::from(bits) / (f64::from(u32::MAX) + 1.0)
}
