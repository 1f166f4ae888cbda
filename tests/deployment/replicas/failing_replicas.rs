//! A replica that fails costs one short pause, and no error. A client keeps waiting for one that is
//! slow or has recovered.

use std::assert_matches;

use parking_lot::Mutex;
use redis::pipe;
use rstest::rstest;
use test_support::prelude::*;

use super::fixtures::proxied_primary::{ProxiedPrimary, is_callers_wait, is_probe};
use super::fixtures::shard::Discovery::{self, OneAddress, Sentinel};
use super::fixtures::shard::{Shard, awaits_replica, is_wait};
use crate::deployment::helpers::*;

const MAX_PAUSE: Duration = secs(4);

#[derive(Clone, Copy, Debug)]
enum Fault {
    Kill,
    Freeze,
    SlowDown,
    Resynchronize,
}

struct Deployment {
    servers: StockSentinels,
    link: Forwarder,
}

impl Deployment {
    fn start() -> Self {
        let primary = Server::start().unwrap();
        let link = Forwarder::with_lag(&primary, Duration::from_micros(1));
        let servers = StockSentinels::replicating(primary, &[link.port()]);
        Self { servers, link }
    }

    fn apply(&self, fault: Fault) {
        let replica = &self.servers.servers[1];
        match fault {
            Fault::Kill => replica.kill().unwrap(),
            Fault::Freeze => replica.pause().unwrap(),
            Fault::SlowDown => self.link.set_lag(secs(3)),
            Fault::Resynchronize => {
                // The replica forgets its place in the stream, so it needs a new snapshot.
                let mut commands = redis::pipe();
                commands.cmd("REPLICAOF").arg(&["NO", "ONE"]);
                commands
                    .cmd("REPLICAOF")
                    .arg("127.0.0.1")
                    .arg(self.link.port());
                commands.exec(&mut replica.connection()).unwrap();
            }
        }
    }
}

/// Locks and unlocks for `duration`, with both clients in turns, so that a change in the machine's
/// speed affects them alike. Returns the rate of `client` relative to that of `control`, and its
/// calls that took over half a second.
fn measure(client: &Client, control: &Client, duration: Duration) -> (f64, Vec<Duration>) {
    let time_call = |client: &Client| {
        let (elapsed, result) = timed(|| client.mutex("job").lock()?.unlock());
        result.unwrap();
        elapsed
    };
    let start = Instant::now();
    let mut calls = Vec::new();
    let mut control_time = Duration::ZERO;
    while start.elapsed() < duration {
        calls.push(time_call(client));
        control_time += time_call(control);
    }
    let rate = control_time.div_duration_f64(calls.iter().sum());
    calls.retain(|&elapsed| elapsed > ms(500));
    (rate, calls)
}

#[rstest]
#[ignore = "needs a quiet machine"]
fn serial_alone_client_pauses_once_and_regains_its_rate(
    #[values(Fault::Kill, Fault::Freeze, Fault::SlowDown, Fault::Resynchronize)] fault: Fault,
) {
    let deployment = Deployment::start();
    let client = deployment.servers.builder().build().unwrap();
    let healthy = Deployment::start();
    let control = healthy.servers.builder().build().unwrap();
    let (before, _) = measure(&client, &control, secs(4));
    deployment.apply(fault);
    // For a minute, each write takes a survey along. That shows only beside a replica that is
    // awaited again, because the other cases save its round trip.
    let watchful = match fault {
        Fault::Resynchronize => secs(60),
        _ => Duration::ZERO,
    };
    let (_, pauses) = measure(&client, &control, secs(8) + watchful);
    let (after, later_pauses) = measure(&client, &control, secs(4));
    println!(
        "{fault:?}: pauses {pauses:?}, then {:.2} of the rate",
        after / before
    );
    assert_matches!(pauses[..], [pause] if pause <= MAX_PAUSE);
    assert!(later_pauses.is_empty() && after >= 0.9 * before);
}

