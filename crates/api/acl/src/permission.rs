//! What a call needs, and how a refusal is worded.

use std::fmt;

/// Maximum length of the name that a refusal quotes, in bytes.
const MAX_QUOTED_NAME_BYTES: usize = 512;

/// A type of resource that permissions apply to, named as in the rules of a policy.
#[derive(
    Clone,
    Copy,
    Debug,
    PartialEq,
    Eq,
    PartialOrd,
    Ord,
    strum::Display,
    strum::EnumCount,
    strum::EnumString,
    strum::VariantArray,
)]
#[strum(serialize_all = "lowercase")]
pub enum Resource {
    /// Tokens, policies and the other objects of access control.
    Acl,
    /// An agent, by the name of its node.
    Agent,
    /// A user event, by name.
    Event,
    /// A key.
    Key,
    /// The gossip keys.
    Keyring,
    /// A node, by name.
    Node,
    /// The Raft cluster, and views of the whole datacenter.
    Operator,
    /// A prepared query, by name.
    Query,
    /// A service, by name.
    Service,
    /// The sessions of a node, by the node's name.
    Session,
}

/// A level of access. The order of the variants matters: each level up to `Write` includes those
/// before it. If two rules are for the same name, the later variant wins, so `Deny` beats all.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, strum::Display, strum::EnumString)]
#[strum(serialize_all = "lowercase")]
pub enum Access {
    /// Reading.
    Read,
    /// Listing the keys with a prefix. It matters only with `acl.enable_key_list_policy`.
    List,
    /// Writing.
    Write,
    /// No access at all. Only a rule has this level.
    Deny,
}

/// Permission to access one resource. It displays as in Consul's errors: `'key:read' on "a/1"`.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Permission<'a> {
    /// The type of resource.
    pub resource: Resource,
    /// The resource's name; empty for a type without names.
    pub name: &'a str,
    /// The level that is needed.
    pub access: Access,
    /// Whether access is needed to every name that starts with `name`.
    pub is_tree: bool,
    /// A token that a rule allows to write this node also has the permission.
    pub or_node: Option<&'a str>,
    /// Where `name` comes from, which decides whether a refusal may quote it.
    pub source: NameSource<'a>,
}

/// Where the name in a [`Permission`] comes from.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum NameSource<'a> {
    /// The caller has sent it.
    Request,
    /// The name belongs to a stored object. A refusal omits it unless the caller may read the
    /// object.
    State,
    /// The name is the stored name of a node, or of a service on that node. The field is the node's
    /// name as the request spells it. Unless the caller may read both names, the refusal is the
    /// same as if the node did not exist: it cites the missing write permission on the node.
    Node(&'a str),
}

/// An authorization failure. No state changed; a retry fails until the token's permissions change.
/// Clients match on `ACL not found` and `Permission denied`.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub enum AccessDenied {
    /// The token does not exist, or has expired.
    #[error("ACL not found")]
    UnknownToken,
    /// The token that the call is about does not exist.
    #[error("token does not exist: ACL not found")]
    NoSuchToken,
    /// No token exists yet.
    #[error(
        "ACL system must be bootstrapped before making any requests that require authorization: \
         ACL not found"
    )]
    NotBootstrapped,
    /// The call is refused for this reason, usually a missing permission.
    #[error("Permission denied: {0}")]
    Refused(String),
}

impl Resource {
    /// Returns whether resources of this type have names.
    pub fn is_named(self) -> bool {
        !matches!(self, Self::Acl | Self::Keyring | Self::Operator)
    }

    /// Returns the permission to access `name` at the level `access`.
    pub fn access(self, access: Access, name: &str) -> Permission<'_> {
        Permission {
            resource: self,
            name,
            access,
            is_tree: false,
            or_node: None,
            source: NameSource::Request,
        }
    }

    /// Returns the permission to read `name`.
    pub fn read(self, name: &str) -> Permission<'_> {
        self.access(Access::Read, name)
    }

    /// Returns the permission to write `name`.
    pub fn write(self, name: &str) -> Permission<'_> {
        self.access(Access::Write, name)
    }

    /// Returns the permission to read all resources of this type.
    pub fn read_all(self) -> Permission<'static> {
        self.read("").for_tree()
    }

    /// Returns the permission to write all resources of this type.
    pub fn write_all(self) -> Permission<'static> {
        self.write("").for_tree()
    }
}

impl Access {
    /// Returns whether a rule with this level grants the level `needed`.
    pub fn grants(self, needed: Self) -> bool {
        self != Self::Deny && self >= needed
    }
}

impl<'a> Permission<'a> {
    /// Extends the permission to every name that starts with its name.
    #[must_use]
    pub fn for_tree(self) -> Self {
        Self { is_tree: true, ..self }
    }

    /// Returns whether this is a permission to write.
    pub fn is_write(&self) -> bool {
        self.access == Access::Write
    }

    /// Marks the name as that of a stored object; see [`NameSource::State`].
    #[must_use]
    pub fn stored(self) -> Self {
        Self { source: NameSource::State, ..self }
    }

    /// Marks the name as one that was found on `node`; see [`NameSource::Node`].
    #[must_use]
    pub fn stored_on(self, node: &'a str) -> Self {
        Self { source: NameSource::Node(node), ..self }
    }

    /// Accepts write permission on `node` instead.
    #[must_use]
    pub fn or_node(self, node: &'a str) -> Self {
        Self { or_node: Some(node), ..self }
    }
}

impl fmt::Display for Permission<'_> {
    fn fmt(&self, formatter: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(formatter, "'{}:{}'", self.resource, self.access)?;
        // The name comes from the caller, so bound what an error quotes.
        let name = herald_types::excerpt::truncate_utf8(self.name, MAX_QUOTED_NAME_BYTES);
        match (self.resource.is_named(), self.is_tree) {
            (false, _) => Ok(()),
            (true, false) => write!(formatter, " on {name:?}"),
            (true, true) => write!(formatter, " on {name:?} and all names with that prefix"),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn each_level_includes_the_lower_ones_and_deny_grants_nothing() {
        for (level, expected) in [
            (Access::Read, [true, false, false]),
            (Access::List, [true, true, false]),
            (Access::Write, [true, true, true]),
            (Access::Deny, [false, false, false]),
        ] {
            let needed = [Access::Read, Access::List, Access::Write];
            assert_eq!(needed.map(|access| level.grants(access)), expected, "{level}");
        }
    }

    #[test]
    fn permission_displays_as_in_the_errors_of_consul() {
        for (permission, expected) in [
            (Resource::Key.read("a/1"), r#"'key:read' on "a/1""#),
            (Resource::Node.write_all(), r#"'node:write' on "" and all names with that prefix"#),
            (Resource::Acl.write(""), "'acl:write'"),
            (Resource::Keyring.read(""), "'keyring:read'"),
            (Resource::Operator.read_all(), "'operator:read'"),
        ] {
            assert_eq!(permission.to_string(), expected);
        }
    }

    #[test]
    fn long_name_is_truncated_in_a_refusal() {
        let shown = Resource::Key.read(&"x".repeat(513)).to_string();
        assert_eq!(shown.matches('x').count(), 512);
    }

    #[test]
    fn only_the_write_level_is_a_write() {
        assert!(Resource::Key.write("a").is_write());
        assert!(!Resource::Key.read("a").is_write());
        assert!(!Resource::Key.access(Access::List, "a").is_write());
    }
}
