//! Servers with stock settings, which keep their data and their role across a restart.

use std::collections::HashMap;
use std::os::unix::fs::symlink;
use std::path::PathBuf;
use std::{fs, ptr};

use parking_lot::Mutex;
use test_support::prelude::*;

/// The hash tag of all names. It selects the shard that has the replicas.
pub(super) const TAG: &str = "{b}";
/// Stands for the part of a configuration file that Sentinel rewrites.
const SAVED_CONFIG: &str = "saved.conf";
/// A cluster does not vote to replace one primary twice within two `cluster-node-timeout`s.
const VOTE_INTERVAL: Duration = secs(30);
/// How long an address keeps leading to the old primary after a promotion.
const SWITCH_DELAY: Duration = ms(500);

#[derive(Clone, Copy, Debug, PartialEq)]
pub(super) enum Topology {
    Sentinel,
    Cluster,
    /// As with hosted Redis.
    OneAddress(Info),
}

/// A server or a sentinel.
pub(super) struct Machine {
    pub(super) server: Server,
    directory: DataDirectory,
    /// When it last stopped being the primary.
    replaced_at: Mutex<Option<Instant>>,
}

impl Machine {
    fn start(config: &str, launch: impl FnOnce(&str, &str) -> Server) -> Self {
        let directory = DataDirectory::create();
        let saved = directory.path().join(SAVED_CONFIG);
        fs::write(&saved, config).unwrap();
        let server = launch(directory.path().to_str().unwrap(), saved.to_str().unwrap());
        Self {
            server,
            directory,
            replaced_at: Mutex::default(),
        }
    }

    fn server(config: &str) -> Self {
        Self::start(config, |directory, saved| {
            Server::start_with(["--dir", directory, "--include", saved]).unwrap()
        })
    }

    fn sentinel(primary: &Server) -> Self {
        let port = primary.port();
        let config = format!("sentinel monitor {SERVICE_NAME} 127.0.0.1 {port} 2\n");
        Self::start(&config, |_, saved| {
            Server::start_sentinel(&format!("include \"{saved}\"\n")).unwrap()
        })
    }

    pub(super) fn info(&self, field: &str) -> Option<String> {
        // A change of role closes the connection, even while it is being opened.
        let client = redis::Client::open(self.server.url()).unwrap();
        let info = try_query::<redis::InfoDict>(&mut client.get_connection().ok()?, "INFO");
        info.ok()?.get(field)
    }

    fn has(&self, field: &str, value: &str) -> bool {
        self.info(field).as_deref() == Some(value)
    }

    /// Makes the next restart run `program`, if the server was started by `upgradable-server`.
    pub(super) fn install(&self, program: &str) {
        symlink(program, self.directory.path().join("installed")).unwrap();
    }

    /// Restarts the server as a package manager does.
    pub(super) fn restart(&self, downtime: Duration) {
        self.save_config();
        // The server closes the connection instead of replying.
        let _ = try_query::<()>(&mut self.server.connection(), "SHUTDOWN SAVE");
        thread::sleep(downtime);
        self.server.restart().unwrap();
    }

    /// Kills the server, and starts it without its data.
    pub(super) fn restart_empty(&self) {
        self.save_config();
        self.server.kill().unwrap();
        let _ = fs::remove_file(self.directory.path().join("dump.rdb"));
        self.server.restart().unwrap();
    }

    fn save_config(&self) {
        let config = if self.has("cluster_enabled", "1") {
            // A cluster node has a file of its own.
            return;
        } else if let Some(port) = self.info("master_port") {
            format!("replicaof 127.0.0.1 {port}\n")
        } else {
            let path = PathBuf::from(self.info("config_file").expect("not a sentinel"));
            let current = fs::read_to_string(path).unwrap();
            let lines = current.split_inclusive('\n');
            lines.filter(|line| line.starts_with("sentinel ")).collect()
        };
        fs::write(self.directory.path().join(SAVED_CONFIG), config).unwrap();
    }

    fn follow(&self, primary: &Machine) {
        let port = primary.server.port();
        self.server
            .query::<()>(&format!("REPLICAOF 127.0.0.1 {port}"));
    }

