//! Eight processes increment a counter while holders are paused and locks are revoked.
//!
//! `LEASEHOLD_INCREMENTS` sets the number of successful increments in each test.

use std::env;

use leasehold::{Error, Mutex, MutexGuard};
use parking_lot::RwLock;
use redis::{FromRedisValue, Pipeline, pipe};
use test_support::prelude::*;

const LOCK: &str = "{b}lock";
const DATA: &str = "{b}data";
const LOST_REPLIES: &str = " with lost replies";
const WORKERS: i64 = 8;
const TTL: Duration = ms(300);
const INCREMENTS_PER_LOCK: usize = 10;
/// A worker stalls between its read and its write once in this many attempts.
const STALL_INTERVAL: i64 = 500;
/// Random revocations are paced by increments, so that they cannot starve a slow machine.
const REVOCATION_INTERVAL: i64 = 15;

struct Incrementer {
    mutex: Mutex,
    /// The connection with which the control bypasses the fence.
    unfenced: Option<Connection>,
    ok: i64,
    rejected: i64,
    indeterminate: i64,
}

impl Incrementer {
    fn new(mode: &str, url: &str) -> Self {
        let builder = match mode.trim_end_matches(LOST_REPLIES) {
            "sentinel" => Client::builder().sentinel(SERVICE_NAME, [url]),
            "cluster" => Client::builder().cluster([url]),
            _ => Client::builder().url(url),
        };
        let unfenced = (mode == "unfenced").then(|| connect(url));
        if let Some(connection) = &unfenced {
            // Signals interrupt reads that have a timeout.
            connection.set_read_timeout(None).unwrap();
        }
        Self {
            mutex: client_with_long_timeouts(builder).mutex(LOCK).with_ttl(TTL),
            unfenced,
            ok: 0,
            rejected: 0,
            indeterminate: 0,
        }
    }

    fn query<T: FromRedisValue>(
        &mut self,
        guard: &MutexGuard,
        pipeline: &Pipeline,
    ) -> Result<T, Error> {
        match &mut self.unfenced {
            Some(connection) => Ok(pipeline.query(connection).unwrap()),
            None => guard.transaction(pipeline),
        }
    }

    /// Makes `count` successful increments, calling `after_read` in the middle of each attempt.
    fn run(&mut self, count: i64, mut after_read: impl FnMut()) {
        let target = self.ok + count;
        while self.ok < target {
            let result = self.mutex.lock().and_then(|guard| {
                for _ in (self.ok..target).take(INCREMENTS_PER_LOCK) {
                    let (value,): (Option<i64>,) = self.query(&guard, pipe().get(DATA))?;
                    after_read();
                    let write = self.query::<()>(&guard, pipe().set(DATA, value.unwrap_or(0) + 1));
                    match &write {
                        Ok(()) => self.ok += 1,
                        Err(error) if error.is_indeterminate() => self.indeterminate += 1,
                        Err(_) => self.rejected += 1,
                    }
                    write?;
                }
                Ok(())
            });
            if let Err(error) = result {
                let is_fault = matches!(error.kind(), ErrorKind::Lost | ErrorKind::Indeterminate);
                assert!(is_fault || error.is_retryable(), "{error}");
            }
        }
    }
}

fn worker() {
    let args = child_args();
    let mut incrementer = Incrementer::new(&args[0], &args[1]);
    let mut attempts = 0;
    incrementer.run(args[2].parse().unwrap(), || {
        if attempts % STALL_INTERVAL == 0 {
            send_line("stalled");
            recv_line();
        }
        attempts += 1;
    });
    let Incrementer {
        ok,
        rejected,
        indeterminate,
        ..
    } = incrementer;
    send_line(format!("{ok} {rejected} {indeterminate}"));
}
entry_point!(worker);

#[derive(Debug, Default)]
struct Totals {
    counter: i64,
    ok: i64,
    rejected: i64,
    indeterminate: i64,
    paused: i64,
    revoked_mid_update: i64,
    revoked_at_random: i64,
}

