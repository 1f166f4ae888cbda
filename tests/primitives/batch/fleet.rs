//! Hosts that share a batch through its counter.

use std::sync::{Barrier, OnceLock};

use super::*;

const LEN: usize = 600;
const HOSTS: usize = 6;

/// Runs the batch on all hosts, none of which finishes an item before each has begun one.
/// During each item, `work` receives the number of items that have begun.
fn run_fleet(builder: impl Fn() -> ClientBuilder + Sync, work: impl Fn(usize) + Sync) -> Calls {
    let calls = Calls::default();
    for_each(0..HOSTS, |_| {
        let mut progress = Vec::new();
        let result = batch(&client_with_long_timeouts(builder()), LEN)
            .on_progress(|completed| progress.push(completed))
            .run(|&item, run| {
                calls.record(item);
                eventually("all hosts are at work", || calls.in_order().len() >= HOSTS);
                work(calls.in_order().len());
                run.check()
            });
        result.unwrap();
        assert!(progress.is_sorted() && progress.ends_with(&[LEN as u64]));
    });
    calls
}

/// Runs the batch on all hosts. Without the counter, each would run a script for each item.
fn run_shared(server: &ProxiedServer, unfinished: usize) -> Calls {
    // The hosts may collide on the last chunk, and on the quick items that they take in advance.
    // Until then, each has one acquire under way, and repeats a few if the start is a close race.
    let work = |begun| {
        if begun <= unfinished / 2 {
            let acquires = server.proxy.count(is_acquire);
            let completions = server.query::<Vec<String>>("KEYS *:completion").len();
            let wasted = acquires.saturating_sub(completions - (LEN - unfinished));
            assert!(wasted <= 4 * HOSTS, "{wasted} of {acquires} acquires");
            thread::sleep(ms(30));
        }
    };
    let calls = run_fleet(|| server.builder(), work);
    let acquires = server.proxy.count(is_acquire);
    assert!(acquires < unfinished + HOSTS * 128, "{acquires} acquires");
    let reads = server.proxy.count(is_read);
    assert!(reads < HOSTS * LEN * 2 / 3, "{reads} reads");
    calls
}

#[test]
fn hosts_rarely_ask_for_the_same_item() {
    let server = ProxiedServer::start();
    run_shared(&server, LEN).assert_once_each(0..LEN);
}

/// The counter stands still during the long item, but it is in use. The first item has failed, so
/// a restart would go back to the very beginning.
#[test]
fn late_host_continues_where_the_fleet_is() -> TestResult {
    const LONG_ITEM: usize = 400;
    let server = ProxiedServer::start();
    let calls = Calls::default();
    let late_calls = Calls::default();
    let reads = OnceLock::new();
    thread::scope(|scope| {
        let late_host = scope.spawn(|| {
            eventually_within(secs(90), "the long item has begun", || {
                calls.in_order().contains(&LONG_ITEM)
            });
            let client = host(&server);
            server.proxy.reset_counts();
            batch(&client, 2 * LEN).run(|&item, _| {
                reads.get_or_init(|| server.proxy.count(is_read));
                late_calls.record(item);
                calls.succeed(item)
            })
        });
        batch(&host(&server), 2 * LEN).run(|&item, _| {
            if (item, calls.record(item)) == (0, 1) {
                return Err("flaky");
            }
            if item == LONG_ITEM {
                eventually("the late host is at work", || {
                    !late_calls.in_order().is_empty()
                });
            }
            Ok(())
        })?;
        late_host.join().unwrap()
    })?;
    calls.assert_once_each([0].into_iter().chain(0..2 * LEN));
    // Each host may have read a chunk by then. A restart would read the earlier ones too.
    assert!(*reads.wait() < 3 * 128, "{reads:?} reads");
    // The first host has taken the next item in advance, and a restart would hand it out again.
    assert!(late_calls.in_order()[0] > LONG_ITEM + 1);
    Ok(())
}

