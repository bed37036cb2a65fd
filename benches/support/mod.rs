//! Shared benchmark support: a catalog of any size, and a directory on disk.

#![allow(dead_code, reason = "each bench uses only some of these helpers")]

pub(crate) mod disk;

use std::collections::BTreeMap;
use std::net::Ipv4Addr;
use std::sync::Arc;

use arc_swap::ArcSwap;
use prometheus_client::metrics::counter::Counter;

use herald_dns::{Datacenters, Freshness, Options, Settings, Sources};
use herald_store::catalog::{Operation, Registration};
use herald_store::{Command, Reader, Writer, open_server};
use herald_types::{
    Address, Check, CheckType, Index, Meta, Node, NodeName, Service, ServiceName, Status, Weights,
};

/// Commands per batch while filling.
const BATCH: usize = 512;

/// Returns `full` in a real benchmark run. Returns `smoke` if criterion runs each bench only once,
/// as it does under `cargo test` and with `--test`.
pub(crate) fn full_or_smoke<T>(full: T, smoke: T) -> T {
    let has_flag = |flag| std::env::args_os().any(|argument| argument == flag);
    if has_flag("--bench") && !has_flag("--test") { full } else { smoke }
}

/// Builds everything that a DNS responder reads in order to answer from `catalog`.
pub(crate) fn dns_sources(catalog: Reader, options: Options) -> Sources {
    let settings = Settings::new(options).expect("the options are valid");
    Sources {
        datacenters: Datacenters::default(),
        catalog,
        settings: Arc::new(ArcSwap::from_pointee(settings)),
        freshness: Arc::new(Freshness::fresh()),
        unencodable: Counter::default(),
        tap: herald_dns_tap::Tap::default(),
        partial_answer_log: None,
    }
}

/// Opens a catalog, fills it as [`fill`] does, and returns the handles for writing and reading it.
/// Each service gets `instances` instances.
pub(crate) fn filled_catalog(nodes: usize, services: usize, instances: usize) -> (Writer, Reader) {
    let (mut writer, reader) = open_server();
    fill(&mut writer, nodes, services, instances);
    (writer, reader)
}

/// Returns the name of service `number`.
pub(crate) fn service_name(number: usize) -> ServiceName {
    let name = format!("service-{number}");
    name.parse().expect("the service name is valid")
}

/// Returns the name of node `number`.
pub(crate) fn node_name(number: usize) -> NodeName {
    let name = format!("node-{number}");
    name.parse().expect("the node name is valid")
}

/// Fills an empty catalog: instance `i` of service `s` is on node
/// `(s * instances_per_service + i) % nodes`, at an address and port of its own. Each instance has
/// an ID of 20 bytes, one tag, one metadata pair, and one passing check with 41 bytes of output.
pub(crate) fn fill(
    writer: &mut Writer,
    nodes: usize,
    services: usize,
    instances_per_service: usize,
) {
    apply_in_batches(writer, (0..nodes).map(register_node));
    let instances = (0..services * instances_per_service).map(|number| {
        let service = number / instances_per_service;
        register(number % nodes, service, number, Status::Passing)
    });
    apply_in_batches(writer, instances);
}

fn apply_in_batches(writer: &mut Writer, operations: impl Iterator<Item = Operation>) {
    let mut batch = Vec::with_capacity(BATCH);
    for operation in operations {
        batch.push(operation);
        if batch.len() == BATCH {
            apply(writer, batch.drain(..));
        }
    }
    if !batch.is_empty() {
        apply(writer, batch);
    }
}

/// Applies the operations to the catalog as one batch. Each operation is a command of its own, with
/// the next Raft index.
pub(crate) fn apply(writer: &mut Writer, operations: impl IntoIterator<Item = Operation>) {
    let first_index = writer.applied().0 + 1;
    let batch = operations.into_iter().zip(first_index..).map(|(operation, index)| {
        let request_id = 0;
        let command = Command::new(request_id, vec![operation]);
        (Index(index), command)
    });
    writer.apply(batch).expect("the indexes are consecutive");
}

/// Builds the operation that registers node `number`, with an address of its own and one metadata
/// pair.
pub(crate) fn register_node(number: usize) -> Operation {
    let node = Node {
        id: None,
        name: node_name(number),
        address: Address::V4(address(10, number)),
        tagged_addresses: BTreeMap::new(),
        meta: Meta::from_pairs([("zone".to_owned(), format!("zone-{}", number % 3))]),
        locality: None,
    };
    register_with_node(node, None)
}

