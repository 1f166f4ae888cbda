//! The text encoding of everything that the scripts store about a holder, a waiter or an attempt.
//!
//! An entry is a list of `name=value` fields, separated by spaces and in any order. Two entries can
//! be joined by concatenation. Readers ignore fields that they do not know, so a later version can
//! add some. If a name occurs twice, the first field counts, which `lua/lib/mutex/record.lua`
//! relies on. `field` in `lua/lib/common.lua` is the scripts' reader.

use std::str::FromStr;
use std::sync::Arc;
use std::time::Duration;

use redis::{FromRedisValue, ParsingError, Value};

/// A stored entry. Decoding is lossy and never fails, because another program may have written it.
pub(super) struct Entry(pub(super) String);

impl Entry {
    /// Returns the value of a field as it is stored.
    pub(super) fn get(&self, name: &str) -> Option<&str> {
        let mut fields = self.0.split(' ');
        fields.find_map(|field| field.strip_prefix(name)?.strip_prefix('='))
    }

    pub(super) fn number<T: FromStr>(&self, name: &str) -> Option<T> {
        self.get(name)?.parse().ok()
    }

    /// Returns the value of a field that was written with [`escape`].
    pub(super) fn text(&self, name: &str) -> Option<Arc<str>> {
        // This reverses the order of `escape`, or a literal `%20` would come back as a space.
        let text = self.get(name)?.replace("%20", " ").replace("%25", "%");
        // We store no control characters, but another program may have.
        Some(crate::util::text::escape(text).into())
    }
}

impl FromRedisValue for Entry {
    fn from_redis_value(value: Value) -> Result<Self, ParsingError> {
        let bytes = Vec::<u8>::from_redis_value(value)?;
        Ok(Self(String::from_utf8_lossy(&bytes).into_owned()))
    }
}

/// Makes arbitrary text safe to use as the value of a field.
pub(super) fn escape(text: &str) -> String {
    text.replace('%', "%25").replace(' ', "%20")
}

/// Encodes a duration, in an entry or as an argument. It rounds up, so that a lease is never
/// shorter on the server than the client believes.
pub(super) fn millis(duration: Duration) -> u64 {
    u64::try_from(duration.as_nanos().div_ceil(1_000_000)).unwrap_or(u64::MAX)
}

/// Prepares text for storage and display: replaces control characters with spaces, and truncates
/// the result to `max_len` bytes.
pub(crate) fn printable(text: &str, max_len: usize) -> String {
    let mut text = text.replace(char::is_control, " ");
    text.truncate(text.floor_char_boundary(max_len));
    text
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn printable_text_is_one_line_of_whole_characters() {
        assert_eq!(printable("a\nb\x1b", 4), "a b ");
        assert_eq!(printable("aéé", 4), "aé");
    }

    #[test]
    fn fields_are_found_by_their_whole_name() {
        let entry = Entry("old_pid=1 pids=2 flag note=pid=3 pid=4".into());
        assert_eq!(entry.number("pid"), Some(4));
        assert_eq!(entry.get("flag"), None);
    }

    #[test]
    fn durations_round_up() {
        assert_eq!(millis(Duration::from_micros(50_001)), 51);
        assert_eq!(millis(Duration::from_millis(50)), 50);
    }
}
