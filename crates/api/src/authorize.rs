//! Decides what a token may do. herald has no access control lists, so agents use [`AllowAll`].

use std::fmt::Debug;
use std::sync::Arc;

/// A kind of thing that rights apply to, under its name in Consul's ACL rules.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Resource(pub &'static str);

impl Resource {
    /// An agent, by the name of its node.
    pub const AGENT: Self = Self("agent");
    /// A user event, by name.
    pub const EVENT: Self = Self("event");
    /// A key, or the keys with a prefix.
    pub const KEY: Self = Self("key");
    /// The gossip keys.
    pub const KEYRING: Self = Self("keyring");
    /// A node, by name.
    pub const NODE: Self = Self("node");
    /// The Raft cluster.
    pub const OPERATOR: Self = Self("operator");
    /// A prepared query, by name.
    pub const QUERY: Self = Self("query");
    /// A service, by name.
    pub const SERVICE: Self = Self("service");
    /// The sessions of a node, by its name.
    pub const SESSION: Self = Self("session");

    /// Gives the right to read `name`.
    pub fn read(self, name: &str) -> Right<'_> {
        Right {
            resource: self,
            name,
            writes: false,
        }
    }

    /// Gives the right to change `name`.
    pub fn write(self, name: &str) -> Right<'_> {
        Right {
            writes: true,
            ..self.read(name)
        }
    }
}

/// Access to one thing.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Right<'a> {
    /// The kind of thing.
    pub resource: Resource,
    /// Its name; the empty name stands for all of its kind.
    pub name: &'a str,
    /// Whether the caller changes it.
    pub writes: bool,
}

/// Resolves tokens.
pub trait Authorizer: Debug + Send + Sync {
    /// Gives the rights of a token, or of the anonymous caller; `None` for an unknown token.
    fn grants(self: Arc<Self>, token: Option<&str>) -> Option<Arc<dyn Grants>>;
}

/// The rights of one token.
pub trait Grants: Send + Sync {
    /// Whether the token has this right.
    fn allow(&self, right: Right<'_>) -> bool;
}

/// Refusal of a caller. Nothing changed; the call fails again until the rules change.
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
pub enum Denial {
    /// The token does not exist.
    #[error("ACL not found")]
    UnknownToken,
    /// The token lacks a right.
    #[error("Permission denied")]
    MissingRight,
}

/// Gives every token every right.
#[derive(Clone, Copy, Debug)]
pub struct AllowAll;

impl Authorizer for AllowAll {
    fn grants(self: Arc<Self>, _: Option<&str>) -> Option<Arc<dyn Grants>> {
        Some(self)
    }
}

impl Grants for AllowAll {
    fn allow(&self, _: Right<'_>) -> bool {
        true
    }
}
