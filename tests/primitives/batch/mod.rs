//! Each client in these tests stands for a host. The scheduler's unit tests cover the timing.

mod counter;
mod early_end;
mod fleet;
mod outage;
mod reads;
mod rerun;
mod retries;
mod thread_locals;
mod validation;

use std::panic::{AssertUnwindSafe, catch_unwind, resume_unwind};

use leasehold::{Batch, Error, Job, JobRun, Result};
use parking_lot::Mutex;

use crate::helpers::*;

fn job(client: &Client, item: usize) -> Job {
    client.job(format!("item:{item}"))
}

/// Returns a batch of the items `0..len`, with two quick retries.
fn batch<'a>(client: &Client, len: usize) -> Batch<'a, usize> {
    Batch::new(0..len, |&item| job(client, item)).with_retry_delays([ms(10); 2])
}

/// Returns a client whose requests do not time out on a busy machine.
fn host(server: &impl Topology) -> Client {
    client_with_long_timeouts(server.builder())
}

fn cancellable_host(server: &ProxiedServer) -> (Client, CancellationToken) {
    let token = CancellationToken::new();
    let client = client_with_long_timeouts(server.builder().cancelled_by(&token));
    (client, token)
}

/// Begins a run of `item` on another host.
fn begin_elsewhere(server: &ProxiedServer, item: usize) -> JobRun {
    let job = job(&server.direct_client(), item);
    job.begin(TIMEOUT).unwrap().unwrap()
}

fn is_completed(server: &ProxiedServer, item: usize) -> bool {
    server.exists(&format!("{{item:{item}}}:lh:job:completion"))
}

fn is_read(request: &Request) -> bool {
    request.runs("get_history")
}

/// Whether the request is one of the plain commands with which a host follows the others.
fn is_poll(request: &Request) -> bool {
    ["HMGET", "PTTL"].contains(&request.name())
}

fn is_take(request: &Request) -> bool {
    request.runs("batch/take")
}

fn succeed<T>(_: &T, _: &JobRun) -> Result<()> {
    Ok(())
}

/// Returns the text of each of the failed jobs.
fn failures(error: &Error) -> Vec<String> {
    error.failed_jobs().iter().map(Error::to_string).collect()
}

/// The items that the work was called with, in order.
#[derive(Default)]
struct Calls(Mutex<Vec<usize>>);

impl Calls {
    /// Returns how often the work has now been called with `item`.
    fn record(&self, item: usize) -> usize {
        let mut calls = self.0.lock();
        calls.push(item);
        calls.iter().filter(|&&other| other == item).count()
    }

    fn succeed(&self, item: usize) -> Result<(), &'static str> {
        self.record(item);
        Ok(())
    }

    fn in_order(&self) -> Vec<usize> {
        self.0.lock().clone()
    }

    #[track_caller]
    fn assert_once_each(&self, items: impl IntoIterator<Item = usize>) {
        let mut calls = self.in_order();
        calls.sort();
        assert_eq!(calls, items.into_iter().collect::<Vec<_>>());
    }
}

/// Runs `batch` with work that succeeds, and returns the items that it has worked on.
fn items_run_by(batch: Batch<'_, usize>) -> Result<Vec<usize>> {
    let calls = Calls::default();
    batch.run(|&item, _| calls.succeed(item))?;
    Ok(calls.in_order())
}

fn share_among_three_hosts(servers: impl Topology) {
    // More than one pipeline.
    const LEN: usize = 150;
    let calls = Calls::default();
    for_each(0..3, |_| {
        let batch = batch(&host(&servers), LEN).with_threads(2);
        let result = batch.run(|&item, _| {
            calls.record(item);
            eventually("all threads are at work", || calls.in_order().len() >= 6);
            Result::<()>::Ok(())
        });
        result.unwrap();
        calls.assert_once_each(0..LEN);
    });
}

#[test]
#[ignore = "long level"]
fn hosts_and_threads_share_the_items_on_every_topology() {
    share_among_three_hosts(ProxiedServer::start());
    share_among_three_hosts(Sentinel::start());
    share_among_three_hosts(Cluster::start());
}

#[test]
fn busy_item_holds_up_no_other_and_is_taken_over_after_a_failure() -> TestResult {
    let server = ProxiedServer::start();
    let client = host(&server);
    let busy_from_the_start = Mutex::new(vec![begin_elsewhere(&server, 0).into_sendable()]);
    let busy_later = Mutex::new(Vec::new());
    let calls = Calls::default();
    batch(&client, 4).with_retry_delays([]).run(|&item, _| {
        match item {
            1 => busy_later
                .lock()
                .push(begin_elsewhere(&server, 2).into_sendable()),
            3 => busy_later.lock().clear(),
            2 => busy_from_the_start.lock().clear(),
            _ => {}
        }
        calls.succeed(item)
    })?;
    assert_eq!(calls.in_order(), [1, 3, 2, 0]);
    Ok(())
}

