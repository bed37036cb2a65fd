//! Reads and writes the entries of the sync's node in herald's catalog.

use std::collections::{BTreeMap, HashMap};
use std::sync::Arc;
use std::time::Duration;

use serde::Deserialize;
use serde_json::value::RawValue;
use serde_json::{Value, json};

use herald_http_client::response::or_default;
use herald_http_client::{HttpClient, Method, RequestError, encode};
use herald_types::{SERVICE_DRAIN, Status, source};

use crate::annotations::{SOURCE, Template};
use crate::mapping::{Health, Instance, Instances, Locality, NamedPort, TERMINATING, key_of};
use crate::objects::Key;

/// Maximum number of changes in one transaction. A transaction may have 128 operations. The check
/// of the lock and the creation of the node take one each, and a change takes up to three: the
/// instance, its check and its drain.
pub(crate) const MAX_CHANGES: usize = 42;
/// The `wait` of a blocking query.
const WAIT: Duration = Duration::from_secs(60);

/// The ID of an instance, and the instance to write, or `None` to remove it.
pub(crate) type Change = (String, Option<Instance>);

/// Whether the catalog has the sync's node.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(crate) enum NodeState {
    /// The next write must create it.
    #[default]
    Missing,
    Exists,
}

#[derive(Clone, Debug, Default, PartialEq, Eq, Deserialize)]
#[serde(default, rename_all = "PascalCase")]
struct ServiceRow {
    #[serde(rename = "Service", deserialize_with = "or_default")]
    name: String,
    #[serde(deserialize_with = "or_default")]
    tags: Vec<String>,
    #[serde(deserialize_with = "or_default")]
    meta: BTreeMap<String, String>,
    #[serde(deserialize_with = "or_default")]
    weights: WeightsRow,
    #[serde(deserialize_with = "or_default")]
    address: String,
    #[serde(deserialize_with = "or_default")]
    port: u16,
    #[serde(deserialize_with = "or_default")]
    ports: Vec<NamedPort>,
    locality: Option<Locality>,
}

#[derive(Clone, Debug, Default, PartialEq, Eq, Deserialize)]
#[serde(default, rename_all = "PascalCase")]
struct WeightsRow {
    #[serde(deserialize_with = "or_default")]
    passing: u16,
}

#[derive(Clone, Debug, Default, PartialEq, Eq, Deserialize)]
#[serde(default, rename_all = "PascalCase")]
struct CheckRow {
    #[serde(rename = "CheckID", deserialize_with = "or_default")]
    id: String,
    #[serde(deserialize_with = "or_default")]
    status: String,
    #[serde(deserialize_with = "or_default")]
    output: String,
}

/// The response to a transaction that was rolled back.
#[derive(Clone, Debug, Default, PartialEq, Eq, Deserialize)]
#[serde(default, rename_all = "PascalCase")]
struct Failure {
    #[serde(deserialize_with = "or_default")]
    errors: Vec<FailedOperation>,
}

#[derive(Clone, Debug, Default, PartialEq, Eq, Deserialize)]
#[serde(default, rename_all = "PascalCase")]
struct FailedOperation {
    #[serde(rename = "OpIndex", deserialize_with = "or_default")]
    index: usize,
    #[serde(deserialize_with = "or_default")]
    what: String,
}

/// The instances of a node, as raw JSON. They are parsed one at a time, because parsing all of them
/// at once would double the memory of the sync.
#[derive(Deserialize)]
struct NodeServices {
    #[serde(rename = "Services", default, deserialize_with = "or_default")]
    services: BTreeMap<String, Box<RawValue>>,
}

/// Why a transaction has failed.
#[derive(Debug, thiserror::Error)]
pub(crate) enum WriteError {
    /// Another replica may be syncing. Nothing changed.
    #[error("the lock is lost: {0}")]
    LockLost(String),
    /// The servers do not accept an instance. Nothing changed.
    #[error("{0}")]
    Rejected(String),
    /// The transaction may have been applied.
    #[error(transparent)]
    Unknown(RequestError),
}

/// The node that the sync owns, and the lock under which it writes.
#[derive(Debug)]
pub(crate) struct Catalog {
    pub(crate) client: HttpClient,
    pub(crate) node: String,
    /// The KV key of the lock.
    pub(crate) lock: String,
    /// The ID of the session that holds the lock.
    pub(crate) session: String,
}

impl Catalog {
    /// Returns the node's instances by their Service, or `None` if there is no such node.
    pub(crate) async fn read(&self) -> Result<Option<BTreeMap<Key, Instances>>, RequestError> {
        let node = encode(&self.node);
        let check_rows: Vec<CheckRow> = self.client.get(&format!("/v1/health/node/{node}")).await?;
        let mut health_by_id = HashMap::new();
        for check in check_rows {
            let status = check.status.parse().unwrap_or(Status::Critical);
            health_by_id.insert(check.id, Health { status, output: check.output.into() });
        }

        let found: Option<NodeServices> =
            self.client.get(&format!("/v1/catalog/node/{node}")).await?;
        let Some(NodeServices { services }) = found else {
            return Ok(None);
        };

        let mut by_service = BTreeMap::<Key, Instances>::new();
        let mut shared_template = Arc::<Template>::default();
        for (id, row) in services {
            // A row that cannot be read differs from every wanted instance, so it is replaced.
            let ServiceRow { name, tags, meta, weights, address, port, ports, locality } =
                serde_json::from_slice(row.get().as_bytes()).unwrap_or_default();
            // An instance without a check gets an empty output. No wanted instance has that, so
            // this one is replaced too.
            let health = health_by_id.remove(&id).unwrap_or(Health::new(Status::Critical, ""));

            // The IDs are sorted, so the instances of one Service are adjacent and can share one
            // template.
            let template = Template { name, tags, meta, weight: weights.passing };
            if template != *shared_template {
                shared_template = Arc::new(template);
            }

            let instance = Instance {
                template: Arc::clone(&shared_template),
                address,
                port,
                ports,
                locality,
                health,
            };
            by_service.entry(key_of(&id)).or_default().insert(id, instance);
        }
        Ok(Some(by_service))
    }

