//! A node: a machine that runs services.

use std::collections::BTreeMap;
use std::fmt;
use std::str::FromStr;

use super::{Address, Locality, Meta, NodeName};

/// Length of a UUID in its hyphenated form.
const UUID_CHARS: usize = 36;

/// A node's identity, which survives renaming: a UUID (RFC 9562).
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash, derive_more::Display)]
pub struct NodeId(uuid::Uuid);

/// The string is not a UUID.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
#[error("node id {text:?} is not a UUID: {reason}")]
pub struct NodeIdError {
    text: String,
    reason: UuidError,
}

/// Why a string is not a UUID in its hyphenated form.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
enum UuidError {
    #[error("{0}")]
    Syntax(uuid::Error),
    #[error("{0} characters, {UUID_CHARS} are needed")]
    Length(usize),
}

impl NodeId {
    /// Generates a random ID (UUID version 4).
    pub fn random() -> Self {
        Self(uuid::Uuid::new_v4())
    }

    /// Creates an ID from its 128 bits.
    pub fn from_u128(bits: u128) -> Self {
        Self(uuid::Uuid::from_u128(bits))
    }

    /// Returns the 128 bits of the ID.
    pub fn as_u128(self) -> u128 {
        self.0.as_u128()
    }
}

impl FromStr for NodeId {
    type Err = NodeIdError;
    fn from_str(text: &str) -> Result<Self, NodeIdError> {
        let invalid = |reason| NodeIdError { text: text.to_owned(), reason };
        let id = uuid::Uuid::try_parse(text).map_err(|error| invalid(UuidError::Syntax(error)))?;
        // `try_parse` also accepts forms other than the hyphenated one, which differ in length.
        if text.len() != UUID_CHARS {
            return Err(invalid(UuidError::Length(text.len())));
        }
        Ok(Self(id))
    }
}

impl fmt::Debug for NodeId {
    fn fmt(&self, formatter: &mut fmt::Formatter<'_>) -> fmt::Result {
        self.0.fmt(formatter)
    }
}

/// The key that every agent, whether herald or Consul, puts into the metadata of its own node.
pub const SEGMENT_KEY: &str = "consul-network-segment";

/// The key that an agent without gossip puts into the metadata of its own node. Its value is the
/// agent's version.
pub const NO_GOSSIP_KEY: &str = "herald-no-gossip";

/// A node as registered.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Node {
    /// The node ID, if the registration included one.
    pub id: Option<NodeId>,
    /// Name, unique in the datacenter.
    pub name: NodeName,
    /// Address that its services use unless they have their own.
    pub address: Address,
    /// Additional addresses by tag: `lan`, `wan`, `lan_ipv4`, `lan_ipv6` …
    pub tagged_addresses: BTreeMap<Box<str>, Address>,
    /// Metadata, served as TXT records.
    pub meta: Meta,
    /// The region and zone, if the registration gave them. They take precedence over the keys
    /// `region` and `zone` in `meta`.
    pub locality: Option<Box<Locality>>,
}

impl Node {
    /// Creates a node with only a name and an address.
    pub fn new(name: NodeName, address: Address) -> Self {
        Self {
            id: None,
            name,
            address,
            tagged_addresses: BTreeMap::new(),
            meta: Meta::default(),
            locality: None,
        }
    }

    /// Returns whether the node's own agent has registered it, as opposed to the leader or a user.
    pub fn is_registered_by_agent(&self) -> bool {
        self.id.is_some() && self.meta.get(SEGMENT_KEY).is_some()
    }

    /// Returns whether the node has an agent that runs without gossip.
    pub fn lacks_gossip(&self) -> bool {
        self.id.is_some() && self.meta.get(NO_GOSSIP_KEY).is_some()
    }
}
