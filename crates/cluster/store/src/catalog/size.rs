//! Estimates the memory that catalog entries use.
//!
//! An estimate depends only on the entry's contents, so servers with equal states report equal
//! sizes. The constants were measured with 50,000 entries of each kind, and cover an entry's share
//! of tables, of lists, and of the data that is prepared for DNS answers.

use herald_types::{
    Address, Check, CheckDefinition, Meta, Node, PassthroughFields, Service, ServiceName,
};

use super::operation::Registration;
use super::routing::NamedPort;

/// Bytes of a node, excluding its strings.
const NODE: u64 = 1_100;
/// Bytes of a service, excluding its name and instances.
const SERVICE: u64 = 750;
/// Bytes of an instance, excluding its strings.
const INSTANCE: u64 = 900;
/// Bytes of a check, excluding its strings.
const CHECK: u64 = 400;
/// Bytes of each distinct tag of a service, excluding its string.
const TAG: u64 = 500;
/// Bytes of overhead for a key-value pair or a tagged address.
const PAIR: u64 = 64;
/// Bytes of an instance's entry in the list of one of its tags.
const TAG_MEMBERSHIP: u64 = 32;
/// Bytes of a named port in its service's index, excluding its name. Calculated, not measured.
const PORT: u64 = 128;
/// Bytes of the first B-tree leaves of a service's port index. Each instance with named ports is
/// charged for them, since it may be the only such instance of its service. Calculated, not
/// measured.
const PORT_INDEX: u64 = 1_200;

impl Registration {
    /// Returns the most bytes that this registration can add to
    /// [`Catalog::bytes`](super::Catalog::bytes).
    pub fn bytes(&self) -> u64 {
        let service_bytes = self.service.as_ref().map_or(0, of_sole_instance);
        let checks = self.checks.iter().map(of_check);
        of_node(&self.node) + service_bytes + checks.sum::<u64>()
    }
}

/// Bytes of an instance that shares neither its name nor a tag with another one.
pub(crate) fn of_sole_instance(service: &Service) -> u64 {
    let tags = service.tags.iter().map(|tag| of_tag(tag));
    of_service(&service.name) + of_instance(service) + tags.sum::<u64>()
}

/// Bytes of a node, excluding its instances and checks.
pub(crate) fn of_node(node: &Node) -> u64 {
    let tagged_bytes: u64 = node
        .tagged_addresses
        .iter()
        .map(|(label, address)| of_tagged_address(label, address))
        .sum();
    let string_bytes = len(node.name.as_str()) + of_address(&node.address) + of_meta(&node.meta);
    let locality_bytes = match &node.locality {
        Some(locality) => PAIR + len(&locality.region) + len(&locality.zone),
        None => 0,
    };
    // DNS stores names, metadata and the locality a second time.
    NODE + 2 * (string_bytes + locality_bytes) + tagged_bytes
}

/// Bytes of a service, excluding its instances and tags.
pub(super) fn of_service(name: &ServiceName) -> u64 {
    // DNS stores the name a second time.
    SERVICE + 2 * len(name.as_str())
}

/// Bytes of an instance, excluding its checks. Its service name and tag strings are excluded too,
/// because they are counted once per service.
pub(super) fn of_instance(service: &Service) -> u64 {
    let tagged_bytes: u64 = match &service.tagged_addresses {
        Some(addresses) => {
            addresses.iter().map(|(label, tagged)| of_tagged_address(label, &tagged.address)).sum()
        }
        None => 0,
    };
    INSTANCE
        + len(service.id.as_str())
        + of_address(&service.address)
        + of_meta(&service.meta)
        + of_passthrough(service.passthrough.as_ref())
        + of_ports(service)
        + TAG_MEMBERSHIP * count(service.tags.len())
        + tagged_bytes
}

/// Bytes of a check.
pub(crate) fn of_check(check: &Check) -> u64 {
    CHECK
        + len(check.id.as_str())
        + len(&check.name)
        + len(&check.notes)
        + len(&check.output)
        + of_passthrough(check.passthrough.as_ref())
        + check.definition.as_deref().map_or(0, of_definition)
}

/// Bytes of one tag of a service, regardless of how many instances have it.
pub(super) fn of_tag(tag: &str) -> u64 {
    // The service, the catalog and DNS each store a copy.
    TAG + 3 * len(tag)
}

fn of_ports(service: &Service) -> u64 {
    let ports = NamedPort::list(service);
    if ports.is_empty() {
        return 0;
    }
    // The port index stores each name twice: for the instance and for the service.
    let bytes = ports.iter().map(|port| PORT + 2 * count(port.name.len()));
    PORT_INDEX + bytes.sum::<u64>()
}

fn of_definition(definition: &CheckDefinition) -> u64 {
    let strings = len(&definition.http) + len(&definition.method) + len(&definition.tcp);
    let headers = definition.header.iter().map(|(name, values)| {
        let values = values.iter().map(|value| PAIR + len(value));
        PAIR + len(name) + values.sum::<u64>()
    });
    count(size_of::<CheckDefinition>()) + strings + headers.sum::<u64>()
}

fn of_tagged_address(label: &str, address: &Address) -> u64 {
    PAIR + len(label) + of_address(address)
}

fn of_address(address: &Address) -> u64 {
    match address {
        Address::Text(text) => len(text),
        Address::None | Address::V4(_) | Address::V6(_) => 0,
    }
}

fn of_meta(meta: &Meta) -> u64 {
    meta.iter().map(|(key, value)| PAIR + len(key) + len(value)).sum()
}

fn of_passthrough(passthrough: Option<&PassthroughFields>) -> u64 {
    passthrough.map_or(0, |passthrough| count(passthrough.as_bytes().len()))
}

fn len(text: &str) -> u64 {
    count(text.len())
}

/// Converts a length to `u64`.
fn count(length: usize) -> u64 {
    length as u64
}
