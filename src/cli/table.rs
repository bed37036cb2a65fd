//! Text tables, with two spaces between columns and no trailing whitespace.

use std::borrow::Cow;

use super::colour::Palette;
use super::text::escape;

const COLUMN_GAP: usize = 2;

/// Builds a row from cells that implement `Display`.
macro_rules! row {
    ($($cell:expr),* $(,)?) => { vec![$($cell.to_string()),*] };
}
pub(super) use row;

/// Renders rows, each ending in a newline. Cells are escaped, so that they cannot break lines or
/// shift columns.
pub(super) fn table<R: AsRef<[String]>>(rows: &[R]) -> String {
    render(rows, &[], Palette::Plain)
}

/// Like [`table`], but on a terminal the words for health in `health_columns` have colours.
pub(super) fn health_table(rows: &[Vec<String>], health_columns: &[usize]) -> String {
    render(rows, health_columns, Palette::for_stdout())
}

fn render<R: AsRef<[String]>>(rows: &[R], health_columns: &[usize], palette: Palette) -> String {
    let escaped_rows: Vec<Vec<Cow<'_, str>>> =
        rows.iter().map(|row| row.as_ref().iter().map(|cell| escape(cell)).collect()).collect();
    let widths = column_widths(&escaped_rows);

    let mut text = String::new();
    for row in &escaped_rows {
        let mut line = String::new();
        for (column, cell) in row.iter().enumerate() {
            if health_columns.contains(&column) {
                line.push_str(&palette.paint(cell, cell));
            } else {
                line.push_str(cell);
            }
            // Measure the cell without its colour, which takes no space.
            let padding = widths[column] - cell.chars().count();
            line.extend(std::iter::repeat_n(' ', padding + COLUMN_GAP));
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

    #[test]
    fn only_health_columns_have_colour_and_they_stay_aligned() {
        let rows = [row!["down", "down", "a"], row!["web", "\u{1b}[31m", "b"]];
        assert_eq!(
            render(&rows, &[1], Palette::Coloured),
            "down  \u{1b}[31mdown\u{1b}[0m        a\nweb   \\u{1b}[31m  b\n"
        );
    }
}
