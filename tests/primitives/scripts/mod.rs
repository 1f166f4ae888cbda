//! How the Lua scripts treat requests that are late, repeated, or from a former holder.
//!
//! A client sends such requests only in a race, so these tests call the scripts directly. Each
//! script names its arguments at the top of its file.

mod exclusive;
mod job;
mod permits;
mod redlock;

use redis::Value;

use crate::helpers::*;

const MINUTE: Duration = secs(60);
const MINUTE_MS: &str = "60000";
const HOUR_MS: &str = "3600000";
/// A time in the 23rd century, in Unix microseconds.
const FUTURE_US: u64 = 8_000_000_000_000_000;

/// An optional argument that is absent.
const NONE: &str = "none";
const IDENTITY: &str = "host=test";
const PANIC: &str = "cause=panicked";
const TOKEN: &str = "7";

/// The only lock on a server. Its keys are named after their roles, such as `lock` and `record`.
struct Lock {
    server: Server,
    /// The directory of its scripts.
    kind: &'static str,
}

impl Lock {
    fn new(kind: &'static str) -> Lock {
        let server = Server::start().unwrap();
        Lock { server, kind }
    }

    /// Runs a script. A reply that is not an array becomes an array of one element.
    #[track_caller]
    fn reply(&self, script: &str, args: &[&str]) -> Vec<Value> {
        let keys = match (self.kind, script) {
            (_, "release_record") => "record",
            (_, "release_completion") => "completion",
            ("job", _) => "lock record waiters queue wake completion history",
            ("redlock", _) => "lock record waiters queue wake marker",
            ("permits", _) => "lock record waiters queue",
            _ => "lock record waiters queue wake",
        };
        let keys: Vec<_> = keys.split(' ').collect();
        let script = redis::Script::new(script_source(&format!("{}/{script}", self.kind)));
        let mut connection = self.server.connection();
        match script.key(keys).arg(args).invoke(&mut connection).unwrap() {
            Value::Array(items) => items,
            status => vec![status],
        }
    }

    /// Runs a script, and returns the status with which its reply begins.
    #[track_caller]
    fn run(&self, script: &str, args: &[&str]) -> String {
        text(&self.reply(script, args)[0])
    }

    #[track_caller]
    fn acquire(&self, owner: &str, ttl_ms: &str) {
        let status = match self.kind {
            "redlock" => self.run("acquire", &redlock::attempt(owner, ttl_ms, "1")),
            "job" => self.run("acquire", &job::attempt(owner, ttl_ms, NONE)),
            _ => self.run("acquire", &[owner, ttl_ms, IDENTITY]),
        };
        assert_eq!(status, "granted");
    }

    /// Ends the lease of an exclusive lock without a release.
    fn expire(&self) {
        assert!(self.server.query::<bool>("DEL lock"));
    }

    /// Stores `value` in an exclusive lock for an hour.
    fn set_value(&self, value: &str) {
        let mut set = redis::cmd("SET");
        set.arg(&["lock", value, "PX", HOUR_MS]);
        set.exec(&mut self.server.connection()).unwrap();
    }

    fn value(&self) -> String {
        self.server.query("GET lock")
    }

    fn record(&self, field: &str) -> Option<String> {
        self.server.query(&format!("HGET record {field}"))
    }

    /// Panics unless `key` exists and has a TTL.
    #[track_caller]
    fn ttl(&self, key: &str) -> Duration {
        let millis: i64 = self.server.query(&format!("PTTL {key}"));
        ms(millis.try_into().expect("the key has no TTL"))
    }

    /// Adds a waiter that stays live without polling.
    fn add_waiter(&self, owner: &str, arrival_us: u64) {
        let entry = format!("polled={} channel=c blocks=own", FUTURE_US / 1000);
        let mut add = redis::pipe();
        add.zadd("queue", owner, arrival_us);
        add.hset("waiters", owner, entry);
        add.exec(&mut self.server.connection()).unwrap();
    }

    /// Returns the number of messages that the scripts have sent to waiters.
    fn notifications(&self) -> u64 {
        command_calls(&mut self.server.connection(), "publish")
    }
}

fn text(value: &Value) -> String {
    redis::from_redis_value_ref(value).unwrap()
}

/// A short lease makes the head poll, and a long one invites it to block. A lease in between
/// outlasts the next poll, but could end during a block.
#[test]
fn grant_alerts_the_next_waiter_according_to_its_ttl() {
    for_each(["mutex", "permits"], |kind| {
        for (ttl_ms, notifications) in [("500", 1), ("1050", 0), (HOUR_MS, 1)] {
            let lock = Lock::new(kind);
            lock.add_waiter("1/1:first", 1);
            lock.add_waiter("1/1:second", 2);
            lock.acquire("1/1:first", ttl_ms);
            // The handoff to the first waiter is a notification too.
            assert_eq!(lock.notifications(), 1 + notifications, "{ttl_ms} ms");
        }
    });
}

#[test]
fn only_the_first_waiter_is_told_that_it_is_the_head() {
    // The script takes a shortcut unless the head has waited for a while.
    for arrival_us in [1, FUTURE_US] {
        let lock = Lock::new("mutex");
        lock.acquire("holder", HOUR_MS);
        lock.add_waiter("first", arrival_us);
        lock.add_waiter("second", arrival_us + 1);
        for (owner, place) in [("second", "behind"), ("first", "head")] {
            let reply = lock.reply("acquire", &[owner, HOUR_MS, IDENTITY, "channel=c"]);
            assert_eq!(text(&reply[2]), place);
        }
    }
}
