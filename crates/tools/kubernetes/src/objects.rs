//! The parts of Kubernetes objects that the sync reads. Every field may be missing or `null`.

use std::collections::BTreeMap;
use std::fmt;

use serde::Deserialize;

use herald_http_client::response::or_default;

/// The prefix of the annotations that the sync reads. They are the same as those of consul-k8s.
pub(crate) const PREFIX: &str = "consul.hashicorp.com/service-";

#[derive(Clone, Debug, Default, PartialEq, Eq, Deserialize)]
#[serde(default)]
pub(crate) struct Metadata {
    #[serde(deserialize_with = "or_default")]
    pub(crate) namespace: String,
    #[serde(deserialize_with = "or_default")]
    pub(crate) name: String,
    #[serde(deserialize_with = "or_default")]
    pub(crate) labels: Labels,
    #[serde(deserialize_with = "or_default")]
    pub(crate) annotations: Annotations,
}

#[derive(Clone, Debug, Default, PartialEq, Eq, Deserialize)]
#[serde(default)]
pub(crate) struct Labels {
    /// On a slice, the name of its Service.
    #[serde(rename = "kubernetes.io/service-name", deserialize_with = "or_default")]
    pub(crate) service: String,
    /// On a slice, the controller that maintains it.
    #[serde(rename = "endpointslice.kubernetes.io/managed-by", deserialize_with = "or_default")]
    pub(crate) manager: String,
    /// On a node, its region.
    #[serde(rename = "topology.kubernetes.io/region", deserialize_with = "or_default")]
    pub(crate) region: String,
}

#[derive(Clone, Debug, Default, PartialEq, Eq, Deserialize)]
#[serde(default)]
pub(crate) struct Service {
    #[serde(deserialize_with = "or_default")]
    pub(crate) metadata: Metadata,
    #[serde(deserialize_with = "or_default")]
    pub(crate) spec: ServiceSpec,
    #[serde(deserialize_with = "or_default")]
    pub(crate) status: ServiceStatus,
}

#[derive(Clone, Debug, Default, PartialEq, Eq, Deserialize)]
#[serde(default, rename_all = "camelCase")]
pub(crate) struct ServiceSpec {
    #[serde(rename = "type", deserialize_with = "or_default")]
    pub(crate) kind: String,
    #[serde(deserialize_with = "or_default")]
    pub(crate) ports: Vec<Port>,
    #[serde(deserialize_with = "or_default")]
    pub(crate) selector: BTreeMap<String, String>,
    #[serde(deserialize_with = "or_default")]
    pub(crate) external_name: String,
    #[serde(rename = "externalIPs", deserialize_with = "or_default")]
    pub(crate) external_ips: Vec<String>,
}

/// A port of a Service or of a slice.
#[derive(Clone, Debug, Default, PartialEq, Eq, Deserialize)]
#[serde(default, rename_all = "camelCase")]
#[expect(clippy::struct_field_names, reason = "a node port is a term of Kubernetes")]
pub(crate) struct Port {
    #[serde(deserialize_with = "or_default")]
    pub(crate) name: String,
    #[serde(rename = "port", deserialize_with = "or_default")]
    pub(crate) number: PortNumber,
    #[serde(deserialize_with = "or_default")]
    pub(crate) node_port: PortNumber,
}

#[derive(Clone, Debug, Default, PartialEq, Eq, Deserialize)]
#[serde(default)]
pub(crate) struct ServiceStatus {
    #[serde(rename = "loadBalancer", deserialize_with = "or_default")]
    pub(crate) balancer: Balancer,
}

#[derive(Clone, Debug, Default, PartialEq, Eq, Deserialize)]
#[serde(default)]
pub(crate) struct Balancer {
    #[serde(deserialize_with = "or_default")]
    pub(crate) ingress: Vec<Ingress>,
}

#[derive(Clone, Debug, Default, PartialEq, Eq, Deserialize)]
#[serde(default)]
pub(crate) struct Ingress {
    #[serde(deserialize_with = "or_default")]
    pub(crate) ip: String,
    #[serde(deserialize_with = "or_default")]
    pub(crate) hostname: String,
}

/// An `EndpointSlice`.
#[derive(Clone, Debug, Default, PartialEq, Eq, Deserialize)]
#[serde(default)]
pub(crate) struct Slice {
    #[serde(deserialize_with = "or_default")]
    pub(crate) metadata: Metadata,
    #[serde(deserialize_with = "or_default")]
    pub(crate) endpoints: Vec<Endpoint>,
    #[serde(deserialize_with = "or_default")]
    pub(crate) ports: Vec<Port>,
}

#[derive(Clone, Debug, Default, PartialEq, Eq, Deserialize)]
#[serde(default)]
pub(crate) struct Endpoint {
    #[serde(deserialize_with = "or_default")]
    pub(crate) addresses: Vec<String>,
    #[serde(deserialize_with = "or_default")]
    pub(crate) conditions: Conditions,
    #[serde(rename = "nodeName", deserialize_with = "or_default")]
    pub(crate) node: String,
    #[serde(deserialize_with = "or_default")]
    pub(crate) zone: String,
}

/// The state of an endpoint. `None` means unknown, which the sync treats like `true`.
#[derive(Clone, Debug, Default, PartialEq, Eq, Deserialize)]
#[serde(default)]
pub(crate) struct Conditions {
    pub(crate) ready: Option<bool>,
    pub(crate) serving: Option<bool>,
    #[serde(deserialize_with = "or_default")]
    pub(crate) terminating: bool,
}

#[derive(Clone, Debug, Default, PartialEq, Eq, Deserialize)]
#[serde(default)]
pub(crate) struct Node {
    #[serde(deserialize_with = "or_default")]
    pub(crate) metadata: Metadata,
    #[serde(deserialize_with = "or_default")]
    pub(crate) status: NodeStatus,
}

#[derive(Clone, Debug, Default, PartialEq, Eq, Deserialize)]
#[serde(default)]
pub(crate) struct NodeStatus {
    #[serde(deserialize_with = "or_default")]
    pub(crate) addresses: Vec<NodeAddress>,
}

#[derive(Clone, Debug, Default, PartialEq, Eq, Deserialize)]
#[serde(default)]
pub(crate) struct NodeAddress {
    #[serde(rename = "type", deserialize_with = "or_default")]
    pub(crate) kind: String,
    #[serde(deserialize_with = "or_default")]
    pub(crate) address: String,
}

/// The annotations whose keys start with [`PREFIX`], with that prefix removed. Other annotations
/// are dropped, because they can be large.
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

/// A port's number, or 0 if it is missing or out of range. Such a number is not an error, because
/// one invalid object must not make a whole list unreadable.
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
    fn missing_and_null_fields_read_as_their_defaults() {
        for text in [
            "{}",
            r#"{"metadata": null, "spec": null, "status": null}"#,
            r#"{"metadata": {"name": null, "labels": null, "annotations": null}}"#,
            r#"{"spec": {"type": null, "ports": null, "selector": null, "externalIPs": null}}"#,
            r#"{"status": {"loadBalancer": {"ingress": null}}}"#,
        ] {
            let service: Service = serde_json::from_str(text).unwrap();
            assert_eq!(service, Service::default(), "{text}");
        }
    }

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
