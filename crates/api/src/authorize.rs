//! Decides what a token may do. herald has no ACLs, so agents use [`AllowAll`].

use std::fmt::Debug;
use std::sync::Arc;

/// A type of resource that permissions apply to, named as in Consul's ACL rules.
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
    /// The sessions of a node, by the node's name.
    pub const SESSION: Self = Self("session");

    /// Returns the permission to read `name`.
    pub fn read(self, name: &str) -> Permission<'_> {
        Permission {
            resource: self,
            name,
            writes: false,
        }
    }

    /// Returns the permission to write `name`.
    pub fn write(self, name: &str) -> Permission<'_> {
        Permission {
            writes: true,
            ..self.read(name)
        }
    }
}

/// Permission to read or write one resource.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Permission<'a> {
    /// The type of resource.
    pub resource: Resource,
    /// The resource's name. An empty name means all resources of the type.
    pub name: &'a str,
    /// Whether this is write access.
    pub writes: bool,
}

/// Resolves tokens to their permissions.
pub trait Authorizer: Debug + Send + Sync {
    /// Returns the permissions of a token, or of the anonymous caller. Returns `None` for an
    /// unknown token.
    fn resolve_token(self: Arc<Self>, token: Option<&str>) -> Option<Arc<dyn TokenPermissions>>;
}

/// The permissions of one token.
pub trait TokenPermissions: Send + Sync {
    /// Returns whether the token has this permission.
    fn allows(&self, permission: Permission<'_>) -> bool;
}

/// An authorization failure. No state changed; a retry fails until the token's permissions change.
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
pub enum AccessDenied {
    /// The token does not exist.
    #[error("ACL not found")]
    UnknownToken,
    /// The token is missing a permission.
    #[error("Permission denied")]
    MissingPermission,
}

/// Grants every permission to every token.
#[derive(Clone, Copy, Debug)]
pub struct AllowAll;

impl Authorizer for AllowAll {
    fn resolve_token(self: Arc<Self>, _: Option<&str>) -> Option<Arc<dyn TokenPermissions>> {
        Some(self)
    }
}

impl TokenPermissions for AllowAll {
    fn allows(&self, _: Permission<'_>) -> bool {
        true
    }
}
