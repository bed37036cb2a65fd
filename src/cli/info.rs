//! `herald info`: an agent's statistics.

use std::collections::BTreeMap;

use anyhow::{Context, Result, bail};
use serde::Deserialize;
use serde_json::json;

use super::connection::ConnectionFlags;
use super::output::{FormatFlag, print_json};
use super::text::escape;
use super::{block_on, print};

/// Shows an agent's statistics by group. Exits with an error if the agent is a server on which Raft
/// has stopped; such a server must be restarted. The container image uses this command as its
/// health check.
#[derive(Debug, clap::Parser)]
pub(super) struct Options {
    #[command(flatten)]
    connection: ConnectionFlags,
    #[command(flatten)]
    format: FormatFlag,
}

#[derive(Deserialize)]
struct AgentSelf {
    #[serde(rename = "Stats")]
    stats: BTreeMap<String, BTreeMap<String, String>>,
}

pub(super) fn run(options: &Options) -> Result<()> {
    let client = options.connection.client()?;
    let agent: AgentSelf =
        block_on(client.get("/v1/agent/self"))?.context("Error querying agent")?;
    let raft_state = agent.stats.get("raft").and_then(|raft| raft.get("state"));
    let has_stopped = raft_state.is_some_and(|state| state == "Shutdown");

    if options.format.is_json() {
        print_json(&json!(agent.stats));
    } else {
        for (group, stats) in agent.stats {
            print(&format!("{}:\n", escape(&group)));
            for (key, value) in stats {
                print(&format!("\t{} = {}\n", escape(&key), escape(&value)));
            }
        }
    }

    // Fail only after printing, since the statistics help with the diagnosis.
    if has_stopped {
        bail!("Raft has stopped on this server: read its log, then restart it");
    }
    Ok(())
}
