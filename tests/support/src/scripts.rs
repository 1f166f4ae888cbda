//! Identifies the Lua script that a request runs.

use std::fs;
use std::sync::LazyLock;

use crate::prelude::*;

const LUA_DIRECTORY: &str = concat!(env!("CARGO_MANIFEST_DIR"), "/../../src/protocol/lua");
const INCLUDE: &str = "--#include ";

struct Script {
    name: String,
    source: String,
    sha: String,
}

/// Every Lua file that the library sends as a script, as opposed to only including it.
static SCRIPTS: LazyLock<Vec<Script>> = LazyLock::new(|| {
    let files: Vec<String> = fs::read_dir(LUA_DIRECTORY)
        .unwrap()
        .map(|entry| entry.unwrap().file_name().into_string().unwrap())
        .filter(|file| file.ends_with(".lua"))
        .collect();
    let definitions = read("../script.rs");
    files
        .iter()
        .filter(|file| definitions.contains(&format!("Script::new(include_str!(\"lua/{file}")))
        .map(|file| {
            let source = expand(file);
            Script {
                name: file.trim_end_matches(".lua").to_owned(),
                sha: redis::Script::new(&source).get_hash().to_owned(),
                source,
            }
        })
        .collect()
});

fn read(file: &str) -> String {
    fs::read_to_string(format!("{LUA_DIRECTORY}/{file}")).unwrap()
}

/// Resolves includes as the library does, so that the hashes match.
fn expand(file: &str) -> String {
    read(file)
        .lines()
        .map(|line| match line.trim().strip_prefix(INCLUDE) {
            Some(included) => expand(included),
            None => format!("{line}\n"),
        })
        .collect()
}

/// Returns the source of every script, with includes expanded.
pub fn script_sources() -> impl Iterator<Item = &'static str> {
    SCRIPTS.iter().map(|s| s.source.as_str())
}

pub fn script_names() -> impl Iterator<Item = &'static str> {
    SCRIPTS.iter().map(|s| s.name.as_str())
}

impl Request {
    /// The name of the script, such as `acquire`. The command may contain its source or its hash.
    pub fn script(&self) -> Option<&'static str> {
        let body = self.args.get(1)?.as_slice();
        let is_it = |s: &&Script| match self.name() {
            "EVALSHA" => body == s.sha.as_bytes(),
            "EVAL" => body == s.source.as_bytes(),
            _ => false,
        };
        SCRIPTS.iter().find(is_it).map(|s| s.name.as_str())
    }

    /// Whether the command runs `script`, or the script that wraps it for a `Once`.
    pub fn runs(&self, script: &str) -> bool {
        self.script()
            .is_some_and(|name| name == script || name.strip_prefix("once_") == Some(script))
    }

    /// Returns the keys of a script call, excluding Redlock's restart quarantine marker.
    pub fn keys(&self) -> &[Vec<u8>] {
        let count = self.args.get(2).and_then(|n| str::from_utf8(n).ok());
        let count = count.and_then(|n| n.parse::<usize>().ok()).unwrap_or(0);
        let keys = self.args.get(3..3 + count).unwrap_or_default();
        let marker = b"leasehold:lh:boot";
        match keys {
            [first, others @ ..] if first == marker => others,
            [others @ .., last] if last == marker => others,
            _ => keys,
        }
    }

    /// Whether the command runs `script` for the lock `key`.
    pub fn runs_on(&self, script: &str, key: &str) -> bool {
        self.runs(script)
            && self
                .keys()
                .first()
                .is_some_and(|first| first == key.as_bytes())
    }
}

/// Preloads scripts, so that their first call takes a single round trip.
pub fn load_scripts<'a>(server: &mut Connection, scripts: impl Iterator<Item = &'a str>) {
    let mut load = redis::pipe();
    for source in scripts {
        load.cmd("SCRIPT").arg("LOAD").arg(source).ignore();
    }
    // Signals can only interrupt reads that have a timeout.
    let timeout = server.set_read_timeout(None);
    let loaded = timeout.and_then(|()| load.exec(server));
    loaded.expect("the scripts are loaded");
    let timeout = server.set_read_timeout(Some(TIMEOUT));
    timeout.expect("a read timeout");
}

pub fn is_acquire(command: &Request) -> bool {
    command.runs("acquire")
}

pub fn is_renewal(command: &Request) -> bool {
    command.runs("renew")
}

pub fn is_release(command: &Request) -> bool {
    command.runs("release")
}

pub fn is_leave(command: &Request) -> bool {
    command.runs("leave")
}

/// Whether the request inspects or force-unlocks a lock.
pub fn is_admin(command: &Request) -> bool {
    ["inspect", "force_unlock"]
        .iter()
        .any(|script| command.runs(script))
}

/// Returns a matcher for requests that run `script` with `key` as their first key.
pub fn runs_on(script: &'static str, key: &str) -> impl Fn(&Request) -> bool + Clone + use<> {
    let key = key.to_owned();
    move |request| request.runs_on(script, &key)
}
