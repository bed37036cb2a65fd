//! `herald force-leave`: marks a failed member as left.

use anyhow::{Context, Result, bail};
use serde_json::Value;

use herald_http_client::encode;

use super::block_on;
use super::connection::{ConnectionFlags, with_query};
use super::text::escape;

/// Marks a failed cluster member as left, so that the others stop waiting for it. A member that is
/// still alive is left alone.
#[derive(Debug, clap::Parser)]
pub(super) struct Options {
    #[command(flatten)]
    connection: ConnectionFlags,
    /// Also remove the member from the member list.
    #[arg(long, num_args = 0..=1, default_value_t = false)]
    prune: bool,
    /// Act on a member of the WAN pool, such as s1.dc2. The agent that you connect to must be a
    /// server.
    #[arg(long, num_args = 0..=1, default_value_t = false)]
    wan: bool,
    /// Name of the member, as shown by `members`.
    node: Vec<String>,
}

pub(super) fn run(options: &Options) -> Result<()> {
    let [node] = options.node.as_slice() else {
        bail!("A single node name must be specified to force leave.");
    };
    let client = options.connection.client()?;
    let switches = [("prune=1", options.prune), ("wan=1", options.wan)];
    let enabled = switches.iter().filter(|(_, is_set)| *is_set);
    let parameters: Vec<_> = enabled.map(|(text, _)| (*text).to_owned()).collect();
    let path = format!("/v1/agent/force-leave/{}", encode(node));
    let path = with_query(&path, &parameters);
    let notice = block_on(client.put(&path, &Value::Null))?.context("Error force leaving")?.text();
    if notice.is_empty() {
        return Ok(());
    }
    // The agent has left a live member alone. A script that prunes relies on the member being gone.
    if options.prune {
        bail!("Error force leaving: {notice}");
    }
    eprintln!("{}", escape(&notice));
    Ok(())
}
