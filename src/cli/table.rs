//! Text tables, with two spaces between columns and no trailing whitespace.

use std::borrow::Cow;
use std::fmt::Write as _;

use super::text::escape;

/// Builds a row from cells that implement `Display`.
macro_rules! row {
    ($($cell:expr),* $(,)?) => { vec![$($cell.to_string()),*] };
}
pub(super) use row;

/// Renders rows, each ending in a newline. Cells are escaped, so that they cannot break lines or
/// shift columns.
pub(super) fn table<R: AsRef<[String]>>(rows: &[R]) -> String {
    let rows: Vec<Vec<Cow<'_, str>>> =
        rows.iter().map(|row| row.as_ref().iter().map(|cell| escape(cell)).collect()).collect();
    let columns = rows.iter().map(Vec::len).max().unwrap_or(0);
    let width = |column: usize| {
        let cells = rows.iter().filter_map(|row| row.get(column));
        // Count characters rather than bytes, as the formatter's padding does.
        cells.map(|cell| cell.chars().count()).max().unwrap_or(0)
    };
    let widths: Vec<usize> = (0..columns).map(width).collect();
    let mut text = String::new();
    for row in &rows {
        let mut line = String::new();
        for (cell, width) in row.iter().zip(&widths) {
            write!(line, "{cell:width$}  ").expect("writing to a string does not fail");
        }
        text.push_str(line.trim_end());
        text.push('\n');
    }
    text
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn columns_are_aligned_without_trailing_spaces() {
        let rows = [["Node", "Address", "DC"], ["a-long-name", "10.0.0.1", ""]];
        let rows = rows.map(|row| row.map(str::to_owned));
        assert_eq!(table(&rows), "Node         Address   DC\na-long-name  10.0.0.1\n");
    }

    #[test]
    fn control_characters_in_cells_are_escaped() {
        let rows = [["Node", "DC"], ["a\u{1b}[2J\nb", "dc1"]];
        let rows = rows.map(|row| row.map(str::to_owned));
        assert_eq!(table(&rows), "Node           DC\na\\u{1b}[2J\\nb  dc1\n");
    }
}
