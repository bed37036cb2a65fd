//! Flags, argument parsing and output shared by the `herald kv` commands.

use std::io::{self, IsTerminal as _, Read as _, Write as _};

use anyhow::{Context, Result, bail, ensure};
use data_encoding::{BASE64, DecodeError};

use herald_client::kv::KvClient;

use crate::cli::connection::{ConnectionFlags, ReadFlags};
use crate::cli::text::escape_lines;

pub(super) const MISSING_KEY: &str = "Error! Missing KEY argument";
pub(super) const READ_FAILED: &str = "Error querying agent";

/// Flags that select the agent and datacenter of the KV store.
#[derive(Debug, clap::Args)]
pub(super) struct KvFlags {
    #[command(flatten)]
    connection: ConnectionFlags,
    #[command(flatten)]
    read: ReadFlags,
}

impl KvFlags {
    pub(super) fn client(&self) -> Result<KvClient> {
        let http = self.connection.client()?;
        Ok(KvClient::new(http, self.read.parameters()))
    }
}

/// Returns the key or prefix in `arguments`, without a leading slash.
pub(super) fn key_argument(arguments: &[String]) -> Result<Option<&str>> {
    match arguments {
        [] => Ok(None),
        [key] => Ok(Some(key.strip_prefix('/').unwrap_or(key))),
        _ => bail!("Too many arguments (expected 1, got {})", arguments.len()),
    }
}

/// Rejects a key that is empty or starts with a slash.
pub(super) fn validate_key(key: &str) -> Result<()> {
    ensure!(!key.is_empty(), "Missing key name");
    if key.starts_with('/') {
        bail!("Invalid key. Key must not begin with a '/': {key}");
    }
    Ok(())
}

/// Returns the data for an argument: the file's content for `@path`, standard input for `-`, or
/// else the argument itself.
pub(super) fn load_data(argument: &str) -> Result<Vec<u8>> {
    if let Some(path) = argument.strip_prefix('@') {
        let read = std::fs::read(path);
        return read.with_context(|| format!("Error! Failed to read file: open {path}"));
    }
    if argument != "-" {
        return Ok(argument.into());
    }
    let mut data = Vec::new();
    let read = io::stdin().read_to_end(&mut data);
    read.context("Error! Failed to read stdin")?;
    Ok(data)
}

/// Decodes base64, ignoring line breaks.
pub(super) fn decode_base64(mut text: Vec<u8>) -> Result<Vec<u8>, DecodeError> {
    text.retain(|byte| !b"\r\n".contains(byte));
    BASE64.decode(&text)
}

/// Prints data and a newline: verbatim to a file or pipe, and escaped to a terminal.
///
/// # Errors
/// The write failed. This is reported so that a backup to a full disk does not look complete. A
/// closed pipe is not an error.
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
        written => written.context("Error! Failed to write to stdout"),
    }
}
