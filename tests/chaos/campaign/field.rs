//! The servers, the workers, and the faults that hit them.

use std::collections::BTreeMap;
use std::fs;
use std::path::PathBuf;
use std::thread::sleep;
use std::time::{Duration, Instant};

use leasehold::Client;
use leasehold::testing::Server;
use redis::Connection;

use super::clock;
use super::schedule::{AHEAD, Fault, Place};
use super::verdict::{Campaign, Window};
use crate::histories::crowd::bad_wire;
use crate::histories::session::TTL;
use crate::history::generate::Random;
use crate::history::record::{now, read};
use crate::ledger;
use tempfile::TempDir;
use test_support::prelude::*;

/// Even a busy machine answers sooner than this.
const DOWN_AFTER_MS: u64 = 2000;

pub(super) struct Field {
    place: Place,
    nodes: Vec<Node>,
    /// The index of the node that the faults hit.
    struck: usize,
    sentinels: Vec<Server>,
    address: Option<Address>,
    workers: Vec<Worker>,
    /// The kind of lock of each worker, by its number, including killed workers.
    played: Vec<&'static str>,
    /// Chooses the worker and the key that a fault hits.
    random: Random,
    inflicted: BTreeMap<String, usize>,
    windows: Vec<Window>,
    folder: TempDir,
}

struct Node {
    // Dropped first, so that its connections end before the server.
    proxy: Proxy,
    wire: [RuleHandle; 5],
    server: Server,
    /// The folder of the server's data.
    data: PathBuf,
}

/// An address that leads to the master, and a way to it that loses, delays and repeats requests.
struct Address {
    proxy: Proxy,
    wire: [RuleHandle; 5],
    forwarder: Forwarder,
}

struct Worker {
    child: Child,
    kind: &'static str,
    number: u32,
    is_ready: bool,
}

impl Worker {
    /// On a busy machine, a worker takes seconds to start.
    fn await_ready(&mut self) {
        if !self.is_ready {
            self.child.wait_for("ready", TIMEOUT);
            self.is_ready = true;
        }
    }
}

impl Node {
    fn new(folder: &TempDir, n: usize, more: &[String]) -> Node {
        let data = folder.path().join(format!("data-{n}"));
        fs::create_dir(&data).expect("a folder");
        // The server writes its data before it replies, so they survive if it is killed.
        let args = ["--appendonly", "yes", "--appendfsync", "no", "--dir"].map(str::to_owned);
        let dir = data.display().to_string();
        let args = args.into_iter().chain([dir]).chain(more.iter().cloned());
        let server = Server::start_with(args).expect("a server");
        let proxy = Proxy::start(format!("127.0.0.1:{}", server.port()));
        Node {
            wire: bad_wire(&proxy),
            proxy,
            server,
            data,
        }
    }

    fn connection(&self) -> Connection {
        connect(&self.server.url())
    }

    fn forget(&self) {
        self.server.kill().expect("the server can be killed");
        fs::remove_dir_all(&self.data).expect("its data can be deleted");
        fs::create_dir(&self.data).expect("a folder");
        self.server.restart().expect("the server starts again");
    }
}

impl Address {
    fn of(master: &Server) -> Address {
        let forwarder = Forwarder::to(master);
        let proxy = Proxy::start(forwarder.address());
        Address {
            wire: bad_wire(&proxy),
            proxy,
            forwarder,
        }
    }
}

