//! `herald reload`: reloads an agent's configuration.

use anyhow::{Context, Result};
use serde_json::Value;

use super::connection::ConnectionFlags;
use super::{block_on, print};

/// Reloads an agent's configuration: services, checks, metadata, DNS settings, limits and log
/// level.
#[derive(Debug, clap::Parser)]
pub(super) struct Options {
    #[command(flatten)]
    connection: ConnectionFlags,
}

pub(super) fn run(options: &Options) -> Result<()> {
    let client = options.connection.client()?;
    block_on(client.put("/v1/agent/reload", &Value::Null))?.context("Error reloading")?;
    print("Configuration reload triggered\n");
    Ok(())
}
