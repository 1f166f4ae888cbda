//! A server whose administration tolerates restarts, role changes and a loaded machine.

use std::fmt::Debug;
use std::path::PathBuf;
use std::{env, fs};

use redis::{FromRedisValue, InfoDict, RedisResult};
use test_support::prelude::*;

use crate::chaos::worker::COUNTER;

/// Allows for several failed elections, and for a sentinel's 30 s in TILT mode.
pub(crate) const RECOVERY_TIMEOUT: Duration = secs(180);

/// Repeats `attempt` with exponential backoff until it succeeds.
#[track_caller]
pub(crate) fn retry<T, E: Debug>(what: &str, mut attempt: impl FnMut() -> Result<T, E>) -> T {
    let start = Instant::now();
    loop {
        match attempt() {
            Ok(value) => return value,
            Err(error) => assert!(start.elapsed() < RECOVERY_TIMEOUT, "{what}: {error:?}"),
        }
        thread::sleep(start.elapsed().clamp(ms(5), ms(150)));
    }
}

#[track_caller]
pub(crate) fn wait_until(what: &str, mut condition: impl FnMut() -> bool) {
    retry(what, || condition().then_some(()).ok_or("timed out"));
}

pub(crate) fn try_connect(server: &Server) -> RedisResult<Connection> {
    let connection = redis::Client::open(server.url())?.get_connection_with_timeout(TIMEOUT)?;
    connection.set_read_timeout(Some(RECOVERY_TIMEOUT))?;
    Ok(connection)
}

/// Runs an idempotent command until it succeeds.
#[track_caller]
pub(crate) fn admin<T: FromRedisValue>(server: &Server, command: &str) -> T {
    retry(command, || try_query(&mut try_connect(server)?, command))
}

pub(crate) struct Node {
    pub(crate) server: Server,
    /// Dropped after the server, which writes to it.
    dir: DataDirectory,
    /// The link through which replicas connect, if they are meant to lag.
    slow_link: Option<Forwarder>,
}

impl Node {
    pub(super) fn start(args: &str) -> TestResult<Self> {
        // The data grows throughout a run, so a long one would fill a container's `/dev/shm`.
        let dir = if env::var_os("LEASEHOLD_CHAOS_DURATION").is_some() {
            DataDirectory::on_disk()
        } else {
            DataDirectory::create()
        };
        let data = dir.path().join("data");
        let config = dir.path().join("config");
        fs::create_dir(&data)?;
        fs::write(&config, "")?;
        let paths = ["--dir".into(), data, "--include".into(), config];
        let args = args.split_whitespace().map(PathBuf::from).chain(paths);
        let server = Server::start_with(args)?;
        Ok(Self {
            server,
            dir,
            slow_link: None,
        })
    }

    pub(super) fn with_replication_lag(mut self, lag: Duration) -> Self {
        self.slow_link = Some(Forwarder::with_lag(&self.server, lag));
        self
    }

    #[track_caller]
    pub(crate) fn query<T: FromRedisValue>(&self, command: &str) -> T {
        admin(&self.server, command)
    }

    #[track_caller]
    pub(crate) fn run(&self, command: &str) {
        self.query::<()>(command);
    }

    pub(crate) fn kill(&self) {
        retry("kill", || self.server.kill());
    }

    pub(crate) fn erase_data(&self) {
        retry("erase", || fs::remove_dir_all(self.dir.path().join("data")));
        fs::create_dir(self.dir.path().join("data")).unwrap();
    }

    /// Restarts the server with an additional configuration directive.
    pub(crate) fn restart(&self, directive: &str) {
        // A full resynchronization leaves a snapshot behind.
        let _ = fs::remove_file(self.dir.path().join("data/dump.rdb"));
        fs::write(self.dir.path().join("config"), directive).unwrap();
        retry("restart", || self.server.restart());
    }

    fn replication<T: FromRedisValue>(&self, field: &str) -> Option<T> {
        self.query::<InfoDict>("INFO replication").get(field)
    }

    pub(super) fn is_primary(&self) -> bool {
        self.replication::<String>("role").unwrap() == "master"
    }

    pub(super) fn is_replicating(&self) -> bool {
        self.replication("master_link_status") == Some("up".to_owned())
    }

    pub(crate) fn counter(&self) -> u64 {
        let value: Option<u64> = retry("read the counter", || {
            let mut connection = try_connect(&self.server)?;
            // Cluster replicas require this, and other topologies reject it.
            let _ = try_query::<()>(&mut connection, "READONLY");
            try_query(&mut connection, &format!("GET {COUNTER}"))
        });
        value.unwrap_or(0)
    }

    /// Waits until this replica has every write that `primary` acknowledged before the call.
    pub(super) fn catch_up_with(&self, primary: &Node) {
        wait_until("the replica is online", || {
            let state = primary.replication::<String>("slave0");
            state.is_some_and(|state| state.contains("online")) && self.is_replicating()
        });
        let offset = primary.replication::<u64>("master_repl_offset");
        wait_until("the replica catches up", || {
            self.replication("slave_repl_offset") >= offset
        });
    }

    /// Returns the command, or directive, that makes another server replicate this one.
    pub(super) fn replicaof(&self) -> String {
        let slow_port = self.slow_link.as_ref().map(Forwarder::port);
        let port = slow_port.unwrap_or(self.server.port());
        format!("replicaof 127.0.0.1 {port}")
    }
}