    /// Makes this node a replica in the cluster of `primary`.
    pub(super) fn join(&self, primary: &Machine) {
        self.meet(primary);
        let id: String = primary.server.query("CLUSTER MYID");
        let replicate = format!("CLUSTER REPLICATE {id}");
        eventually_within(STOCK_TIMEOUT, "the replica accepts its primary", || {
            try_query::<()>(&mut self.server.connection(), &replicate).is_ok()
        });
    }

    fn meet(&self, other: &Machine) {
        let port = other.server.port();
        self.server
            .query::<()>(&format!("CLUSTER MEET 127.0.0.1 {port}"));
    }
}

pub(super) struct Servers {
    pub(super) topology: Topology,
    /// A primary and its replicas.
    shard: Vec<Machine>,
    /// The index of the primary.
    primary: AtomicUsize,
    /// The sentinels, or the primaries of the other two shards.
    pub(super) voters: Vec<Machine>,
    address: Option<Forwarder>,
    /// The address leads to the shard's servers through these.
    fronts: Vec<Proxy>,
    /// Locked while the address is unfit for a new process, such as when it leads to a primary
    /// whose replica has been promoted.
    pub(super) switch: Mutex<()>,
}

impl Servers {
    pub(super) fn start(topology: Topology, replicas: usize) -> Self {
        let config = match topology {
            // The other shards have no replica, so one would otherwise migrate to them.
            Topology::Cluster => "cluster-enabled yes\ncluster-migration-barrier 9\n",
            _ => "",
        };
        let shard: Vec<_> = (0..=replicas).map(|_| Machine::server(config)).collect();
        let primary = &shard[0];
        let mut voters = Vec::new();
        if topology == Topology::Cluster {
            voters.extend([Machine::server(config), Machine::server(config)]);
            form_cluster([primary, &voters[0], &voters[1]]);
            shard[1..].iter().for_each(|replica| replica.join(primary));
        } else {
            shard[1..]
                .iter()
                .for_each(|replica| replica.follow(primary));
        }
        wait_for_acknowledgment(primary, replicas);
        if topology == Topology::Sentinel {
            voters.extend((0..3).map(|_| Machine::sentinel(&primary.server)));
        }
        let mut fronts = Vec::new();
        if let Topology::OneAddress(info) = topology {
            fronts.extend(shard.iter().map(|machine| Proxy::to(&machine.server)));
            fronts.iter().for_each(|front| front.show(info));
        }
        let to_primary = |front: &Proxy| Forwarder::to_port(front.port(), Duration::ZERO);
        let address = fronts.first().map(to_primary);
        let this = Self {
            topology,
            shard,
            primary: AtomicUsize::new(0),
            voters,
            address,
            fronts,
            switch: Mutex::default(),
        };
        this.wait_until_announced(replicas);
        this
    }

    /// Returns the addresses, for [`builder_from_spec`].
    pub(super) fn spec(&self) -> String {
        let voters: Vec<_> = self.voters.iter().map(|it| it.server.url()).collect();
        match &self.address {
            Some(address) => format!("redis://{}/", address.address()),
            None if self.topology == Topology::Cluster => format!("cluster {}", voters[0]),
            None => format!("sentinel {}", voters.join(",")),
        }
    }

    pub(super) fn primary(&self) -> &Machine {
        &self.shard[self.primary.load(Ordering::SeqCst)]
    }

    pub(super) fn replicas(&self) -> Vec<&Machine> {
        let port = self.primary().server.port();
        let machines = self.shard.iter();
        machines.filter(|it| it.server.port() != port).collect()
    }

    pub(super) fn machines(&self) -> impl Iterator<Item = &Machine> {
        self.shard.iter().chain(&self.voters)
    }

    pub(super) fn at(&self, url: &str) -> &Machine {
        self.machines().find(|it| it.server.url() == url).unwrap()
    }

    /// Waits until every sentinel or shard announces `count` replicas.
    pub(super) fn wait_until_announced(&self, count: usize) {
        let announces_them = |Machine { server, .. }: &Machine| {
            if self.topology == Topology::Cluster {
                // Each entry has two slot numbers, a primary, and its replicas.
                let shards: Vec<Vec<redis::Value>> = server.query("CLUSTER SLOTS");
                return shards.iter().any(|shard| shard.len() == 3 + count);
            }
            let replicas = listed_by(server, "REPLICAS");
            let reached = replicas.iter().filter(|it| !it["runid"].is_empty());
            reached.count() == count && listed_by(server, "SENTINELS").len() == 2
        };
        eventually_within(STOCK_TIMEOUT, "the replicas are announced", || {
            self.voters.iter().all(announces_them)
        });
    }

