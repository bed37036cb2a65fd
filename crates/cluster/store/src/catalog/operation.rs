//! Catalog operations, their stored encoding, and the errors with which they are rejected.

use serde::{Deserialize, Serialize};

use herald_types::{Check, CheckId, Node, NodeId, NodeName, Service, ServiceId};

use crate::stored::{Decoder, Encoder, Record, Stored, StoredError};

/// A change to the catalog.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Operation {
    /// Adds or replaces a node, optionally with a service and checks.
    Register(Box<Registration>),
    /// Removes a node, a service or a check. Removing a missing entry is not an error.
    Deregister(Deregistration),
    /// Rejects the command if a live node with another ID has this name. It never changes the
    /// catalog. An agent puts this before operations that do not carry its node ID.
    CheckOwnership(NodeName, NodeId),
    /// Sets or clears a node's unreachable mark, which means that its agent cannot be reached
    /// although gossip has not declared it dead. An unknown node is ignored.
    SetUnreachable(NodeName, bool),
}

impl Operation {
    /// Returns the operation's kind, the number that identifies it in the log. Kinds are never
    /// reused.
    pub fn kind(&self) -> u16 {
        match self {
            // Passthrough fields are fields that herald stores without interpreting them. A
            // registration with such fields has a kind of its own, so that plain registrations stay
            // readable by older servers.
            Self::Register(registration) if registration.has_passthrough() => {
                Self::REGISTER_WITH_PASSTHROUGH
            }
            Self::Register(_) => Self::REGISTER,
            Self::Deregister(_) => Self::DEREGISTER,
            Self::CheckOwnership(..) => Self::CHECK_OWNERSHIP,
            Self::SetUnreachable(..) => Self::SET_UNREACHABLE,
        }
    }

    /// The kind of a plain registration. The other tables draw their kinds from the same numbers,
    /// which is why 3 is missing here.
    const REGISTER: u16 = 1;
    const DEREGISTER: u16 = 2;
    /// The kind of a registration with `PassthroughFields`, which earlier releases cannot read.
    const REGISTER_WITH_PASSTHROUGH: u16 = 4;
    const CHECK_OWNERSHIP: u16 = 5;
    const SET_UNREACHABLE: u16 = 6;
    /// The kinds of all catalog operations.
    pub(crate) const KINDS: [u16; 5] = [
        Self::REGISTER,
        Self::DEREGISTER,
        Self::REGISTER_WITH_PASSTHROUGH,
        Self::CHECK_OWNERSHIP,
        Self::SET_UNREACHABLE,
    ];

    /// Returns whether the whole operation must be omitted for servers that only know kinds up to
    /// `max_kind`. Only ownership checks and unreachable marks are optional in this way.
    pub fn is_omitted_for(&self, max_kind: u16) -> bool {
        matches!(self, Self::CheckOwnership(..) | Self::SetUnreachable(..))
            && max_kind < self.kind()
    }

    /// Strips the fields that servers cannot read if they only know kinds up to `max_kind`.
    pub fn downgrade_to(&mut self, max_kind: u16) {
        if let Self::Register(registration) = self
            && max_kind < Self::REGISTER_WITH_PASSTHROUGH
        {
            registration.strip_passthrough();
        }
    }
}

/// Adds or replaces entries of one node.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Registration {
    /// The node. Replaces the stored node entirely, unless `skip_node_update` is set. A known ID
    /// with a different name renames the node.
    pub node: Node,
    /// Leaves an existing node unchanged. A missing node is still created.
    pub skip_node_update: bool,
    /// A service instance on that node. Replaces the instance with the same ID, keeping its checks.
    pub service: Option<Service>,
    /// Checks on that node; each replaces the stored one with the same id.
    pub checks: Vec<Check>,
}

impl From<Registration> for Operation {
    fn from(registration: Registration) -> Self {
        Self::Register(Box::new(registration))
    }
}

impl Registration {
    fn has_passthrough(&self) -> bool {
        let service = self.service.as_ref();
        service.is_some_and(|service| service.passthrough.is_some())
            || self.checks.iter().any(|check| check.passthrough.is_some())
    }

    fn strip_passthrough(&mut self) {
        if let Some(service) = &mut self.service {
            service.passthrough = None;
        }
        for check in &mut self.checks {
            check.passthrough = None;
        }
    }
}

/// Removes catalog entries. Removing a missing entry changes nothing.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Deregistration {
    /// A node with everything on it.
    Node(NodeName),
    /// An instance and its checks.
    Service(NodeName, ServiceId),
    /// One check.
    Check(NodeName, CheckId),
}

impl Deregistration {
    /// Returns the node that the entry belongs to.
    pub fn node(&self) -> &NodeName {
        let (Self::Node(node) | Self::Service(node, _) | Self::Check(node, _)) = self;
        node
    }
}

