//! `herald reload`: reloads an agent's configuration.

use anyhow::Context;
use serde_json::Value;

use super::connection::ConnectionFlags;
use super::{Exit, block_on, flags, print};

/// Reloads an agent's configuration: services, checks, metadata, DNS settings, limits and log
/// level.
#[derive(Debug, clap::Parser)]
pub(super) struct Options {
    #[command(flatten)]
    connection: ConnectionFlags,
}

pub(super) fn run(arguments: &[String]) -> Result<(), Exit> {
    let options: Options = flags::parse("reload", arguments)?;
    let client = options.connection.client()?;
    block_on(client.put("/v1/agent/reload", &Value::Null))?.context("Error reloading")?;
    print("Configuration reload triggered\n");
    Ok(())
}
