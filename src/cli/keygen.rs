//! `herald keygen`: generates a gossip encryption key.

use anyhow::{Context, Result};
use data_encoding::BASE64;
use rand::TryRng;
use rand::rngs::SysRng;

use super::print;

/// Key length: the longest that the gossip protocol accepts (AES-256).
const KEY_BYTES: usize = 32;

/// Generates a gossip encryption key: 32 random bytes in base64.
#[derive(Debug, clap::Parser)]
pub(super) struct Options {}

pub(super) fn run(_: &Options) -> Result<()> {
    let mut key = [0; KEY_BYTES];
    SysRng.try_fill_bytes(&mut key).context("Error reading random data")?;
    print(&format!("{}\n", BASE64.encode(&key)));
    Ok(())
}
