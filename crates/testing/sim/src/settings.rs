//! The agents' configuration files.

use serde_json::{Value, json};

use crate::plan::Cluster;
use crate::world::{MANAGEMENT_TOKEN, ip_of};

/// The data directory. No real file can have this path, so code that bypasses `herald_runtime::fs`
/// fails instead of writing to the real disk.
pub(crate) const DATA_DIR: &str = "/dev/null/herald";

/// The join secrets of a closed cluster.
#[derive(Clone)]
pub(crate) struct JoinSecrets {
    pub(crate) server: String,
    pub(crate) client: String,
}

/// Returns an agent's configuration file.
pub(crate) fn settings(cluster: &Cluster, agent: usize, secrets: Option<&JoinSecrets>) -> Value {
    let is_server = agent < cluster.servers;
    let servers: Vec<_> = (0..cluster.servers).map(ip_of).collect();
    let mut settings = json!({
        "node_name": cluster.name(agent),
        "server": is_server,
        "data_dir": DATA_DIR,
        "bind_addr": ip_of(agent),
        "client_addr": ip_of(agent),
        "retry_join": servers,
        "retry_interval": "1s",
        // The programs use the agent's in-process client.
        "ports": {"http": -1},
        "session_ttl_min": "1s",
    });
    if is_server {
        settings["bootstrap_expect"] = json!(cluster.servers);
        settings["performance"] = json!({"raft_multiplier": cluster.raft_multipliers[agent]});
        settings["raft_snapshot_threshold"] = json!(cluster.snapshot_threshold);
        settings["raft_trailing_logs"] = json!(cluster.trailing_logs);
    }
    if cluster.has_acls {
        let mut tokens = json!({"agent": MANAGEMENT_TOKEN, "dns": MANAGEMENT_TOKEN});
        if is_server {
            tokens["initial_management"] = json!(MANAGEMENT_TOKEN);
        }
        settings["acl"] = json!({"enabled": true, "default_policy": "deny", "tokens": tokens});
    }
    if cluster.is_closed {
        match secrets {
            Some(secrets) if is_server => settings["join_secret"] = json!(secrets.server),
            Some(secrets) => settings["join_secret"] = json!(secrets.client),
            None => settings["secure"] = json!(true),
        }
    }
    settings
}
