//! Reads data from arguments, files or standard input, and writes it to standard output.

use std::io::{self, IsTerminal as _, Read as _, Write as _};

use anyhow::{Context, Result};

use super::text::escape_lines;

/// Returns the data for an argument: the file's content for `@path`, standard input for `-`, or
/// else the argument itself.
pub(super) fn load_data(argument: &str) -> Result<Vec<u8>> {
    if let Some(path) = argument.strip_prefix('@') {
        return std::fs::read(path)
            .with_context(|| format!("Error! Failed to read file: open {path}"));
    }
    if argument != "-" {
        return Ok(argument.into());
    }
    let mut data = Vec::new();
    io::stdin().read_to_end(&mut data).context("Error! Failed to read stdin")?;
    Ok(data)
}

/// Prints data and a newline: verbatim to a file or pipe, and escaped to a terminal.
///
/// # Errors
/// The write failed. Unlike `print`, this function reports that, so that a backup to a full disk
/// does not look complete. A closed pipe is not an error.
pub(super) fn print_line(data: &[u8]) -> Result<()> {
    let mut out = io::stdout().lock();
    // Escape only for a terminal, so that scripts and backups get the exact bytes.
    let written = if out.is_terminal() {
        out.write_all(escape_lines(&String::from_utf8_lossy(data)).as_bytes())
    } else {
        out.write_all(data)
    };
    match written.and_then(|()| out.write_all(b"\n")) {
        Err(error) if error.kind() == io::ErrorKind::BrokenPipe => Ok(()),
        result => result.context("Error! Failed to write to stdout"),
    }
}
