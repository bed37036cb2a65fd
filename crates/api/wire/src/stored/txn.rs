//! The wire form of transactions. Converts the operations of a JSON or msgpack request to the
//! store's `Step`s, and the results of those steps to the rows of the reply.

use std::sync::Arc;

use herald_document::{Fields, Value, from_field};
use herald_store::catalog::{Deregistration, NodeEntry};
use herald_store::kv::Verb;
use herald_store::txn::{CatalogStep, Step, StepResult};
use herald_types::{Datacenter, Index};

use super::kv::KeyRecord;
use crate::{
    DeregisterRequest, HealthCheck, Node, NodeService, QueryOptions, RegisterRequest, Text, record,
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
            let (verb, node) = (fields.get("Verb"), fields.get("Node"));
            Box::new(NodeOperation { verb, node })
        }),
        service: fields.object("Service", |fields| {
            Box::new(ServiceOperation {
                verb: fields.get("Verb"),
                node: fields.get("Node"),
                service: fields.get("Service"),
            })
        }),
        check: fields.object("Check", |fields| {
            let (verb, check) = (fields.get("Verb"), fields.get("Check"));
            Box::new(CheckOperation { verb, check })
        }),
    }
}

impl TxnOperation<'_> {
    /// Returns whether the operation may change state.
    pub fn writes(&self) -> bool {
        let verbs = [
            self.key.as_ref().map(|it| &it.verb),
            self.node.as_ref().map(|it| &it.verb),
            self.service.as_ref().map(|it| &it.verb),
            self.check.as_ref().map(|it| &it.verb),
        ];
        let mut verbs = verbs.into_iter().flatten();
        verbs.any(|verb| verb.parse().is_ok_and(Verb::is_write))
    }

    /// Converts the operation to a step.
    ///
    /// # Errors
    /// Why it is invalid.
    pub fn validate(self) -> Result<Step, String> {
        // Reuse the validation of catalog requests. `register` carries the entry to write, and
        // `identity` names the entry that the operation targets.
        let (mut register, mut identity) =
            (RegisterRequest::default(), DeregisterRequest::default());
        let (kind, verb, index) = match (self.key, self.node, self.service, self.check) {
            (Some(KeyOperation { verb, entry }), None, None, None) => {
                let unknown = |_| format!("unknown KV verb {verb:?}");
                let operation = entry.to_step(verb.parse::<Verb>().map_err(unknown)?);
                return operation.map(Step::Key).map_err(|it| it.to_string());
            }
            (None, Some(operation), None, None) => {
                let NodeOperation { verb, node } = *operation;
                (register.id, register.node, register.address) = (node.id, node.node, node.address);
                (register.tagged_addresses, register.node_meta) =
                    (node.tagged_addresses, node.meta);
                register.locality = node.locality;
                ("Node", verb, node.modify_index)
            }
            (None, None, Some(operation), None) => {
                let service = operation.service;
                identity.service_id = id_or_name(&service.id, &service.service, "service")?;
                let index = service.modify_index;
                (register.node, register.service) = (operation.node, Some(service));
                // A service or check operation must leave the node itself unchanged.
                register.skip_node_update = true;
                ("Service", operation.verb, index)
            }
            (None, None, None, Some(operation)) => {
                let CheckOperation { verb, check } = *operation;
                identity.check_id = id_or_name(&check.id, &check.name, "check")?;
                let (index, node) = (check.modify_index, check.node.clone());
                (register.node, register.check) = (node, Some(check));
                register.skip_node_update = true;
                ("Check", verb, index)
            }
            _ => return Err("an operation must have one of KV, Node, Service and Check".to_owned()),
        };
        // The lock and tree verbs apply only to keys.
        let Ok(parsed_verb @ (Verb::Get | Verb::Set | Verb::Cas | Verb::Delete | Verb::DeleteCas)) =
            verb.parse()
        else {
            return Err(format!("unknown {kind} verb {verb:?}"));
        };
        identity.node.clone_from(&register.node);
        // A get or a delete needs only the entry's identity, so skip validating the rest.
        let registration = parsed_verb.sets_value().then(|| register.validate());
        let registration = registration.transpose();
        Ok(Step::Catalog(Box::new(CatalogStep {
            verb: parsed_verb,
            // Both `validate` methods return the datacenter first, which is not needed here.
            entry: identity.validate().map_err(|it| it.to_string())?.1,
            index: Index(index),
            registration: registration.map_err(|it| it.to_string())?.map(|it| it.1),
        })))
    }
}

/// Returns the ID of a service or check, defaulting to its name. Fails if both are empty, because
/// the operation would then target the node.
fn id_or_name<'a>(id: &Text<'a>, name: &Text<'a>, kind: &str) -> Result<Text<'a>, String> {
    let text = [id, name].into_iter().find(|text| !text.is_empty());
    text.cloned().ok_or_else(|| format!("Must provide {kind} ID"))
}

impl<'a> TxnResult<'a> {
    /// Returns the rows of one step's result.
    pub fn from_step_result(step_result: &'a StepResult, datacenter: &'a Datacenter) -> Vec<Self> {
        let key_result = |row| Self { key: Some(KeyRecord::new(row)), ..Self::default() };
        match step_result {
            StepResult::Key(name, row) => vec![key_result((&**name, row))],
            StepResult::Tree(prefix, entries) => entries.list(prefix).map(key_result).collect(),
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