impl Field {
    pub(super) fn new(place: Place) -> Field {
        let folder = TempDir::new().unwrap();
        ledger::make(&folder.path().join("ledger"));
        let mut nodes = vec![Node::new(&folder, 0, &[])];
        let port = nodes[0].server.port();
        match place {
            Place::Server => {}
            Place::Quorum => nodes.extend((1..3).map(|n| Node::new(&folder, n, &[]))),
            Place::Sentinels | Place::Address => {
                let follows = format!("--repl-diskless-sync-delay 0 --replicaof 127.0.0.1 {port}");
                let follows: Vec<_> = follows.split(' ').map(str::to_owned).collect();
                nodes.push(Node::new(&folder, 1, &follows));
            }
        }
        let mut sentinels = Vec::new();
        if place == Place::Sentinels {
            sentinels.extend((0..3).map(|_| start_sentinel(port, 2, DOWN_AFTER_MS)));
            wait_for_discovery(&sentinels);
        }
        let address = (place == Place::Address).then(|| Address::of(&nodes[0].server));
        let kinds: &[&str] = match place {
            Place::Sentinels => &["mixed", "mixed", "rw", "permits"],
            Place::Server | Place::Address => &["mixed", "mixed", "rw", "rw", "permits", "permits"],
            Place::Quorum => &["mutex", "mutex", "reentrant", "reentrant"],
        };
        if place == Place::Quorum {
            let quorum = Client::builder().redlock(nodes.iter().map(|n| n.server.url()));
            let quorum = quorum.build().expect("a client");
            quorum.bootstrap().expect("all nodes answer");
        }
        let mut field = Field {
            place,
            struck: if place == Place::Quorum { 2 } else { 0 },
            nodes,
            sentinels,
            address,
            workers: Vec::new(),
            played: Vec::new(),
            random: Random(7),
            inflicted: BTreeMap::new(),
            windows: Vec::new(),
            folder,
        };
        for &kind in kinds {
            let worker = field.start(kind);
            field.workers.push(worker);
        }
        field.workers.iter_mut().for_each(Worker::await_ready);
        field
    }

    fn start(&mut self, kind: &'static str) -> Worker {
        let number = u32::try_from(self.played.len()).expect("a few");
        self.played.push(kind);
        let url = |node: &Node| match number % 2 {
            0 => node.server.url(),
            _ => node.proxy.url(),
        };
        let urls = self.nodes.iter().map(url).collect::<Vec<_>>().join(",");
        let place = match self.place {
            Place::Server => urls,
            Place::Quorum => format!("redlock {urls}"),
            Place::Sentinels => {
                let of = |sentinel: &Server| format!("127.0.0.1:{}", sentinel.port());
                let all: Vec<_> = self.sentinels.iter().map(of).collect();
                format!("sentinel {}", all.join(","))
            }
            Place::Address => {
                let address = self.address.as_ref().expect("an address");
                match number % 2 {
                    0 => format!("redis://{}", address.forwarder.address()),
                    _ => address.proxy.url(),
                }
            }
        };
        let child = Child::builder(crate::histories::session::play)
            .arg(place)
            .arg(kind);
        let child = child.arg(self.record(number).display()).arg(number);
        let child = child.arg(self.folder.path().join("ledger").display());
        Worker {
            child: child.spawn(),
            kind,
            number,
            is_ready: false,
        }
    }

    fn record(&self, number: u32) -> PathBuf {
        self.folder.path().join(format!("process-{number}"))
    }

    /// Lets the workers work for this time.
    pub(super) fn go_on(&mut self, pause: Duration) {
        sleep(pause);
        for worker in &mut self.workers {
            let ended = worker.child.wait(Duration::ZERO);
            assert!(ended.is_none(), "a worker ended: {}", worker.child.stderr());
        }
    }

    pub(super) fn inflict(&mut self, fault: Fault) {
        let name = format!("{fault:?}");
        let name = name.split('(').next().unwrap_or(&name).to_owned();
        *self.inflicted.entry(name).or_default() += 1;
        if fault == Fault::Failover {
            wait_for_discovery(&self.sentinels);
        }
        let from = now();
        self.bring_about(fault);
        if fault.loses_locks() && self.place != Place::Quorum {
            // Holders learn of the loss at their next renewal, or at their deadline at the latest.
            let ttl = u64::try_from(TTL.as_nanos()).expect("a ttl");
            self.windows.push(Window {
                from,
                done: now(),
                to: now() + ttl,
                everything: matches!(fault, Fault::LoseData | Fault::FlushAll),
            });
        }
    }

