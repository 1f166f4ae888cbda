//! Helpers for strings.

use std::ffi::OsString;
use std::fmt;

/// Some editors on Windows put this invisible character at the start of a file.
pub(crate) const BYTE_ORDER_MARK: &str = "\u{feff}";

/// Returns the contents of a text file without its byte order mark, or what is wrong with it.
pub(crate) fn without_byte_order_mark(contents: &[u8]) -> Result<&[u8], &'static str> {
    if let [0xff, 0xfe, ..] | [0xfe, 0xff, ..] = contents {
        return Err("the text is UTF-16; save it as UTF-8");
    }
    let rest = contents.strip_prefix(BYTE_ORDER_MARK.as_bytes());
    Ok(rest.unwrap_or(contents))
}

/// Removes what a value picks up from the file that it was read from: a byte order mark, line
/// endings and spaces.
pub(crate) fn trim(text: &str) -> &str {
    text.trim_matches(|c: char| c.is_whitespace() || BYTE_ORDER_MARK.contains(c))
}

/// Trims the `value` of an environment variable. Returns `None` if nothing is left.
pub(crate) fn trim_variable(mut value: OsString) -> Option<OsString> {
    if let Some(text) = value.to_str() {
        value = trim(text).into();
    }
    (!value.is_empty()).then_some(value)
}

/// Names `c` for an error message, if it is a character that a reader would not see.
pub fn describe_invisible(c: char) -> Option<String> {
    let name = match c {
        '\u{feff}' => "a byte order mark",
        '\r' => "a carriage return",
        '\n' => "a line break",
        '\t' => "a tab",
        '\u{ad}' => "a soft hyphen",
        '\u{200b}' | '\u{2060}' => "a zero-width space",
        '\u{200e}' | '\u{200f}' | '\u{202a}'..='\u{202e}' | '\u{2066}'..='\u{2069}' => {
            "a text direction mark"
        }
        _ => return None,
    };
    Some(format!("{name} (U+{:04X})", u32::from(c)))
}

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
