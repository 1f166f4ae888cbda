//! Helpers for strings.

use std::fmt;

/// Escapes control characters so that untrusted text cannot inject terminal sequences.
pub fn escape(value: impl fmt::Display) -> String {
    let mut escaped = String::new();
    for c in value.to_string().chars() {
        if c.is_control() {
            escaped.extend(c.escape_default());
        } else {
            escaped.push(c);
        }
    }
    escaped
}

/// Copies any collection of strings, including a `&[&str]`, whose items lack `Into<String>`.
pub(crate) fn to_strings(texts: impl IntoIterator<Item = impl AsRef<str>>) -> Vec<String> {
    texts
        .into_iter()
        .map(|text| text.as_ref().to_owned())
        .collect()
}