    fn bring_about(&mut self, fault: Fault) {
        let of_workers = u64::try_from(self.workers.len()).expect("a few");
        let which = usize::try_from(self.random.below(of_workers)).expect("a worker");
        let node = &self.nodes[self.struck];
        let ms = Duration::from_millis;
        match fault {
            Fault::KillWorker => {
                self.workers[which].child.kill();
                let kind = self.workers[which].kind;
                let next = self.start(kind);
                self.workers[which] = next;
            }
            Fault::StopWorker(d) => {
                let child = &self.workers[which].child;
                child.pause();
                sleep(ms(d));
                child.resume();
            }
            Fault::StopHolder => {
                self.workers[which].await_ready();
                let child = &mut self.workers[which].child;
                child.send_line("hold");
                // The worker may need long to acquire a lock, or may lose it again. Then it is stopped anyway.
                while child
                    .try_recv_line(TTL)
                    .is_some_and(|line| line != "holding")
                {}
                child.pause();
                sleep(TTL + TTL / 4);
                child.resume();
                child.send_line("on");
            }
            Fault::StopServer(d) => {
                node.server.pause().expect("the server can be stopped");
                sleep(ms(d));
                node.server.resume().expect("the server goes on");
            }
            Fault::RestartServer => {
                node.server.kill().expect("the server can be killed");
                node.server.restart().expect("the server starts again");
            }
            Fault::LoseData => node.forget(),
            Fault::Failover => {
                let next = 1 - self.struck;
                node.server.kill().expect("the server can be killed");
                wait_for_promotion(&self.nodes[next].server);
                // Otherwise there would be two masters for a moment: see the guide's limits.
                wait_for_agreement(&self.sentinels, &self.nodes[next].server);
                // Some requests may be on their way to the old one.
                sleep(ms(500));
                node.server.restart().expect("the server starts again");
                self.struck = next;
            }
            Fault::MoveAddress | Fault::Promote => {
                let next = 1 - self.struck;
                let (old, new) = (&node.server, &self.nodes[next].server);
                let forwarder = &self.address.as_ref().expect("an address").forwarder;
                match fault {
                    Fault::MoveAddress => fail_over(old, new, forwarder),
                    _ => promote(new, old, forwarder),
                }
                self.struck = next;
            }
            Fault::FlushAll => query(&mut node.connection(), "FLUSHALL"),
            Fault::DeleteKey => {
                let mut raw = node.connection();
                // Delete the first of these keys that exists.
                let keys = ["a", "b", "c", "{a}:lh:rw", "{a}:lh:sem"];
                let first = usize::try_from(self.random.below(5)).expect("a key");
                let mut keys = keys.iter().cycle().skip(first).take(5);
                keys.any(|key| query::<bool>(&mut raw, &format!("DEL {key}")));
            }
            Fault::StepClock(d) => {
                set_clock(d);
                sleep(AHEAD);
                set_clock(0);
            }
            Fault::ForgetScripts => query(&mut node.connection(), "SCRIPT FLUSH"),
            Fault::KillClients => {
                query::<u64>(&mut node.connection(), "CLIENT KILL TYPE normal SKIPME yes");
            }
            Fault::KillSubscribers => {
                query::<u64>(&mut node.connection(), "CLIENT KILL TYPE pubsub");
            }
            Fault::FillBuffers(d) => {
                let mut raw = node.connection();
                limit_buffers(&mut raw, "1 0 0");
                sleep(ms(d));
                limit_buffers(&mut raw, "33554432 8388608 60");
            }
            Fault::PauseClients(d) => {
                query::<()>(&mut node.connection(), &format!("CLIENT PAUSE {d} ALL"));
                sleep(ms(d));
            }
            Fault::FillMemory(d) => {
                let mut raw = node.connection();
                query::<()>(&mut raw, "CONFIG SET maxmemory 1");
                sleep(ms(d));
                query::<()>(&mut raw, "CONFIG SET maxmemory 0");
            }
            Fault::Silence(d) => {
                node.proxy.black_hole(true);
                sleep(ms(d));
                node.proxy.black_hole(false);
            }
            Fault::Cut => node.proxy.disconnect_all(),
        }
    }

