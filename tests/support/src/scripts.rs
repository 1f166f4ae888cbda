//! Identifies the Lua script that a request runs.

use crate::prelude::*;

#[allow(dead_code)]
#[path = "../../../src/protocol/lua/mod.rs"]
mod lua;

fn sha1(script: &lua::Script) -> &str {
    let hash = || redis::Script::new(script.source).get_hash().to_owned();
    script.sha1.get_or_init(hash)
}

/// Returns the source of the script with this name, such as `mutex/acquire`.
pub fn script_source(name: &str) -> &'static str {
    let script = lua::ALL.iter().find(|script| script.name == name);
    script.expect("no such script").source
}

pub fn script_names() -> impl Iterator<Item = &'static str> {
    lua::ALL.iter().map(|script| script.name)
}

impl Request {
    /// Returns the name of the script that an `EVAL` or `EVALSHA` runs, such as `job/acquire`.
    pub fn script(&self) -> Option<&'static str> {
        let body = self.args.get(1)?.as_slice();
        let matches = |script: &&&lua::Script| match self.name() {
            "EVALSHA" => body == sha1(script).as_bytes(),
            "EVAL" => body == script.source.as_bytes(),
            _ => false,
        };
        lua::ALL.iter().find(matches).map(|script| script.name)
    }

    /// Whether the request runs `script`. A name without a directory, such as `acquire`, matches
    /// the scripts of mutexes, Redlock and jobs.
    pub fn runs(&self, script: &str) -> bool {
        let matches = |name: &str| {
            ["", "mutex/", "redlock/", "job/"]
                .iter()
                .any(|directory| name.strip_prefix(directory) == Some(script))
        };
        assert!(script_names().any(matches), "no script is named {script}");
        self.script().is_some_and(matches)
    }

    /// Returns the first argument of a script call after its keys, which is the owner ID.
    pub fn owner(&self) -> Option<&[u8]> {
        let key_count: usize = str::from_utf8(self.args.get(2)?).ok()?.parse().ok()?;
        self.args.get(3 + key_count).map(Vec::as_slice)
    }

    /// Returns the keys of a script call, excluding Redlock's restart quarantine marker.
    pub fn keys(&self) -> &[Vec<u8>] {
        let count = self.args.get(2).and_then(|n| str::from_utf8(n).ok());
        let count = count.and_then(|n| n.parse::<usize>().ok()).unwrap_or(0);
        let keys = self.args.get(3..3 + count).unwrap_or_default();
        let marker = b"leasehold:lh:boot";
        match keys {
            [first, rest @ ..] if first == marker => rest,
            [rest @ .., last] if last == marker => rest,
            _ => keys,
        }
    }

    /// Whether the request runs `script` for the lock `key`.
    pub fn runs_on(&self, script: &str, key: &str) -> bool {
        self.runs(script)
            && self
                .keys()
                .first()
                .is_some_and(|first| first == key.as_bytes())
    }
}

/// Returns the names of the scripts with these prefixes.
pub(crate) fn scripts_in(prefixes: &[&str]) -> impl Iterator<Item = &'static str> {
    script_names().filter(|name| prefixes.iter().any(|prefix| name.starts_with(prefix)))
}

/// Preloads the scripts with these prefixes, so that their first call takes one round trip.
pub fn load_scripts(connection: &mut Connection, prefixes: &[&str]) {
    let mut load = redis::pipe();
    for source in scripts_in(prefixes).map(script_source) {
        load.cmd("SCRIPT").arg("LOAD").arg(source).ignore();
    }
    load.exec(connection).expect("failed to load the scripts");
}

/// Whether the request asks for the replicas, after the client's first `INFO`.
pub fn is_survey(request: &Request) -> bool {
    request.name() == "INFO" && (request.contains("replication") || request.contains("default"))
}

pub fn is_acquire(request: &Request) -> bool {
    request.runs("acquire")
}

pub fn is_renewal(request: &Request) -> bool {
    request.runs("renew")
}

pub fn is_release(request: &Request) -> bool {
    request.runs("release")
}

pub fn is_rollback(request: &Request) -> bool {
    request.runs("rollback")
}

/// Whether the request inspects or force-unlocks a lock.
pub fn is_admin(request: &Request) -> bool {
    request.runs("inspect") || request.runs("force_unlock")
}

/// Returns a matcher for requests that run `script` with `key` as their first key.
pub fn runs_on(script: &'static str, key: &str) -> impl Fn(&Request) -> bool + Clone + use<> {
    let key = key.to_owned();
    move |request| request.runs_on(script, &key)
}
