//! Converts between a shared value and its JSON, without losing what its type does not know.
//!
//! Usually, the type writes back the very bytes that it has read, and there is nothing more to do.
//! Otherwise, a `review` finds out why they differ, and the update makes an `edit` of the stored
//! object instead of replacing it.

mod edit;
mod errors;
mod floats;
mod limits;
mod pairs;
mod probe;
mod review;
mod sample;
mod text;

use std::mem;

use serde::Serialize;
use serde::de::DeserializeOwned;

use self::edit::Keep;
use self::limits::{Excess, MAX_BYTES};
use self::review::Field;
use crate::error::Result;

/// What an update remembers about the value that it is working on.
pub(super) struct Draft<'a> {
    /// How the value serialized when it was read.
    before: String,
    /// The stored object and its fields, unless it can simply be replaced.
    object: Option<(&'a str, Vec<Field<'a>>)>,
}

impl<'a> Draft<'a> {
    /// Returns the value that is `stored`. Fails if writing it back could drop nested data. That
    /// cannot be put back as an outer field can, because the JSON does not show whether its object
    /// was edited, moved or replaced.
    pub(super) fn open<T>(stored: Option<&'a [u8]>) -> Result<(T, Self)>
    where
        T: Serialize + DeserializeOwned + Default,
    {
        let value = decode(stored)?;
        let before = serialize(&value)?;
        let mut object = None;
        if let Some(stored) = stored.filter(|stored| *stored != before.as_bytes()) {
            let stored = str::from_utf8(stored).map_err(errors::not_utf8)?;
            let stored = stored.trim_ascii();
            object = review::review::<T>(stored, &before)?.map(|fields| (stored, fields));
        }
        Ok((value, Self { before, object }))
    }

    /// Returns the JSON to store, or `None` if `value` has not changed.
    pub(super) fn finish<T: Serialize + DeserializeOwned>(
        self,
        value: T,
    ) -> Result<Option<Vec<u8>>> {
        if let Some(excess) = limits::excess(&value) {
            if excess == Excess::UnsafeDepth {
                mem::forget(value);
            }
            return Err(errors::beyond_limit(excess));
        }
        let mut json = serialize(&value)?;
        check_floats(&value, &json)?;
        if json == self.before {
            return Ok(None);
        }
        let read_back = read_back::<T>(&json)?;
        if let Some(edited) = self.edit::<T>(&json, &read_back) {
            json = edited;
        }
        if json.len() > MAX_BYTES {
            return Err(errors::beyond_limit(Excess::Size));
        }
        Ok(Some(json.into()))
    }

    /// Returns the stored object with the changes of `json`, which reads back as `expected`.
    ///
    /// The old bytes of one field can change the meaning of another, as a version or a unit does.
    /// An edit therefore counts only if it reads back as the same value.
    fn edit<T: Serialize + DeserializeOwned>(&self, json: &str, expected: &T) -> Option<String> {
        let (stored, fields) = self.object.as_ref()?;
        let expected = serde_json::to_string(expected).ok()?;
        let is_expected =
            |json: &str| round_trip::<T>(json).map(|it| text::is_same(&it, &expected));

        let minimal = edit::edit(stored, fields, &self.before, json, Keep::Unchanged)?;
        if is_expected(&minimal) == Some(true) {
            return Some(minimal);
        }
        // If this differs too, the closure has chosen a variant that has one of the unknown fields,
        // and so has replaced it. But a type with a random default never reads back the same.
        let safe = edit::edit(stored, fields, &self.before, json, Keep::Unknown)?;
        (is_expected(&safe)? || !is_expected(json)?).then_some(safe)
    }
}

/// Returns the value that is `stored`, or the default if there is none.
pub(super) fn decode<T: DeserializeOwned + Default>(stored: Option<&[u8]>) -> Result<T> {
    let Some(json) = stored else {
        return Ok(T::default());
    };
    serde_json::from_slice(json).map_err(|error| errors::unparsable::<T>(json, &error))
}

/// Returns the JSON of a `value` that replaces all that is stored.
pub(super) fn encode<T: Serialize + DeserializeOwned>(value: &T) -> Result<Vec<u8>> {
    if let Some(excess) = limits::excess(value) {
        return Err(errors::beyond_limit(excess));
    }
    let json = serialize(value)?;
    check_floats(value, &json)?;
    read_back::<T>(&json)?;
    Ok(json.into())
}

fn serialize<T: Serialize>(value: &T) -> Result<String> {
    serde_json::to_string(value).map_err(|_| errors::unrepresentable::<T>())
}

/// Rejects JSON that would make every later read fail.
fn read_back<T: DeserializeOwned>(json: &str) -> Result<T> {
    serde_json::from_str(json).map_err(|_| errors::unreadable::<T>())
}

/// Returns what a `T` writes once it has read `json`.
fn round_trip<T: Serialize + DeserializeOwned>(json: &str) -> Option<String> {
    serde_json::to_string(&serde_json::from_str::<T>(json).ok()?).ok()
}

/// Rejects a NaN or an infinity whose `null` reads back as something else, such as `None`.
fn check_floats<T: Serialize + DeserializeOwned>(value: &T, json: &str) -> Result<()> {
    if !json.contains("null") {
        return Ok(());
    }
    let count = floats::count_non_finite(value);
    if count > 0
        && let Ok(read_back) = serde_json::from_str::<T>(json)
        && floats::count_non_finite(&read_back) < count
    {
        return Err(errors::non_finite::<T>());
    }
    Ok(())
}
