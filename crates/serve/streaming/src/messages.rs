//! The protobuf messages, and their conversion from the rows of `Health.ServiceNodes`.
//!
//! The fields that only the service mesh needs are left out. Consul agents accept rows without
//! them.

#![expect(missing_docs, reason = "the fields are those of the HTTP API, which documents them")]
#![expect(clippy::struct_excessive_bools, reason = "the protocol defines the fields")]

use std::collections::BTreeMap;

use bytes::Bytes;
use prost::Message;

use herald_wire::{self as wire, Map, Text};

/// The topic of a service's instances.
pub const TOPIC_HEALTH: u64 = 1;
/// The topic of the proxies that speak for a service in the mesh.
pub const TOPIC_MESH: u64 = 2;

const NANOS_PER_SECOND: i64 = 1_000_000_000;

/// The request for a subscription. `index` is the last index that the agent has seen, or 0 if it
/// has seen none.
#[derive(Clone, PartialEq, Message)]
pub struct SubscribeRequest {
    #[prost(uint64, tag = "1")]
    pub topic: u64,
    #[prost(string, tag = "2")]
    pub key: String,
    #[prost(string, tag = "3")]
    pub token: String,
    #[prost(uint64, tag = "4")]
    pub index: u64,
    #[prost(string, tag = "5")]
    pub datacenter: String,
    #[prost(message, optional, tag = "10")]
    pub subject: Option<Subject>,
}

/// The service to follow, in requests from Consul 1.13 and later. Earlier agents put the service's
/// name in the request's `key`.
#[derive(Clone, PartialEq, Message)]
pub struct Subject {
    #[prost(string, tag = "1")]
    pub name: String,
    #[prost(string, tag = "4")]
    pub peer: String,
}

/// A response. Exactly one field besides the index is set; `instance` is an encoded
/// [`InstanceUpdate`].
#[derive(Clone, PartialEq, Message)]
pub struct Event {
    #[prost(uint64, tag = "1")]
    pub index: u64,
    #[prost(bool, tag = "2")]
    pub end_of_snapshot: bool,
    #[prost(bool, tag = "3")]
    pub new_snapshot_to_follow: bool,
    #[prost(message, optional, tag = "4")]
    pub batch: Option<Batch>,
    #[prost(bytes = "bytes", optional, tag = "10")]
    pub instance: Option<Bytes>,
}

/// Events that belong together.
#[derive(Clone, PartialEq, Message)]
pub struct Batch {
    #[prost(message, repeated, tag = "1")]
    pub events: Vec<Event>,
}

/// An instance as it is now, or its removal.
#[derive(Clone, PartialEq, Message)]
pub struct InstanceUpdate {
    #[prost(bool, tag = "1")]
    pub is_removed: bool,
    #[prost(message, optional, tag = "2")]
    pub row: Option<Row>,
}

/// An instance with its node, and the checks of both.
#[derive(Clone, PartialEq, Message)]
pub struct Row {
    #[prost(message, optional, tag = "1")]
    pub node: Option<Node>,
    #[prost(message, optional, tag = "2")]
    pub service: Option<Service>,
    #[prost(message, repeated, tag = "3")]
    pub checks: Vec<Check>,
}

/// A node.
#[derive(Clone, PartialEq, Message)]
pub struct Node {
    #[prost(string, tag = "1")]
    pub id: String,
    #[prost(string, tag = "2")]
    pub name: String,
    #[prost(string, tag = "3")]
    pub address: String,
    #[prost(string, tag = "4")]
    pub datacenter: String,
    #[prost(btree_map = "string, string", tag = "5")]
    pub tagged_addresses: BTreeMap<String, String>,
    #[prost(btree_map = "string, string", tag = "6")]
    pub meta: BTreeMap<String, String>,
    #[prost(message, optional, tag = "7")]
    pub indexes: Option<Indexes>,
    #[prost(message, optional, tag = "10")]
    pub locality: Option<Locality>,
}

