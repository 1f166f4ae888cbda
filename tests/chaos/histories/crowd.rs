//! Six processes use one lock. Some of them are killed or stopped, or have a bad connection.

use std::path::PathBuf;
use std::sync::atomic::{AtomicUsize, Ordering};
use std::thread::sleep;
use std::time::{Duration, Instant};

use leasehold::Client;

use super::session::TTL;
use crate::history::record::read;
use crate::history::{Call, Model, Op, Outcome, judge as judge_all};
use tempfile::TempDir;
use test_support::prelude::*;

const PROCESSES: u32 = 6;
/// The processes that are killed or stopped. Some of the others connect through the proxy.
const KILLED_HOLDING: usize = 0;
const STOPPED_HOLDING: usize = 1;
const KILLED: usize = 2;
const STOPPED: usize = 3;

pub(super) struct Crowd {
    children: Vec<Child>,
    faults: Vec<RuleHandle>,
    folder: TempDir,
    /// One server, or the nodes of a quorum.
    nodes: Vec<ProxiedServer>,
}

impl Crowd {
    pub(super) fn new(kind: &'static str) -> Crowd {
        Crowd::over(vec![ProxiedServer::start()], kind)
    }

    /// Uses a quorum of three servers. One server will lose its data.
    pub(super) fn at_quorum(kind: &'static str) -> Crowd {
        let nodes: Vec<_> = (0..3).map(|_| ProxiedServer::start()).collect();
        let quorum = Client::builder().redlock(nodes.iter().map(|node| node.server.url()));
        let quorum = quorum.build().expect("a client");
        quorum.bootstrap().expect("all nodes answer");
        Crowd::over(nodes, kind)
    }

    fn over(nodes: Vec<ProxiedServer>, kind: &'static str) -> Crowd {
        let folder = TempDir::new().unwrap();
        let faults = nodes.iter().flat_map(|node| bad_wire(&node.proxy));
        let faults = faults.collect();
        let start = |n: u32| {
            let url = |node: &ProxiedServer| match n % 2 {
                0 => node.server.url(),
                _ => node.proxy.url(),
            };
            let urls = nodes.iter().map(url).collect::<Vec<_>>().join(",");
            let place = match nodes.len() {
                1 => urls,
                _ => format!("redlock {urls}"),
            };
            let child = Child::builder(crate::histories::session::play)
                .arg(place)
                .arg(kind);
            child.arg(record(&folder, n).display()).arg(n).spawn()
        };
        let children: Vec<Child> = (0..PROCESSES).map(start).collect();
        for child in &children {
            child.wait_for("ready", TIMEOUT);
        }
        Crowd {
            children,
            faults,
            folder,
            nodes,
        }
    }

    /// Runs the processes with all faults, and returns all their operations.
    pub(super) fn run(mut self) -> Vec<Op> {
        self.go_on();
        self.holding(KILLED_HOLDING);
        self.children[KILLED_HOLDING].kill();
        self.go_on();

        self.holding(STOPPED_HOLDING);
        self.children[STOPPED_HOLDING].pause();
        self.children[STOPPED].pause();
        self.cut_subscriptions();
        // When the two processes continue, their leases have expired, and others use the lock.
        sleep(TTL + TTL / 4);
        self.go_on();
        self.children[STOPPED].resume();
        self.children[STOPPED_HOLDING].resume();
        self.children[STOPPED_HOLDING].send_line("on");
        self.go_on();

        self.children[KILLED].kill();
        self.cut_subscriptions();
        if let [_, _, forgetful] = &self.nodes[..] {
            // This server does not vote any more, so both others must.
            forgetful.server.restart().expect("the server starts");
        }
        self.go_on();
        self.end()
    }

    /// Waits until the child holds the lock and has renewed it.
    fn holding(&mut self, child: usize) {
        self.children[child].send_line("hold");
        self.children[child].wait_for("holding", TIMEOUT);
    }

