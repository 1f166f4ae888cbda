//! Finds out what a type does with a part of the stored JSON, by changing it and parsing again.
//!
//! Serde cannot be asked. It buffers tagged, untagged and flattened types, and then reports nothing
//! about what they ignore.

use std::ops::Range;

use serde::Serialize;
use serde::de::DeserializeOwned;

use super::text::{self, Member};

/// Hardly any type accepts this.
const JUNK: &str = r#"[[{}],"?"]"#;
/// Not even a `serde_json::Value` accepts this, because it takes the string for JSON.
const JUNK_FOR_VALUES: &str = r#"[{"$serde_json::private::RawValue":"?"}]"#;
/// No enum has this variant.
const JUNK_NAME: &str = r#""\u0001?""#;

pub(super) struct Probe<'a> {
    stored: &'a str,
    /// What the type writes for `stored`, and the census of that.
    written: &'a str,
    census: Census,
    round_trip: fn(&str) -> Option<String>,
}

impl<'a> Probe<'a> {
    /// `written` is what a `T` writes once it has read `stored`.
    pub(super) fn new<T: Serialize + DeserializeOwned>(stored: &'a str, written: &'a str) -> Self {
        Self {
            stored,
            written,
            census: Census::of(written),
            round_trip: super::round_trip::<T>,
        }
    }

    /// Whether the type reads `member`. It `is_discarded` if it lies inside a field that is not
    /// written, so that only an error can show that.
    ///
    /// The member appears twice, because a struct rejects a duplicate of any field that it has.
    pub(super) fn is_read(&self, member: &Member<'_>, is_discarded: bool) -> bool {
        let junk = if is_discarded { JUNK_FOR_VALUES } else { JUNK };
        let twice = format!("{junk},{}:{junk}", member.key);
        let census = self.census_with(self.range(member.value), &twice);
        // A default may be random, so only the shape counts.
        !census.is_some_and(|census| census.has_shape_of(&self.census))
    }

    /// Whether the type takes anything in place of `value`, and writes none of it.
    pub(super) fn is_opaque(&self, value: &str) -> bool {
        let census = self.census_with(self.range(value), JUNK);
        census.is_some_and(|census| census.has_shape_of(&self.census))
    }

    /// Whether the type reads the string `stored` as it would any name that it does not know, given
    /// that it has `written` another for it.
    pub(super) fn has_stand_in(&self, stored: &str, written: &str) -> bool {
        let count = |json: &str| json.matches(written).count();
        let expected = count(self.written);
        let output = || self.output_with(self.range(stored), JUNK_NAME);
        expected > count(self.stored) && output().is_some_and(|it| count(&it) == expected)
    }

    /// Whether the type reads `value` as an enum that accepts any variant, and writes nothing for
    /// it.
    pub(super) fn has_unwritten_stand_in(&self, value: &str) -> bool {
        let census = self.census_with(self.range(value), &format!("{{{JUNK_NAME}:null}}"));
        census.is_some_and(|census| census.has_shape_of(&self.census)) && !self.is_opaque(value)
    }

    /// Whether `member` belongs to a map, which unlike a struct accepts it twice.
    pub(super) fn is_entry(&self, member: &Member<'_>) -> bool {
        let twice = format!("{0},{1}:{0}", member.value, member.key);
        self.output_with(self.range(member.value), &twice).is_some()
    }

    /// Whether `member` is the same field as `other`, which the type writes.
    pub(super) fn is_alias(&self, member: &Member<'_>, other: &Member<'_>) -> bool {
        self.census_with(self.range(member.key), other.key).as_ref() == Some(&self.census)
    }

    fn range(&self, part: &str) -> Range<usize> {
        text::range(self.stored, part)
    }

    /// Returns what the type writes with this `replacement`, or `None` if it rejects that.
    fn output_with(&self, range: Range<usize>, replacement: &str) -> Option<String> {
        let before = &self.stored[..range.start];
        let after = &self.stored[range.end..];
        (self.round_trip)(&[before, replacement, after].concat())
    }

    fn census_with(&self, range: Range<usize>, replacement: &str) -> Option<Census> {
        Some(Census::of(&self.output_with(range, replacement)?))
    }
}

/// How often each byte occurs in some JSON. Unlike the text, this is the same for equal hash maps.
#[derive(PartialEq)]
struct Census([u32; 256]);

impl Census {
    fn of(json: &str) -> Self {
        let mut counts = [0; 256];
        for byte in json.bytes() {
            counts[usize::from(byte)] += 1;
        }
        Self(counts)
    }

    fn has_shape_of(&self, other: &Self) -> bool {
        let mut marks = b"{[:\"".iter().map(|&byte| usize::from(byte));
        marks.all(|mark| self.0[mark] == other.0[mark])
    }
}
