//! Checks that a client agent's entries (cached copies of single services and nodes), merged into one
//! catalog, match the servers' complete catalog.

use std::collections::{BTreeMap, BTreeSet};

use proptest::collection::vec;
use proptest::prelude::*;

use herald_store::catalog::WatchKey;
use herald_store::catalog::fragment::{CheckOwner, Fragment, RowIndexes};
use herald_store::{Reader, open_client, open_server};
use herald_types::{Address, CheckType, Meta, Service, Status, Weights};

use super::*;

const NODES: u8 = 3;
const SERVICES: u8 = 3;
/// The number of distinct instance IDs per node.
const IDS: u8 = 2;
/// The number of distinct check IDs per node.
const CHECKS: u8 = 3;

/// An event on the servers or in an entry. The numbers identify nodes, instances, services and
/// checks.
#[derive(Clone, Copy, Debug)]
enum Step {
    /// Changes the address of a node: node and last byte of the address.
    Move(u8, u8),
    /// Registers an instance: node, instance ID, service and port.
    Instance(u8, u8, u8, u16),
    /// Sets the status of a check: node, check ID, instance ID (`None` for a node check) and
    /// status.
    Check(u8, u8, Option<u8>, Status),
    /// Deregisters an instance: node and instance ID.
    RemoveInstance(u8, u8),
    /// Deregisters a check: node and check ID.
    RemoveCheck(u8, u8),
    RemoveNode(u8),
    /// Reads a service from a server; the response is then in flight.
    Fetch(u8),
    /// Delivers the in-flight response for a service to the client agent.
    Deliver(u8),
    /// Evicts the entry of a service.
    Drop(u8),
    /// Reads a node from a server and caches it immediately.
    FetchNode(u8),
    /// Evicts the entry of a node.
    DropNode(u8),
}

fn steps() -> impl Strategy<Value = Vec<Step>> {
    let status = prop_oneof![Just(Status::Passing), Just(Status::Warning), Just(Status::Critical)];
    let step = prop_oneof![
        2 => (0..NODES, 1..4_u8).prop_map(|(node, address)| Step::Move(node, address)),
        6 => (0..NODES, 0..IDS, 0..SERVICES, 80..82_u16)
            .prop_map(|(node, id, service, port)| Step::Instance(node, id, service, port)),
        6 => (0..NODES, 0..CHECKS, prop::option::of(0..IDS), status)
            .prop_map(|(node, check, owner, status)| Step::Check(node, check, owner, status)),
        2 => (0..NODES, 0..IDS).prop_map(|(node, id)| Step::RemoveInstance(node, id)),
        2 => (0..NODES, 0..CHECKS).prop_map(|(node, check)| Step::RemoveCheck(node, check)),
        1 => (0..NODES).prop_map(Step::RemoveNode),
        8 => (0..SERVICES).prop_map(Step::Fetch),
        8 => (0..SERVICES).prop_map(Step::Deliver),
        1 => (0..SERVICES).prop_map(Step::Drop),
        1 => (0..NODES).prop_map(Step::FetchNode),
        1 => (0..NODES).prop_map(Step::DropNode),
    ];
    vec(step, 1..120)
}

pub(crate) fn node_name(node: u8) -> NodeName {
    format!("node{node}").parse().unwrap()
}

pub(crate) fn service_name(service: u8) -> ServiceName {
    format!("service{service}").parse().unwrap()
}

pub(crate) fn id(id: u8) -> ServiceId {
    format!("id{id}").parse().unwrap()
}

pub(crate) fn check_id(check: u8) -> CheckId {
    format!("check{check}").parse().unwrap()
}

/// Builds the node with this number. `address` is the last byte of its IP address.
pub(crate) fn node(node: u8, address: u8) -> Node {
    Node {
        id: None,
        name: node_name(node),
        address: Address::from_text(&format!("10.0.{node}.{address}")),
        tagged_addresses: BTreeMap::new(),
        meta: Meta::default(),
        locality: None,
    }
}

/// Builds an instance of the service with the number `service_number`.
pub(crate) fn service(service_number: u8, id_number: u8, port: u16) -> Service {
    Service {
        id: id(id_number),
        name: service_name(service_number),
        tags: [format!("t{port}").into()].into(),
        address: Address::None,
        port,
        meta: Meta::default(),
        weights: Weights::default(),
        enable_tag_override: false,
        tagged_addresses: None,
        passthrough: None,
    }
}

/// Builds a check. `owner` is the number of its instance ID, or `None` for a node check.
pub(crate) fn check(number: u8, owner: Option<u8>, status: Status) -> Check {
    Check {
        id: check_id(number),
        name: "check".into(),
        status,
        notes: "".into(),
        output: "".into(),
        service_id: owner.map(id),
        check_type: CheckType::default(),
        definition: None,
        passthrough: None,
    }
}

