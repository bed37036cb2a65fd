//! The wire form of transactions. Converts the operations of a JSON or msgpack request to the
//! store's `Step`s, and the results of those steps to the rows of the reply.

use std::sync::Arc;

use herald_document::{Fields, Value, from_field};
use herald_store::catalog::{Deregistration, NodeEntry};
use herald_store::kv::Verb;
use herald_store::txn::{CatalogStep, Step, StepResult};
use herald_types::{Datacenter, Index};

use super::key::KeyError;
use super::kv::KeyRecord;
use crate::{
    DeregisterRequest, HealthCheck, Node, NodeService, QueryOptions, RegisterError,
    RegisterRequest, Text, record,
};

// In `record!`, each field starts with its name on the wire. `flatten` embeds the fields of another
// record, as a Go struct does, and `[rpc_omit_zero]` leaves a field out of the msgpack (agent RPC)
// encoding if it is zero or empty. `=> omit_zero` leaves a field out of the JSON if it is zero or
// empty, and `=> hidden` always does.
record! {
    /// A transaction.
    TxnRequest<'a> {
        "Ops" operations: Vec<TxnOperation<'a>>,
        flatten { options: QueryOptions<'a> }
    }

    /// One operation. Exactly one field is set.
    TxnOperation<'a> {
        "KV" key: Option<KeyOperation<'a>>,
        "Node" node: Option<Box<NodeOperation<'a>>>,
        "Service" service: Option<Box<ServiceOperation<'a>>>,
        "Check" check: Option<Box<CheckOperation<'a>>>,
    }

    /// An operation on keys.
    KeyOperation<'a> {
        "Verb" verb: Text<'a>,
        "DirEnt" entry: KeyRecord<'a>,
    }

    /// An operation on a node.
    NodeOperation<'a> {
        "Verb" verb: Text<'a>,
        "Node" node: Node<'a>,
    }

    /// An operation on a service.
    ServiceOperation<'a> {
        "Verb" verb: Text<'a>,
        "Node" node: Text<'a>,
        "Service" service: NodeService<'a>,
    }

    /// An operation on a check.
    CheckOperation<'a> {
        "Verb" verb: Text<'a>,
        "Check" check: HealthCheck<'a>,
    }

    /// The outcome of a transaction: results or errors.
    TxnReply<'a> {
        "Results" results: Option<Vec<TxnResult<'a>>>,
        "Errors" errors: Option<Vec<TxnError>>,
        "KnownLeader" known_leader: bool [rpc_omit_zero] => hidden,
        "LastContact" last_contact: i64 [rpc_omit_zero] => hidden,
    }

    /// One result. Exactly one field is set.
    TxnResult<'a> {
        "KV" key: Option<KeyRecord<'a>> => omit_zero,
        "Node" node: Option<Box<Node<'a>>> => omit_zero,
        "Service" service: Option<Box<NodeService<'a>>> => omit_zero,
        "Check" check: Option<Box<HealthCheck<'a>>> => stored_check,
    }

    /// A failed operation, identified by its zero-based position.
    TxnError {
        "OpIndex" op_index: u64,
        "What" reason: String,
    }
}

// `from_field!` defines how a type is parsed from a field of a JSON request body.
from_field! {
    TxnOperation<'_> => |field| match field.node.value {
        // Reject a null operation. Skipping it would shift the positions by which errors identify
        // the later operations.
        Value::Null => field.reject("expected an object, got null"),
        _ => field.object(parse_operation),
    },
}