/// An instance. `proxy` is always empty.
#[derive(Clone, PartialEq, Message)]
pub struct Service {
    #[prost(string, tag = "1")]
    pub kind: String,
    #[prost(string, tag = "2")]
    pub id: String,
    #[prost(string, tag = "3")]
    pub name: String,
    #[prost(string, repeated, tag = "4")]
    pub tags: Vec<String>,
    #[prost(string, tag = "5")]
    pub address: String,
    #[prost(btree_map = "string, string", tag = "6")]
    pub meta: BTreeMap<String, String>,
    #[prost(int64, tag = "7")]
    pub port: i64,
    #[prost(message, optional, tag = "8")]
    pub weights: Option<Pair>,
    #[prost(bool, tag = "9")]
    pub enable_tag_override: bool,
    #[prost(bytes = "bytes", optional, tag = "11")]
    pub proxy: Option<Bytes>,
    #[prost(message, optional, tag = "12")]
    pub connect: Option<Connect>,
    #[prost(message, optional, tag = "14")]
    pub indexes: Option<Indexes>,
    #[prost(btree_map = "string, message", tag = "15")]
    pub tagged_addresses: BTreeMap<String, Address>,
    #[prost(string, tag = "17")]
    pub socket_path: String,
    #[prost(message, optional, tag = "19")]
    pub locality: Option<Locality>,
    #[prost(message, repeated, tag = "20")]
    pub ports: Vec<ServicePort>,
}

/// A named port of an instance.
#[derive(Clone, PartialEq, Message)]
pub struct ServicePort {
    #[prost(int64, tag = "1")]
    pub port: i64,
    #[prost(string, tag = "2")]
    pub name: String,
    #[prost(bool, tag = "3")]
    pub is_default: bool,
}

/// A check.
#[derive(Clone, PartialEq, Message)]
pub struct Check {
    #[prost(string, tag = "1")]
    pub node: String,
    #[prost(string, tag = "2")]
    pub id: String,
    #[prost(string, tag = "3")]
    pub name: String,
    #[prost(string, tag = "4")]
    pub status: String,
    #[prost(string, tag = "5")]
    pub notes: String,
    #[prost(string, tag = "6")]
    pub output: String,
    #[prost(string, tag = "7")]
    pub service_id: String,
    #[prost(string, tag = "8")]
    pub service_name: String,
    #[prost(string, repeated, tag = "9")]
    pub service_tags: Vec<String>,
    #[prost(message, optional, tag = "10")]
    pub definition: Option<Definition>,
    #[prost(message, optional, tag = "11")]
    pub indexes: Option<Indexes>,
    #[prost(string, tag = "12")]
    pub check_type: String,
    #[prost(int64, tag = "14")]
    pub exposed_port: i64,
    #[prost(string, tag = "15")]
    pub interval: String,
    #[prost(string, tag = "16")]
    pub timeout: String,
}

/// How an external check is run.
#[derive(Clone, PartialEq, Message)]
pub struct Definition {
    #[prost(string, tag = "1")]
    pub http: String,
    #[prost(bool, tag = "2")]
    pub tls_skip_verify: bool,
    #[prost(btree_map = "string, message", tag = "3")]
    pub header: BTreeMap<String, Values>,
    #[prost(string, tag = "4")]
    pub method: String,
    #[prost(string, tag = "5")]
    pub tcp: String,
    #[prost(message, optional, tag = "6")]
    pub interval: Option<Pair>,
    #[prost(message, optional, tag = "7")]
    pub timeout: Option<Pair>,
    #[prost(message, optional, tag = "8")]
    pub deregister_after: Option<Pair>,
    #[prost(uint64, tag = "9")]
    pub output_max_size: u64,
    #[prost(string, repeated, tag = "10")]
    pub script_args: Vec<String>,
    #[prost(string, tag = "11")]
    pub docker_container_id: String,
    #[prost(string, tag = "12")]
    pub shell: String,
    #[prost(string, tag = "13")]
    pub grpc: String,
    #[prost(bool, tag = "14")]
    pub grpc_use_tls: bool,
    #[prost(string, tag = "15")]
    pub alias_node: String,
    #[prost(string, tag = "16")]
    pub alias_service: String,
    #[prost(message, optional, tag = "17")]
    pub ttl: Option<Pair>,
    #[prost(string, tag = "18")]
    pub body: String,
    #[prost(string, tag = "19")]
    pub tls_server_name: String,
    #[prost(string, tag = "20")]
    pub h2ping: String,
    #[prost(bool, tag = "21")]
    pub h2ping_use_tls: bool,
    #[prost(bool, tag = "22")]
    pub disable_redirects: bool,
    #[prost(string, tag = "23")]
    pub udp: String,
    #[prost(string, tag = "24")]
    pub os_service: String,
    #[prost(bool, tag = "25")]
    pub tcp_use_tls: bool,
    #[prost(string, tag = "26")]
    pub session_name: String,
}

