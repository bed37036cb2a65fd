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
    let escaped_rows: Vec<Vec<Cow<'_, str>>> =
        rows.iter().map(|row| row.as_ref().iter().map(|cell| escape(cell)).collect()).collect();
    let widths = column_widths(&escaped_rows);

    let mut text = String::new();
    for row in &escaped_rows {
        let mut line = String::new();
        for (cell, width) in row.iter().zip(&widths) {
            write!(line, "{cell:width$}  ").expect("writing to a string does not fail");
        }
        text.push_str(line.trim_end());
        text.push('\n');
    }
    text
}

/// Returns the width of each column. Rows may differ in length.
fn column_widths(rows: &[Vec<Cow<'_, str>>]) -> Vec<usize> {
    let columns = rows.iter().map(Vec::len).max().unwrap_or(0);
    let mut widths = vec![0_usize; columns];
    for row in rows {
        for (cell, width) in row.iter().zip(&mut widths) {
            // Count characters rather than bytes, as the formatter's padding does.
            *width = cell.chars().count().max(*width);
        }
    }
    widths
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn columns_are_aligned_without_trailing_spaces() {
        let rows = [row!["Node", "Address", "DC"], row!["a-long-name", "10.0.0.1", ""]];
        assert_eq!(table(&rows), "Node         Address   DC\na-long-name  10.0.0.1\n");
    }

    #[test]
    fn control_characters_in_cells_are_escaped() {
        let rows = [row!["Node", "DC"], row!["a\u{1b}[2J\nb", "dc1"]];
        assert_eq!(table(&rows), "Node           DC\na\\u{1b}[2J\\nb  dc1\n");
    }
}
