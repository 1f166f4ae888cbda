//! One burst leaves a queue at the gate of `lock_any`, and calls arrive faster than it admits them.
//!
//! A `slowdown` multiplies the latency and the other durations of a scenario. It then causes the
//! same backlog, but needs so little CPU time that other tests can run beside it.

use std::thread::JoinHandle;

use leasehold::{MultiMutex, Result};
use rstest::rstest;
use test_support::prelude::*;

const ROUND_TRIP: Duration = ms(2);

#[derive(Clone, Copy, Debug)]
enum Store {
    Standalone,
    Redlock,
    /// A nearby primary, and a replica at the distance of the other stores.
    DistantReplica,
}

/// The servers that store a set of mutexes.
struct Deployment {
    store: Store,
    nodes: Vec<ProxiedServer>,
    set_size: usize,
    _replica: Option<(Server, Forwarder)>,
}

impl Deployment {
    fn start(store: Store, set_size: usize, round_trip: Duration) -> Self {
        let nodes = match store {
            Store::Standalone => vec![ProxiedServer::start()],
            Store::Redlock => RedlockFixture::start(3).nodes,
            Store::DistantReplica => vec![ProxiedServer::with_args([
                "--repl-diskless-sync-delay",
                "0",
            ])],
        };
        let mut replica = None;
        if let Store::DistantReplica = store {
            let link = Forwarder::with_lag(&nodes[0].server, round_trip);
            let args = ["--replicaof", "127.0.0.1", &link.port().to_string()];
            replica = Some((Server::start_with(args).unwrap(), link));
            wait_for_sync(&nodes[0].server);
        } else {
            for node in &nodes {
                node.proxy.set_latency(round_trip);
            }
        }
        Self {
            store,
            nodes,
            set_size,
            _replica: replica,
        }
    }

    /// Returns the set, with a new client that connects through the proxies.
    fn set(&self) -> MultiMutex {
        self.set_at(|node| node.proxy.url())
    }

    /// Returns `count` copies of the set, each with a client of its own.
    fn sets(&self, count: usize) -> Vec<MultiMutex> {
        (0..count).map(|_| self.set()).collect()
    }

    /// Returns the set, with a new client that has no added latency.
    fn nearby_set(&self) -> MultiMutex {
        self.set_at(|node| node.server.url())
    }

    fn set_at(&self, url: fn(&ProxiedServer) -> String) -> MultiMutex {
        let builder = match self.store {
            Store::Standalone => Client::builder().url(url(&self.nodes[0])),
            Store::Redlock => Client::builder().redlock(self.nodes.iter().map(url)),
            Store::DistantReplica => Client::builder().url(url(&self.nodes[0])).min_replicas(1),
        };
        let names = (0..self.set_size).map(|n| format!("gpu:{n}"));
        builder.build().unwrap().multi_mutex(names)
    }

    fn set_paused(&self, is_paused: bool) {
        for node in &self.nodes {
            if is_paused {
                node.server.pause().unwrap();
            } else {
                node.server.resume().unwrap();
            }
        }
    }
}

/// Runs `observe` while a worker for each of `sets` keeps locking a member for `hold`. Its argument
/// counts their grants.
fn with_workers<T: Send>(
    sets: Vec<MultiMutex>,
    hold: Duration,
    observe: impl FnOnce(&AtomicUsize) -> T + Send,
) -> T {
    let grants = AtomicUsize::new(0);
    let stagger = hold / u32::try_from(sets.len()).unwrap();
    thread::scope(|scope| {
        let observer = scope.spawn(|| observe(&grants));
        for_each(sets.iter().zip(0..), |(set, index)| {
            thread::sleep(stagger * index);
            while !observer.is_finished() {
                let _guard = set.lock_any().unwrap();
                grants.fetch_add(1, Ordering::Relaxed);
                thread::sleep(hold);
            }
        });
        observer.join().unwrap()
    })
}

/// Returns the number of grants per second during the next `window`.
fn measure_rate(grants: &AtomicUsize, window: Duration) -> f64 {
    let start = Instant::now();
    let before = grants.load(Ordering::Relaxed);
    thread::sleep(window);
    (grants.load(Ordering::Relaxed) - before) as f64 / start.elapsed().as_secs_f64()
}