#[test]
fn rerun_shares_the_failed_items() -> TestResult {
    rerun_shares_what_is_left("failed")
}

#[test]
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
    for_each(&lists, |list| {
        let client = host(&server);
        let batch = Batch::new(list.clone(), |&item| job(&client, item));
        start.wait();
        batch.run(|&item, _| calls.succeed(item)).unwrap();
        let done = calls.in_order();
        assert!(list.iter().all(|item| done.contains(item)));
    });
    calls.assert_once_each((0..300).chain((300..400).step_by(2)));
}

#[test]
fn broken_host_leaves_its_items_to_the_others() {
    let server = ProxiedServer::start();
    let failures = Calls::default();
    let successes = Calls::default();
    for_each(["broken", "healthy", "healthy too"], |name| {
        let batch = batch(&host(&server), 300).with_retry_delays([]);
        if name == "broken" {
            // Its result depends on whether the others finish first.
            let _ = batch.run(|&item, _| Err(failures.record(item)));
            return;
        }
        let result = batch.run(|&item, _| {
            eventually_within(secs(90), "most have failed", || {
                failures.in_order().len() >= 200
            });
            successes.succeed(item)
        });
        result.unwrap();
    });
    successes.assert_once_each(0..300);
}

#[test]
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
fn progress_follows_the_fleet_during_a_long_item() -> TestResult {
    let server = ProxiedServer::start();
    let progress = AtomicUsize::new(0);
    let other = Mutex::new(None);
    batch(&host(&server), LEN)
        .on_progress(|completed| progress.store(completed as usize, Ordering::SeqCst))
        .run(|_, run| {
            let client = host(&server);
            let run_other = move || batch(&client, LEN).with_threads(4).run(succeed);
            other.lock().get_or_insert_with(|| thread::spawn(run_other));
            // Two items are with this host's worker, and the other host has to run all the rest.
            eventually_within(secs(90), "it catches up", || {
                progress.load(Ordering::SeqCst) >= LEN - 2
            });
            run.check()
        })?;
    Ok(join_thread(other.into_inner().unwrap())?)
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
fn items_of_a_killed_host_are_taken_over() -> TestResult {
    take_over_from_a_dead_host("killed")
}

#[test]
fn items_of_a_frozen_host_are_taken_over() -> TestResult {
    take_over_from_a_dead_host("frozen")
}

/// The victim joins while the survivor is at work, which has taken items 1 and 2 in advance.
fn take_over_from_a_dead_host(fate: &str) -> TestResult {
    let server = ProxiedServer::start();
    let victim = Mutex::new(None);
    let calls = Calls::default();
    thread::scope(|scope| {
        let survivor = scope.spawn(|| {
            batch(&host(&server), LEN).run(|&item, _| {
                if item == 0 {
                    eventually("the survivor has taken its next items", || {
                        !server
                            .query::<Vec<String>>("KEYS *:batch:*:queue")
                            .is_empty()
                    });
                    let url = server.server.url();
                    let mut process = Child::builder(stop_at_item_50).arg(url).spawn();
                    process.wait_for("stopped", TIMEOUT);
                    if fate == "killed" {
                        process.kill();
                    } else {
                        process.pause();
                    }
                    *victim.lock() = Some(process);
                }
                calls.succeed(item)
            })
        });
        eventually_within(secs(90), "only the victim's running item is left", || {
            calls.in_order().iter().filter(|&&item| item > 50).count() == LEN - 51
        });
        assert!(!survivor.is_finished() && !calls.in_order().contains(&50));
        // Skips the rest of the lease.
        assert!(server.query::<bool>("PEXPIRE {item:50}:lh:job 0"));
        survivor.join().unwrap()
    })?;
    calls.assert_once_each((0..3).chain(50..LEN));

    if fate == "frozen" {
        let mut process = victim.into_inner().unwrap();
        process.resume();
        process.send_line("continue");
        process.assert_success(TIMEOUT);
    }
    Ok(())
}
