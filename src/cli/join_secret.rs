//! `herald join-secret`: shows how to join a closed cluster, and rotates its join secrets.
//!
//! The command works on the data directory instead of the HTTP API, so that the permissions of the
//! files decide who may use it.

use std::path::PathBuf;

use anyhow::{Context as _, Result, ensure};

use herald_agent::join_instructions;
use herald_config::closed_cluster_store;

use super::print;

/// Shows the commands with which agents join a closed cluster, and brings the files of the join
/// secrets up to date. Run it on a server, as root or as the agent's user.
#[derive(Debug, clap::Parser)]
pub(super) struct Options {
    /// Data directory of the server.
    #[arg(long, value_name = "path", default_value = "/var/lib/herald")]
    data_dir: PathBuf,
    /// Replace both secrets, on the servers of all datacenters. Agents that have joined stay.
    #[arg(long, num_args = 0..=1, default_value_t = false)]
    rotate: bool,
    /// Print the gossip key instead, for the `encrypt` setting of Consul agents.
    #[arg(long, num_args = 0..=1, default_value_t = false)]
    gossip_key: bool,
}

pub(super) fn run(options: &Options) -> Result<()> {
    ensure!(
        !(options.rotate && options.gossip_key),
        "-rotate does not change the gossip key: use `herald keyring`"
    );
    let store = closed_cluster_store(&herald_import::own_directory(&options.data_dir));
    // Only the servers of a closed cluster have the root key, so this also checks the directory.
    let root = store.root_key().with_context(|| {
        let path = options.data_dir.display();
        format!("{path} is not the readable data directory of a server in a closed cluster")
    })?;
    if options.gossip_key {
        // Prefer the saved key: `herald keyring` may have replaced the one derived from `root`.
        let key = store.saved_gossip_key().unwrap_or_else(|| root.gossip_key());
        print(&format!("{}\n", key.to_base64()));
        return Ok(());
    }

    // Join secrets are numbered by generation, and a rotation invalidates the older generations.
    let current = store.generation()?;
    let generation = if options.rotate { current.saturating_add(1) } else { current };
    // Even without `-rotate`, this rewrites the files of the secrets with the gossip key in use.
    store.advance_to(generation)?;
    if options.rotate {
        print(
            "The secrets are replaced. This server passes that on to the others while it runs.\n",
        );
    }
    print(&join_instructions(&store, "HOST"));
    print("HOST is the address of any agent in the cluster.\n");
    Ok(())
}
