//! Converts between a shared value and its JSON, without losing what its type does not know.
//!
//! The errors omit those of Serde, because these quote the data, which may be secret.

use std::any::type_name;
use std::collections::{BTreeMap, BTreeSet};
use std::mem;

use serde::Serialize;
use serde::de::{DeserializeOwned, IgnoredAny};
use serde_ignored::Path;
use serde_json::Value;
use serde_json::value::RawValue;

use super::limits::{self, Excess, MAX_BYTES, MAX_DEPTH};
use crate::error::{Error, ErrorKind, Result};

type Fields = BTreeMap<String, Box<RawValue>>;

/// For each field, the keys that lead to it. A position in an array is an empty key, because a set
/// can be written in another order than it was read.
type Paths = BTreeSet<Vec<String>>;

/// A value that an update is working on.
pub(super) struct Draft<T> {
    pub(super) value: T,
    /// How `value` serialized when it was read.
    before: Vec<u8>,
    /// The fields of the outermost object that `T` lacks.
    unknown: Fields,
}

impl<T: Serialize + DeserializeOwned + Default> Draft<T> {
    /// Fails if writing the value back would drop a nested field. That cannot be put back as an
    /// outer one can, because the JSON does not show whether its object was edited, moved or
    /// replaced.
    pub(super) fn open(stored: Option<&[u8]>) -> Result<Self> {
        let (value, mut paths) = match stored {
            Some(json) => parse_noting_ignored(json)?,
            None => (T::default(), Paths::new()),
        };
        let before = serialize(&value)?;
        // A type can write fields that it does not read, as with `skip_deserializing`.
        if !paths.is_empty()
            && let Ok((_, own)) = parse_noting_ignored::<T>(&before)
        {
            paths = &paths - &own;
        }
        let stored = stored.unwrap_or_default();
        let unknown = outer_fields(paths, stored, &before).ok_or_else(nested_field::<T>)?;
        Ok(Self {
            value,
            before,
            unknown,
        })
    }

    /// Returns the JSON to store, or `None` if the value has not changed.
    pub(super) fn finish(self) -> Result<Option<Vec<u8>>> {
        if let Some(excess) = limits::excess(&self.value) {
            if excess == Excess::UnsafeDepth {
                mem::forget(self.value);
            }
            return Err(beyond_limit(excess));
        }
        let mut json = serialize(&self.value)?;
        if json == self.before {
            return Ok(None);
        }
        append_fields(&mut json, self.unknown);
        if json.len() > MAX_BYTES {
            return Err(beyond_limit(Excess::Size));
        }
        check_readable::<T>(&json)?;
        Ok(Some(json))
    }
}

/// Returns the value that is `stored`, or the default if there is none.
pub(super) fn decode<T: DeserializeOwned + Default>(stored: Option<&[u8]>) -> Result<T> {
    stored.map_or_else(|| Ok(T::default()), parse)
}

/// Returns the JSON of a `value` that replaces all that is stored.
pub(super) fn encode<T: Serialize + DeserializeOwned>(value: &T) -> Result<Vec<u8>> {
    if let Some(excess) = limits::excess(value) {
        return Err(beyond_limit(excess));
    }
    let json = serialize(value)?;
    check_readable::<T>(&json)?;
    Ok(json)
}

fn parse<T: DeserializeOwned>(json: &[u8]) -> Result<T> {
    serde_json::from_slice(json).map_err(|error| {
        let line = error.line();
        let column = error.column();
        let hint = "compare the stored JSON with the type, and correct a wrong value with SET; give \
                    a new field #[serde(default)], and a renamed one #[serde(rename)] with its \
                    stored name instead of an alias; add any new variant to its enum; only if the \
                    data is corrupt, discard it with set() or remove()";
        invalid_data::<T>("the stored JSON does not parse as")
            .with_suffix(&format!(" (line {line}, column {column})"))
            .with_hint(hint)
    })
}

/// Also returns the fields that `T` has ignored.
fn parse_noting_ignored<T: DeserializeOwned>(json: &[u8]) -> Result<(T, Paths)> {
    if let Some(parsed) = try_noting_ignored(json) {
        return Ok(parsed);
    }
    // If the JSON is valid, it has a map with float keys, which `serde_ignored` cannot follow.
    let value = parse(json)?;
    let stand_in = serialize(&with_integer_keys(parse(json)?))?;
    let (_, ignored) = try_noting_ignored::<T>(&stand_in).ok_or_else(nested_field::<T>)?;
    Ok((value, ignored))
}

