//! Splits JSON into its parts, each of which is a slice of the same text.

use std::borrow::Cow;
use std::fmt;
use std::hash::{BuildHasher, RandomState};
use std::ops::Range;

use serde::Deserializer as _;
use serde::de::{Error, MapAccess, Visitor};
use serde_json::Deserializer;
use serde_json::value::RawValue;

use super::limits::MAX_DEPTH;

/// A key of an object, and its value.
#[derive(Clone)]
pub(super) struct Member<'a> {
    pub(super) name: Cow<'a, str>,
    /// The name as it is written, with its quotes.
    pub(super) key: &'a str,
    pub(super) value: &'a str,
}

/// Returns the members of `json` in their order, if it is an object.
pub(super) fn members(json: &str) -> Option<Vec<Member<'_>>> {
    if !json.starts_with('{') {
        return None;
    }
    Deserializer::from_str(json).deserialize_map(Members).ok()
}

/// Returns the elements of `json`, if it is an array.
pub(super) fn elements(json: &str) -> Option<Vec<&str>> {
    if !json.starts_with('[') {
        return None;
    }
    let elements: Vec<&RawValue> = serde_json::from_str(json).ok()?;
    Some(elements.into_iter().map(RawValue::get).collect())
}

/// Returns the contents of `json`, if it is a string.
pub(super) fn string(json: &str) -> Option<Cow<'_, str>> {
    let contents = json.strip_prefix('"')?.strip_suffix('"')?;
    if contents.contains('\\') {
        return serde_json::from_str::<String>(json).ok().map(Cow::Owned);
    }
    Some(Cow::Borrowed(contents))
}

/// Whether two texts of one serializer are the same, apart from the order of a hash map or set.
pub(super) fn is_same(a: &str, b: &str) -> bool {
    let hasher = RandomState::new();
    a == b || (a.len() == b.len() && hash(a, &hasher, 0) == hash(b, &hasher, 0))
}

fn hash(json: &str, hasher: &RandomState, depth: usize) -> u64 {
    let parts: Vec<_> = match (members(json), elements(json)) {
        _ if depth > MAX_DEPTH => return hasher.hash_one(json),
        (Some(members), _) => members.iter().map(|it| (it.key, it.value)).collect(),
        (_, Some(elements)) => elements.into_iter().map(|it| ("", it)).collect(),
        _ => return hasher.hash_one(json),
    };
    let hash_part = |(key, value)| hasher.hash_one((key, hash(value, hasher, depth + 1)));
    parts.into_iter().map(hash_part).fold(0, u64::wrapping_add)
}

/// Returns where `part` is in `whole`, of which it must be a slice.
pub(super) fn range(whole: &str, part: &str) -> Range<usize> {
    let start = part.as_ptr().addr() - whole.as_ptr().addr();
    start..start + part.len()
}

struct Members;

impl<'a> Visitor<'a> for Members {
    type Value = Vec<Member<'a>>;

    fn expecting(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("an object")
    }

    fn visit_map<A: MapAccess<'a>>(self, mut map: A) -> Result<Self::Value, A::Error> {
        let mut members = Vec::new();
        while let Some((key, value)) = map.next_entry::<&RawValue, &RawValue>()? {
            members.push(Member {
                name: string(key.get()).ok_or_else(|| A::Error::custom("invalid key"))?,
                key: key.get(),
                value: value.get(),
            });
        }
        Ok(members)
    }
}