/// The indexes of a row.
#[derive(Clone, PartialEq, Message)]
pub struct Indexes {
    #[prost(uint64, tag = "1")]
    pub create: u64,
    #[prost(uint64, tag = "2")]
    pub modify: u64,
}

/// Two numbers. For weights, `first` applies when passing and `second` when warning. For a
/// duration, `first` is the seconds and `second` is the nanoseconds.
#[derive(Clone, PartialEq, Message)]
pub struct Pair {
    #[prost(int64, tag = "1")]
    pub first: i64,
    #[prost(int64, tag = "2")]
    pub second: i64,
}

/// A tagged address of an instance.
#[derive(Clone, PartialEq, Message)]
pub struct Address {
    #[prost(string, tag = "1")]
    pub address: String,
    #[prost(int64, tag = "2")]
    pub port: i64,
}

/// Whether an instance joins the mesh without a proxy.
#[derive(Clone, PartialEq, Message)]
pub struct Connect {
    #[prost(bool, tag = "1")]
    pub native: bool,
}

/// Where a node or an instance runs.
#[derive(Clone, PartialEq, Message)]
pub struct Locality {
    #[prost(string, tag = "1")]
    pub region: String,
    #[prost(string, tag = "2")]
    pub zone: String,
}

/// The values of an HTTP header.
#[derive(Clone, PartialEq, Message)]
pub struct Values {
    #[prost(string, repeated, tag = "1")]
    pub values: Vec<String>,
}

impl SubscribeRequest {
    /// Returns the name of the service.
    pub fn service_name(&self) -> &str {
        match &self.subject {
            Some(subject) => &subject.name,
            None => &self.key,
        }
    }

    /// Returns the name of the peered cluster that has the service, which is usually empty.
    pub fn peer_cluster(&self) -> &str {
        match &self.subject {
            Some(subject) => &subject.peer,
            None => "",
        }
    }
}

impl InstanceUpdate {
    /// Returns the removal of the instance `id` of the service `name`.
    pub fn removal(node: &str, id: &str, name: &str) -> Self {
        let node = Some(Node { name: node.into(), ..Node::default() });
        let service = Some(Service { id: id.into(), name: name.into(), ..Service::default() });
        Self { is_removed: true, row: Some(Row { node, service, checks: Vec::new() }) }
    }
}

impl From<wire::CheckServiceNode<'_>> for InstanceUpdate {
    fn from(row: wire::CheckServiceNode<'_>) -> Self {
        let checks = row.checks.into_iter().flatten().map(Check::from).collect();
        let node = row.node.map(Node::from);
        let service = row.service.map(Service::from);
        Self { is_removed: false, row: Some(Row { node, service, checks }) }
    }
}

impl From<wire::Node<'_>> for Node {
    fn from(node: wire::Node<'_>) -> Self {
        Self {
            id: node.id.into(),
            name: node.node.into(),
            address: node.address.into(),
            datacenter: node.datacenter.into(),
            tagged_addresses: convert_map(node.tagged_addresses, String::from),
            meta: convert_map(node.meta, String::from),
            indexes: Some(Indexes { create: node.create_index, modify: node.modify_index }),
            locality: node.locality.map(Locality::from),
        }
    }
}

impl From<wire::Locality<'_>> for Locality {
    fn from(locality: wire::Locality<'_>) -> Self {
        Self { region: locality.region.into(), zone: locality.zone.into() }
    }
}

