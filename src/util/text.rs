//! Text that comes from a server.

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
