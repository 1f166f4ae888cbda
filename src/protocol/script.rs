//! The encoding of a script call as an `EVAL` or `EVALSHA` request, or of a plain command.

use std::ops::Range;

use redis::ToRedisArgs;

use super::keys::Keys;
use super::lua::Script;

impl Script {
    pub(super) fn with_keys(&'static self, keys: &[&str]) -> Invocation {
        let sha1 = self
            .sha1
            .get_or_init(|| redis::Script::new(self.source).get_hash().to_owned());
        let mut evalsha = redis::Cmd::with_capacity(16, 512);
        evalsha.arg("EVALSHA").arg(sha1).arg(keys.len()).arg(keys);
        Invocation {
            source: Some(self.source),
            request: evalsha,
            // The keys follow `EVALSHA`, the hash and their count.
            keys: 3..3 + keys.len(),
            omitted: 0,
        }
    }
}

/// A script or a plain command, together with its keys and arguments.
pub(crate) struct Invocation {
    /// `None` for a plain command.
    source: Option<&'static str>,
    request: redis::Cmd,
    /// The positions of the keys in `request`.
    keys: Range<usize>,
    /// The number of absent arguments since the last one that was present.
    omitted: usize,
}

impl Invocation {
    /// Begins a plain command that takes one key.
    pub(super) fn plain(name: &str, key: &str) -> Self {
        let mut request = redis::Cmd::with_capacity(8, 128);
        request.arg(name).arg(key);
        Self {
            source: None,
            request,
            keys: 1..2,
            omitted: 0,
        }
    }

    pub(crate) fn has_script_of(&self, other: &Self) -> bool {
        self.source.map(str::as_ptr) == other.source.map(str::as_ptr)
    }

    pub(super) fn arg(mut self, arg: impl ToRedisArgs) -> Self {
        for _ in 0..self.omitted {
            self.request.arg("none");
        }
        self.omitted = 0;
        self.request.arg(arg);
        self
    }

    /// Appends an argument that the script reads with `optional`. An absent one is sent as `none`
    /// if later arguments need it to keep their positions, and is otherwise not sent at all.
    pub(super) fn optional_arg(self, arg: Option<impl ToRedisArgs>) -> Self {
        match arg {
            Some(arg) => self.arg(arg),
            None => self.omit(1),
        }
    }

    /// Appends `count` optional arguments that are absent.
    pub(super) fn omit(mut self, count: usize) -> Self {
        self.omitted += count;
        self
    }

    /// Appends an optional argument whose presence is all that the script checks.
    pub(super) fn flag(self, is_set: bool) -> Self {
        let arg = if is_set { Some(1) } else { None };
        self.optional_arg(arg)
    }

    /// Returns the ACL patterns that allow the keys, such as `~app:*` and `~{app:*`.
    pub(crate) fn key_patterns(&self, keys: &Keys) -> Vec<String> {
        // A pattern that is shorter than the namespace would also allow its neighbors.
        let segments = keys.prefix().matches(':').count().max(1);
        let mut patterns = Vec::new();
        let args = self.request.args_iter();
        for arg in args.take(self.keys.end).skip(self.keys.start) {
            if let redis::Arg::Simple(key) = arg {
                let key = String::from_utf8_lossy(key);
                let prefix: String = key.split_inclusive(':').take(segments).collect();
                patterns.push(format!("~{}*", prefix.escape_debug()));
            }
        }
        patterns.dedup();
        patterns
    }

    /// Returns the request that names the script by its hash, which fails unless it is cached.
    pub(crate) fn evalsha(&self) -> Vec<u8> {
        self.request.get_packed_command()
    }

    /// Returns the request that includes the script's source.
    pub(crate) fn eval(&self) -> Vec<u8> {
        let Some(source) = self.source else {
            return self.request.get_packed_command();
        };
        let mut eval = redis::cmd("EVAL");
        eval.arg(source);
        // Everything after `EVALSHA` and the hash is the same in both requests.
        for arg in self.request.args_iter().skip(2) {
            if let redis::Arg::Simple(bytes) = arg {
                eval.arg(bytes);
            }
        }
        eval.get_packed_command()
    }
}

#[cfg(test)]
mod tests {
    use std::collections::BTreeSet;
    use std::fs;
    use std::path::PathBuf;

    use crate::protocol::lua;

    /// Returns the source of each file in `lua/lib`.
    fn shared_files() -> Vec<String> {
        let root = concat!(env!("CARGO_MANIFEST_DIR"), "/src/protocol/lua/lib");
        let mut paths = vec![PathBuf::from(root)];
        let mut sources = Vec::new();
        while let Some(path) = paths.pop() {
            match fs::read_dir(&path) {
                Ok(entries) => paths.extend(entries.map(|entry| entry.unwrap().path())),
                Err(_) => sources.push(fs::read_to_string(path).unwrap()),
            }
        }
        sources
    }

    /// Returns the identifiers and keywords of `source`, without comments, strings and members.
    fn words(source: &str) -> impl Iterator<Item = &str> {
        source
            .lines()
            .filter_map(|line| line.split("--").next())
            .flat_map(|code| code.split('\'').step_by(2))
            .flat_map(|code| code.split(|c: char| !c.is_alphanumeric() && !"_.".contains(c)))
            .filter_map(|path| path.split('.').next())
    }

    /// Returns the functions and constants that `source` defines at its top level.
    fn definitions(source: &str) -> impl Iterator<Item = &str> {
        source
            .lines()
            .filter_map(|line| line.strip_prefix("local ")?.split(['(', '=']).next())
            .flat_map(words)
            .filter(|word| !["", "function"].contains(word))
    }

    #[test]
    fn shared_files_never_read_keys_or_argv() {
        for source in shared_files() {
            let reads_input = words(&source).any(|word| word == "KEYS" || word == "ARGV");
            assert!(!reads_input, "{source}");
        }
    }

    /// Lua would report a missing file only when a rare branch uses one of its functions.
    #[test]
    fn scripts_include_what_they_use() {
        let files = shared_files();
        let shared: BTreeSet<_> = files
            .iter()
            .flat_map(|source| definitions(source))
            .collect();
        assert!(shared.contains("hand_off") && shared.contains("RESERVED_PREFIX"));
        for script in lua::ALL {
            let mut defined = BTreeSet::new();
            for line in script.source.lines() {
                defined.extend(definitions(line));
                for word in words(line).filter(|word| shared.contains(word)) {
                    assert!(defined.contains(word), "{} lacks {word}", script.name);
                }
            }
        }
    }
}