fn assert_workers_regain_their_rate(store: Store, slowdown: u32) {
    let deployment = Deployment::start(store, 32, ROUND_TRIP * slowdown);
    let sets = deployment.sets(16);
    let window = ms(500) * slowdown;
    with_workers(sets, ms(30) * slowdown, |grants| {
        eventually("the workers are up to speed", || {
            grants.load(Ordering::Relaxed) >= 64
        });
        let before = measure_rate(grants, window);

        let whole_set = deployment.nearby_set().lock().unwrap();
        thread::sleep(ms(300) * slowdown);
        drop(whole_set);

        eventually_within(secs(5) * slowdown, "the old rate returns", || {
            let after = measure_rate(grants, window);
            println!("{store:?}: {before:.0} grants a second before the burst, {after:.0} now");
            after >= 0.9 * before
        });
    });
}

#[rstest]
#[ignore = "long level"]
fn workers_regain_their_rate_after_a_burst(
    #[values(Store::Standalone, Store::Redlock, Store::DistantReplica)] store: Store,
) {
    assert_workers_regain_their_rate(store, 10);
}

#[rstest]
#[ignore = "needs a quiet machine"]
fn serial_alone_workers_regain_their_rate_at_full_speed(
    #[values(Store::Standalone, Store::Redlock, Store::DistantReplica)] store: Store,
) {
    assert_workers_regain_their_rate(store, 1);
}

/// Starts `count` calls, 150 a second, each on a new thread. They use the `sets` in turn.
fn start_calls(sets: &[MultiMutex], count: u32, slowdown: u32) -> Vec<JoinHandle<Result<()>>> {
    let start = Instant::now();
    let start_call = |(index, set): (u32, &MultiMutex)| {
        let due = start + secs(1) * slowdown * index / 150;
        thread::sleep(due.saturating_duration_since(Instant::now()));
        let set = set.clone();
        thread::spawn(move || {
            let guard = set.lock_any_with(secs(1) * slowdown)?;
            thread::sleep(ms(100) * slowdown);
            guard.unlock()
        })
    };
    (0..count)
        .zip(sets.iter().cycle())
        .map(start_call)
        .collect()
}

fn count_successes(calls: Vec<JoinHandle<Result<()>>>) -> usize {
    calls.into_iter().flat_map(join_thread).count()
}

fn assert_service_recovers(store: Store, slowdown: u32) {
    let deployment = Deployment::start(store, 32, ROUND_TRIP * slowdown);
    let sets = deployment.sets(16);
    let mut earlier = start_calls(&sets, 75, slowdown);
    deployment.set_paused(true);
    // At full speed, these take half a second to start.
    earlier.extend(start_calls(&sets, 75, slowdown));
    deployment.set_paused(false);

    let later = start_calls(&sets, 1000, slowdown);
    let total = later.len();
    let successes = count_successes(later);
    count_successes(earlier);
    println!("{store:?}: {successes} of {total} later calls succeed");
    assert!(successes * 100 >= total * 99);
}

/// Even when slowed down, this cannot run beside a test that saturates the CPU. That acts as a
/// second pause, whose victims would count among the later calls.
#[rstest]
#[ignore = "needs a quiet machine"]
fn serial_quiet_service_recovers_from_a_pause(
    #[values(Store::Standalone, Store::Redlock)] store: Store,
) {
    assert_service_recovers(store, 5);
}

/// On Redlock, this speed would not test anything. The calls that pile up saturate the CPU with
/// their searches, so the first ones release their members before the last ones have to queue.
#[test]
#[ignore = "needs a quiet machine"]
fn serial_alone_service_recovers_at_full_speed() {
    assert_service_recovers(Store::Standalone, 1);
}

/// The gate moves all the time, but no member stays free. A caller that tried all 64 before it
/// queued would spend its whole timeout on that.
///
/// The calls start at random times, so that they are independent. No worker gets a member while the
/// caller is at the gate, so none releases one exactly a hold later. Back-to-back calls can fall in
/// step with that gap, and each then widens it for the next.
#[test]
#[ignore = "takes a minute, and needs a quiet machine"]
fn serial_quiet_distant_caller_succeeds_in_a_full_set() {
    const CALLS: usize = 40;

    let deployment = Deployment::start(Store::Standalone, 64, ms(30));
    let sets = vec![deployment.nearby_set(); 72];
    let distant = deployment.set();
    let successes = with_workers(sets, secs(2), |grants| {
        eventually("the set is full", || grants.load(Ordering::Relaxed) >= 128);
        let succeeds_in_time = |_: &usize| {
            thread::sleep(ms(fastrand::u64(..2000)));
            let start = Instant::now();
            let result = distant.lock_any_with(secs(2));
            // A call can still succeed after its timeout, while it tries the remaining members.
            result.is_ok() && start.elapsed() <= secs(2)
        };
        (0..CALLS).filter(succeeds_in_time).count()
    });
    println!("{successes} of {CALLS} distant calls succeed");
    assert!(successes * 10 >= CALLS * 9);
}