/// Why the catalog rejected a command. The messages match Consul's.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize, thiserror::Error)]
pub enum CatalogError {
    /// A check names a service that its node does not have.
    #[error("failed inserting check: Missing service registration on node {node:?}")]
    MissingService {
        /// The check's node.
        node: String,
    },
    /// Another live node with a different ID already has this name.
    #[error("failed inserting node: node name {name:?} is reserved by node {}", describe_owner(.name, .owner))]
    NodeNameTaken {
        /// The requested name.
        name: String,
        /// The ID of the node that has the name; empty if it is not known.
        owner: String,
    },
}

/// Completes the message of `NodeNameTaken`. `id` is empty if the owner's ID is not known.
fn describe_owner(name: &str, id: &str) -> String {
    if id.is_empty() {
        return format!(
            "{name}, whose ID is not known; if this agent was renamed, it gets the name once its \
             former name has failed or left"
        );
    }
    format!("{id} with that name")
}

/// The stored encoding, which must never change: see the invariants of the module `stored`.
impl Operation {
    pub(crate) fn encode_fields(&self, fields: &mut Record<'_>) {
        match self {
            Self::Register(registration) => {
                fields.required(&registration.node);
                fields.field(&registration.skip_node_update);
                fields.field(&registration.service);
                fields.field(&registration.checks);
            }
            Self::Deregister(entry) => fields.required(entry),
            Self::CheckOwnership(node, id) => {
                fields.required(node);
                fields.required(id);
            }
            Self::SetUnreachable(node, unreachable) => {
                fields.required(node);
                fields.required(unreachable);
            }
        }
    }

    pub(crate) fn decode_fields(kind: u16, fields: &mut Decoder<'_>) -> Result<Self, StoredError> {
        match kind {
            Self::REGISTER | Self::REGISTER_WITH_PASSTHROUGH => Ok(Self::from(Registration {
                node: fields.required()?,
                skip_node_update: fields.field()?,
                service: fields.field()?,
                checks: fields.field()?,
            })),
            Self::DEREGISTER => fields.required().map(Self::Deregister),
            Self::CHECK_OWNERSHIP => {
                Ok(Self::CheckOwnership(fields.required()?, fields.required()?))
            }
            Self::SET_UNREACHABLE => {
                Ok(Self::SetUnreachable(fields.required()?, fields.required()?))
            }
            _ => Err(fields.malformed("unknown operation kind")),
        }
    }
}

// The tags with which the variants of `Deregistration` are stored.
const NODE_TAG: u16 = 0;
const SERVICE_TAG: u16 = 1;
const CHECK_TAG: u16 = 2;

impl Stored for Deregistration {
    fn encode(&self, out: &mut Encoder) {
        // A pair is encoded as its two values in a row, so this writes the tag, the node, and then
        // the ID if there is one.
        let node = self.node().clone();
        match self {
            Self::Node(_) => (NODE_TAG, node).encode(out),
            Self::Service(_, id) => ((SERVICE_TAG, node), id.clone()).encode(out),
            Self::Check(_, id) => ((CHECK_TAG, node), id.clone()).encode(out),
        }
    }

    fn decode(from: &mut Decoder<'_>) -> Result<Self, StoredError> {
        let (tag, node): (u16, _) = from.required()?;
        Ok(match tag {
            NODE_TAG => Self::Node(node),
            SERVICE_TAG => Self::Service(node, from.required()?),
            CHECK_TAG => Self::Check(node, from.required()?),
            number => return Err(StoredError::newer("kind of deregistration", number)),
        })
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn downgrade_omits_what_older_servers_cannot_read() {
        let node = herald_types::Node {
            id: None,
            name: "n1".parse().unwrap(),
            address: herald_types::Address::None,
            tagged_addresses: std::collections::BTreeMap::new(),
            meta: herald_types::Meta::default(),
            locality: None,
        };
        let check = Check {
            id: "c".parse().unwrap(),
            name: "".into(),
            status: herald_types::Status::Passing,
            notes: "".into(),
            output: "".into(),
            service_id: None,
            check_type: herald_types::CheckType::Unknown,
            definition: None,
            passthrough: herald_types::PassthroughFields::new(*b"x"),
        };
        let mut registration = Operation::Register(Box::new(Registration {
            node,
            skip_node_update: false,
            service: None,
            checks: vec![check],
        }));

        registration.downgrade_to(Operation::REGISTER_WITH_PASSTHROUGH);
        assert_eq!(registration.kind(), Operation::REGISTER_WITH_PASSTHROUGH);

        // A server that knows only kinds up to 3 gets a plain registration, which is kind 1.
        registration.downgrade_to(3);
        assert_eq!(registration.kind(), 1);

        let ownership = Operation::CheckOwnership("n1".parse().unwrap(), NodeId::random());
        // `CheckOwnership` is kind 5, and `SetUnreachable` is kind 6.
        assert!(ownership.is_omitted_for(4) && !ownership.is_omitted_for(5));
        let mark = Operation::SetUnreachable("n1".parse().unwrap(), true);
        assert!(mark.is_omitted_for(5) && !mark.is_omitted_for(crate::LATEST_KIND));
    }
}