#[test]
fn busy_item_is_taken_over_although_its_expired_completion_still_has_a_key() -> TestResult {
    let server = ProxiedServer::start();
    let brief = job(&server.direct_client(), 0).with_retention(ms(50));
    brief.run(|run| run.check())?;
    eventually("the completion has expired", || {
        brief.inspect().unwrap().state != LockState::Completed
    });
    let run = begin_elsewhere(&server, 0);
    let polls = server.watch(named("HMGET"));
    let client = host(&server);
    let waiting_host = thread::spawn(move || items_run_by(batch(&client, 1)));
    assert!(polls.wait_hit(TIMEOUT));
    run.fail("down")?;
    assert!(is_completed(&server, 0));
    assert_eq!(join_thread(waiting_host)?, [0]);
    Ok(())
}

#[test]
fn progress_includes_other_hosts_and_runs_on_the_calling_thread() -> TestResult {
    let server = ProxiedServer::start();
    begin_elsewhere(&server, 0).complete()?;
    let mut runs = vec![begin_elsewhere(&server, 1), begin_elsewhere(&server, 2)];
    let caller = thread::current().id();
    let mut seen = Vec::new();
    let on_progress = |completed| {
        assert_eq!(thread::current().id(), caller);
        seen.push(completed);
        if completed >= 2
            && let Some(run) = runs.pop()
        {
            run.complete().unwrap();
        }
    };
    let batch = batch(&host(&server), 4).on_progress(on_progress);
    assert_eq!(items_run_by(batch)?, [3]);
    assert_eq!(seen, [1, 2, 3, 4]);
    Ok(())
}

#[test]
fn progress_follows_other_hosts_during_a_long_item() -> TestResult {
    let server = ProxiedServer::start();
    let other = host(&server);
    let progress = AtomicUsize::new(0);
    batch(&host(&server), 20)
        .on_progress(|completed| progress.store(completed as usize, Ordering::SeqCst))
        .run(|_, run| {
            Batch::new(2..20, |&item| job(&other, item)).run(succeed)?;
            eventually("it catches up", || progress.load(Ordering::SeqCst) >= 18);
            run.check()
        })?;
    Ok(())
}

#[test]
fn completions_that_redis_has_lost_are_an_error() -> TestResult {
    let server = ProxiedServer::start();
    let client = host(&server);
    let calls = Calls::default();
    let result = batch(&client, 4).run(|&item, _| {
        if item == 2 && calls.record(item) == 1 {
            server.query::<()>("FLUSHALL");
        }
        if item == 0 { Err("corrupt") } else { Ok(()) }
    });
    let error = assert_err(result, Exhausted);
    let names: Vec<_> = error.failed_jobs().iter().flat_map(Error::name).collect();
    assert_eq!(names, ["item:0", "item:1"]);
    let text = error.to_string();
    assert!(
        text.contains("loses data") && text.contains("retention"),
        "{text}"
    );
    assert_eq!(items_run_by(batch(&client, 4))?, [1, 0]);
    Ok(())
}

#[test]
#[ignore = "long level"]
fn final_check_reads_beyond_the_first_pipeline() {
    let server = ProxiedServer::start();
    let result = batch(&host(&server), 150).run(|&item, run| {
        if item == 149 {
            server.query::<()>("DEL {item:148}:lh:job:completion");
        }
        run.check()
    });
    let error = assert_err(result, Exhausted);
    let names: Vec<_> = error.failed_jobs().iter().flat_map(Error::name).collect();
    assert_eq!(names, ["item:148"]);
}

#[test]
fn final_check_does_not_count_an_item_that_another_host_is_still_running() {
    let server = ProxiedServer::start();
    let takeover = Mutex::new(None);
    let batch = batch(&host(&server), 2).with_retry_delays([]);
    let result = batch.run(|&item, _| {
        if item == 0 {
            return Err("not mounted");
        }
        *takeover.lock() = Some(begin_elsewhere(&server, 0).into_sendable());
        Ok(())
    });
    let error = assert_err(result, Exhausted);
    assert_eq!(failures(&error), ["job \"item:0\": not mounted"]);
}

#[test]
fn retention_that_is_shorter_than_the_batch_is_an_error() {
    let server = ProxiedServer::start();
    let client = host(&server);
    let brief = job(&client, 0).with_retention(ms(50));
    let result = Batch::new([brief.clone(), job(&client, 1)], Job::clone).run(|_, _| {
        eventually("there is no completion", || {
            brief.inspect().unwrap().state != LockState::Completed
        });
        Result::<()>::Ok(())
    });
    let text = error_text(result, Exhausted);
    assert!(
        text.contains("\"item:0\": its completion has vanished"),
        "{text}"
    );
}