    /// Ends the faults, and collects the records of all processes.
    pub(super) fn end(mut self) -> Campaign {
        let wires = self.nodes.iter().map(|node| &node.wire);
        let wires = wires.chain(self.address.iter().map(|address| &address.wire));
        wires.flatten().for_each(RuleHandle::remove);
        let over = now();
        self.workers.iter_mut().for_each(Worker::await_ready);
        // Everything must recover in this time.
        self.go_on(3 * TTL);
        for worker in &mut self.workers {
            worker.child.send_line("end");
        }
        for worker in &mut self.workers {
            let status = worker.child.wait(TIMEOUT);
            let well = status.is_some_and(|status| status.success());
            let (number, said) = (worker.number, worker.child.stderr());
            assert!(well, "process {number}: {status:?}\n{said}");
        }
        self.is_clean();
        let mut records = BTreeMap::<_, Vec<_>>::new();
        for (number, kind) in (0..).zip(&self.played) {
            let path = self.record(number);
            if path.exists() {
                records
                    .entry(*kind)
                    .or_default()
                    .extend(read(&path, number));
            }
        }
        for ops in records.values_mut() {
            ops.sort_by_key(|op| op.invoked);
        }
        Campaign {
            inflicted: self.inflicted,
            processes: self.played.len(),
            windows: self.windows,
            over,
            records,
            written: ledger::read(&self.folder.path().join("ledger")),
        }
    }

    /// Waits until no node has a lock or a connection.
    fn is_clean(&self) {
        if !self.sentinels.is_empty() {
            // A server that changes its role loses its connections.
            wait_for_discovery(&self.sentinels);
        }
        for node in &self.nodes {
            let mut raw = node.connection();
            let start = Instant::now();
            loop {
                let left = left(&mut raw);
                if left.is_empty() {
                    break;
                }
                assert!(start.elapsed() < secs(30), "left over: {left:#?}");
                sleep(Duration::from_millis(20));
            }
        }
    }
}

/// Returns held locks, leases and connections.
fn left(raw: &mut Connection) -> Vec<String> {
    let mut left: Vec<String> = ["a", "b", "c"].map(str::to_owned).into();
    left.retain(|word| query(raw, &format!("EXISTS {word}")));
    let (now, _): (u64, u64) = query(raw, "TIME");
    for leases in ["{a}:lh:rw", "{a}:lh:sem"] {
        let held: Vec<String> = query(raw, &format!("ZRANGEBYSCORE {leases} {now}000 +inf"));
        left.extend(held.iter().map(|token| format!("{leases}: {token}")));
    }
    let clients: String = query(raw, "CLIENT LIST");
    let are_ours = |client: &&str| {
        let others = [
            "name=sentinel-",
            " flags=S ",
            " flags=M ",
            "cmd=client|list",
        ];
        !others.iter().any(|sign| client.contains(sign))
    };
    left.extend(clients.lines().filter(are_ours).map(str::to_owned));
    left
}

fn limit_buffers(raw: &mut Connection, limits: &str) {
    let mut set = redis::cmd("CONFIG");
    set.arg("SET").arg("client-output-buffer-limit");
    set.arg(format!("pubsub {limits}"));
    set.exec(raw).expect("CONFIG SET");
}

/// Sets the server's clock ahead by this many ms.
fn set_clock(ms: u64) {
    let file = clock().expect("a clock that can be set");
    let next = file.with_extension("next");
    fs::write(&next, format!("+{}.{:03}", ms / 1000, ms % 1000)).expect("the clock can be written");
    // Replace the file in one step, because the server may be reading it.
    fs::rename(&next, &file).expect("the clock can be replaced");
}
