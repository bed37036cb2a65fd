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
    /// Make a server leave even if too few of the others are alive for a quorum.
    #[arg(long, num_args = 0..=1, default_value_t = false)]
    force: bool,
}

pub(super) fn run(options: &Options) -> Result<()> {
    let client = options.connection.client()?;
    let force = if options.force { "?force" } else { "" };
    block_on(client.put(&format!("/v1/agent/leave{force}"), &Value::Null))?
        .context("Error leaving")?;
    print("Graceful leave complete\n");
    Ok(())
}
