//! Raw Redis commands for arranging and inspecting server state.

use redis::{Connection, FromRedisValue, RedisResult};

use crate::prelude::*;

/// Opens a raw connection without timeouts.
///
/// Another test's exiting child can interrupt any read that has a timeout. The command would then
/// fail although the server has executed it.
#[track_caller]
pub fn connect(url: &str) -> Connection {
    let connection = redis::Client::open(url).unwrap().get_connection();
    connection.unwrap_or_else(|error| panic!("failed to connect to {url}: {error}"))
}

/// Sets the read and write timeouts.
///
/// macOS rejects this once the peer has closed. The next request then fails, as it does on Linux.
pub fn set_timeout(connection: &Connection, timeout: Option<Duration>) {
    let _ = connection.set_read_timeout(timeout);
    let _ = connection.set_write_timeout(timeout);
}

/// Runs a whitespace-separated command such as `PTTL order:1`. Panics on error.
#[track_caller]
pub fn query<T: FromRedisValue>(connection: &mut Connection, line: &str) -> T {
    let reply = try_query(connection, line);
    reply.unwrap_or_else(|error| panic!("{line}: {error}"))
}

/// Like [`query`], but returns the error instead of panicking.
///
/// If the connection has a timeout, the command may be executed twice.
pub fn try_query<T: FromRedisValue>(connection: &mut Connection, line: &str) -> RedisResult<T> {
    let mut command = redis::Cmd::new();
    command.arg(line.split_whitespace().collect::<Vec<_>>());
    loop {
        match command.query(connection) {
            Err(error) if was_interrupted(&error) => {}
            result => return result,
        }
    }
}

/// Raw commands on a [`Server`].
pub trait ServerExt {
    fn connection(&self) -> Connection;

    #[track_caller]
    fn query<T: FromRedisValue>(&self, line: &str) -> T {
        query(&mut self.connection(), line)
    }
}

impl ServerExt for Server {
    fn connection(&self) -> Connection {
        connect(&self.url())
    }
}

/// Whether the error is `EINTR`, which exiting children can cause in reads with a timeout.
fn was_interrupted(error: &redis::RedisError) -> bool {
    let interrupted = std::io::Error::from(rustix::io::Errno::INTR);
    error.is_io_error() && error.to_string().contains(&interrupted.to_string())
}

/// Returns how many times the server has run `command`, including from scripts.
pub fn command_calls(connection: &mut Connection, command: &str) -> u64 {
    let stats: String = query(connection, "INFO commandstats");
    let prefix = format!("cmdstat_{command}:calls=");
    let line = stats.lines().find_map(|line| line.strip_prefix(&prefix));
    line.and_then(|rest| rest.split(',').next())
        .map_or(0, |calls| calls.parse().unwrap())
}

pub fn exists(connection: &mut Connection, key: &str) -> bool {
    redis::cmd("EXISTS").arg(key).query(connection).unwrap()
}

pub fn get(connection: &mut Connection, key: &str) -> Option<String> {
    redis::cmd("GET").arg(key).query(connection).unwrap()
}

pub fn delete(connection: &mut Connection, key: &str) -> bool {
    redis::cmd("DEL").arg(key).query(connection).unwrap()
}

/// Acquires `key` with `SET NX PX`, as another lock library would.
pub fn set_foreign_lock(connection: &mut Connection, key: &str, ttl: Duration) {
    let ttl = u64::try_from(ttl.as_millis()).unwrap();
    let mut set = redis::cmd("SET");
    set.arg(key).arg("foreign").arg("NX").arg("PX").arg(ttl);
    set.exec(connection).unwrap();
    assert_eq!(get(connection, key).as_deref(), Some("foreign"));
}

/// Returns an atomic snapshot of the keys that never expire.
pub fn keys_without_ttl(connection: &mut Connection) -> Vec<String> {
    let script = "local persistent = {} \
        for _, key in ipairs(redis.call('KEYS', '*')) do \
          if redis.call('PTTL', key) == -1 then persistent[#persistent + 1] = key end \
        end \
        return persistent";
    let mut eval = redis::cmd("EVAL");
    eval.arg(script).arg(0).query(connection).unwrap()
}

/// Server arguments for use with [`exhaust_memory`].
pub const LOW_MEMORY_ARGS: [&str; 4] = ["--maxmemory", "8mb", "--maxmemory-policy", "noeviction"];

/// Fills the server until every write fails with `OOM`.
pub fn exhaust_memory(connection: &mut Connection) {
    let mut n = 0;
    let mut size = 1 << 20;
    while size > 0 {
        n += 1;
        // `SETRANGE` allocates the value without transferring it.
        let command = format!("SETRANGE filler-{n} {} x", size - 1);
        match try_query::<()>(connection, &command) {
            Ok(()) => {}
            Err(e) if e.code() == Some("OOM") => size /= 2,
            Err(e) => panic!("{e}"),
        }
    }
    // Lower the limit, so that writes still fail if the server frees memory such as client buffers.
    query::<()>(connection, "CONFIG SET maxmemory 1mb");
}

pub fn lift_memory_limit(connection: &mut Connection) {
    query::<()>(connection, "CONFIG SET maxmemory 0");
}
