//! Checks that the generated reference documentation is up to date, or regenerates it.

#![expect(clippy::missing_panics_doc, reason = "these are assertions for tests")]
#![allow(clippy::unwrap_used, reason = "these are assertions for tests")]

use std::path::{Path, PathBuf};
use std::{env, fs};

use itertools::Itertools as _;

/// The environment variable that makes the tests regenerate the documentation.
const WRITE_ENV_VAR: &str = "HERALD_WRITE_DOCS";

/// Asserts that the documentation file `name` contains exactly `text`. If `HERALD_WRITE_DOCS` is
/// set, writes the file first.
pub fn assert_file(name: &str, text: &str) {
    if env::var_os(WRITE_ENV_VAR).is_some() {
        fs::write(path(name), text).unwrap();
    }
    assert!(
        fs::read_to_string(path(name)).is_ok_and(|found| found == text),
        "docs/{name} is out of date; regenerate it with: {WRITE_ENV_VAR}=1 cargo test --lib reference"
    );
}

/// Asserts that each generated section of a page is up to date, and returns the page.
///
/// A section lies between `<!-- generated: NAME -->` and `<!-- end -->`. The rest is handwritten.
pub fn assert_sections(name: &str, sections: &[(&str, String)]) -> String {
    let mut page = fs::read_to_string(path(name)).unwrap();
    for (section, text) in sections {
        let marker = format!("<!-- generated: {section} -->\n");
        let start =
            page.find(&marker).expect("the page has the section's start marker") + marker.len();
        let length = page[start..].find("<!-- end -->").expect("the section has an end marker");
        page.replace_range(start..start + length, &format!("\n{}\n\n", text.trim()));
    }
    assert_file(name, &page);
    page
}

/// Formats a Markdown table.
pub fn table<const N: usize>(
    headers: [&str; N],
    rows: impl IntoIterator<Item = [String; N]>,
) -> String {
    let mut text = table_row(&headers);
    text.push_str(&table_row(&["---"; N]));
    for row in rows {
        text.push_str(&table_row(&row));
    }
    text
}

/// Formats one row of a table. Line breaks and `|` in a cell would end the row or the cell, so they
/// are replaced or escaped.
fn table_row(cells: &[impl AsRef<str>]) -> String {
    let mut escaped = cells.iter().map(|cell| {
        let one_line = cell.as_ref().split_whitespace().join(" ");
        one_line.replace('|', "\\|")
    });
    format!("| {} |\n", escaped.join(" | "))
}

/// Reads the Rust files directly in `folder`, a path from the root of the workspace.
pub fn sources(folder: &str) -> Vec<String> {
    let entries = fs::read_dir(root().join(folder)).unwrap();
    let paths = entries.map(|entry| entry.unwrap().path()).sorted();
    let files = paths.filter(|path| path.extension().is_some_and(|extension| extension == "rs"));
    files.map(|file| fs::read_to_string(file).unwrap()).collect()
}

fn path(name: &str) -> PathBuf {
    root().join("docs").join(name)
}

fn root() -> &'static Path {
    Path::new(concat!(env!("CARGO_MANIFEST_DIR"), "/../../.."))
}
