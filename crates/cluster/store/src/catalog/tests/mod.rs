//! Tests of the catalog through its public interface: a writer, a reader, and the data that is
//! published for DNS answers.

mod dns;
mod golden;
mod indexes;
mod model;
mod semantics;
mod snapshots;
mod stored;

use std::collections::BTreeMap;
use std::str::FromStr;

use herald_types::{
    Address, Check, CheckType, Coordinate, Index, Meta, Node, NodeId, NodeName, Service, Status,
    TaggedAddress, Weights,
};

// In these tests, `Operation` is an operation on any table, and `Change` is one on the catalog.
use super::{Deregistration, Operation as Change, Registration, WatchKey as Key};
use crate::coordinate::{Coordinates, NodeCoordinate};
use crate::{Command, Operation, Outcome, Reader, Scope, Writer, open_server};

/// A store to which tests apply commands directly, without Raft. The first command gets index 1,
/// and each further command the next index.
struct TestStore {
    writer: Writer,
    reader: Reader,
}

impl TestStore {
    fn new() -> Self {
        let (writer, reader) = open_server();
        Self { writer, reader }
    }

    fn apply(&mut self, operations: Vec<Operation>) -> Outcome {
        let index = self.writer.applied().next();
        let command = Command { request: 0, operations };
        let mut outcomes = self.writer.apply(vec![(index, command)]).unwrap();
        outcomes.pop().unwrap()
    }

    /// Applies the operations as one command and returns its Raft index. Panics if the command is
    /// rejected.
    fn apply_ok<const N: usize>(&mut self, operations: [Operation; N]) -> Index {
        match self.apply(operations.into()) {
            Outcome::Applied { index, .. } => index,
            Outcome::Refused(error) => panic!("{error}"),
        }
    }

    /// Returns the Raft index that a blocking query on `key` would report.
    fn index(&self, key: &Scope) -> Index {
        self.reader.state().index_of(key)
    }
}

/// Parses `text` as whichever name or ID type the caller needs.
fn name<N: FromStr<Err: std::fmt::Debug>>(text: &str) -> N {
    text.parse().unwrap()
}

fn node(name: &str, address: &str) -> Node {
    Node {
        id: None,
        name: name.parse().unwrap(),
        address: Address::from_text(address),
        tagged_addresses: BTreeMap::new(),
        meta: Meta::default(),
        locality: None,
    }
}

/// Returns a node whose UUID ends in the byte `id`.
fn node_with_id(name: &str, address: &str, id: u8) -> Node {
    let id = format!("00000000-0000-0000-0000-0000000000{id:02x}");
    Node { id: Some(id.parse::<NodeId>().unwrap()), ..node(name, address) }
}

/// Returns an instance on port 80, with the weights 3 (passing) and 2 (warning).
fn service(id: &str, name: &str, tags: &[&str], address: &str) -> Service {
    Service {
        id: id.parse().unwrap(),
        name: name.parse().unwrap(),
        tags: tags.iter().map(|tag| (*tag).into()).collect(),
        address: Address::from_text(address),
        port: 80,
        meta: Meta::default(),
        weights: Weights { passing: 3, warning: 2 },
        enable_tag_override: false,
        tagged_addresses: None,
        passthrough: None,
    }
}

/// Adds a tagged address to `service`.
fn with_tagged(mut service: Service, label: &str, address: &str) -> Service {
    let tagged = TaggedAddress { address: Address::from_text(address), port: 80 };
    let addresses = service.tagged_addresses.get_or_insert_default();
    addresses.insert(label.into(), tagged);
    service
}

/// Returns a check of the instance with the ID `service`, or a node check for `None`.
fn check(id: &str, service: Option<&str>, status: Status) -> Check {
    Check {
        id: id.parse().unwrap(),
        name: "check".into(),
        status,
        notes: "".into(),
        output: "".into(),
        service_id: service.map(|id| id.parse().unwrap()),
        check_type: CheckType::Unknown,
        definition: None,
        passthrough: None,
    }
}

fn registration(node: Node, service: Option<Service>, checks: Vec<Check>) -> Operation {
    Operation::Catalog(Change::Register(Box::new(Registration {
        node,
        skip_node_update: false,
        service,
        checks,
    })))
}

/// Builds a registration of a service or checks on an existing node, which leaves the node's own
/// fields unchanged.
fn register_on(node_name: &str, service: Option<Service>, checks: Vec<Check>) -> Operation {
    Operation::Catalog(Change::Register(Box::new(Registration {
        node: node(node_name, ""),
        skip_node_update: true,
        service,
        checks,
    })))
}

/// Returns a coordinate for `node` that is `seconds` away from the origin.
fn coordinate_at(node: NodeName, seconds: u8) -> NodeCoordinate {
    let mut coordinate = Coordinate::ORIGIN;
    coordinate.vector[0] = seconds.into();
    NodeCoordinate { node, coordinate }
}

fn set_coordinate(node: &str, seconds: u8) -> Operation {
    Operation::Coordinate(vec![coordinate_at(name(node), seconds)])
}

fn deregister_node(node: &str) -> Operation {
    Operation::Catalog(Change::Deregister(Deregistration::Node(name(node))))
}

fn deregister_service(node: &str, id: &str) -> Operation {
    Operation::Catalog(Change::Deregister(Deregistration::Service(name(node), name(id))))
}

fn deregister_check(node: &str, id: &str) -> Operation {
    Operation::Catalog(Change::Deregister(Deregistration::Check(name(node), name(id))))
}
