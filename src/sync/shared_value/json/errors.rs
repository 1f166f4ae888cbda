//! Why a value cannot be read or stored.
//!
//! These errors omit those of Serde, because they quote the data, which may be secret. So may the
//! keys of a map, which is why a place is given as a line and a column.

use std::any::type_name;
use std::str::Utf8Error;

use super::limits::{Excess, MAX_BYTES, MAX_DEPTH};
use crate::error::{Error, ErrorKind};

/// A longer name of a field is cut short.
const MAX_NAME_CHARS: usize = 64;

const UTF8_HINT: &str = "have the other program write UTF-8, and correct the value with SET";

pub(super) fn unparsable<T>(json: &[u8], error: &serde_json::Error) -> Error {
    let hint = if str::from_utf8(json).is_err() {
        UTF8_HINT
    } else if error.to_string().starts_with("invalid type: null") {
        "the JSON has null there, as Go writes for an empty list or map; make that field an Option"
    } else {
        "compare the stored JSON with the type; give a new field #[serde(default)], and a renamed \
         one #[serde(rename)] with its stored name instead of an alias; add any new variant to its \
         enum; only if the data is corrupt, correct it with SET, or discard it with set() or \
         remove()"
    };
    invalid_data::<T>("the stored JSON does not parse as")
        .with_suffix(&place(error.line(), error.column()))
        .with_hint(hint)
}

pub(super) fn not_utf8(error: Utf8Error) -> Error {
    let position = error.valid_up_to() + 1;
    let message = format!("the stored JSON is not UTF-8 (byte {position})");
    Error::new(ErrorKind::InvalidData, message).with_hint(UTF8_HINT)
}

/// `preceding` is the stored JSON up to the field.
pub(super) fn nested_field<T>(name: &str, preceding: &str) -> Error {
    let name: String = name.chars().take(MAX_NAME_CHARS).collect();
    let problem = format!("an update would drop the nested field {name:?}, which is not part of");
    let hint = "add the field to its type with #[serde(default)]; give a renamed one \
                #[serde(rename)] with its stored name; to discard it, also add \
                #[serde(skip_serializing)]";
    invalid_data::<T>(&problem)
        .with_suffix(&place_after(preceding))
        .with_hint(hint)
}

/// `preceding` is the stored JSON up to the variant.
pub(super) fn nested_variant<T>(preceding: &str) -> Error {
    invalid_data::<T>("an update could replace a nested variant that is not part of")
        .with_suffix(&place_after(preceding))
        .with_hint("add the variant to its enum, or keep any in #[serde(untagged)] Other(Value)")
}

pub(super) fn unrepresentable<T>() -> Error {
    invalid_data::<T>("JSON cannot represent this")
        .with_hint("check that map keys are strings or numbers, and that paths are UTF-8")
}

pub(super) fn unreadable<T>() -> Error {
    let hint = "check for a NaN or an infinity, which JSON cannot represent, and for \
                skip_serializing_if without #[serde(default)]";
    invalid_data::<T>("the new value's JSON does not parse as").with_hint(hint)
}

pub(super) fn non_finite<T>() -> Error {
    invalid_data::<T>("JSON cannot represent a NaN or an infinity in this")
        .with_hint("check for a division by zero, or store None instead")
}

pub(super) fn beyond_limit(excess: Excess) -> Error {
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

fn place_after(preceding: &str) -> String {
    let line_start = preceding.rfind('\n').map_or(0, |index| index + 1);
    let line = preceding.matches('\n').count() + 1;
    place(line, preceding.len() - line_start + 1)
}

fn place(line: usize, column: usize) -> String {
    format!(" (line {line}, column {column})")
}
