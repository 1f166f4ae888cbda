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

pub fn script_names() -> impl Iterator<Item = &'static str> {
    SCRIPTS.iter().map(|s| s.name.as_str())
}

impl Request {
    /// Returns the name of the script that an `EVAL` or `EVALSHA` runs, such as `acquire`.
    pub fn script(&self) -> Option<&'static str> {
        let body = self.args.get(1)?.as_slice();
        let matches = |s: &&Script| match self.name() {
            "EVALSHA" => body == s.sha.as_bytes(),
            "EVAL" => body == s.source.as_bytes(),
            _ => false,
        };
        SCRIPTS.iter().find(matches).map(|s| s.name.as_str())
    }

    /// Whether the request runs `script`, or the script that wraps it for a `Job`.
    pub fn runs(&self, script: &str) -> bool {
        self.script()
            .is_some_and(|name| name == script || name.strip_prefix("once_") == Some(script))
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

/// Preloads scripts, so that their first call takes a single round trip.
pub(crate) fn load_scripts(connection: &mut Connection) {
    let mut load = redis::pipe();
    for Script { source, .. } in &*SCRIPTS {
        load.cmd("SCRIPT").arg("LOAD").arg(source).ignore();
    }
    // Avoid `EINTR`, which only affects reads with a timeout.
    set_timeout(connection, None);
    load.exec(connection).expect("failed to load the scripts");
    set_timeout(connection, Some(TIMEOUT));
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

pub fn is_leave(request: &Request) -> bool {
    request.runs("leave")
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