#[test]
#[ignore = "long level"]
fn client_that_is_only_refused_stops_waiting_too() -> TestResult {
    let servers = ProxiedPrimary::start();
    let client = servers.client();
    set_foreign_lock(&mut servers.primary().connection(), "job", secs(3600));
    // The server may know that a refusal has written nothing, and then does not wait anyway.
    servers.proxy.always(is_callers_wait, reply_with(":0"));
    servers.replica().kill()?;
    eventually("a refusal comes without a WAIT", || {
        let before = servers.waits();
        assert_fails(probe(&client, "job"), ErrorKind::WouldBlock);
        servers.waits() == before
    });
    Ok(())
}

/// A second replica stays away, because the probe for it shows that the first has been noticed.
#[test]
#[ignore = "long level"]
fn replica_is_expected_again_once_it_has_caught_up() -> TestResult {
    let servers = ProxiedPrimary::start();
    let spare = servers.fixture.add_spare_replica();
    let client = servers.client();
    spare.pause()?;
    servers.replica().pause()?;
    probe(&client, "job")?;
    servers.proxy.reset_counts();
    probe(&client, "job")?;
    let waits = |request: &Request| request.name() == "WAIT" && !is_probe(request);
    assert_eq!(servers.proxy.count(waits), 0);

    servers.replica().resume()?;
    let wants_two = |request: &Request| is_probe(request) && request.args[1] == b"2";
    eventually("the idle client notices", || {
        servers.proxy.count(wants_two) > 0
    });
    let _guard = client.mutex("job").lock()?;
    assert_eq!(servers.waits(), 1);
    Ok(())
}

/// Such a probe takes a second, and the calls that were on their way at the return would wait for it.
#[rstest]
#[ignore = "long level"]
fn return_of_a_replica_starts_no_probe_for_a_second_one(
    #[values(Sentinel, OneAddress)] discovery: Discovery,
) -> TestResult {
    let shard = Shard::start(discovery);
    let guard = shard.client().mutex("job").lock()?;
    shard.successor().server.pause()?;
    guard.transaction::<()>(pipe().incr("count", 1))?;
    shard.successor().server.resume()?;
    eventually("the replica is awaited again", || {
        awaits_replica(&shard, 0, &guard)
    });
    let is_for_two = |request: &Request| is_wait(request) && request.args[1] == b"2";
    assert_eq!(shard.primary.proxy.count(is_for_two), 0);
    Ok(())
}

static WARNINGS: Mutex<Vec<String>> = Mutex::new(Vec::new());

struct Logger;

impl log::Log for Logger {
    fn enabled(&self, _: &log::Metadata<'_>) -> bool {
        true
    }

    fn log(&self, record: &log::Record<'_>) {
        WARNINGS.lock().push(record.args().to_string());
    }

    fn flush(&self) {}
}

/// If it were left behind, it could answer for the fast one when that is promoted.
#[rstest]
#[ignore = "long level"]
#[case::within_the_first_wait(ms(80))]
#[ignore = "long level"]
#[case::within_the_probe(ms(300))]
fn slow_replica_is_always_awaited_and_causes_one_warning(#[case] lag: Duration) {
    isolated(|| -> TestResult {
        log::set_logger(&Logger).unwrap();
        log::set_max_level(log::LevelFilter::Warn);
        let shard = Shard::with_replicas(Sentinel, 2);
        let client = shard.client();
        let guard = client.mutex("job").lock()?;
        shard.links[0].set_lag(lag);
        for count in 1..=24 {
            guard.transaction::<()>(pipe().set("count", count))?;
            assert_eq!(shard.successor().query::<u32>("GET count"), count);
        }
        assert!(client.flush(TIMEOUT));
        let warnings = WARNINGS.lock();
        let advice = warnings.iter().filter(|it| it.contains("min_replicas(0)"));
        assert_eq!(advice.count(), 1, "{warnings:?}");
        Ok(())
    });
}
