//! What operators do to servers, and what goes wrong with replicas.

use std::io::Write;
use std::net::TcpStream;

use test_support::prelude::*;

use super::runbook;
use super::servers::{Machine, Servers, Topology};
use super::traffic::{MAX_PAUSE, Traffic};

/// Outlasts the pause that a bad replica causes.
const FAULT_DURATION: Duration = secs(5);
/// Longer than the `WAIT` behind a write, but short enough for a replica that is awaited.
const LAG: Duration = ms(400);
/// How long a slow query keeps a replica busy.
const STALL: Duration = ms(1500);

#[derive(Clone, Copy, Debug, PartialEq)]
pub(super) enum Event {
    PlannedFailover,
    /// Each server restarts in this many milliseconds.
    RollingUpgrade(u64),
    /// The address moves this many seconds after the promotion, and the old primary stays writable.
    SwitchAfter(u64),
    ReplicaIsBusy,
    ReplicaDies,
    ReplicaFreezes,
    ReplicaLags,
    ReplicaResynchronizes,
    ReplicaIsListedTwice,
}

impl Event {
    pub(super) fn fails_over(self) -> bool {
        matches!(
            self,
            Event::PlannedFailover | Event::RollingUpgrade(_) | Event::SwitchAfter(_)
        )
    }

    pub(super) fn apply(self, servers: &Servers, traffic: &Traffic) {
        let replica = servers.replicas()[0];
        let endure = || {
            thread::sleep(FAULT_DURATION);
            traffic.wait_for_progress();
        };
        match self {
            Event::PlannedFailover => runbook::fail_over(servers),
            Event::RollingUpgrade(downtime) => runbook::upgrade(servers, ms(downtime)),
            Event::SwitchAfter(seconds) => switch_after(secs(seconds), servers, traffic),
            Event::ReplicaIsBusy => {
                for _ in 0..2 {
                    replica.server.pause().unwrap();
                    thread::sleep(STALL);
                    replica.server.resume().unwrap();
                    roughly_within(2 * MAX_PAUSE, || traffic.wait_for_progress());
                }
            }
            Event::ReplicaDies => {
                replica.server.kill().unwrap();
                endure();
            }
            Event::ReplicaFreezes => {
                replica.server.pause().unwrap();
                endure();
                replica.server.resume().unwrap();
            }
            Event::ReplicaLags => thread::scope(|scope| {
                let fault = scope.spawn(endure);
                while !fault.is_finished() {
                    replica.server.pause().unwrap();
                    thread::sleep(LAG);
                    replica.server.resume().unwrap();
                    thread::sleep(LAG / 20);
                }
            }),
            Event::ReplicaResynchronizes => {
                replica.restart_empty();
                servers.wait_for_sync();
            }
            Event::ReplicaIsListedTwice => while_listed_twice(servers, replica, endure),
        }
    }
}

fn switch_after(delay: Duration, servers: &Servers, traffic: &Traffic) {
    // What is written between the end of a hold and a later switch is lost, which is a documented
    // limit. The users therefore only keep their locks until then.
    let idle = (delay > secs(2)).then(|| traffic.gate.write());
    servers.promote_and_switch_after(delay);
    if idle.is_some() {
        thread::sleep(secs(2));
    }
    drop(idle);
    traffic.wait_for_progress();
    servers.demote();
    servers.find_new_primary();
}

fn while_listed_twice(servers: &Servers, replica: &Machine, endure: impl FnOnce()) {
    let count = servers.replicas().len();
    let Machine { server, .. } = replica;
    match servers.topology {
        // The sentinels learn a second address, and never forget the first.
        Topology::Sentinel => {
            let alias = Forwarder::to(server);
            let port = alias.port();
            server.query::<()>(&format!("CONFIG SET replica-announce-port {port}"));
            server.query::<()>("CLIENT KILL TYPE master");
            servers.wait_until_announced(count + 1);
            endure();
        }
        // The node returns with a new ID, and the old one remains as a ghost.
        Topology::Cluster => {
            server.query::<()>("CLUSTER RESET HARD");
            replica.join(servers.primary());
            servers.wait_for_sync();
            endure();
        }
        // The primary has yet to notice that the replica's previous connection is dead.
        Topology::OneAddress(_) => {
            let primary = servers.primary();
            let mut commands = redis::pipe();
            commands.cmd("REPLCONF");
            commands.arg(("listening-port", server.port()));
            let mut stale = TcpStream::connect(("127.0.0.1", primary.server.port())).unwrap();
            stale.write_all(&commands.get_packed_pipeline()).unwrap();
            // The primary refuses to sync while a reply is pending.
            stale.peek(&mut [0]).unwrap();
            let position = ["master_replid", "master_repl_offset"].map(|it| primary.info(it));
            let sync = redis::cmd("PSYNC").arg(&position).get_packed_command();
            stale.write_all(&sync).unwrap();
            eventually("the primary lists the replica twice", || {
                primary.info("connected_slaves") == Some((count + 1).to_string())
            });
            endure();
        }
    }
}
