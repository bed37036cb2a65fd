//! The parts of Kubernetes objects that the sync reads. Every field may be missing or `null`.

use std::collections::BTreeMap;
use std::fmt;

use serde::Deserialize;

use herald_http_client::responses;

/// The prefix of the annotations, which are those of consul-k8s.
pub(crate) const PREFIX: &str = "consul.hashicorp.com/service-";

responses! {
    Metadata {
        "namespace" namespace: String,
        "name" name: String,
        "labels" labels: Labels,
        "annotations" annotations: Annotations,
    }
    Labels {
        "kubernetes.io/service-name" service: String,
        "endpointslice.kubernetes.io/managed-by" manager: String,
        "topology.kubernetes.io/region" region: String,
    }

    Service {
        "metadata" metadata: Metadata,
        "spec" spec: ServiceSpec,
        "status" status: ServiceStatus,
    }
    ServiceSpec {
        "type" kind: String,
        "ports" ports: Vec<Port>,
        "selector" selector: BTreeMap<String, String>,
        "externalName" external_name: String,
        "externalIPs" external_ips: Vec<String>,
    }
    /// A port of a Service or of a slice.
    Port {
        "name" name: String,
        "port" number: PortNumber,
        "nodePort" node_port: PortNumber,
    }
    ServiceStatus {
        "loadBalancer" balancer: Balancer,
    }
    Balancer {
        "ingress" ingress: Vec<Ingress>,
    }
    Ingress {
        "ip" ip: String,
        "hostname" hostname: String,
    }

    /// An `EndpointSlice`.
    Slice {
        "metadata" metadata: Metadata,
        "endpoints" endpoints: Vec<Endpoint>,
        "ports" ports: Vec<Port>,
    }
    Endpoint {
        "addresses" addresses: Vec<String>,
        "conditions" conditions: Conditions,
        "nodeName" node: String,
        "zone" zone: String,
    }
    Conditions {
        "ready" ready: Option<bool>,
        "serving" serving: Option<bool>,
        "terminating" terminating: bool,
    }

    Node {
        "metadata" metadata: Metadata,
        "status" status: NodeStatus,
    }
    NodeStatus {
        "addresses" addresses: Vec<NodeAddress>,
    }
    NodeAddress {
        "type" kind: String,
        "address" address: String,
    }
}

/// The annotations that start with [`PREFIX`], by the rest of their keys. The others are dropped,
/// because they can be large.
#[derive(Clone, Debug, Default, PartialEq, Eq, Deserialize)]
#[serde(from = "BTreeMap<String, String>")]
pub(crate) struct Annotations(pub(crate) BTreeMap<String, String>);

impl From<BTreeMap<String, String>> for Annotations {
    fn from(all: BTreeMap<String, String>) -> Self {
        let own = all
            .into_iter()
            .filter_map(|(key, value)| Some((key.strip_prefix(PREFIX)?.to_owned(), value)))
            .collect();
        Self(own)
    }
}

/// A port's number, or 0 if it is missing or out of range. One invalid object must not make a whole
/// list unreadable.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Deserialize)]
#[serde(from = "i64")]
pub(crate) struct PortNumber(pub(crate) u16);

impl From<i64> for PortNumber {
    fn from(number: i64) -> Self {
        Self(number.try_into().unwrap_or(0))
    }
}

/// Identifies an object among those of its kind.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) struct Key {
    /// Empty for a node.
    pub(crate) namespace: String,
    pub(crate) name: String,
}

impl Key {
    pub(crate) fn new(namespace: &str, name: &str) -> Self {
        Self { namespace: namespace.to_owned(), name: name.to_owned() }
    }
}

impl fmt::Display for Key {
    fn fmt(&self, formatter: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(formatter, "{}/{}", self.namespace, self.name)
    }
}

impl Metadata {
    pub(crate) fn key(&self) -> Key {
        Key::new(&self.namespace, &self.name)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn port_out_of_range_reads_as_none() {
        for (text, number) in [("1", 1), ("65535", 65_535), ("65536", 0), ("-1", 0)] {
            assert_eq!(serde_json::from_str::<PortNumber>(text).unwrap(), PortNumber(number));
        }
    }

    #[test]
    fn annotations_of_other_programs_are_dropped() {
        let text = r#"{"consul.hashicorp.com/service-name": "web", "example.com/name": "x"}"#;
        let Annotations(kept) = serde_json::from_str(text).unwrap();
        assert_eq!(kept, BTreeMap::from([("name".to_owned(), "web".to_owned())]));
    }
}
