//! Reads and writes the entries of the sync's node in herald's catalog.

use std::collections::{BTreeMap, HashMap};
use std::sync::Arc;
use std::time::Duration;

use serde_json::value::RawValue;
use serde_json::{Value, json};

use herald_http_client::response::or_default;
use herald_http_client::{HttpClient, Method, RequestError, encode, responses};
use herald_types::{SERVICE_DRAIN, Status, source};

use crate::annotations::{SOURCE, Template};
use crate::mapping::{Instance, Instances, Locality, NamedPort, TERMINATING, key_of};
use crate::objects::Key;

/// The changes in one transaction. Each takes three of its 128 operations, and the lock and the node one each.
pub(crate) const MAX_CHANGES: usize = 42;
const WAIT: Duration = Duration::from_secs(60);

/// An instance to write, or to remove if it is `None`, by its ID.
pub(crate) type Change = (String, Option<Instance>);

responses! {
    ServiceRow {
        "Service" name: String,
        "Tags" tags: Vec<String>,
        "Meta" meta: BTreeMap<String, String>,
        "Weights" weights: WeightsRow,
        "Address" address: String,
        "Port" port: u16,
        "Ports" ports: Vec<NamedPort>,
        "Locality" locality: Option<Locality>,
    }
    WeightsRow { "Passing" passing: u16, }
    CheckRow { "CheckID" id: String, "Status" status: String, "Output" output: String, }
    Failure { "Errors" errors: Vec<FailedOperation>, }
    FailedOperation { "OpIndex" index: usize, "What" what: String, }
}

/// The rows are parsed one at a time, since all their maps together would double the memory of the sync.
#[derive(serde::Deserialize)]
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
    pub(crate) lock: String,
    pub(crate) session: String,
}

impl Catalog {
    /// Returns the node's instances by their Service, or `None` if there is no such node.
    pub(crate) async fn read(&self) -> Result<Option<BTreeMap<Key, Instances>>, RequestError> {
        let node = encode(&self.node);
        let checks: Vec<CheckRow> = self.client.get(&format!("/v1/health/node/{node}")).await?;
        let mut checks: HashMap<_, _> =
            checks.into_iter().map(|it| (it.id, (it.status, it.output))).collect();
        let Some(NodeServices { services }) =
            self.client.get(&format!("/v1/catalog/node/{node}")).await?
        else {
            return Ok(None);
        };
        let (mut all, mut previous) =
            (BTreeMap::<Key, Instances>::new(), Arc::<Template>::default());
        for (id, row) in services {
            // A row that cannot be read differs from every wanted one, so it is replaced.
            let ServiceRow { name, tags, meta, weights, address, port, ports, locality } =
                serde_json::from_slice(row.get().as_bytes()).unwrap_or_default();
            // Instances of one Service are adjacent, and share their template.
            let template = Template { name, tags, meta, weight: weights.passing };
            if template != *previous {
                previous = Arc::new(template);
            }
            // An instance without a check then differs from every wanted one.
            let (status, output) = checks.remove(&id).unwrap_or_default();
            let health = (status.parse().unwrap_or(Status::Critical), output.into());
            all.entry(key_of(&id)).or_default().insert(
                id,
                Instance {
                    template: Arc::clone(&previous),
                    address,
                    port,
                    ports,
                    locality,
                    health,
                },
            );
        }
        Ok(Some(all))
    }

    /// Returns the index of the node's checks once it differs from `index`, or after a minute.
    pub(crate) async fn wait_for_change(&self, index: u64) -> Result<u64, RequestError> {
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
        Ok(headers.get("X-Consul-Index").and_then(|it| it.to_str().ok()?.parse().ok()).unwrap_or(0))
    }

    /// Applies at most [`MAX_CHANGES`] atomically, if the session still has the lock. `creates_node` says that the
    /// node does not exist yet.
    pub(crate) async fn write(
        &self,
        changes: &[Change],
        creates_node: bool,
    ) -> Result<(), WriteError> {
        let node = &self.node;
        let mut operations = vec![
            json!({"KV": {"Verb": "check-session", "Key": self.lock, "Session": self.session}}),
        ];
        if creates_node {
            let entry =
                json!({"Node": node, "Address": "127.0.0.1", "Meta": {source::META_KEY: SOURCE}});
            operations.push(json!({"Node": {"Verb": "set", "Node": entry}}));
        }
        for (id, instance) in changes {
            let Some(Instance {
                template,
                address,
                port,
                ports,
                locality,
                health: health @ (status, output),
            }) = instance
            else {
                operations.push(
                    json!({"Service": {"Verb": "delete", "Node": node, "Service": {"ID": id}}}),
                );
                continue;
            };
            let ports = ports.iter().map(|named| json!({"Name": named.name, "Port": named.port, "Default": named.is_default}));
            let locality =
                locality.as_ref().map(|place| json!({"Region": place.region, "Zone": place.zone}));
            let service = json!({
                "ID": id, "Service": template.name, "Address": address, "Port": port, "Tags": template.tags, "Meta": template.meta,
                "Weights": {"Passing": template.weight, "Warning": 1}, "Ports": ports.collect::<Vec<_>>(), "Locality": locality,
            });
            let check = json!({"Node": node, "CheckID": id, "Name": SOURCE, "ServiceID": id, "Status": status.as_str(), "Output": output});
            operations.push(json!({"Service": {"Verb": "set", "Node": node, "Service": service}}));
            operations.push(json!({"Check": {"Verb": "set", "Check": check}}));
            operations.push(drain_operation(node, id, *health == TERMINATING));
        }
        match self.client.put("/v1/txn", &operations.into()).await {
            Ok(_) => Ok(()),
            Err(RequestError::Status { status, text })
                if matches!(status.as_u16(), 400 | 403 | 409 | 413) =>
            {
                Err(
                    match serde_json::from_slice::<Failure>(text.as_bytes())
                        .unwrap_or_default()
                        .errors
                        .into_iter()
                        .next()
                    {
                        Some(FailedOperation { index: 0, what }) => WriteError::LockLost(what),
                        failed => WriteError::Rejected(failed.map_or(text, |it| it.what)),
                    },
                )
            }
            Err(error) => Err(WriteError::Unknown(error)),
        }
    }
}

/// Returns the operation that starts or ends the drain of the instance `id`. Without a drain, the guard
/// (`dns-min-healthy`) would take a pod's termination for a failure of its check, and keep it in DNS.
fn drain_operation(node: &str, id: &str, is_drained: bool) -> Value {
    let verb = if is_drained { "set" } else { "delete" };
    let (status, reason) = TERMINATING;
    let check = json!({
        "Node": node, "CheckID": format!("{SERVICE_DRAIN}{id}"), "Name": "Service Drain", "ServiceID": id,
        "Status": status.as_str(), "Notes": reason,
    });
    json!({"Check": {"Verb": verb, "Check": check}})
}

#[cfg(test)]
mod tests;
