//! The agents' configuration files.

use std::path::{Path, PathBuf};

use serde_json::{Value, json};

use crate::cluster::{Cluster, PRIMARY};
use crate::world::{MANAGEMENT_TOKEN, PROGRAMS_IP, ip_of};

/// The data directory. No real file can have this path, so code that bypasses `herald_runtime::fs`
/// fails instead of writing to the real disk.
pub(crate) const DATA_DIR: &str = "/dev/null/herald";
/// The token with which the agents answer DNS queries.
pub(crate) const DNS_TOKEN: &str = "00000000-0000-4000-8000-000000000002";

/// The join secrets of a closed cluster.
#[derive(Clone)]
pub(crate) struct JoinSecrets {
    pub(crate) server: String,
    pub(crate) client: String,
}

/// Returns the directory of a server's log and snapshots.
pub(crate) fn raft_directory() -> PathBuf {
    herald_config::raft_directory(Path::new(DATA_DIR))
}

/// Returns the token with which an agent maintains its node.
pub(crate) fn agent_token(agent: usize) -> String {
    format!("00000000-0000-4000-9000-{agent:012}")
}

/// Returns an agent's configuration file.
pub(crate) fn settings(cluster: &Cluster, agent: usize, secrets: Option<&JoinSecrets>) -> Value {
    let is_server = cluster.is_server(agent);
    let servers: Vec<_> = cluster.servers_of(agent).map(ip_of).collect();
    let mut settings = json!({
        "node_name": cluster.name(agent),
        "server": is_server,
        "datacenter": cluster.datacenter(agent),
        "primary_datacenter": PRIMARY,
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
        settings["bootstrap_expect"] = json!(servers.len());
        settings["raft_snapshot_threshold"] = json!(cluster.snapshot_threshold);
        settings["raft_trailing_logs"] = json!(cluster.trailing_logs);
        settings["autopilot"] = json!({"server_stabilization_time": cluster.stabilization_time});
        settings["limits"] = json!({"kv_max_bytes": cluster.kv_max_bytes.unwrap_or(0)});
        // This makes the leader publish the zone, with its serial.
        settings["dns_config"] = json!({"transfer": {"allow": [format!("{PROGRAMS_IP}/32")]}});
    }
    if cluster.without_gossip.contains(&agent) {
        settings["gossip"] = json!(false);
    }
    if let Some(multiplier) = cluster.raft_multipliers.get(agent) {
        settings["performance"] = json!({"raft_multiplier": multiplier});
    }
    if is_server && cluster.has_secondary {
        let is_remote = |other: &usize| cluster.datacenter(*other) != cluster.datacenter(agent);
        let all_servers = (0..cluster.agents()).filter(|other| cluster.is_server(*other));
        let remote_servers: Vec<_> = all_servers.filter(is_remote).map(ip_of).collect();
        settings["retry_join_wan"] = json!(remote_servers);
        settings["retry_interval_wan"] = json!("1s");
    }
    if cluster.has_acls {
        // In a closed cluster, an agent gets these two by joining.
        let mut tokens = if cluster.is_closed {
            json!({})
        } else {
            json!({"agent": agent_token(agent), "dns": DNS_TOKEN})
        };
        if agent < cluster.servers {
            tokens["initial_management"] = json!(MANAGEMENT_TOKEN);
        } else if is_server {
            tokens["replication"] = json!(MANAGEMENT_TOKEN);
        }
        settings["acl"] = json!({"enabled": true, "default_policy": "deny", "tokens": tokens});
    }
    if let Some(JoinSecrets { server, client }) = secrets {
        settings["join_secret"] = json!(if is_server { server } else { client });
    }
    settings
}
