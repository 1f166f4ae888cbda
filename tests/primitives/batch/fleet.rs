//! Hosts that share a batch through its counter.

use std::sync::{Barrier, OnceLock};

use super::*;

const LEN: usize = 600;
const HOSTS: usize = 6;

/// The hosts of one test.
///
/// A batch outlasts a panic of its work, and a scope waits for all its threads. Without a way to
/// stop the hosts, a test that has failed would work through its items, or wait out a lease.
#[derive(Default)]
struct Fleet {
    stop: CancellationToken,
}

impl Fleet {
    fn host(&self, builder: ClientBuilder) -> Client {
        client_with_long_timeouts(builder.cancelled_by(&self.stop))
    }

    /// Calls `step`, and stops every host if it panics.
    fn watch<T>(&self, step: impl FnOnce() -> T) -> T {
        catch_unwind(AssertUnwindSafe(step)).unwrap_or_else(|panic| {
            self.stop.cancel();
            resume_unwind(panic)
        })
    }

    /// Waits until `count` has reached `target`. A slow machine can take any time for hundreds of
    /// items, so this fails only if the count stands still.
    fn await_count(&self, description: &str, target: usize, count: impl Fn() -> usize) {
        self.watch(|| {
            let mut reached = count();
            while reached < target {
                eventually_within(secs(90), description, || {
                    assert!(!self.stop.is_cancelled(), "another host has failed");
                    count() > reached
                });
                reached = count();
            }
        });
    }
}

/// Counts the reads of items. Each poll also ends with a read, for the server's time, but the number
/// of those depends on how long the test takes.
fn count_reads(server: &ProxiedServer) -> usize {
    let requests = server.proxy.commands();
    let pairs = requests.windows(2);
    pairs
        .filter(|pair| !is_poll(&pair[0]) && is_read(&pair[1]))
        .count()
}

/// Runs the batch on all hosts, none of which finishes an item before each has begun one.
/// During each item, `work` receives the number of items that have begun.
fn run_fleet(builder: impl Fn() -> ClientBuilder + Sync, work: impl Fn(usize) + Sync) -> Calls {
    let fleet = Fleet::default();
    let calls = Calls::default();
    let run_host = || {
        let mut progress = Vec::new();
        let result = batch(&fleet.host(builder()), LEN)
            .on_progress(|completed| progress.push(completed))
            .run(|&item, run| {
                calls.record(item);
                fleet.await_count("all hosts are at work", HOSTS, || calls.in_order().len());
                fleet.watch(|| work(calls.in_order().len()));
                run.check()
            });
        result.unwrap();
        assert!(progress.is_sorted() && progress.ends_with(&[LEN as u64]));
    };
    for_each(0..HOSTS, |_| fleet.watch(run_host));
    calls
}

/// Runs the batch on all hosts. Without the counter, each would run a script for each item.
fn run_shared(server: &ProxiedServer, unfinished: usize) -> Calls {
    // The hosts may collide on the last chunk, and on the quick items that they take in advance.
    // Until then, each has one acquire under way, and repeats a few if the start is a close race.
    let wasted_by_halftime = OnceLock::new();
    let work = |begun| {
        if begun < unfinished / 2 {
            thread::sleep(ms(30));
            return;
        }
        // The other hosts wait here meanwhile.
        wasted_by_halftime.get_or_init(|| {
            let acquires = server.proxy.count(is_acquire);
            let completions = server.query::<Vec<String>>("KEYS *:completion").len();
            acquires.saturating_sub(completions - (LEN - unfinished))
        });
    };
    let calls = run_fleet(|| server.builder(), work);
    let wasted = wasted_by_halftime.into_inner().unwrap();
    assert!(wasted <= 4 * HOSTS, "{wasted} wasted acquires");
    let acquires = server.proxy.count(is_acquire);
    assert!(acquires < unfinished + HOSTS * 128, "{acquires} acquires");
    let reads = count_reads(server);
    assert!(reads < HOSTS * LEN * 2 / 3, "{reads} reads");
    calls
}

#[test]
#[ignore = "long level"]
fn hosts_rarely_ask_for_the_same_item() {
    let server = ProxiedServer::start();
    run_shared(&server, LEN).assert_once_each(0..LEN);
}

