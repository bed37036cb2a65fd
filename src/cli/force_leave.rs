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
    let mut parameters = Vec::new();
    if options.prune {
        parameters.push("prune=1".to_owned());
    }
    if options.wan {
        parameters.push("wan=1".to_owned());
    }
    let path = with_query(&format!("/v1/agent/force-leave/{}", encode(node)), &parameters);

    let notice = block_on(client.put(&path, &Value::Null))?.context("Error force leaving")?.text();
    if notice.is_empty() {
        return Ok(());
    }
    // The response has a body only if the member is alive, in which case the agent has changed
    // nothing. That is an error with `-prune`, because a script then relies on the member being
    // gone.
    if options.prune {
        bail!("Error force leaving: {notice}");
    }
    eprintln!("{}", escape(&notice));
    Ok(())
}
