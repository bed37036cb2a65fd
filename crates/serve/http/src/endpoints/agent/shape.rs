//! Response types of `/v1/agent`, with exactly Consul's JSON fields.

use std::collections::BTreeMap;
use std::sync::Arc;

use serde::Serialize;

use herald_local::LocalCheck;
use herald_types::{Member, duration};

/// A check registered with this agent.
#[derive(Debug, Serialize)]
#[serde(rename_all = "PascalCase")]
pub(crate) struct AgentCheck<'a> {
    node: &'a str,
    #[serde(rename = "CheckID")]
    check_id: &'a str,
    name: &'a str,
    status: &'static str,
    notes: &'a str,
    output: &'a str,
    #[serde(rename = "ServiceID")]
    service_id: &'a str,
    service_name: &'a str,
    service_tags: Option<&'a [Arc<str>]>,
    #[serde(rename = "Type")]
    check_type: &'static str,
    #[serde(flatten)]
    /// `None` omits both fields, as `/v1/agent/health` does.
    schedule: Option<Schedule>,
    exposed_port: u16,
    definition: Definition,
    create_index: u64,
    modify_index: u64,
}

/// The interval and timeout of a check. Both are empty for a check that the agent does not run.
#[derive(Debug, Default, Serialize)]
#[serde(rename_all = "PascalCase")]
struct Schedule {
    interval: String,
    timeout: String,
}

/// A check's `Definition` field. It is always one of two placeholders, and never reveals the real
/// definition.
#[derive(Debug, Serialize)]
#[serde(untagged)]
enum Definition {
    /// Serialized as `{}`.
    None {},
    Zero(ZeroDefinition),
}

/// The definition in the responses of `/v1/agent/health`: every field is present and empty.
#[derive(Debug, Default, Serialize)]
#[serde(rename_all = "PascalCase")]
struct ZeroDefinition {
    interval: ZeroDuration,
    timeout: ZeroDuration,
    deregister_critical_service_after: ZeroDuration,
    #[serde(rename = "HTTP")]
    http: &'static str,
    /// Always `null`.
    header: Option<()>,
    method: &'static str,
    body: &'static str,
    #[serde(rename = "TLSServerName")]
    tls_server_name: &'static str,
    #[serde(rename = "TLSSkipVerify")]
    tls_skip_verify: bool,
    #[serde(rename = "TCP")]
    tcp: &'static str,
    #[serde(rename = "GRPC")]
    grpc: &'static str,
    #[serde(rename = "GRPCUseTLS")]
    grpc_use_tls: bool,
}

/// A duration that is always serialized as `"0s"`.
#[derive(Debug, Default, Serialize)]
enum ZeroDuration {
    #[default]
    #[serde(rename = "0s")]
    Zero,
}

impl<'a> AgentCheck<'a> {
    /// Builds the response for the check `local`, which is registered on the node named `node`.
    pub(crate) fn new(node: &'a str, local: &'a LocalCheck) -> Self {
        let check = &local.check;
        let schedule = local.definition.kind.schedule().map(|schedule| Schedule {
            interval: duration::format(schedule.interval),
            timeout: duration::format(schedule.timeout),
        });
        Self {
            node,
            check_id: check.id.as_str(),
            name: &check.name,
            status: check.status.as_str(),
            notes: &check.notes,
            output: &check.output,
            service_id: check.service_id.as_ref().map_or("", |id| id.as_str()),
            service_name: local.service_name.as_ref().map_or("", |name| name.as_str()),
            service_tags: Some(&local.service_tags),
            check_type: check.check_type.as_str(),
            schedule: Some(schedule.unwrap_or_default()),
            exposed_port: 0,
            definition: Definition::None {},
            // Local checks have no Raft indexes.
            create_index: 0,
            modify_index: 0,
        }
    }

    /// Converts to the form that `/v1/agent/health` returns: no type or schedule, `null` instead of
    /// empty tags, and a definition whose fields are all empty.
    pub(crate) fn into_health_form(self) -> Self {
        Self {
            service_tags: self.service_tags.filter(|tags| !tags.is_empty()),
            check_type: "",
            schedule: None,
            definition: Definition::Zero(ZeroDefinition::default()),
            ..self
        }
    }
}

/// A member of a gossip pool.
#[derive(Debug, Serialize)]
#[serde(rename_all = "PascalCase")]
pub(crate) struct AgentMember<'a> {
    name: &'a str,
    addr: String,
    port: u16,
    tags: &'a BTreeMap<String, String>,
    status: u8,
    protocol_min: u8,
    protocol_max: u8,
    protocol_cur: u8,
    delegate_min: u8,
    delegate_max: u8,
    delegate_cur: u8,
}

impl<'a> AgentMember<'a> {
    /// Builds the response for `member`.
    pub(crate) fn new(member: &'a Member) -> Self {
        let [protocol_min, protocol_max, protocol_cur, delegate_min, delegate_max, delegate_cur] =
            member.versions;
        Self {
            name: &member.name,
            addr: member.address.to_string(),
            port: member.port,
            tags: &member.tags,
            status: member.status as u8,
            protocol_min,
            protocol_max,
            protocol_cur,
            delegate_min,
            delegate_max,
            delegate_cur,
        }
    }
}
