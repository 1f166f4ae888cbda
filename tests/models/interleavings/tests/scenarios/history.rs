//! Reconstructs each lease's history from the server's slow log.

use std::collections::HashSet;

use redis::{Connection, Value};

#[allow(dead_code)]
#[path = "../../../../../src/protocol/lua/mod.rs"]
mod lua;

/// The slow log replaces the rest of a longer argument with its length.
const MAX_LOGGED_BYTES: usize = 128;

/// Makes the slow log record every command, including those that scripts call.
pub(crate) const SERVER_ARGS: &str = "--slowlog-log-slower-than 0 --slowlog-max-len 100000";

/// Whether the first argument of a logged `EVAL` or `EVALSHA` refers to `script`.
fn is(argument: &str, script: &lua::Script) -> bool {
    let hash = || redis::Script::new(script.source).get_hash().to_owned();
    let truncation = format!("({} more bytes)", script.source.len() - MAX_LOGGED_BYTES);
    argument == script.sha1.get_or_init(hash) || argument.ends_with(&truncation)
}

#[derive(Default)]
pub(crate) struct History {
    pub(crate) grants: usize,
    pub(crate) renewals: usize,
    pub(crate) released: HashSet<String>,
    /// Owners that were granted the lock and have not cleaned up. Expiry does not count.
    pub(crate) outstanding: HashSet<String>,
    last_owner: String,
}

impl History {
    /// Drains the slow log, and asserts that no lease on `lock` is renewed after its release.
    pub(crate) fn update(&mut self, connection: &mut Connection, lock: &str) {
        type Entry = (u64, u64, u64, Vec<String>, Value, Value);
        let mut drain = redis::pipe();
        drain.cmd("SLOWLOG").arg(&["GET", "-1"]);
        drain.cmd("SLOWLOG").arg("RESET").ignore();
        let (newest_first,): (Vec<Entry>,) = drain.query(connection).unwrap();
        for (_, _, _, command, _, _) in newest_first.iter().rev() {
            match command.iter().map(String::as_str).collect::<Vec<_>>()[..] {
                ["SET", key, value, ..] if key == lock => {
                    let owner = value.trim_start_matches("reserved ");
                    self.grants += 1;
                    self.outstanding.insert(owner.into());
                    self.last_owner = owner.into();
                }
                ["DEL", key] if key == lock => _ = self.outstanding.remove(&self.last_owner),
                [_, script, key_count, ref rest @ ..]
                    if rest.get(1) == Some(&lock) && is(script, &lua::VALUE_STORE) =>
                {
                    let owner = rest[key_count.parse::<usize>().unwrap()];
                    // Its own commands are logged first. A release among them has deleted the lock,
                    // or has reserved it for a waiter.
                    if self.last_owner != owner || !self.outstanding.contains(owner) {
                        self.outstanding.remove(owner);
                        self.released.insert(owner.into());
                    }
                }
                [_, script, "5", _, _, _, _, _, owner] if is(script, &lua::MUTEX_ROLLBACK) => {
                    self.outstanding.remove(owner);
                }
                [_, script, "5", _, _, _, _, _, owner, ..] if is(script, &lua::MUTEX_RELEASE) => {
                    self.outstanding.remove(owner);
                    self.released.insert(owner.into());
                }
                [_, script, "2", _, _, owner, ..] if is(script, &lua::MUTEX_RENEW) => {
                    self.renewals += 1;
                    assert!(!self.released.contains(owner), "renewed after release");
                }
                _ => {}
            }
        }
    }
}
