//! Rows as filters see them: values borrowed from the catalog or from this agent's own services and
//! checks.

use std::collections::BTreeMap;
use std::sync::Arc;

use herald_store::catalog::{Instance, NodeEntry};
use herald_types::{
    Address, Check, Datacenter, InlineString, Member, Meta, Node, Service, TaggedAddresses,
};

/// The value of a field.
#[derive(Clone, Copy, Debug)]
pub enum Value<'a> {
    /// A string.
    String(&'a str),
    /// An IP address or node ID, formatted without allocating. The capacity fits the longest such
    /// value, an IPv6 address with an embedded IPv4 address.
    Formatted(InlineString<45>),
    /// A number.
    Number(i64),
    /// A boolean.
    Bool(bool),
    /// A list of strings.
    StringList(&'a [Arc<str>]),
    /// Metadata.
    Meta(&'a Meta),
    /// Strings by key, such as the gossip tags of a member.
    StringMap(&'a BTreeMap<String, String>),
    /// Lists of strings by key.
    ListMap(&'a BTreeMap<String, Vec<Arc<str>>>),
    /// Addresses by label.
    Addresses(&'a BTreeMap<Box<str>, Address>),
    /// Addresses with ports by label.
    TaggedAddresses(&'a TaggedAddresses),
    /// A list whose elements are not available. A filter can only test whether it is empty.
    List {
        /// Whether the list is empty.
        is_empty: bool,
    },
    /// The row has no such field.
    Nothing,
}

impl<'a> From<&'a Address> for Value<'a> {
    fn from(address: &'a Address) -> Self {
        match address {
            Address::None => Self::String(""),
            Address::V4(ip) => Self::Formatted(InlineString::new(format_args!("{ip}"))),
            Address::V6(ip) => Self::Formatted(InlineString::new(format_args!("{ip}"))),
            Address::Text(text) => Self::String(text),
        }
    }
}

/// The claims that an auth method has mapped to names.
#[derive(Clone, Copy, Debug)]
pub struct ClaimsRow<'a> {
    /// The claims with a single value.
    pub values: &'a BTreeMap<String, String>,
    /// The claims with a list of values.
    pub lists: &'a BTreeMap<String, Vec<Arc<str>>>,
}

/// A node.
#[derive(Clone, Copy, Debug)]
pub struct NodeRow<'a> {
    /// The node.
    pub node: &'a Node,
    /// Its datacenter.
    pub datacenter: &'a Datacenter,
}

/// A member of a gossip pool.
#[derive(Clone, Copy, Debug)]
pub struct MemberRow<'a>(pub &'a Member);

/// A service instance by itself.
#[derive(Clone, Copy, Debug)]
pub struct ServiceRow<'a>(pub &'a Service);

/// A check, with the name and tags of the instance that it belongs to.
#[derive(Clone, Copy, Debug)]
pub struct CheckRow<'a> {
    /// Name of its node.
    pub node: &'a str,
    /// The check.
    pub check: &'a Check,
    /// Name of its service; empty for a check of the node.
    pub service_name: &'a str,
    /// Tags of its service.
    pub service_tags: &'a [Arc<str>],
}

/// Returns the row for a catalog check, which belongs to `owner` or, if that is `None`, to the
/// node.
pub fn check_row<'a>(
    node: &'a NodeEntry,
    check: &'a Check,
    owner: Option<&'a Instance>,
) -> CheckRow<'a> {
    let service = owner.map(|owner| &*owner.service);
    CheckRow {
        node: node.node.name.as_str(),
        check,
        service_name: service.map_or("", |service| service.name.as_str()),
        service_tags: service.map_or(&[], |service| &service.tags),
    }
}

/// An instance with its node, as in `catalog/service`.
#[derive(Clone, Copy, Debug)]
pub struct CatalogRow<'a> {
    /// The node.
    pub node: NodeRow<'a>,
    /// The instance.
    pub service: ServiceRow<'a>,
}

/// An instance with its node and the checks that determine its health, as in `health/service`.
#[derive(Clone, Copy, Debug)]
pub struct HealthRow<'a> {
    /// The node with its checks.
    pub node: &'a NodeEntry,
    /// The instance with its own checks.
    pub instance: &'a Instance,
    /// Their datacenter.
    pub datacenter: &'a Datacenter,
}