/// Returns a server's response to a read of the service `name`, as a catalog that contains only
/// that service.
fn service_update(state: &Catalog, name: &ServiceName) -> Catalog {
    let mut fragment = Fragment::default();
    for instance in instances_of(state, name) {
        let node_entry = state.node(&instance.node).unwrap();
        let indexes = RowIndexes::default();
        fragment.put_node((*node_entry.node).clone(), indexes).unwrap();
        let service = (*instance.service).clone();
        fragment.put_instance(&instance.node, service, indexes).unwrap();
        for stored in node_entry.node_checks().chain(&instance.checks) {
            let check = stored.check.clone();
            let is_service_check = check.service_id.is_some();
            let owner =
                is_service_check.then(|| CheckOwner { name: name.clone(), tags: Vec::new() });
            fragment.put_check(&instance.node, check, owner, indexes).unwrap();
        }
    }
    fragment.finish(Index(1))
}

/// The servers, and a client agent with some entries.
struct TestCatalogs {
    servers: Writer,
    servers_reader: Reader,
    catalog: PartialCatalog,
    reader: Reader,
    /// The services that have an entry.
    entries: BTreeSet<ServiceName>,
    /// The nodes that have an entry.
    nodes: BTreeSet<NodeName>,
    /// The responses that have been fetched but not yet delivered.
    in_flight: BTreeMap<ServiceName, (Catalog, Index)>,
}

impl TestCatalogs {
    fn new() -> Self {
        let (servers, servers_reader) = open_server();
        let (writer, reader) = open_client();
        Self {
            servers,
            servers_reader,
            catalog: PartialCatalog::new(writer),
            reader,
            entries: BTreeSet::new(),
            nodes: BTreeSet::new(),
            in_flight: BTreeMap::new(),
        }
    }

    fn apply_on_servers(&mut self, operation: Operation) {
        let index = Index(self.servers.applied().0 + 1);
        let request_id = 0;
        let command = Command::new(request_id, vec![operation]);
        // A check of a missing instance is rejected, which is fine here.
        drop(self.servers.apply(vec![(index, command)]).unwrap());
    }

    /// Registers node `number` on the servers. If `address` is `None`, an existing node keeps its
    /// address.
    fn register(
        &mut self,
        number: u8,
        address: Option<u8>,
        service: Option<Service>,
        check: Option<Check>,
    ) {
        self.apply_on_servers(Operation::Register(Box::new(Registration {
            node: node(number, address.unwrap_or(1)),
            skip_node_update: address.is_none(),
            service,
            checks: check.into_iter().collect(),
        })));
    }

    fn deregister(&mut self, target: Deregistration) {
        self.apply_on_servers(Operation::Deregister(target));
    }

    fn fetch(&mut self, name: &ServiceName) {
        let state = self.servers.catalog();
        let index = state.index_of(&WatchKey::ServiceHealth(name.clone()));
        let update = service_update(&state, name);
        self.in_flight.insert(name.clone(), (update, index));
    }

    fn deliver(&mut self, name: &ServiceName) {
        let Some((update, index)) = self.in_flight.remove(name) else {
            return;
        };
        if update.service(name).is_some() {
            self.catalog.put_service(name, &update, index).unwrap();
            self.entries.insert(name.clone());
        } else {
            self.drop_service(name);
        }
    }

    fn drop_service(&mut self, name: &ServiceName) {
        self.catalog.drop_service(name).unwrap();
        self.entries.remove(name);
        self.in_flight.remove(name);
    }

    fn fetch_node(&mut self, name: NodeName) {
        let state = self.servers.catalog();
        let Some(entry) = state.node(&name) else {
            return self.drop_node(&name);
        };
        let index = state.index_of(&WatchKey::NodeServices(name.clone()));
        self.catalog.put_node(&entry.node, index).unwrap();
        self.nodes.insert(name);
    }

    fn drop_node(&mut self, name: &NodeName) {
        self.catalog.drop_node(name).unwrap();
        self.nodes.remove(name);
    }

    fn step(&mut self, step: Step) {
        match step {
            Step::Move(node, address) => self.register(node, Some(address), None, None),
            Step::Instance(node, id, name, port) => {
                self.register(node, None, Some(service(name, id, port)), None);
            }
            Step::Check(node, id, owner, status) => {
                self.register(node, None, None, Some(check(id, owner, status)));
            }
            Step::RemoveInstance(node, number) => {
                self.deregister(Deregistration::Service(node_name(node), id(number)));
            }
            Step::RemoveCheck(node, number) => {
                self.deregister(Deregistration::Check(node_name(node), check_id(number)));
            }
            Step::RemoveNode(node) => self.deregister(Deregistration::Node(node_name(node))),
            Step::Fetch(name) => self.fetch(&service_name(name)),
            Step::Deliver(name) => self.deliver(&service_name(name)),
            Step::Drop(name) => self.drop_service(&service_name(name)),
            Step::FetchNode(node) => self.fetch_node(node_name(node)),
            Step::DropNode(node) => self.drop_node(&node_name(node)),
        }
        self.assert_bounded();
    }

