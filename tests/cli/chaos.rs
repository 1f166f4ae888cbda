//! Three hosts run 200 occurrences with clock skew, overruns, failures, crashes and late reruns.
//!
//! Every call is a separate process that uses the library, because the CLI's clock cannot be
//! skewed. The assertions depend on the order of a shared log rather than on timing.

use std::fs::{self, File};
use std::io::Write;
use std::os::unix::process::ExitStatusExt;
use std::path::Path;
use std::time::{SystemTime, UNIX_EPOCH};

use rustix::process::{Signal, getpid, kill_process};
use serde::{Deserialize, Serialize};
use test_support::prelude::*;
use test_support::tempfile::TempDir;

use Event::*;

const OCCURRENCES: u32 = 200;
const PERIOD: Duration = ms(130);

#[derive(Clone, Copy, Debug, PartialEq, Serialize, Deserialize)]
enum Event {
    Started,
    Succeeded,
    Overran,
    Failed,
    Killed,
    Skipped,
    Missed,
}

/// Returns when each caller of occurrence `n` starts, in periods after it is due.
fn delays(n: u32) -> Vec<f64> {
    // The hosts' clocks drift, and are at times more than a period apart.
    let drift = f64::from(n % 50) / 50.0;
    let mut delays = vec![-drift, 0.0, drift * 0.7];
    // Manual reruns, before and after the next occurrence.
    match n % 6 {
        0 => delays.push(0.9),
        3 => delays.push(2.5),
        _ => {}
    }
    delays
}

fn read(log: &Path) -> Vec<(u32, Event)> {
    let text = fs::read_to_string(log).unwrap();
    let complete = &text[..text.rfind('\n').unwrap_or(0)];
    let parse = |line| serde_json::from_str(line).unwrap();
    complete.lines().map(parse).collect()
}

fn count(events: &[(u32, Event)], kind: Event) -> usize {
    events.iter().filter(|(_, event)| *event == kind).count()
}

/// Returns how many callers of the occurrences before `end` have no outcome yet.
fn pending(log: &Path, end: u32) -> usize {
    let callers = (0..end.min(OCCURRENCES)).flat_map(delays).count();
    let is_outcome = |&(n, event): &(u32, Event)| n < end && event != Started;
    callers - read(log).into_iter().filter(is_outcome).count()
}

fn caller() {
    let args = child_args();
    let (url, log, n, time): (&str, &Path, u32, _) = serde_json::from_str(&args[0]).unwrap();
    let record = |event: Event| {
        let line = serde_json::to_string(&(n, event)).unwrap() + "\n";
        let mut file = File::options().append(true).open(log).unwrap();
        file.write_all(line.as_bytes()).unwrap();
    };
    let client = client_with_long_timeouts(Client::builder().url(url));
    let job = client.job("job");
    match job
        .for_occurrence(time, time + PERIOD)
        .begin(Wait::default())
    {
        Ok(Some(run)) => {
            record(Started);
            thread::sleep(PERIOD / 5);
            match count(&read(log), Started) % 16 {
                2 | 8 | 9 => {
                    record(Failed);
                    run.fail(1).unwrap();
                }
                3 => {
                    // This would never end if waiters piled up behind the overrun.
                    eventually("the other callers give up", || pending(log, n + 3) == 1);
                    record(Overran);
                    run.complete().unwrap();
                }
                5 => {
                    record(Killed);
                    kill_process(getpid(), Signal::KILL).unwrap();
                }
                _ => {
                    record(Succeeded);
                    run.complete().unwrap();
                }
            }
        }
        Ok(None) => record(Skipped),
        Err(error) => {
            record(Missed);
            assert_eq!(error.kind(), ErrorKind::Missed, "{error}");
        }
    }
    client.flush(TIMEOUT);
}
entry_point!(caller);

fn spawn_caller(url: &str, log: &Path, n: u32, time: SystemTime) {
    let args = serde_json::to_string(&(url, log, n, time)).unwrap();
    let mut child = Child::builder(caller).arg(args).spawn();
    // Blocks until the caller closes its output, which is cheaper than polling for its exit.
    assert_eq!(child.try_recv_line(secs(120)), None);
    let status = child.wait(TIMEOUT).expect("the caller exits");
    if status.signal() == Some(Signal::KILL.as_raw()) {
        // Shorten only a dead holder's lease, so that a slow machine cannot expire a live one.
        assert!(query::<bool>(&mut connect(url), "PEXPIRE {job}:lh:job 20"));
    } else {
        child.assert_success(TIMEOUT);
    }
}

#[test]
#[ignore = "long level"]
fn three_hosts_run_200_occurrences() {
    let server = Server::start().unwrap();
    let directory = TempDir::new().unwrap();
    let (url, log) = (&server.url(), &directory.path().join("log"));
    File::create(log).unwrap();

    let first = UNIX_EPOCH + secs(UNIX_EPOCH.elapsed().unwrap().as_secs() + 1);
    let mut starts = Vec::new();
    for n in 0..OCCURRENCES {
        for delay in delays(n) {
            starts.push((first + PERIOD.mul_f64(f64::from(n) + delay), n));
        }
    }
    starts.sort();
    thread::scope(|scope| {
        for (start, n) in starts {
            thread::sleep(start.duration_since(SystemTime::now()).unwrap_or_default());
            scope.spawn(move || spawn_caller(url, log, n, first + PERIOD * n));
        }
    });

    let events = read(log);
    let (mut running, mut completed) = (None, None);
    for &(n, event) in &events {
        match event {
            Started => {
                assert_eq!(running.replace(n), None, "{n} overlaps another run");
                assert!(completed < Some(n), "{n} ran after {completed:?} completed");
            }
            Succeeded | Overran => completed = running.take(),
            Failed | Killed => running = None,
            Skipped => assert!(completed >= Some(n), "{n} was skipped but not completed"),
            Missed => {}
        }
    }
    assert_eq!(pending(log, OCCURRENCES), 0);
    for kind in [Succeeded, Overran, Failed, Killed, Skipped, Missed] {
        println!("{kind:?}: {}", count(&events, kind));
        assert!(count(&events, kind) > 0, "no caller ended as {kind:?}");
    }
    let job = server.client().job("job");
    assert_eq!(job.inspect().unwrap().waiter_count, 0);
    let stored: u64 = server.query("HGET {job}:lh:job:completion occurrence");
    let last = Some(SystemTime::UNIX_EPOCH + ms(stored));
    assert_eq!(last, completed.map(|n| first + PERIOD * n));
    let attempts = count(&events, Started);
    assert_eq!(job.history().unwrap().len(), attempts.min(20));
}
