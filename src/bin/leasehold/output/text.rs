//! Output formats: escaped text, tables and JSON.

pub(crate) use leasehold::__private::escape;
use serde::Serialize;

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
        // A width above 65,535 would make `format!` panic.
        let padded: String = padded
            .map(|(cell, width)| cell.clone() + &" ".repeat(width - cell.chars().count() + 2))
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
