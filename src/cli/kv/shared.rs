//! Flags and argument parsing shared by the `herald kv` commands.

use anyhow::{Result, bail, ensure};
use data_encoding::{BASE64, DecodeError};

use herald_client::kv::KvClient;

use crate::cli::connection::{ConnectionFlags, ReadFlags};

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

/// Returns the key or prefix in `arguments`, without a leading slash. Returns `None` if there is no
/// argument, which differs from an empty argument.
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

/// Decodes base64, ignoring line breaks.
pub(super) fn decode_base64(mut text: Vec<u8>) -> Result<Vec<u8>, DecodeError> {
    text.retain(|byte| !b"\r\n".contains(byte));
    BASE64.decode(&text)
}