    /// Asserts that only what the entries need is cached.
    fn assert_bounded(&self) {
        let state = self.reader.catalog();
        for entry in state.services() {
            assert!(self.entries.contains(&entry.name), "{:?}", entry.name);
            assert!(!entry.is_empty());
        }
        for entry in state.nodes() {
            let name = &entry.node.name;
            let needed = self.nodes.contains(name) || entry.instances().count() > 0;
            assert!(needed, "{name:?}");
            assert!(self.catalog.nodes.contains_key(name), "{name:?}");
        }
        assert_eq!(self.catalog.nodes.len(), state.nodes().count());
        assert!(self.catalog.services.keys().eq(&self.entries));
    }

    /// Refreshes all entries and asserts that DNS gets the same data on the client agent as on the
    /// servers.
    fn assert_equal(&mut self) {
        for name in self.entries.clone() {
            self.fetch(&name);
            self.deliver(&name);
        }
        for name in self.nodes.clone() {
            self.fetch_node(name);
        }

        for name in (0..SERVICES).map(service_name) {
            let is_cached = self.entries.contains(&name);
            let expected = if is_cached { dns_entry(&self.servers_reader, &name) } else { None };
            assert_eq!(dns_entry(&self.reader, &name), expected, "{name:?}");
        }
        for name in self.nodes.iter().map(NodeName::folded) {
            let address = |reader: &Reader| {
                let slot = reader.dns().node(&name);
                slot.and_then(|slot| slot.load().as_ref().map(|view| view.v4))
            };
            assert_eq!(address(&self.reader), address(&self.servers_reader));
        }
    }
}

/// Describes the DNS data of a service: one line per eligible instance, then the number of critical
/// and of registered instances.
pub(crate) fn dns_entry(reader: &Reader, name: &ServiceName) -> Option<Vec<String>> {
    let slot = reader.dns().service(&name.folded())?;
    let loaded = slot.load();
    let view = loaded.as_ref()?;
    // DNS answers with the eligible instances, including those that have a warning.
    let only_passing = false;
    let mut lines: Vec<_> = view
        .all
        .eligible(only_passing)
        .instances()
        .iter()
        .map(|instance| {
            let node = instance.node.name.as_str();
            let id = instance.id.as_str();
            format!(
                "{node} {id} {:?} {:?} {} {}",
                instance.v4, instance.tags, instance.port, instance.warning
            )
        })
        .collect();
    lines.sort();
    lines.push(format!("{} critical of {}", view.all.critical, view.all.registered()));
    Some(lines)
}

proptest! {
    #![proptest_config(ProptestConfig::with_cases(400))]
    #[test]
    fn merged_entries_match_the_servers(steps in steps()) {
        let mut world = TestCatalogs::new();
        for step in steps {
            world.step(step);
        }
        world.assert_equal();

        // Once all entries are evicted, nothing stays cached.
        for name in world.entries.clone() {
            world.drop_service(&name);
        }
        for name in world.nodes.clone() {
            world.drop_node(&name);
        }
        let state = world.reader.catalog();
        prop_assert_eq!((state.nodes().count(), state.services().count()), (0, 0));
    }
}

/// DNS holds on to a service's slot (the cell with its current data), so updates must reuse it.
#[test]
fn dns_slot_stays_valid_when_a_service_changes() {
    let mut world = TestCatalogs::new();
    // Node 0 gets an instance of service 0.
    world.step(Step::Instance(0, 0, 0, 80));
    let name = service_name(0);
    world.fetch(&name);
    world.deliver(&name);
    let slot = world.reader.dns().service(&name.folded()).unwrap();

    // The instance moves to node 1.
    for step in [Step::Instance(1, 0, 0, 80), Step::RemoveInstance(0, 0)] {
        world.step(step);
        world.fetch(&name);
        world.deliver(&name);
        let view = slot.load();
        assert!(view.as_ref().is_some_and(|view| !view.all.eligible(false).instances().is_empty()));
    }
}

#[test]
fn older_update_does_not_overwrite_a_node() {
    let mut world = TestCatalogs::new();
    // Node 0 has an instance of service 0 and one of service 1.
    world.step(Step::Instance(0, 0, 0, 80));
    world.step(Step::Instance(0, 1, 1, 80));
    let first = service_name(0);
    let second = service_name(1);

    // The response for the first service is read before the node's check fails, but is delivered
    // after the newer response for the second service.
    world.fetch(&first);
    world.step(Step::Check(0, 0, None, Status::Critical));
    world.fetch(&second);
    world.deliver(&second);
    world.deliver(&first);

    for name in [first, second] {
        let lines = dns_entry(&world.reader, &name).unwrap();
        // The node's check is still critical, so neither service has an eligible instance.
        assert_eq!(lines, ["1 critical of 1"], "{name:?}");
    }
}
