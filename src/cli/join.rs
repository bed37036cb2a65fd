//! `herald join`: makes an agent join a cluster.

use anyhow::{Result, bail, ensure};
use serde_json::Value;

use herald_http_client::encode;

use super::connection::ConnectionFlags;
use super::text::escape_lines;
use super::{block_on, print};

/// Makes an agent join the cluster of the agents at the given addresses.
#[derive(Debug, clap::Parser)]
pub(super) struct Options {
    #[command(flatten)]
    connection: ConnectionFlags,
    /// Join servers of other datacenters in the WAN pool. The agent that you connect to must be a
    /// server.
    #[arg(long, num_args = 0..=1, default_value_t = false)]
    wan: bool,
    /// Agents to join: names or addresses, each with an optional port.
    addresses: Vec<String>,
}

pub(super) fn run(options: &Options) -> Result<()> {
    let client = options.connection.client()?;
    if options.addresses.is_empty() {
        bail!("At least one address to join must be specified.");
    }

    let pool = if options.wan { "?wan=1" } else { "" };
    let mut reached = 0_usize;
    for address in &options.addresses {
        let path = format!("/v1/agent/join/{}{pool}", encode(address));
        match block_on(client.put(&path, &Value::Null))? {
            Ok(_) => reached += 1,
            // Continue, because the other addresses may still work.
            Err(error) => {
                let text = format!("Error joining address '{address}': {error}");
                eprintln!("{}", escape_lines(&text));
            }
        }
    }

    ensure!(reached > 0, "Failed to join any nodes.");
    print(&format!("Successfully joined cluster by contacting {reached} nodes.\n"));
    Ok(())
}