/// Builds the operation that registers instance `number` of a service, with its check, on an
/// existing node. Instances are numbered across all services, not within one service.
pub(crate) fn register(node: usize, service: usize, number: usize, status: Status) -> Operation {
    let id = format!("instance-{number:011}");
    let service = Service {
        id: id.parse().expect("the service ID is valid"),
        name: service_name(service),
        tags: Arc::new(["production".into()]),
        address: Address::V4(address(11, number)),
        port: 20_000 + u16::try_from(number % 10_000).expect("below 10,000"),
        meta: Meta::from_pairs([("version".to_owned(), "1.0.0".to_owned())]),
        weights: Weights::default(),
        enable_tag_override: false,
        tagged_addresses: None,
        passthrough: None,
    };
    let check = check(number, status);
    register_on_stored_node(node, Some(service), vec![check])
}

/// Builds the operation that registers one instance of `web` on the node `n1`, without tags,
/// metadata or checks.
pub(crate) fn register_web() -> Operation {
    let node = Node {
        name: "n1".parse().expect("the node name is valid"),
        address: Address::from_text("10.0.0.1"),
        ..stored_node(0)
    };
    let service = Service {
        id: "web".parse().expect("the service ID is valid"),
        name: "web".parse().expect("the service name is valid"),
        tags: Arc::default(),
        address: Address::None,
        port: 8080,
        meta: Meta::default(),
        weights: Weights::default(),
        enable_tag_override: false,
        tagged_addresses: None,
        passthrough: None,
    };
    register_with_node(node, Some(service))
}

/// Builds the operation that sets the status of the check of instance `number`, which is on `node`.
pub(crate) fn set_status(node: usize, number: usize, status: Status) -> Operation {
    register_on_stored_node(node, None, vec![check(number, status)])
}

/// Builds the operation that sets the status of a check of the node itself.
pub(crate) fn set_node_status(node: usize, status: Status) -> Operation {
    let check = Check {
        id: "node".parse().expect("the check ID is valid"),
        service_id: None,
        ..check(0, status)
    };
    register_on_stored_node(node, None, vec![check])
}

/// Builds the check of instance `number`.
fn check(number: usize, status: Status) -> Check {
    let id = format!("instance-{number:011}");
    Check {
        id: format!("service:{id}").parse().expect("the check ID is valid"),
        name: "Service check".into(),
        status,
        notes: "".into(),
        output: "TCP connect 10.123.123.123:20000: Success".into(),
        service_id: Some(id.parse().expect("the service ID is valid")),
        check_type: CheckType::Tcp,
        definition: None,
        passthrough: None,
    }
}

/// Returns a node with only a name, for registrations that refer to a node already in the catalog.
fn stored_node(number: usize) -> Node {
    Node {
        id: None,
        name: node_name(number),
        address: Address::None,
        tagged_addresses: BTreeMap::new(),
        meta: Meta::default(),
        locality: None,
    }
}

/// Builds a registration that also writes `node`.
fn register_with_node(node: Node, service: Option<Service>) -> Operation {
    let registration = Registration { node, skip_node_update: false, service, checks: Vec::new() };
    Operation::Register(Box::new(registration))
}

/// Builds a registration on the existing node `number`, which stays unchanged.
fn register_on_stored_node(
    number: usize,
    service: Option<Service>,
    checks: Vec<Check>,
) -> Operation {
    let node = stored_node(number);
    Operation::Register(Box::new(Registration { node, skip_node_update: true, service, checks }))
}

/// Returns the address whose first byte is `network` and whose other three bytes encode `number`.
fn address(network: u8, number: usize) -> Ipv4Addr {
    let [.., high, middle, low] = number.to_be_bytes();
    Ipv4Addr::new(network, high, middle, low)
}

/// Returns the resident memory of this process, in bytes.
pub(crate) fn resident_bytes() -> usize {
    let status = herald_testkit::status(std::process::id()).expect("/proc is mounted");
    usize::try_from(1_024 * status.vmrss.unwrap_or(0)).expect("the memory size fits in a usize")
}

/// A fast pseudo-random number generator with a fixed seed.
pub(crate) struct XorShift(u64);

impl XorShift {
    /// Creates the generator with its fixed seed.
    pub(crate) fn new() -> Self {
        Self(0x9e37_79b9_7f4a_7c15)
    }

    /// Returns the next number below `bound`.
    pub(crate) fn below(&mut self, bound: usize) -> usize {
        // Xorshift is fast, and uniform enough here.
        self.0 ^= self.0 << 13;
        self.0 ^= self.0 >> 7;
        self.0 ^= self.0 << 17;
        let bound = u64::try_from(bound).expect("a usize has at most 64 bits");
        usize::try_from(self.0 % bound).expect("the result is below the bound")
    }
}
