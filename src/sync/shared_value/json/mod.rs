//! Converts between a shared value and its JSON, without losing what its type does not know.
//!
//! Usually, the type writes back the very bytes that it has read, and there is nothing more to do.
//! Otherwise, a `review` finds out why they differ, and the update makes an `edit` of the stored
//! object instead of replacing it.

mod edit;
mod errors;
mod floats;
mod limits;
mod probe;
mod review;
mod sample;
#[cfg(test)]
mod tests;
mod text;

use std::mem;

use serde::Serialize;
use serde::de::DeserializeOwned;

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
        if let Some((stored, fields)) = &self.object
            && let Some(edited) = edit::edit(stored, fields, &self.before, &json)
        {
            json = edited;
        }
        if json.len() > MAX_BYTES {
            return Err(errors::beyond_limit(Excess::Size));
        }
        check_readable::<T>(&json)?;
        Ok(Some(json.into()))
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
    check_readable::<T>(&json)?;
    Ok(json.into())
}

fn serialize<T: Serialize>(value: &T) -> Result<String> {
    serde_json::to_string(value).map_err(|_| errors::unrepresentable::<T>())
}

/// Rejects JSON that would make every later read fail.
fn check_readable<T: DeserializeOwned>(json: &str) -> Result<()> {
    serde_json::from_str::<T>(json).map_err(|_| errors::unreadable::<T>())?;
    Ok(())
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
