//! `herald leave`: makes an agent leave its cluster and stop.

use anyhow::Context;
use serde_json::Value;

use super::connection::ConnectionFlags;
use super::{Exit, block_on, flags, print};

/// Makes an agent leave its cluster gracefully and stop, so that it is not marked as failed.
#[derive(Debug, clap::Parser)]
pub(super) struct Options {
    #[command(flatten)]
    connection: ConnectionFlags,
}

pub(super) fn run(arguments: &[String]) -> Result<(), Exit> {
    let options: Options = flags::parse("leave", arguments)?;
    let client = options.connection.client()?;
    block_on(client.put("/v1/agent/leave", &Value::Null))?.context("Error leaving")?;
    print("Graceful leave complete\n");
    Ok(())
}