impl From<wire::NodeService<'_>> for Service {
    fn from(service: wire::NodeService<'_>) -> Self {
        Self {
            enable_tag_override: service.enable_tag_override,
            kind: service.kind.into(),
            id: service.id.into(),
            name: service.service.into(),
            tags: convert_list(service.tags),
            address: service.address.into(),
            meta: convert_map(service.meta, String::from),
            port: service.port,
            ports: service.ports.into_iter().map(ServicePort::from).collect(),
            weights: service
                .weights
                .map(|weights| Pair { first: weights.passing, second: weights.warning }),
            proxy: Some(Bytes::new()),
            connect: Some(Connect { native: service.connect.native }),
            indexes: Some(Indexes { create: service.create_index, modify: service.modify_index }),
            tagged_addresses: convert_map(service.tagged_addresses, |tagged| Address {
                address: tagged.address.into(),
                port: tagged.port,
            }),
            socket_path: service.socket_path.into(),
            locality: service.locality.map(Locality::from),
        }
    }
}

impl From<wire::ServicePort<'_>> for ServicePort {
    fn from(named: wire::ServicePort<'_>) -> Self {
        Self { port: named.port, name: named.name.into(), is_default: named.is_default }
    }
}

impl From<wire::HealthCheck<'_>> for Check {
    fn from(check: wire::HealthCheck<'_>) -> Self {
        Self {
            node: check.node.into(),
            id: check.id.into(),
            name: check.name.into(),
            status: check.status.into(),
            notes: check.notes.into(),
            output: check.output.into(),
            service_id: check.service_id.into(),
            service_name: check.service_name.into(),
            service_tags: convert_list(check.service_tags),
            definition: Some(check.definition.into()),
            indexes: Some(Indexes { create: check.create_index, modify: check.modify_index }),
            check_type: check.check_type.into(),
            exposed_port: check.exposed_port,
            interval: check.interval.into(),
            timeout: check.timeout.into(),
        }
    }
}

impl From<wire::HealthCheckDefinition<'_>> for Definition {
    fn from(definition: wire::HealthCheckDefinition<'_>) -> Self {
        Self {
            header: convert_map(definition.header, |values| Values {
                values: convert_list(Some(values)),
            }),
            interval: Some(convert_duration(definition.interval)),
            timeout: Some(convert_duration(definition.timeout)),
            deregister_after: Some(convert_duration(definition.deregister_critical_service_after)),
            ttl: Some(convert_duration(definition.ttl)),
            script_args: convert_list(definition.script_args),
            http: definition.http.into(),
            method: definition.method.into(),
            tcp: definition.tcp.into(),
            docker_container_id: definition.docker_container_id.into(),
            shell: definition.shell.into(),
            grpc: definition.grpc.into(),
            alias_node: definition.alias_node.into(),
            alias_service: definition.alias_service.into(),
            body: definition.body.into(),
            tls_server_name: definition.tls_server_name.into(),
            h2ping: definition.h2ping.into(),
            udp: definition.udp.into(),
            os_service: definition.os_service.into(),
            session_name: definition.session_name.into(),
            tls_skip_verify: definition.tls_skip_verify,
            output_max_size: definition.output_max_size,
            grpc_use_tls: definition.grpc_use_tls,
            h2ping_use_tls: definition.h2ping_use_tls,
            disable_redirects: definition.disable_redirects,
            tcp_use_tls: definition.tcp_use_tls,
        }
    }
}

/// Splits a duration into seconds and nanoseconds.
fn convert_duration(nanos: i64) -> Pair {
    Pair { first: nanos / NANOS_PER_SECOND, second: nanos % NANOS_PER_SECOND }
}

fn convert_list(texts: Option<Vec<Text<'_>>>) -> Vec<String> {
    texts.unwrap_or_default().into_iter().map(String::from).collect()
}