/// The counter stands still during the long item, but it is in use. The first item has failed, so
/// a restart would go back to the very beginning.
#[test]
fn late_host_continues_where_the_fleet_is() {
    const LONG_ITEM: usize = 400;
    let server = ProxiedServer::start();
    let calls = Calls::default();
    let late_calls = Calls::default();
    let reads = OnceLock::new();
    let fleet = Fleet::default();
    let run_late_host = || {
        fleet.await_count("the long item has begun", LONG_ITEM, || {
            calls.in_order().into_iter().max().unwrap_or(0)
        });
        let client = fleet.host(server.builder());
        server.proxy.reset_counts();
        batch(&client, 2 * LEN).run(|&item, _| {
            reads.get_or_init(|| count_reads(&server));
            late_calls.record(item);
            calls.succeed(item)
        })
    };
    let run_first_host = || {
        batch(&fleet.host(server.builder()), 2 * LEN).run(|&item, _| {
            if (item, calls.record(item)) == (0, 1) {
                return Err("flaky");
            }
            if item == LONG_ITEM {
                fleet.await_count("the late host is at work", 1, || {
                    late_calls.in_order().len()
                });
            }
            Ok(())
        })
    };
    thread::scope(|scope| {
        scope.spawn(|| fleet.watch(|| run_late_host().unwrap()));
        fleet.watch(|| run_first_host().unwrap());
    });
    calls.assert_once_each([0].into_iter().chain(0..2 * LEN));
    // Each host may have read a chunk by then. A restart would read the earlier ones too.
    assert!(*reads.get().unwrap() < 3 * 128, "{reads:?} reads");
    // The first host has taken the next item in advance, and a restart would hand it out again.
    assert!(late_calls.in_order()[0] > LONG_ITEM + 1);
}

#[test]
#[ignore = "long level"]
fn rerun_shares_the_failed_items() -> TestResult {
    rerun_shares_what_is_left("failed")
}

#[test]
#[ignore = "long level"]
fn rerun_shares_the_forgotten_items() -> TestResult {
    rerun_shares_what_is_left("forgotten")
}

fn rerun_shares_what_is_left(cause: &str) -> TestResult {
    let server = ProxiedServer::start();
    let client = client_with_long_timeouts(Client::builder().url(server.server.url()));
    let first = batch(&client, LEN).with_threads(4).with_retry_delays([]);
    let result = first.run(|item, _| match (cause, item % 2) {
        ("failed", 1) => Err("down"),
        _ => Ok(()),
    });
    let left = (1..LEN).step_by(2);
    if cause == "failed" {
        assert_err(result, Exhausted);
    } else {
        for item in left.clone() {
            assert!(job(&client, item).forget()?);
        }
    }
    run_shared(&server, LEN / 2).assert_once_each(left);
    Ok(())
}

#[test]
#[ignore = "long level"]
fn hosts_share_a_batch_that_spans_the_nodes_of_a_cluster() {
    let cluster = ClusterFixture::start(3, 0);
    set_node_timeout(&cluster.nodes, NEVER_DOWN_MS);
    run_fleet(|| cluster.builder(), drop).assert_once_each(0..LEN);
    for node in &cluster.nodes {
        assert!(node.proxy.count(is_poll) > 0);
    }
    let counter_node = &cluster.nodes[cluster.primary_of("item:0")];
    assert!(
        !counter_node
            .query::<Vec<String>>("KEYS *:batch:*")
            .is_empty()
    );
}

#[test]
#[ignore = "long level"]
fn hosts_may_have_different_lists() {
    let server = ProxiedServer::start();
    let lists: [Vec<usize>; 4] = [
        (0..300).collect(),
        (0..300).collect(),
        (0..300).rev().collect(),
        (0..400).step_by(2).collect(),
    ];
    let calls = Calls::default();
    let start = Barrier::new(lists.len());
    let clients = lists.each_ref().map(|_| host(&server));
    for_each(0..lists.len(), |index| {
        let list = &lists[index];
        let batch = Batch::new(list.clone(), |&item| job(&clients[index], item));
        start.wait();
        batch.run(|&item, _| calls.succeed(item)).unwrap();
        let done = calls.in_order();
        assert!(list.iter().all(|item| done.contains(item)));
    });
    calls.assert_once_each((0..300).chain((300..400).step_by(2)));
}

#[test]
#[ignore = "long level"]
fn broken_host_leaves_its_items_to_the_others() {
    let server = ProxiedServer::start();
    let failures = Calls::default();
    let successes = Calls::default();
    let fleet = Fleet::default();
    for_each(["broken", "healthy", "healthy too"], |name| {
        let batch = batch(&fleet.host(server.builder()), 300).with_retry_delays([]);
        if name == "broken" {
            // Its result depends on whether the others finish first.
            let _ = batch.run(|&item, _| Err(failures.record(item)));
            return;
        }
        let result = batch.run(|&item, _| {
            fleet.await_count("most have failed", 200, || failures.in_order().len());
            successes.succeed(item)
        });
        result.unwrap();
    });
    successes.assert_once_each(0..300);
}

