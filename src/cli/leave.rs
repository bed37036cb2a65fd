//! `herald leave`: makes an agent leave its cluster and stop.

use anyhow::{Context, Result};
use serde_json::Value;

use super::connection::ConnectionFlags;
use super::{block_on, print};

/// Makes an agent leave its cluster gracefully and stop, so that it is not marked as failed.
#[derive(Debug, clap::Parser)]
pub(super) struct Options {
    #[command(flatten)]
    connection: ConnectionFlags,
}

pub(super) fn run(options: &Options) -> Result<()> {
    let client = options.connection.client()?;
    block_on(client.put("/v1/agent/leave", &Value::Null))?.context("Error leaving")?;
    print("Graceful leave complete\n");
    Ok(())
}