fn convert_map<T, U>(
    map: Option<Map<'_, T>>,
    convert_value: impl Fn(T) -> U,
) -> BTreeMap<String, U> {
    let Some(Map(pairs)) = map else {
        return BTreeMap::new();
    };
    pairs.into_iter().map(|(key, value)| (key.into(), convert_value(value))).collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    fn pairs<T>(key: &'static str, value: T) -> Map<'static, T> {
        Map(vec![(key.into(), value)])
    }

    #[test]
    fn subject_is_the_key_of_consul_1_10() {
        // Topic 1, the key `web` and the datacenter `dc1`.
        let request = SubscribeRequest::decode(&b"\x08\x01\x12\x03web\x2a\x03dc1"[..]).unwrap();
        assert_eq!(request.service_name(), "web");
        assert_eq!(request.peer_cluster(), "");
    }

    #[test]
    fn named_subject_takes_precedence_over_the_key() {
        // The key `db`, and a subject with the name `web` and the peer `far`.
        let request =
            SubscribeRequest::decode(&b"\x12\x02db\x52\x0a\x0a\x03web\x22\x03far"[..]).unwrap();
        assert_eq!(request.service_name(), "web");
        assert_eq!(request.peer_cluster(), "far");
    }

    #[test]
    fn removal_has_only_the_names_of_the_instance() {
        let encoded = InstanceUpdate::removal("n1", "w1", "web").encode_to_vec();
        // `is_removed`, and a row with the node's name, and the service's ID and name.
        assert_eq!(encoded, b"\x08\x01\x12\x11\x0a\x04\x12\x02n1\x12\x09\x12\x02w1\x1a\x03web");
    }

    #[test]
    fn node_keeps_its_maps_indexes_and_locality() {
        let node = Node::from(wire::Node {
            node: "n1".into(),
            tagged_addresses: Some(pairs("wan", "192.0.2.1".into())),
            meta: Some(pairs("rack", "7".into())),
            locality: Some(wire::Locality { region: "eu".into(), zone: "a".into() }),
            create_index: 3,
            modify_index: 4,
            ..wire::Node::default()
        });
        let expected = Node {
            name: "n1".into(),
            tagged_addresses: [("wan".into(), "192.0.2.1".into())].into(),
            meta: [("rack".into(), "7".into())].into(),
            locality: Some(Locality { region: "eu".into(), zone: "a".into() }),
            indexes: Some(Indexes { create: 3, modify: 4 }),
            ..Node::default()
        };
        assert_eq!(node, expected);
    }

    #[test]
    fn service_keeps_its_ports_and_weights_and_has_an_empty_proxy() {
        let service = Service::from(wire::NodeService {
            service: "web".into(),
            tags: Some(vec!["v1".into()]),
            ports: vec![wire::ServicePort { name: "http".into(), port: 80, is_default: true }],
            weights: Some(wire::Weights { passing: 5, warning: 1 }),
            tagged_addresses: Some(pairs(
                "wan",
                wire::ServiceAddress { address: "gate".into(), port: 81 },
            )),
            ..wire::NodeService::default()
        });
        let expected = Service {
            name: "web".into(),
            tags: vec!["v1".into()],
            ports: vec![ServicePort { name: "http".into(), port: 80, is_default: true }],
            weights: Some(Pair { first: 5, second: 1 }),
            tagged_addresses: [("wan".into(), Address { address: "gate".into(), port: 81 })].into(),
            proxy: Some(Bytes::new()),
            connect: Some(Connect { native: false }),
            indexes: Some(Indexes::default()),
            ..Service::default()
        };
        assert_eq!(service, expected);
    }

    #[test]
    fn check_has_its_durations_in_seconds_and_nanoseconds() {
        let definition = wire::HealthCheckDefinition {
            interval: 10_000_000_001,
            timeout: 999_999_999,
            header: Some(pairs("Accept", vec!["a".into(), "b".into()])),
            ..wire::HealthCheckDefinition::default()
        };
        let check = Check::from(wire::HealthCheck { definition, ..wire::HealthCheck::default() });
        let converted = check.definition.unwrap();
        assert_eq!(converted.interval, Some(Pair { first: 10, second: 1 }));
        assert_eq!(converted.timeout, Some(Pair { first: 0, second: 999_999_999 }));
        assert_eq!(converted.header["Accept"].values, ["a", "b"]);
    }

    #[test]
    fn row_keeps_its_checks_in_order() {
        let check =
            |id: &'static str| wire::HealthCheck { id: id.into(), ..wire::HealthCheck::default() };
        let checks = Some(vec![check("serfHealth"), check("http")]);
        let update = InstanceUpdate::from(wire::CheckServiceNode {
            checks,
            ..wire::CheckServiceNode::default()
        });
        assert!(!update.is_removed);
        let ids: Vec<_> =
            update.row.unwrap().checks.into_iter().map(|converted| converted.id).collect();
        assert_eq!(ids, ["serfHealth", "http"]);
    }
}