    /// Waits until the processes have recorded many more operations.
    fn go_on(&self) {
        // With a quorum, every turn takes longer, and a dead waiter may delay the others by three seconds.
        let more = if self.nodes.len() == 1 { 15_000 } else { 4_000 };
        let start = Instant::now();
        let enough = self.written() + more;
        while self.written() < enough {
            assert!(start.elapsed() < secs(30), "the processes make no progress");
            sleep(Duration::from_millis(50));
        }
    }

    fn written(&self) -> u64 {
        let size = |n| record(&self.folder, n).metadata().map_or(0, |m| m.len());
        (0..PROCESSES).map(size).sum()
    }

    fn cut_subscriptions(&self) {
        let mut kill = redis::cmd("CLIENT");
        kill.arg("KILL").arg("TYPE").arg("pubsub");
        kill.exec(&mut self.nodes[0].connection())
            .expect("CLIENT KILL");
    }

    fn end(mut self) -> Vec<Op> {
        let alive = [STOPPED_HOLDING, STOPPED, 4, 5];
        for i in alive {
            self.children[i].send_line("end");
        }
        for i in alive {
            let child = &mut self.children[i];
            let status = child.wait(TIMEOUT);
            let well = status.is_some_and(|status| status.success());
            assert!(well, "process {i}: {status:?}\n{}", child.stderr());
        }
        let hits: usize = self.faults.iter().map(RuleHandle::hits).sum();
        assert!(hits > 3, "{hits} faults on the wire");
        let ops_of = |n: u32| match record(&self.folder, n) {
            path if path.exists() => read(&path, n),
            _ => Vec::new(),
        };
        let mut ops: Vec<Op> = (0..PROCESSES).flat_map(ops_of).collect();
        ops.sort_by_key(|op| op.invoked);
        ops
    }
}

/// Some acquires, releases and conversions are lost, late or duplicated.
pub(crate) fn bad_wire(proxy: &Proxy) -> [RuleHandle; 5] {
    let late = Duration::from_millis(300);
    [
        (every(40), Action::DropReply),
        (every(50), Action::DuplicateRequest),
        (every(60), Action::DisconnectBeforeReply),
        (every(70), Action::DelayRequest(late)),
        (every(80), Action::DisconnectBeforeRequest),
    ]
    .map(|(which, fault)| proxy.rule(which, fault, Times::Always))
}

/// Matches every `n`th call that acquires, releases or converts.
fn every(n: usize) -> impl Fn(&Request) -> bool + Send + Sync + 'static {
    let calls = AtomicUsize::new(0);
    move |command| {
        let is_one = |script: &str| {
            ["acquire", "release", "downgrade"]
                .iter()
                .any(|s| script.ends_with(s))
        };
        command.script().is_some_and(is_one) && calls.fetch_add(1, Ordering::Relaxed) % n == n - 1
    }
}

fn record(folder: &TempDir, process: u32) -> PathBuf {
    folder.path().join(format!("process-{process}"))
}

/// Panics if the model does not allow the history. It must contain enough operations, and the victims must have held the lock.
#[track_caller]
pub(super) fn judge(ops: &[Op], model: Model) {
    let granted = ops.iter().filter(|op| op.is_granted()).count();
    assert!(granted > 50, "only {granted} acquisitions");
    let of = |process: usize, outcome: Outcome| {
        let is_it = |op: &&Op| op.owner.process as usize == process && op.outcome == outcome;
        ops.iter().filter(is_it).count()
    };
    assert!(
        of(STOPPED_HOLDING, Outcome::Over) > 0,
        "the stopped process did not lose its lock"
    );
    let given_back = |op: &&Op| {
        op.owner.process as usize == KILLED_HOLDING && matches!(op.call, Call::Give { .. })
    };
    let taken = |op: &&Op| op.owner.process as usize == KILLED_HOLDING && op.is_granted();
    let (taken, given_back) = (ops.iter().filter(taken), ops.iter().filter(given_back));
    assert!(
        taken.count() > given_back.count(),
        "the killed process did not hold the lock"
    );
    judge_all(ops, model);
}
