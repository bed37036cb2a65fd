//! The responses below `/v1/operator` that exist only in JSON. The HTTP API writes them, and the
//! command line reads them, also from Consul.
//!
//! Fields are declared in the order in which they are written: sorted by their keys.

use std::collections::BTreeMap;

use serde::{Deserialize, Serialize};

use super::health::{ClusterHealth, ServerHealth};
use super::report::Usage;
use crate::wire::json;

/// The health of the servers, in the layout of newer Consul releases.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "PascalCase", default)]
pub struct AutopilotState {
    /// The number of voters that may still fail.
    pub failure_tolerance: i64,
    /// Whether all servers are healthy.
    #[serde(rename = "Healthy")]
    pub is_healthy: bool,
    /// The ID of the leader.
    pub leader: Option<String>,
    /// Equal to `failure_tolerance`, except in Consul Enterprise.
    pub optimistic_failure_tolerance: i64,
    /// The servers by ID.
    pub servers: BTreeMap<String, ServerState>,
    /// The IDs of the voters. Consul sends `null` for an empty list.
    pub voters: Option<Vec<String>>,
}

/// One server in an [`AutopilotState`].
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "PascalCase", default)]
#[expect(clippy::struct_excessive_bools, reason = "each is a field of the API")]
pub struct ServerState {
    /// Its address and port.
    pub address: String,
    /// Whether it is healthy.
    #[serde(rename = "Healthy")]
    pub is_healthy: bool,
    /// The release of herald that it runs, if that is known.
    #[serde(skip_serializing_if = "String::is_empty")]
    pub herald_version: String,
    /// Its node ID.
    #[serde(rename = "ID")]
    pub id: String,
    /// The number of log entries by which it trails the leader. Consul does not send this.
    pub lag: Option<u64>,
    /// The time since its last response to the leader, such as `12ms`.
    pub last_contact: String,
    /// The index of its last log entry.
    pub last_index: u64,
    /// The term of the leader that it has acknowledged.
    pub last_term: u64,
    /// Whether it is the leader.
    #[serde(rename = "Leader")]
    pub is_leader: bool,
    /// Its node's metadata, which herald leaves empty.
    pub meta: Option<BTreeMap<String, String>>,
    /// Its node name.
    pub name: String,
    /// Its status in gossip, such as `alive`.
    pub node_status: String,
    /// Always `voter` in herald.
    pub node_type: String,
    /// Why it is unhealthy.
    #[serde(skip_serializing_if = "String::is_empty")]
    pub problem: String,
    /// Always false in herald.
    #[serde(rename = "ReadReplica")]
    pub is_read_replica: bool,
    /// The earlier name of `node_status`.
    pub serf_status: String,
    /// When its health or the term last changed, in RFC 3339.
    pub stable_since: String,
    /// Its role: `leader`, `voter` or `non-voter`.
    #[serde(rename = "Status")]
    pub role: String,
    /// The Consul version that it reports.
    pub version: String,
    /// Whether it votes.
    #[serde(rename = "Voter")]
    pub is_voter: bool,
}

/// The result of a transfer of leadership.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "PascalCase", default)]
pub struct TransferResponse {
    /// The name of the new leader. Consul does not send this.
    pub leader: String,
    /// Always true, because a failure is an error response.
    pub success: bool,
}

/// The size of the catalog in one or all datacenters.
#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
#[serde(rename_all = "PascalCase", default)]
pub struct UsageResponse {
    /// The index of the state in the requested datacenter.
    pub index: u64,
    /// Whether that datacenter has a leader.
    #[serde(rename = "KnownLeader")]
    pub has_leader: bool,
    /// The counts of each datacenter.
    #[serde(rename = "Usage")]
    pub by_datacenter: BTreeMap<String, Usage>,
}

