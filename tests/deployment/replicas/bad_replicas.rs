//! A replica that fails costs one short pause, and no error.

use std::assert_matches;

use rstest::rstest;
use test_support::prelude::*;

use super::traffic::Traffic;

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

fn assert_unharmed(traffic: &Traffic, primary: &Server) {
    traffic.assert_nothing_lost(primary);
    let errors = traffic.errors.lock();
    assert!(errors.is_empty(), "{errors:?}");
}

#[test]
#[ignore = "long level"]
fn primary_without_replicas_is_never_asked_to_wait() {
    let servers = StockSentinels::start(0);
    let waits = || command_calls(&mut servers.primary().connection(), "wait");
    let before = waits();
    let traffic = Traffic::during(servers.builder(), true, |_| {});
    assert_unharmed(&traffic, servers.primary());
    assert_eq!(waits(), before);
}

/// Locks and unlocks for `duration`. Returns the rate, and the calls that took over half a second.
fn measure(client: &Client, duration: Duration) -> (f64, Vec<Duration>) {
    let mutex = client.mutex("job");
    let start = Instant::now();
    let mut calls = 0;
    let mut pauses = Vec::new();
    while start.elapsed() < duration {
        let (elapsed, result) = timed(|| mutex.lock()?.unlock());
        result.unwrap();
        calls += 1;
        pauses.extend((elapsed > ms(500)).then_some(elapsed));
    }
    (f64::from(calls) / start.elapsed().as_secs_f64(), pauses)
}

#[rstest]
#[ignore = "needs a quiet machine"]
fn serial_client_pauses_once_and_regains_its_rate(
    #[values(Fault::Kill, Fault::Freeze, Fault::SlowDown, Fault::Resynchronize)] fault: Fault,
) {
    let deployment = Deployment::start();
    let client = deployment.servers.builder().build().unwrap();
    let (before, _) = measure(&client, secs(4));
    deployment.apply(fault);
    let (_, pauses) = measure(&client, secs(8));
    let (after, later_pauses) = measure(&client, secs(4));
    println!(
        "{fault:?}: pauses {pauses:?}, then {:.2} of the rate",
        after / before
    );
    assert_matches!(pauses[..], [pause] if pause <= MAX_PAUSE);
    assert!(later_pauses.is_empty() && after >= 0.9 * before);
}

#[test]
#[ignore = "takes a minute"]
fn serial_flapping_replica_causes_two_pauses_a_minute() {
    let servers = StockSentinels::start(1);
    let client = servers.builder().build().unwrap();
    let replica = &servers.servers[1];
    let mut pauses = Vec::new();
    for _ in 0..7 {
        pauses.extend(measure(&client, secs(3)).1);
        replica.pause().unwrap();
        pauses.extend(measure(&client, secs(5)).1);
        replica.resume().unwrap();
    }
    println!("pauses {pauses:?}");
    assert_eq!(pauses.len(), 2);
    assert!(pauses.iter().all(|&pause| pause <= MAX_PAUSE));
}
