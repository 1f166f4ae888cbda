//! Reconstructs each lease's history from the server's slow log.

use std::collections::HashSet;

use redis::{Connection, Value};

/// Makes the slow log record every command, including those that scripts call.
pub(crate) const SERVER_ARGS: &str = "--slowlog-log-slower-than 0 --slowlog-max-len 100000";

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
            // Scripts are identified by their number of keys and the shape of their arguments.
            match command.iter().map(String::as_str).collect::<Vec<_>>()[..] {
                ["SET", key, owner, ..] if key == lock => {
                    self.grants += 1;
                    self.outstanding.insert(owner.into());
                    self.last_owner = owner.into();
                }
                ["DEL", key] if key == lock => _ = self.outstanding.remove(&self.last_owner),
                // leave.lua
                [_, _, "4", _, _, _, _, owner, "", "0"] => _ = self.outstanding.remove(owner),
                // release.lua
                [_, _, "4", _, _, _, _, owner, _outcome, "0", _token] => {
                    self.outstanding.remove(owner);
                    self.released.insert(owner.into());
                }
                // renew.lua
                [_, _, "2", _, _, owner, _ttl, "0" | "1"] => {
                    self.renewals += 1;
                    assert!(!self.released.contains(owner), "renewed after release");
                }
                _ => {}
            }
        }
    }
}