    pub(super) fn wait_for_sync(&self) {
        wait_for_acknowledgment(self.primary(), self.shard.len() - 1);
    }

    /// Promotes the first replica as a provider does, which takes no care of the latest writes.
    pub(super) fn switch_address(&self) {
        self.promote_and_switch_after(SWITCH_DELAY);
        // Open connections still lead to the old primary.
        thread::sleep(SWITCH_DELAY);
        self.demote();
    }

    /// Leaves the old primary writable.
    pub(super) fn promote_and_switch_after(&self, delay: Duration) {
        let successor = self.replicas()[0];
        let index = self.shard.iter().position(|it| ptr::eq(it, successor));
        let front = &self.fronts[index.unwrap()];
        let _switch = self.switch.lock();
        successor.server.query::<()>("REPLICAOF NO ONE");
        thread::sleep(delay);
        self.address.as_ref().unwrap().switch_to_port(front.port());
    }

    /// Makes the other servers follow the promoted replica.
    pub(super) fn demote(&self) {
        let successor = self.replicas()[0];
        let others = self.shard.iter().filter(|it| !ptr::eq(*it, successor));
        others.for_each(|machine| machine.follow(successor));
    }

    /// Waits until the servers would agree to replace the primary.
    pub(super) fn wait_until_replaceable(&self) {
        let replaced_at = *self.primary().replaced_at.lock();
        if let (Topology::Cluster, Some(at)) = (self.topology, replaced_at) {
            thread::sleep(VOTE_INTERVAL.saturating_sub(at.elapsed()));
        }
        if self.topology != Topology::Sentinel {
            return;
        }
        // A sentinel that has never seen the former primary as a replica would undo its promotion.
        let is_up_to_date = |Machine { server, .. }: &Machine| {
            let replicas = listed_by(server, "REPLICAS");
            replicas.iter().all(|it| it["role-reported"] == "slave")
        };
        eventually_within(STOCK_TIMEOUT, "the sentinels know each role", || {
            self.voters.iter().all(is_up_to_date)
        });
    }

    /// Waits until a failover has left one primary, and records which.
    pub(super) fn find_new_primary(&self) {
        let old = self.primary();
        eventually_within(STOCK_TIMEOUT, "the old primary is a replica", || {
            old.has("role", "slave")
        });
        *old.replaced_at.lock() = Some(Instant::now());
        let is_primary = |machine: &Machine| machine.has("role", "master");
        let index = self.shard.iter().position(is_primary).unwrap();
        self.primary.store(index, Ordering::SeqCst);
    }
}

fn listed_by(sentinel: &Server, what: &str) -> Vec<HashMap<String, String>> {
    sentinel.query(&format!("SENTINEL {what} {SERVICE_NAME}"))
}

fn form_cluster(primaries: [&Machine; 3]) {
    for (index, primary) in (0..).zip(primaries) {
        let server = &primary.server;
        let slots = SLOTS / 3 * index..SLOTS / 3 * (index + 1) + index / 2;
        server.query::<()>(&format!("CLUSTER SET-CONFIG-EPOCH {}", index + 1));
        assign_slots(&mut server.connection(), server.port(), slots);
    }
    primaries[1].meet(primaries[0]);
    primaries[2].meet(primaries[0]);
    primaries[2].meet(primaries[1]);
    for primary in primaries {
        let mut connection = primary.server.connection();
        eventually_within(STOCK_TIMEOUT, "the cluster is ready", || {
            is_cluster_ready(&mut connection)
        });
    }
}

fn wait_for_acknowledgment(primary: &Machine, count: usize) {
    eventually_within(STOCK_TIMEOUT, "the replicas are in sync", || {
        let mut connection = primary.server.connection();
        query::<()>(&mut connection, &format!("SET {TAG}probe 1 PX 1"));
        query::<usize>(&mut connection, &format!("WAIT {count} 1000")) >= count
    });
}