    /// Waits until the index of the node's checks differs from `index`, or for a minute, and
    /// returns the current index. Returns 0 if the response has no index.
    pub(crate) async fn wait_for_change(&self, index: u64) -> Result<u64, RequestError> {
        // The request must not time out while the server blocks.
        let mut client = self.client.clone();
        client.timeout += 2 * WAIT;

        // The filter selects nothing, since only the index matters.
        let path = format!(
            "/v1/health/node/{}?index={index}&wait={}s&filter={}",
            encode(&self.node),
            WAIT.as_secs(),
            encode("CheckID == ``")
        );
        let (headers, _): (_, Value) = client.send_and_decode(Method::GET, &path, "").await?;
        let header = headers.get("X-Consul-Index").and_then(|value| value.to_str().ok());
        Ok(header.and_then(|text| text.parse().ok()).unwrap_or(0))
    }

    /// Applies at most [`MAX_CHANGES`] atomically, if the session still has the lock.
    pub(crate) async fn write(
        &self,
        changes: &[Change],
        node_state: NodeState,
    ) -> Result<(), WriteError> {
        let node = &self.node;
        let check_lock =
            json!({"KV": {"Verb": "check-session", "Key": self.lock, "Session": self.session}});
        let mut operations = vec![check_lock];
        if node_state == NodeState::Missing {
            let entry =
                json!({"Node": node, "Address": "127.0.0.1", "Meta": {source::META_KEY: SOURCE}});
            operations.push(json!({"Node": {"Verb": "set", "Node": entry}}));
        }
        for (id, change) in changes {
            match change {
                Some(instance) => operations.extend([
                    service_operation(node, id, instance),
                    check_operation(node, id, &instance.health),
                    drain_operation(node, id, &instance.health),
                ]),
                None => operations.push(delete_operation(node, id)),
            }
        }

        match self.client.put("/v1/txn", &operations.into()).await {
            Ok(_) => Ok(()),
            // Only Bad Request, Forbidden, Conflict and Content Too Large prove that nothing was
            // written.
            Err(RequestError::Status { status, text })
                if matches!(status.as_u16(), 400 | 403 | 409 | 413) =>
            {
                Err(parse_refusal(text))
            }
            Err(error) => Err(WriteError::Unknown(error)),
        }
    }
}

/// Converts the body of the response to a refused transaction.
fn parse_refusal(body: String) -> WriteError {
    let failure: Failure = serde_json::from_slice(body.as_bytes()).unwrap_or_default();
    match failure.errors.into_iter().next() {
        // The first operation checks the lock.
        Some(FailedOperation { index: 0, what }) => WriteError::LockLost(what),
        Some(FailedOperation { what, .. }) => WriteError::Rejected(what),
        None => WriteError::Rejected(body),
    }
}

/// Returns the operation that removes the instance `id`.
fn delete_operation(node: &str, id: &str) -> Value {
    json!({"Service": {"Verb": "delete", "Node": node, "Service": {"ID": id}}})
}

/// Returns the operation that adds or replaces the instance `id`.
fn service_operation(node: &str, id: &str, instance: &Instance) -> Value {
    let template = &instance.template;
    let ports: Vec<_> = instance
        .ports
        .iter()
        .map(|named| json!({"Name": named.name, "Port": named.port, "Default": named.is_default}))
        .collect();
    let locality = instance
        .locality
        .as_ref()
        .map(|locality| json!({"Region": locality.region, "Zone": locality.zone}));
    let service = json!({
        "ID": id,
        "Service": template.name,
        "Address": instance.address,
        "Port": instance.port,
        "Tags": template.tags,
        "Meta": template.meta,
        "Weights": {"Passing": template.weight, "Warning": 1},
        "Ports": ports,
        "Locality": locality,
    });
    json!({"Service": {"Verb": "set", "Node": node, "Service": service}})
}

/// Returns the operation that sets the check of the instance `id`. The check has the same ID.
fn check_operation(node: &str, id: &str, health: &Health) -> Value {
    let check = json!({
        "Node": node,
        "CheckID": id,
        "Name": SOURCE,
        "ServiceID": id,
        "Status": health.status.as_str(),
        "Output": health.output,
    });
    json!({"Check": {"Verb": "set", "Check": check}})
}

/// Returns the operation that drains the instance `id` if its pod is terminating, and otherwise
/// ends the drain.
///
/// A drain is a critical check that marks an instance as removed on purpose. Without it, the guard
/// `dns-min-healthy`, which keeps failing instances in DNS while too few are healthy, would take
/// the termination for a failure and keep the pod in DNS.
fn drain_operation(node: &str, id: &str, health: &Health) -> Value {
    let verb = if *health == TERMINATING { "set" } else { "delete" };
    let Health { status, output: reason } = TERMINATING;
    let check = json!({
        "Node": node,
        "CheckID": format!("{SERVICE_DRAIN}{id}"),
        "Name": "Service Drain",
        "ServiceID": id,
        "Status": status.as_str(),
        "Notes": reason,
    });
    json!({"Check": {"Verb": verb, "Check": check}})
}

#[cfg(test)]
mod tests;
