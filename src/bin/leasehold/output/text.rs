//! Output formats: escaped text, tables and JSON.

use std::fmt;

use serde::Serialize;

/// Escapes control characters so that untrusted text cannot inject terminal sequences.
pub(crate) fn escape(value: impl fmt::Display) -> String {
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

/// Aligns `rows` in columns under bold headers.
pub(crate) fn table<const N: usize>(
    headers: [&str; N],
    rows: impl Iterator<Item = [String; N]>,
) -> String {
    let rows: Vec<_> = rows.collect();
    let width = |column: usize| {
        let cells = rows.iter().map(|row| row[column].chars().count());
        cells.chain([headers[column].len()]).max().unwrap_or(0)
    };
    let widths: Vec<usize> = (0..N).map(width).collect();
    let line = |cells: &[String; N]| {
        let padded = cells.iter().zip(&widths);
        let padded: String = padded
            .map(|(cell, width)| format!("{cell:<width$}  "))
            .collect();
        padded.trim_end().to_owned()
    };
    let bold = anstyle::Style::new().bold();
    let mut text = format!("{bold}{}{bold:#}\n", line(&headers.map(str::to_owned)));
    for row in &rows {
        text += &line(row);
        text.push('\n');
    }
    text
}

pub(crate) fn to_json(value: &impl Serialize) -> String {
    // Serialization cannot fail: these types contain no maps with non-string keys.
    let json = serde_json::to_value(value).unwrap_or_default();
    format!("{json:#}\n")
}