impl From<&ClusterHealth> for AutopilotState {
    fn from(health: &ClusterHealth) -> Self {
        let mut servers = BTreeMap::new();
        let mut voters = Vec::new();
        for server in &health.servers {
            servers.insert(server.id.clone(), ServerState::from(server));
            if server.is_voter {
                voters.push(server.id.clone());
            }
        }

        let leader = health.servers.iter().find(|server| server.is_leader);
        Self {
            failure_tolerance: health.failure_tolerance,
            is_healthy: health.is_healthy,
            leader: leader.map(|server| server.id.clone()),
            optimistic_failure_tolerance: health.failure_tolerance,
            servers,
            voters: Some(voters),
        }
    }
}

impl From<&ServerHealth> for ServerState {
    fn from(server: &ServerHealth) -> Self {
        let role = if server.is_leader {
            "leader"
        } else if server.is_voter {
            "voter"
        } else {
            "non-voter"
        };
        let gossip_status = json::member_status(&server.status).unwrap_or_default();
        Self {
            address: server.address.clone(),
            is_healthy: server.is_healthy,
            herald_version: server.herald_version.clone(),
            id: server.id.clone(),
            lag: Some(server.lag),
            last_contact: json::duration_or_zero(&server.last_contact).unwrap_or_default(),
            last_index: server.last_index,
            last_term: server.last_term,
            is_leader: server.is_leader,
            meta: Some(BTreeMap::new()),
            name: server.name.clone(),
            node_status: gossip_status.to_owned(),
            node_type: "voter".to_owned(),
            problem: server.problem.clone(),
            is_read_replica: false,
            serf_status: gossip_status.to_owned(),
            stable_since: server.stable_since.to_string(),
            role: role.to_owned(),
            version: server.version.clone(),
            is_voter: server.is_voter,
        }
    }
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    /// Asserts that `response` is written with sorted keys, as a JSON value is.
    #[track_caller]
    fn assert_sorted(response: &impl Serialize) {
        assert_eq!(serde_json::to_string(response).unwrap(), json!(response).to_string());
    }

    #[test]
    fn server_state_has_every_field_of_its_health() {
        let health = ServerHealth {
            id: "u1".to_owned(),
            status: herald_types::MemberStatus::Failed as u8,
            last_contact: 12_000_000,
            is_voter: true,
            problem: "it has failed".to_owned(),
            herald_version: "0.2.0".to_owned(),
            ..ServerHealth::default()
        };
        let mut expected = json!(health);
        expected["NodeStatus"] = json!("failed");
        expected["Status"] = json!("voter");
        expected["NodeType"] = json!("voter");
        expected["ReadReplica"] = json!(false);
        expected["Meta"] = json!({});

        let state = ServerState::from(&health);

        assert_eq!(json!(state), expected);
        assert_sorted(&state);
    }

    #[test]
    fn state_names_the_leader_and_the_voters() {
        let server = |id: &str, is_leader, is_voter| ServerHealth {
            id: id.to_owned(),
            is_leader,
            is_voter,
            ..ServerHealth::default()
        };
        // A voter, the leader and a non-voter.
        let servers =
            vec![server("c", false, true), server("b", true, true), server("a", false, false)];

        let state = AutopilotState::from(&ClusterHealth { servers, ..ClusterHealth::default() });

        assert_eq!(state.leader.as_deref(), Some("b"));
        assert_eq!(json!(state.voters), json!(["c", "b"]));
        // The servers are ordered by ID, unlike the voters.
        let roles: Vec<&str> = state.servers.values().map(|entry| entry.role.as_str()).collect();
        assert_eq!(roles, ["non-voter", "leader", "voter"]);
        assert_sorted(&state);
    }

    #[test]
    fn state_without_the_fields_of_herald_is_read() {
        let text = r#"{"Healthy": true, "Voters": null, "Servers": {"u1": {"Meta": null}}}"#;
        let state: AutopilotState = serde_json::from_str(text).unwrap();
        assert!(state.is_healthy);
        assert_eq!(state.servers["u1"].lag, None);
    }

    #[test]
    fn usage_and_transfer_have_sorted_keys() {
        let by_datacenter = BTreeMap::from([("dc1".to_owned(), Usage::default())]);
        assert_sorted(&UsageResponse { by_datacenter, ..UsageResponse::default() });
        assert_sorted(&TransferResponse::default());
    }
}
