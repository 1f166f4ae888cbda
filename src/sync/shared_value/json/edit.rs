//! Applies the changes of an update to the stored object, and leaves the rest of its bytes alone.

use std::collections::HashMap;

use super::review::{Field, Role};
use super::text::{self, Member};

/// Whose stored bytes an edit keeps.
#[derive(Clone, Copy, PartialEq)]
pub(super) enum Keep {
    /// Those of every field that the closure has not changed.
    Unchanged,
    /// Only those that the type could not write itself.
    Unknown,
}

/// A member of the new object.
struct Entry<'a> {
    /// Entries are sorted by this, and otherwise keep their order.
    rank: usize,
    indent: &'a str,
    key: &'a str,
    colon: &'a str,
    value: &'a str,
}

/// Returns `stored`, which has `fields`, with what has changed from `before` to `after`. Returns
/// `None` if the value is no longer an object.
pub(super) fn edit(
    stored: &str,
    fields: &[Field<'_>],
    before: &str,
    after: &str,
    keep: Keep,
) -> Option<String> {
    let before = text::members(before)?;
    let after = text::members(after)?;
    let before_at = positions(&before);
    let after_at = positions(&after);
    // A type that has kept the stored order may be an ordered map, so its new order counts.
    let known = fields.iter().filter_map(|field| before_at.get(name(field)));
    let follows_type = known.is_sorted();

    let mut entries = Vec::new();
    let mut is_stored = vec![false; after.len()];
    let mut rank = 0;
    let mut end = 0;
    for field in fields {
        let key = text::range(stored, field.stored.key);
        let value = text::range(stored, field.stored.value);
        let separator = &stored[end..key.start];
        end = value.end;
        let mut entry = Entry {
            rank,
            indent: &separator[separator.trim_ascii_end().len()..],
            key: field.stored.key,
            colon: &stored[key.end..value.start],
            value: field.stored.value,
        };
        if let Some(&index) = after_at.get(name(field)) {
            let new = &after[index];
            let old = before_at.get(name(field)).map(|&at| before[at].value);
            let may_stay = field.has_stand_in || (field.is_intact && keep == Keep::Unchanged);
            if !may_stay || old != Some(new.value) {
                entry.value = new.value;
            }
            if let Role::Alias(_) = field.role {
                entry.key = new.key;
            }
            if follows_type {
                rank = index + 1;
                entry.rank = rank;
            }
            is_stored[index] = true;
        } else if field.role != Role::Unknown {
            continue;
        }
        entries.push(entry);
    }
    for (index, new) in after.iter().enumerate() {
        if !is_stored[index] {
            entries.push(Entry {
                rank: index + 1,
                indent: "",
                key: new.key,
                colon: ":",
                value: new.value,
            });
        }
    }
    entries.sort_by_key(|entry| entry.rank);

    let mut json = String::from("{");
    for (index, entry) in entries.iter().enumerate() {
        let comma = if index == 0 { "" } else { "," };
        json.extend([comma, entry.indent, entry.key, entry.colon, entry.value]);
    }
    // Without a field, `end` is still at the opening brace.
    Some(json + &stored[end.max(1)..])
}

/// Returns the name under which the type writes `field`.
fn name<'a>(field: &'a Field<'_>) -> &'a str {
    match &field.role {
        Role::Alias(name) => name,
        _ => &field.stored.name,
    }
}

fn positions<'a>(members: &'a [Member<'_>]) -> HashMap<&'a str, usize> {
    let names = members.iter().map(|member| &*member.name);
    names.zip(0..).collect()
}