fn parse_operation(fields: &mut Fields<'_>) -> TxnOperation<'static> {
    TxnOperation {
        key: fields.object("KV", |fields| {
            fields.skip(&["Namespace", "Partition"]);
            KeyOperation {
                verb: fields.get("Verb"),
                entry: KeyRecord {
                    key: fields.get("Key"),
                    value: fields.get("Value"),
                    flags: fields.get("Flags"),
                    modify_index: fields.get("Index"),
                    session: fields.get("Session"),
                    ..KeyRecord::default()
                },
            }
        }),
        node: fields.object("Node", |fields| {
            Box::new(NodeOperation { verb: fields.get("Verb"), node: fields.get("Node") })
        }),
        service: fields.object("Service", |fields| {
            Box::new(ServiceOperation {
                verb: fields.get("Verb"),
                node: fields.get("Node"),
                service: fields.get("Service"),
            })
        }),
        check: fields.object("Check", |fields| {
            Box::new(CheckOperation { verb: fields.get("Verb"), check: fields.get("Check") })
        }),
    }
}

/// Why an operation of a transaction is invalid.
#[derive(Debug, PartialEq, Eq, thiserror::Error)]
pub enum InvalidOperation {
    /// It has no target, or several.
    #[error("an operation must have one of KV, Node, Service and Check")]
    Target,
    /// The verb does not exist for this kind of target.
    #[error("unknown {kind} verb {verb:?}")]
    UnknownVerb {
        /// `KV`, `Node`, `Service` or `Check`.
        kind: &'static str,
        /// The verb in the request.
        verb: String,
    },
    /// The service or check has neither an ID nor a name. The field says which of the two it is.
    #[error("Must provide {0} ID")]
    MissingId(&'static str),
    /// The key is invalid.
    #[error(transparent)]
    Key(#[from] KeyError),
    /// The node, service or check is invalid.
    #[error(transparent)]
    Catalog(#[from] RegisterError),
}

impl TxnOperation<'_> {
    /// Returns whether the operation may change state.
    pub fn writes(&self) -> bool {
        let verbs = [
            self.key.as_ref().map(|operation| &operation.verb),
            self.node.as_ref().map(|operation| &operation.verb),
            self.service.as_ref().map(|operation| &operation.verb),
            self.check.as_ref().map(|operation| &operation.verb),
        ];
        verbs.into_iter().flatten().any(|verb| verb.parse().is_ok_and(Verb::is_write))
    }

    /// Converts the operation to a step.
    ///
    /// # Errors
    /// [`InvalidOperation`].
    pub fn validate(self) -> Result<Step, InvalidOperation> {
        match (self.key, self.node, self.service, self.check) {
            (Some(operation), None, None, None) => key_step(&operation),
            (None, Some(operation), None, None) => node_step(*operation),
            (None, None, Some(operation), None) => service_step(*operation),
            (None, None, None, Some(operation)) => check_step(*operation),
            _ => Err(InvalidOperation::Target),
        }
    }
}

fn key_step(operation: &KeyOperation<'_>) -> Result<Step, InvalidOperation> {
    let Ok(verb) = operation.verb.parse::<Verb>() else {
        return Err(InvalidOperation::UnknownVerb { kind: "KV", verb: operation.verb.to_string() });
    };
    Ok(Step::Key(operation.entry.to_step(verb)?))
}

fn node_step(operation: NodeOperation<'_>) -> Result<Step, InvalidOperation> {
    let node = operation.node;
    let verb = parse_catalog_verb("Node", &operation.verb)?;

    let target = DeregisterRequest { node: node.node.clone(), ..DeregisterRequest::default() };
    let index = Index(node.modify_index);
    let content = RegisterRequest {
        id: node.id,
        node: node.node,
        address: node.address,
        tagged_addresses: node.tagged_addresses,
        node_meta: node.meta,
        locality: node.locality,
        ..RegisterRequest::default()
    };
    catalog_step(verb, index, target, content)
}

fn service_step(operation: ServiceOperation<'_>) -> Result<Step, InvalidOperation> {
    let service = operation.service;
    let service_id = id_or_name(&service.id, &service.service, "service")?;
    let verb = parse_catalog_verb("Service", &operation.verb)?;

    let target = DeregisterRequest {
        node: operation.node.clone(),
        service_id,
        ..DeregisterRequest::default()
    };
    let index = Index(service.modify_index);
    let content = RegisterRequest {
        node: operation.node,
        service: Some(service),
        // The node itself must stay unchanged.
        skip_node_update: true,
        ..RegisterRequest::default()
    };
    catalog_step(verb, index, target, content)
}

fn check_step(operation: CheckOperation<'_>) -> Result<Step, InvalidOperation> {
    let check = operation.check;
    let check_id = id_or_name(&check.id, &check.name, "check")?;
    let verb = parse_catalog_verb("Check", &operation.verb)?;

    let target =
        DeregisterRequest { node: check.node.clone(), check_id, ..DeregisterRequest::default() };
    let index = Index(check.modify_index);
    let content = RegisterRequest {
        node: check.node.clone(),
        check: Some(check),
        // The node itself must stay unchanged.
        skip_node_update: true,
        ..RegisterRequest::default()
    };
    catalog_step(verb, index, target, content)
}

/// Parses the verb of an operation on a node, service or check. `kind` says which, for the error.
fn parse_catalog_verb(kind: &'static str, text: &str) -> Result<Verb, InvalidOperation> {
    match text.parse::<Verb>() {
        // The lock and tree verbs apply only to keys.
        Ok(verb @ (Verb::Get | Verb::Set | Verb::Cas | Verb::Delete | Verb::DeleteCas)) => Ok(verb),
        _ => Err(InvalidOperation::UnknownVerb { kind, verb: text.to_owned() }),
    }
}

/// Builds a step, validated in the same way as the catalog's own requests. `target` only names the
/// entry that the step applies to, whatever the verb. `content` is what the step writes, and
/// `index` is the modify index that a check-and-set compares.
fn catalog_step(
    verb: Verb,
    index: Index,
    target: DeregisterRequest<'_>,
    content: RegisterRequest<'_>,
) -> Result<Step, InvalidOperation> {
    let (_, entry) = target.validate()?;
    let mut step = CatalogStep { verb, entry, index, registration: None };

    // A get or a delete needs only the target, so its content is not validated.
    if verb.sets_value() {
        let (_, registration) = content.validate()?;
        step.registration = Some(registration);
    }
    Ok(Step::Catalog(Box::new(step)))
}

/// Returns the ID of a service or check, defaulting to its name. Fails if both are empty, because
/// the operation would then target the node.
fn id_or_name<'a>(
    id: &Text<'a>,
    name: &Text<'a>,
    kind: &'static str,
) -> Result<Text<'a>, InvalidOperation> {
    let text = if id.is_empty() { name } else { id };
    if text.is_empty() {
        return Err(InvalidOperation::MissingId(kind));
    }
    Ok(text.clone())
}

impl<'a> TxnResult<'a> {
    /// Returns the rows of one step's result.
    pub fn from_step_result(step_result: &'a StepResult, datacenter: &'a Datacenter) -> Vec<Self> {
        let key_result = |key, row| Self { key: Some(KeyRecord::new(key, row)), ..Self::default() };
        match step_result {
            StepResult::Key(name, row) => vec![key_result(&**name, row)],
            StepResult::Tree(prefix, entries) => {
                entries.list(prefix).map(|(key, row)| key_result(key, row)).collect()
            }
            StepResult::Catalog(entry, node) => {
                Vec::from_iter(Self::from_catalog(entry, node, datacenter))
            }
        }
    }

    /// Returns the row for the node, service or check that `entry` names, or `None` if `node` does
    /// not have it. The `Deregistration` type only identifies the entry; nothing is removed.
    fn from_catalog(
        entry: &Deregistration,
        node: &'a NodeEntry,
        datacenter: &'a Datacenter,
    ) -> Option<Self> {
        let mut row = Self::default();
        match entry {
            Deregistration::Node(_) => row.node = Some(Node::new(node, datacenter).into()),
            Deregistration::Service(_, id) => {
                row.service = Some(NodeService::new(node.instance(id)?).into());
            }
            Deregistration::Check(_, id) => {
                let check = node.check(id)?;
                let owner = node.owner_of(check).map(Arc::as_ref);
                row.check = Some(HealthCheck::new(node, check, owner).into());
            }
        }
        Some(row)
    }
}