fn try_noting_ignored<T: DeserializeOwned>(json: &[u8]) -> Option<(T, Paths)> {
    let mut ignored = Paths::new();
    let mut parser = serde_json::Deserializer::from_slice(json);
    let note = |path: Path<'_>| ignored.extend([segments(&path)]);
    let value = serde_ignored::deserialize(&mut parser, note).ok()?;
    parser.end().ok()?;
    Some((value, ignored))
}

/// Replaces each key that is a float with an integer of its own, which a float type accepts too.
fn with_integer_keys(value: Value) -> Value {
    let replace = |(key, field): (String, Value)| {
        let key = match key.parse::<f64>() {
            Ok(number) if number.is_finite() && key.contains(['.', 'e', 'E']) => {
                number.to_bits().to_string()
            }
            _ => key,
        };
        (key, with_integer_keys(field))
    };
    match value {
        Value::Object(fields) => fields.into_iter().map(replace).collect(),
        Value::Array(items) => items.into_iter().map(with_integer_keys).collect(),
        other => other,
    }
}

/// Returns the `stored` fields at `paths`, or `None` unless all of them are in the outermost
/// object. `known` is the JSON of the type's own fields.
fn outer_fields(paths: Paths, stored: &[u8], known: &[u8]) -> Option<Fields> {
    if paths.is_empty() {
        return Some(Fields::new());
    }
    let mut stored: Fields = serde_json::from_slice(stored).ok()?;
    let known: BTreeMap<String, IgnoredAny> = serde_json::from_slice(known).ok()?;
    // The path to a field of an enum's variant omits that variant, so it looks like an outer one.
    // The outermost object then lacks that key, or has it as the name of the variant.
    let take = |path: Vec<String>| match &path[..] {
        [name] if !known.contains_key(name) => stored.remove_entry(name),
        _ => None,
    };
    paths.into_iter().map(take).collect()
}

fn segments(path: &Path<'_>) -> Vec<String> {
    let (parent, segment) = match path {
        Path::Root => return Vec::new(),
        Path::Some { parent } | Path::NewtypeStruct { parent } => return segments(parent),
        Path::Seq { parent, .. } | Path::NewtypeVariant { parent } => (parent, ""),
        Path::Map { parent, key } => (parent, key.as_str()),
    };
    let mut all = segments(parent);
    all.push(segment.to_owned());
    all
}

/// Adds the `fields` that `json` lacks, unless that is no longer an object.
fn append_fields(json: &mut Vec<u8>, mut fields: Fields) {
    if fields.is_empty() {
        return;
    }
    let Ok(known) = serde_json::from_slice::<BTreeMap<String, IgnoredAny>>(json) else {
        return;
    };
    fields.retain(|name, _| !known.contains_key(name));
    let added = serde_json::to_vec(&fields).expect("the fields are JSON");
    // This joins `{known}` and `{added}`, which keeps the order of the type's own fields.
    json.pop();
    if !known.is_empty() && !fields.is_empty() {
        json.push(b',');
    }
    json.extend(&added[1..]);
}

fn serialize<T: Serialize>(value: &T) -> Result<Vec<u8>> {
    serde_json::to_vec(value).map_err(|_| {
        invalid_data::<T>("JSON cannot represent this")
            .with_hint("check that map keys are strings or numbers, and that paths are UTF-8")
    })
}

/// Rejects JSON that would make every later read fail.
fn check_readable<T: DeserializeOwned>(json: &[u8]) -> Result<()> {
    serde_json::from_slice::<T>(json).map(drop).map_err(|_| {
        let hint = "check for a NaN or an infinity, which JSON cannot represent, and for \
                    skip_serializing_if without #[serde(default)]";
        invalid_data::<T>("the new value's JSON does not parse as").with_hint(hint)
    })
}

fn nested_field<T>() -> Error {
    let hint = "compare the stored JSON with the type, and add the field with #[serde(default)]; \
                give a renamed one #[serde(rename)] with its stored name; to discard it, also add \
                #[serde(skip_serializing)]";
    invalid_data::<T>("an update would drop a nested field that is not part of").with_hint(hint)
}

fn beyond_limit(excess: Excess) -> Error {
    let (problem, hint) = match excess {
        Excess::Size => (
            format!("is larger than {} MiB", MAX_BYTES >> 20),
            "split the value, or store the data elsewhere and share its location",
        ),
        Excess::Depth | Excess::UnsafeDepth => (
            format!("is nested more than {MAX_DEPTH} levels deep"),
            "flatten the value, for example by storing a linked list as a Vec",
        ),
    };
    let message = format!("the new value's JSON {problem}");
    Error::new(ErrorKind::InvalidData, message).with_hint(hint)
}

fn invalid_data<T>(problem: &str) -> Error {
    let message = format!("{problem} `{}`", type_name::<T>());
    Error::new(ErrorKind::InvalidData, message)
}
