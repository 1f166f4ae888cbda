//! The encoding of a script call as an `EVAL` or `EVALSHA` request, or of a plain command.

use std::ops::Range;

use redis::ToRedisArgs;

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
    /// Begins a call of the script with this `source`, whose hash is `sha1`.
    pub(crate) fn script(source: &'static str, sha1: &str, keys: &[&str]) -> Self {
        let mut request = redis::Cmd::with_capacity(16, 512);
        request.arg("EVALSHA").arg(sha1).arg(keys.len()).arg(keys);
        Self {
            source: Some(source),
            request,
            // The keys follow `EVALSHA`, the hash and their count.
            keys: 3..3 + keys.len(),
            omitted: 0,
        }
    }

    /// Begins a plain command that takes one key.
    pub(crate) fn plain(name: &str, key: &str) -> Self {
        let mut request = redis::Cmd::with_capacity(8, 128);
        request.arg(name).arg(key);
        Self {
            source: None,
            request,
            keys: 1..2,
            omitted: 0,
        }
    }

    pub(super) fn has_script_of(&self, other: &Self) -> bool {
        self.source.map(str::as_ptr) == other.source.map(str::as_ptr)
    }

    pub(crate) fn arg(mut self, arg: impl ToRedisArgs) -> Self {
        for _ in 0..self.omitted {
            self.request.arg("none");
        }
        self.omitted = 0;
        self.request.arg(arg);
        self
    }

    /// Appends an argument that the script reads with `optional`. An absent one is sent as `none`
    /// if later arguments need it to keep their positions, and is otherwise not sent at all.
    pub(crate) fn optional_arg(self, arg: Option<impl ToRedisArgs>) -> Self {
        match arg {
            Some(arg) => self.arg(arg),
            None => self.omit(1),
        }
    }

    /// Appends `count` optional arguments that are absent.
    pub(crate) fn omit(mut self, count: usize) -> Self {
        self.omitted += count;
        self
    }

    /// Appends an optional argument whose presence is all that the script checks.
    pub(crate) fn flag(self, is_set: bool) -> Self {
        let arg = if is_set { Some(1) } else { None };
        self.optional_arg(arg)
    }

    /// Returns the ACL patterns that allow the keys, such as `~app:*` and `~{app:*`, given the
    /// `prefix` of their namespace.
    pub(super) fn key_patterns(&self, prefix: &str) -> Vec<String> {
        // A pattern that is shorter than the namespace would also allow its neighbors.
        let segments = prefix.matches(':').count().max(1);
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
    pub(super) fn evalsha(&self) -> Vec<u8> {
        self.request.get_packed_command()
    }

    /// Returns the request that includes the script's source.
    pub(crate) fn eval(&self) -> Vec<u8> {
        self.with_source().get_packed_command()
    }

    /// Returns the same as a command.
    pub(crate) fn with_source(&self) -> redis::Cmd {
        let Some(source) = self.source else {
            return self.request.clone();
        };
        let mut eval = redis::cmd("EVAL");
        eval.arg(source);
        // Everything after `EVALSHA` and the hash is the same in both requests.
        for arg in self.request.args_iter().skip(2) {
            if let redis::Arg::Simple(bytes) = arg {
                eval.arg(bytes);
            }
        }
        eval
    }
}