fn run(mode: &str, url: &str, primary: &ProxiedServer) -> Totals {
    let _serial = serialize_cpu_heavy();
    let start = Instant::now();
    let count: i64 = env::var("LEASEHOLD_INCREMENTS").map_or(240, |count| count.parse().unwrap());
    let totals = parking_lot::Mutex::new(Totals::default());
    // Suspends random revocation, so that the lease of a paused holder expires by itself.
    let expiring = RwLock::new(());
    let supervise = |mut pauses_next: bool| {
        let quota = (count + WORKERS - 1) / WORKERS;
        let mut child = Child::builder(worker).arg(mode).arg(url).arg(quota).spawn();
        let mut rival = Incrementer::new(mode, url);
        let report = loop {
            let line = child.recv_line(secs(120));
            if line != "stalled" {
                break line;
            }
            if pauses_next {
                let _expiring = expiring.read();
                child.pause();
                thread::sleep(TTL);
                totals.lock().paused += 1;
            } else {
                let revoked = rival.mutex.force_unlock().unwrap();
                totals.lock().revoked_mid_update += i64::from(revoked);
            }
            pauses_next = !pauses_next;
            // Guarantees that the worker's value is stale, even if the other workers are done.
            rival.run(1, || ());
            child.resume();
            child.send_line("resume");
        };
        let counts: Vec<i64> = report.split(' ').map(|n| n.parse().unwrap()).collect();
        let mut totals = totals.lock();
        totals.ok += counts[0] + rival.ok;
        totals.rejected += counts[1] + rival.rejected;
        totals.indeterminate += counts[2] + rival.indeterminate;
    };
    thread::scope(|scope| {
        let supervisors: Vec<_> = (0..WORKERS)
            .map(|n| scope.spawn(move || supervise(n % 2 == 0)))
            .collect();
        let mutex = Incrementer::new(mode, url).mutex;
        let (mut connection, mut due) = (primary.connection(), 0);
        while !supervisors.iter().all(|thread| thread.is_finished()) {
            thread::sleep(ms(5));
            let progress: Option<i64> = query(&mut connection, &format!("GET {DATA}"));
            if let Some(progress) = progress
                && progress >= due
                && let Some(_none_paused) = expiring.try_write()
            {
                due = progress + REVOCATION_INTERVAL;
                let revoked = mutex.force_unlock().unwrap_or(false);
                totals.lock().revoked_at_random += i64::from(revoked);
            }
        }
    });
    let totals = Totals {
        counter: primary.query(&format!("GET {DATA}")),
        ..totals.into_inner()
    };
    println!("{mode}: {totals:?} in {:.1?}", start.elapsed());
    totals
}

/// Runs without lost replies, and then with them.
fn check(mode: &str, primary: &ProxiedServer, mut url_for_port: impl FnMut(u16) -> String) {
    let totals = run(mode, &url_for_port(primary.server.port()), primary);
    assert_eq!(totals.counter, totals.ok);
    assert!(totals.rejected >= totals.paused + totals.revoked_mid_update);

    primary.query::<()>(&format!("DEL {DATA}"));
    for (period, action) in [
        (23, Action::DisconnectBeforeReply),
        (101, Action::DisconnectBeforeRequest),
    ] {
        let seen = AtomicUsize::new(0);
        // The gap alternates between odd and even, so that both reads and writes are hit.
        let is_due = move |command: &Request| {
            named("EXEC")(command)
                && [0, period].contains(&(seen.fetch_add(1, Ordering::Relaxed) % (2 * period + 1)))
        };
        primary.proxy.rule(is_due, action, Times::Always);
    }
    let mode = &format!("{mode}{LOST_REPLIES}");
    let totals = run(mode, &url_for_port(primary.proxy.port()), primary);
    assert!((1..=totals.indeterminate).contains(&(totals.counter - totals.ok)));
}

fn url(port: u16) -> String {
    format!("redis://127.0.0.1:{port}/")
}

#[test]
#[ignore = "long level"]
fn standalone_loses_no_updates() {
    check("standalone", &ProxiedServer::start(), url);
}

#[test]
#[ignore = "long level"]
fn sentinel_loses_no_updates() {
    let mut running = None;
    check("sentinel", &ProxiedServer::start(), |port| {
        running.insert(start_sentinel(port, 1, 60_000)).url()
    });
}

#[test]
#[ignore = "long level"]
fn cluster_loses_no_updates() {
    let nodes = [(); 2].map(|()| ProxiedServer::with_args(["--cluster-enabled", "yes"]));
    let cluster = ClusterFixture::form(nodes.into(), 2);
    let primary = &cluster.nodes[0];
    let (direct, proxied) = (primary.server.port(), primary.proxy.port());
    // Clients stay on the port that they start with. Redis 6 would not list the proxy's port.
    primary.query::<()>(&format!("CONFIG SET cluster-announce-port {direct}"));
    let slots = format!("*1\r\n*3\r\n:0\r\n:8191\r\n*2\r\n$9\r\n127.0.0.1\r\n:{proxied}\r\n");
    let reply = Action::ReplaceReply(slots.into_bytes());
    primary
        .proxy
        .rule(|c| c.name() == "CLUSTER", reply, Times::Always);
    check("cluster", primary, url);
}

#[test]
#[ignore = "long level"]
fn unfenced_control_loses_updates() {
    let primary = ProxiedServer::start();
    let totals = run("unfenced", &primary.server.url(), &primary);
    assert!(totals.counter < totals.ok);
}