#[test]
#[ignore = "long level"]
fn each_host_tries_each_bad_item() {
    let server = ProxiedServer::start();
    for_each(0..3, |_| {
        let calls = Calls::default();
        let batch = batch(&host(&server), 200).with_retry_delays([]);
        let error = assert_err(batch.run(|&item, _| Err(calls.record(item))), Exhausted);
        assert_eq!(error.failed_jobs().len(), 200);
        calls.assert_once_each(0..200);
    });
}

#[test]
#[ignore = "long level"]
fn progress_follows_the_fleet_during_a_long_item() {
    let server = ProxiedServer::start();
    let fleet = Fleet::default();
    let progress = AtomicUsize::new(0);
    let calls = Calls::default();
    let run_other_host = || {
        fleet.await_count("the long item has begun", 1, || calls.in_order().len());
        let client = fleet.host(server.builder());
        batch(&client, LEN).with_threads(4).run(succeed)
    };
    let run_first_host = || {
        batch(&fleet.host(server.builder()), LEN)
            .on_progress(|completed| progress.store(completed as usize, Ordering::SeqCst))
            .run(|&item, run| {
                calls.record(item);
                // Two items are with this host's worker, and the other host has to run the rest.
                fleet.await_count("it catches up", LEN - 2, || progress.load(Ordering::SeqCst));
                run.check()
            })
    };
    thread::scope(|scope| {
        scope.spawn(|| fleet.watch(|| run_other_host().unwrap()));
        fleet.watch(|| run_first_host().unwrap());
    });
}

fn stop_at_item_50() -> TestResult {
    // The lease must not expire by itself, however long the survivor takes for the other items.
    let builder = Client::builder().url(&child_args()[0]).ttl(HOUR);
    let client = builder
        .io_timeout(secs(60))
        .connect_timeout(secs(60))
        .build()?;
    batch(&client, LEN).run(|&item, run| {
        assert!(item <= 50, "it has repeated item {item}");
        if item == 50 {
            send_line("stopped");
            recv_line();
        }
        run.check()
    })?;
    Ok(())
}
entry_point!(stop_at_item_50);

#[test]
#[ignore = "long level"]
fn items_of_a_killed_host_are_taken_over() -> TestResult {
    take_over_from_a_dead_host("killed")
}

#[test]
#[ignore = "long level"]
fn items_of_a_frozen_host_are_taken_over() -> TestResult {
    take_over_from_a_dead_host("frozen")
}

/// The victim joins while the survivor is at work, which has taken items 1 and 2 in advance.
fn take_over_from_a_dead_host(fate: &str) -> TestResult {
    let server = ProxiedServer::start();
    let victim = Mutex::new(None);
    let calls = Calls::default();
    let fleet = Fleet::default();
    let count_keys = |pattern| {
        server
            .query::<Vec<String>>(&format!("KEYS {pattern}"))
            .len()
    };
    let start_victim = || {
        fleet.await_count("the survivor has taken its next items", 1, || {
            count_keys("*:batch:*:queue")
        });
        let mut process = Child::builder(stop_at_item_50)
            .arg(server.server.url())
            .spawn();
        fleet.await_count("the victim has completed the items 3 to 49", 47, || {
            count_keys("*:completion")
        });
        process.wait_for("stopped", TIMEOUT);
        if fate == "killed" {
            process.kill();
        } else {
            process.pause();
        }
        process
    };
    let run_survivor = || {
        batch(&fleet.host(server.builder()), LEN).run(|&item, _| {
            if item == 0 {
                *victim.lock() = Some(fleet.watch(start_victim));
            }
            calls.succeed(item)
        })
    };
    thread::scope(|scope| {
        let survivor = scope.spawn(|| fleet.watch(|| run_survivor().unwrap()));
        fleet.watch(|| {
            fleet.await_count("only the victim's running item is left", LEN - 1, || {
                count_keys("*:completion")
            });
            assert!(!survivor.is_finished() && !calls.in_order().contains(&50));
            // Skips the rest of the lease.
            assert!(server.query::<bool>("PEXPIRE {item:50}:lh:job 0"));
        });
    });
    calls.assert_once_each((0..3).chain(50..LEN));

    if fate == "frozen" {
        let mut process = victim.into_inner().unwrap();
        process.resume();
        process.send_line("continue");
        process.assert_success(TIMEOUT);
    }
    Ok(())
}
