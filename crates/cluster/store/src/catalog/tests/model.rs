//! Property tests that apply random command sequences to both the catalog and a naive model, and
//! compare the results. They also compare the incrementally updated DNS views (the data from which
//! DNS answers are built) with views built from scratch.
//!
//! This file is long because the model, the generators and the comparisons are only useful
//! together.

use std::collections::{BTreeMap, BTreeSet};
use std::fmt::Debug;
use std::net::IpAddr;
use std::sync::Arc;

use proptest::collection::vec;
use proptest::prelude::*;
use proptest::sample::select;

use herald_types::{CheckId, ServiceId, ServiceName};

use super::*;
use crate::State;
use crate::catalog::index::{Family, InstanceView, Subset};
use crate::catalog::size;
use crate::catalog::state::AddressOwner;
use crate::catalog::view::NodeView;

// The pools of values are small, so that commands often hit the same entries. Some values differ
// only in letter case.
const NODES: [&str; 5] = ["n1", "N1", "n2", "a.n1", "n3"];
const SERVICES: [&str; 3] = ["web", "WEB", "db"];
const IDS: [&str; 4] = ["x", "X", "y", "z"];
const TAGS: [&str; 5] = ["t", "T", "u.v", "w.V", "s"];
const ADDRESSES: [&str; 7] =
    ["", "10.0.0.1", "10.0.0.2", "::ffff:10.0.0.2", "2001:db8::1", "h.example", "bad..host"];
const CHECKS: [&str; 5] = ["c1", "C1", "c2", "serfHealth", "_node_maintenance"];

/// A catalog that is simple enough to be obviously correct.
#[derive(Clone, Debug, Default)]
struct Model(BTreeMap<NodeName, ModelNode>);

#[derive(Clone, Debug)]
struct ModelNode {
    node: Node,
    services: BTreeMap<ServiceId, Service>,
    checks: BTreeMap<CheckId, Check>,
    /// The node's network coordinate.
    coordinate: Option<Coordinate>,
    unreachable: bool,
}

impl Model {
    /// Returns whether the command was applied.
    fn apply(&mut self, operations: &[Operation]) -> bool {
        let before = self.clone();
        for operation in operations {
            let is_applied = self.apply_operation(operation);
            if !is_applied {
                *self = before;
                return false;
            }
        }
        true
    }

    /// Returns whether the operation was applied. If not, the model may be partly changed.
    fn apply_operation(&mut self, operation: &Operation) -> bool {
        match operation {
            Operation::Catalog(Change::Register(registration)) => self.register(registration),
            Operation::Catalog(Change::Deregister(target)) => self.deregister(target),
            Operation::Coordinate(coordinates) => self.set_coordinates(coordinates),
            Operation::Catalog(Change::CheckOwnership(name, id)) => self.may_use_name(*id, name),
            Operation::Catalog(Change::SetUnreachable(name, unreachable)) => {
                if let Some(entry) = self.0.get_mut(name) {
                    entry.unreachable = *unreachable;
                }
                true
            }
            other => unreachable!("the model does not support {other:?}"),
        }
    }

    fn register(&mut self, registration: &Registration) -> bool {
        let node = &registration.node;
        let keeps_node = registration.skip_node_update && self.0.contains_key(&node.name);
        if !keeps_node && !self.put_node(node) {
            return false;
        }

        let entry = self.0.get_mut(&node.name).unwrap();
        if let Some(service) = &registration.service {
            // Remove first, or the map would keep the old spelling of the ID.
            entry.services.remove(&service.id);
            entry.services.insert(service.id.clone(), service.clone());
        }

        // A check adopts the stored spelling of its service's ID and of its own.
        for mut check in registration.checks.iter().cloned() {
            if let Some(id) = &mut check.service_id {
                let Some(service) = entry.services.get(id) else {
                    return false;
                };
                *id = service.id.clone();
            }
            if let Some((known, _)) = entry.checks.get_key_value(&check.id) {
                check.id = known.clone();
            }
            entry.checks.insert(check.id.clone(), check);
        }
        true
    }

    /// Inserts, updates or renames a node. Returns `false` if its name belongs to another live
    /// node.
    fn put_node(&mut self, node: &Node) -> bool {
        let same_id = |entry: &&ModelNode| node.id.is_some() && entry.node.id == node.id;
        let name_by_id = self.0.values().find(same_id).map(|entry| entry.node.name.clone());
        let renamed = name_by_id.filter(|name| *name != node.name);
        if let Some(owner) = self.0.get(&node.name)
            && node.id.is_some()
            && owner.node.id != node.id
            && (owner.node.id.is_some() || renamed.is_some())
            && !owner.is_dead()
        {
            return false;
        }

        let old_name = renamed.unwrap_or_else(|| node.name.clone());
        let existing = self.0.remove(&old_name);
        // A rename displaces the dead node that had the new name, if there is one.
        self.0.remove(&node.name);
        let entry = match existing {
            Some(existing) => ModelNode { node: node.clone(), ..existing },
            None => ModelNode::new(node.clone()),
        };
        self.0.insert(node.name.clone(), entry);
        true
    }

    /// Returns whether the agent with node ID `id` may use the node name `node`.
    fn may_use_name(&self, id: NodeId, node: &NodeName) -> bool {
        let Some(owner) = self.0.get(node) else {
            return true;
        };
        owner.node.id.is_none_or(|owner_id| owner_id == id) || owner.is_dead()
    }

    /// Returns whether registering `node` would rename an existing node to a name that is in use.
    /// If the rename is allowed, the node that had this name is removed.
    fn takes_over_name(&self, node: &Node) -> bool {
        let has_other_name =
            |entry: &ModelNode| entry.node.id == node.id && entry.node.name != node.name;
        node.id.is_some() && self.0.contains_key(&node.name) && self.0.values().any(has_other_name)
    }

    fn deregister(&mut self, target: &Deregistration) -> bool {
        match target {
            Deregistration::Node(name) => {
                self.0.remove(name);
            }
            Deregistration::Service(name, id) => {
                if let Some(entry) = self.0.get_mut(name) {
                    entry.services.remove(id);
                    entry.checks.retain(|_, check| check.service_id.as_ref() != Some(id));
                }
            }
            Deregistration::Check(name, id) => {
                if let Some(entry) = self.0.get_mut(name) {
                    entry.checks.remove(id);
                }
            }
        }
        true
    }

    fn set_coordinates(&mut self, coordinates: &[NodeCoordinate]) -> bool {
        for NodeCoordinate { node, coordinate } in coordinates {
            if let Some(entry) = self.0.get_mut(node) {
                entry.coordinate = Some(*coordinate);
            }
        }
        true
    }

    /// Renders what a read of `key` returns.
    fn render(&self, key: &Scope) -> Vec<String> {
        let mut lines = Vec::new();
        for entry in self.0.values() {
            entry.render(key, &mut lines);
        }
        lines
    }

    /// Returns the name of the first node with this address.
    fn owner_of(&self, ip: IpAddr) -> Option<NodeName> {
        let owner = self.0.values().find(|entry| entry.node.address.ip() == Some(ip))?;
        Some(owner.node.name.clone())
    }

    fn services(&self) -> impl Iterator<Item = &Service> {
        self.0.values().flat_map(|entry| entry.services.values())
    }
}

impl ModelNode {
    fn new(node: Node) -> Self {
        Self {
            node,
            services: BTreeMap::new(),
            checks: BTreeMap::new(),
            coordinate: None,
            unreachable: false,
        }
    }

    /// Returns whether the node's `serfHealth` check is critical.
    fn is_dead(&self) -> bool {
        let serf_health = self.checks.get(&name("serfHealth"));
        serf_health.is_some_and(|check| check.status == Status::Critical)
    }

    fn instances_of(&self, name: &ServiceName) -> Vec<&Service> {
        self.services.values().filter(|service| service.name == *name).collect()
    }

    /// Returns the checks of the instance `id`, or the node's own checks for `None`.
    fn checks_of(&self, id: Option<&ServiceId>) -> Vec<&Check> {
        self.checks.values().filter(|check| check.service_id.as_ref() == id).collect()
    }

    /// Renders a check with those fields of its service whose change wakes readers of the check.
    fn render_check(&self, check: &Check) -> String {
        let service_fields = check.service_id.as_ref().map(|id| {
            let service = &self.services[id];
            // Readers of checks also wake when the endpoint of the service changes.
            (&service.name, &service.tags, &service.address, service.port, &self.node.address)
        });
        format!("{check:?} {service_fields:?}")
    }

    /// Appends this node's part of what a read of `key` returns.
    fn render(&self, key: &Scope, lines: &mut Vec<String>) {
        let mut show = |value: &dyn Debug| lines.push(format!("{} {value:?}", self.node.name));
        match key {
            Scope::Catalog(Key::NodeServices(name) | Key::NodeChecks(name))
                if *name != self.node.name => {}
            Scope::Catalog(Key::Nodes) => show(&self.node),
            Scope::Catalog(Key::NodeServices(_)) => show(&(&self.node, &self.services)),
            Scope::Catalog(Key::Services) => {
                for service in self.services.values() {
                    show(service);
                }
            }
            Scope::Catalog(Key::Checks | Key::NodeChecks(_)) => {
                for check in self.checks.values() {
                    show(&self.render_check(check));
                }
            }
            Scope::Catalog(Key::ServiceInstances(name)) => {
                for service in self.instances_of(name) {
                    show(&(&self.node, service));
                }
            }
            Scope::Catalog(Key::ServiceChecks(name)) => {
                for service in self.instances_of(name) {
                    for check in self.checks_of(Some(&service.id)) {
                        show(&self.render_check(check));
                    }
                }
            }
            Scope::Catalog(Key::ServiceHealth(name)) => {
                for service in self.instances_of(name) {
                    let service_checks = self.checks_of(Some(&service.id));
                    let node_checks = self.checks_of(None);
                    show(&(&self.node, self.unreachable, service, service_checks, node_checks));
                }
            }
            Scope::ChangeLog => unreachable!("the model has no change log"),
            Scope::Names(names) => {
                // The only scopes of this type in these tests are those of coordinates.
                let scopes =
                    [Coordinates::prefix_scope(""), Coordinates::scope_of(&self.node.name)];
                if scopes.contains(names)
                    && let Some(coordinate) = &self.coordinate
                {
                    show(coordinate);
                }
            }
        }
    }
}

/// Returns every watch key that the generated commands can affect. A watch key (`Scope`) identifies
/// the data that one read depends on.
pub(super) fn keys() -> Vec<Scope> {
    let mut keys = vec![
        Scope::Catalog(Key::Nodes),
        Scope::Catalog(Key::Services),
        Scope::Catalog(Key::Checks),
    ];
    keys.push(Scope::from(Coordinates::prefix_scope("")));
    for node in NODES.map(name::<NodeName>) {
        keys.push(Scope::Catalog(Key::NodeServices(node.clone())));
        keys.push(Scope::Catalog(Key::NodeChecks(node.clone())));
        keys.push(Scope::from(Coordinates::scope_of(&node)));
    }
    for service in SERVICES.map(name::<ServiceName>) {
        keys.push(Scope::Catalog(Key::ServiceInstances(service.clone())));
        keys.push(Scope::Catalog(Key::ServiceChecks(service.clone())));
        keys.push(Scope::Catalog(Key::ServiceHealth(service)));
    }
    keys
}

/// Returns whether the entry that the key refers to exists.
fn exists(state: &State, key: &Scope) -> bool {
    match key {
        Scope::Catalog(Key::Nodes | Key::Services | Key::Checks) | Scope::ChangeLog => true,
        Scope::Catalog(Key::NodeServices(name) | Key::NodeChecks(name)) => {
            state.catalog.node(name).is_some()
        }
        Scope::Catalog(
            Key::ServiceInstances(name) | Key::ServiceChecks(name) | Key::ServiceHealth(name),
        ) => state.catalog.service(name).is_some(),
        Scope::Names(names) => {
            names.is_prefix || state.coordinates.get(str::from_utf8(&names.name).unwrap()).is_some()
        }
    }
}

fn any_service() -> impl Strategy<Value = Service> {
    let tags = vec(select(&TAGS[..]), 0..4);
    let lan_v6 = prop::option::weighted(0.2, select(&["2001:db8::1", "2001:db8::2"][..]));
    let id = select(&IDS[..]);
    let service_name = select(&SERVICES[..]);
    let parts = (id, service_name, tags, select(&ADDRESSES[..]), 80..82_u16, lan_v6);
    parts.prop_map(|(id, service_name, tags, address, port, lan_v6)| {
        let mut instance = service(id, service_name, &tags, address);
        instance.port = port;
        match lan_v6 {
            Some(lan_v6) => with_tagged(instance, "lan_ipv6", lan_v6),
            None => instance,
        }
    })
}

fn any_check() -> impl Strategy<Value = Check> {
    let status = select(&[Status::Passing, Status::Warning, Status::Critical][..]);
    let service_id = prop::option::of(select(&IDS[..]));
    (select(&CHECKS[..]), service_id, status)
        .prop_map(|(id, service_id, status)| check(id, service_id, status))
}

fn any_node() -> impl Strategy<Value = Node> {
    let id = prop::option::weighted(0.4, 1..4_u8);
    (select(&NODES[..]), select(&ADDRESSES[..]), id).prop_map(|(name, address, id)| match id {
        Some(id) => node_with_id(name, address, id),
        None => node(name, address),
    })
}

fn any_operation() -> impl Strategy<Value = Operation> {
    let service = prop::option::weighted(0.7, any_service());
    // Use each check ID only once. With duplicates, each check overwrites the previous one, so
    // repeating the command would count as a change.
    let checks = vec(any_check(), 0..3).prop_map(|checks| {
        let by_id: BTreeMap<_, _> =
            checks.into_iter().map(|check| (check.id.clone(), check)).collect();
        by_id.into_values().collect()
    });
    let register = (any_node(), any::<bool>(), service, checks).prop_map(
        |(node, skip_node_update, service, checks)| {
            Operation::Catalog(Change::Register(Box::new(Registration {
                node,
                skip_node_update,
                service,
                checks,
            })))
        },
    );

    let target = (select(&NODES[..]), select(&IDS[..]), select(&CHECKS[..]), 0..5);
    // One in five removes a node, and two in five each a service or a check.
    let deregister = target.prop_map(|(node, id, check, kind)| match kind {
        0 => deregister_node(node),
        1 | 2 => deregister_service(node, id),
        _ => deregister_check(node, check),
    });

    // Use each node only once, for the same reason as with the check IDs.
    let positions = prop::collection::btree_map(select(&NODES[..]).prop_map(name), 0..3_u8, 1..3);
    let set_coordinates = positions.prop_map(|positions| {
        let coordinates =
            positions.into_iter().map(|(node, position)| coordinate_at(node, position));
        Operation::Coordinate(coordinates.collect())
    });

    let set_unreachable = (select(&NODES[..]), any::<bool>()).prop_map(|(node, unreachable)| {
        Operation::Catalog(Change::SetUnreachable(name(node), unreachable))
    });

    prop_oneof![8 => register, 2 => deregister, 1 => set_coordinates, 1 => set_unreachable]
}

/// Generates a sequence of commands, each given as its list of operations.
pub(super) fn any_log() -> impl Strategy<Value = Vec<Vec<Operation>>> {
    let one = vec(any_operation(), 1..2);
    let several = vec(any_operation(), 2..4);
    vec(prop_oneof![3 => one, 1 => several], 1..40)
}

/// Checks each node, with its instances, checks and coordinate, against the model.
fn check_contents(state: &State, model: &Model) {
    assert_eq!(state.catalog.nodes().count(), model.0.len());
    for (entry, expected) in state.catalog.nodes().zip(model.0.values()) {
        let text = |value: &dyn Debug| format!("{value:?}");
        assert_eq!(text(&entry.node), text(&expected.node));

        let services: Vec<_> = entry.instances().map(|instance| text(&instance.service)).collect();
        let expected_rows: Vec<_> =
            expected.services.values().map(|service| text(service)).collect();
        assert_eq!(services, expected_rows);

        let checks: Vec<_> = entry.checks().map(|stored| text(&stored.check)).collect();
        let expected_rows: Vec<_> = expected.checks.values().map(|check| text(check)).collect();
        assert_eq!(checks, expected_rows);

        let node_checks = entry.node_checks().map(|stored| text(&stored.check));
        let expected_rows = expected.checks.values().filter(|check| check.service_id.is_none());
        assert!(node_checks.eq(expected_rows.map(|check| text(check))));

        let coordinate = state.coordinates.for_node(&entry.node.name).map(|row| &row.value);
        assert_eq!(coordinate.map(|found| found.coordinate), expected.coordinate);
        assert_eq!(entry.unreachable, expected.unreachable);

        for instance in entry.instances() {
            assert!(instance.node.same_spelling(&entry.node.name));
            let id = Some(&instance.service.id);
            let expected_rows =
                entry.checks().filter(|stored| stored.check.service_id.as_ref() == id);
            let actual: Vec<_> = instance.checks.iter().map(Arc::as_ptr).collect();
            assert_eq!(actual, expected_rows.map(Arc::as_ptr).collect::<Vec<_>>());
        }

        if let Some(id) = entry.node.id {
            assert!(Arc::ptr_eq(state.catalog.node_by_id(id).unwrap(), entry));
        }
    }
    assert_eq!(
        state.catalog.ids.len(),
        state.catalog.nodes().filter(|entry| entry.node.id.is_some()).count()
    );
}

/// Checks the running totals against a full count.
fn check_totals(state: &State, model: &Model) {
    assert_eq!(state.catalog.node_count(), model.0.len());
    assert_eq!(state.catalog.service_count(), state.catalog.services().count());
    assert_eq!(state.catalog.instance_count(), model.services().count() as u64);
    let unreachable = model.0.values().filter(|entry| entry.unreachable);
    assert_eq!(state.catalog.unreachable_count(), unreachable.count() as u64);
    for status in [Status::Passing, Status::Warning, Status::Critical] {
        let checks = model.0.values().flat_map(|entry| entry.checks.values());
        let expected = checks.filter(|check| check.status == status).count() as u64;
        assert_eq!(state.catalog.check_count(status), expected, "{status:?}");
    }
    assert_eq!(state.catalog.bytes(), total_bytes(state));
}

/// Sums the sizes of all entries of a state.
fn total_bytes(state: &State) -> u64 {
    let nodes = state.catalog.nodes().map(|entry| {
        let instances = entry.instances().map(|instance| size::of_instance(&instance.service));
        let checks = entry.checks().map(|stored| size::of_check(&stored.check));
        size::of_node(&entry.node) + instances.sum::<u64>() + checks.sum::<u64>()
    });
    let services = state.catalog.services().map(|entry| {
        let tags = entry.tags().into_iter().map(size::of_tag);
        size::of_service(&entry.name) + tags.sum::<u64>()
    });
    nodes.sum::<u64>() + services.sum::<u64>()
}

/// Checks that each service lists exactly its instances on all nodes, and their tags.
fn check_services(state: &State, model: &Model) {
    let names: BTreeSet<_> = model.services().map(|service| service.name.clone()).collect();
    assert!(state.catalog.services().map(|entry| entry.name.clone()).eq(names));
    for entry in state.catalog.services() {
        let actual: Vec<_> = entry.instances().map(Arc::as_ptr).collect();
        let all = state.catalog.nodes().flat_map(|node| node.instances());
        let expected = all.filter(|instance| instance.service.name == entry.name);
        assert_eq!(actual, expected.map(Arc::as_ptr).collect::<Vec<_>>());
        assert_eq!(actual.len(), entry.len());
        let tags: BTreeSet<_> =
            entry.instances().flat_map(|instance| instance.service.tags.iter()).collect();
        assert!(entry.tags().into_iter().eq(tags.into_iter().map(|tag| &**tag)));
    }
}

/// Checks the lookups of tags, node name suffixes and addresses against the model.
fn check_lookups(catalog: &TestStore, model: &Model) {
    let state = catalog.reader.state();
    let dns = catalog.reader.dns();

    for tag in TAGS.map(str::to_ascii_lowercase) {
        let used = model.services().any(|service| service.has_tag(&tag));
        assert_eq!(dns.is_tag(tag.as_bytes()), used);
    }

    // Of all `NODES`, only `a.n1` has the suffix `n1`.
    let dotted = state.catalog.node(&name("a.n1")).is_some();
    assert_eq!(dns.is_node_suffix(b"n1"), dotted);

    for ip in ADDRESSES.iter().filter_map(|text| Address::from_text(text).ip()) {
        let has_ip = |service: &&Service| service.address.ip() == Some(ip);
        let owner = state.catalog.owner_of(ip);
        match model.owner_of(ip) {
            Some(node) => assert_eq!(owner, Some(AddressOwner::Node(node))),
            None => assert_eq!(owner.is_some(), model.services().any(|service| has_ip(&service))),
        }
        if let Some(AddressOwner::Service(name)) = owner {
            assert!(model.services().filter(has_ip).any(|service| service.name == name));
        }
    }
}

/// Checks that the published DNS views equal views built from scratch.
pub(super) fn check_views(catalog: &TestStore) {
    let state = catalog.reader.state();
    let dns = catalog.reader.dns();
    assert_eq!(dns.nodes.len(), state.catalog.nodes().count());
    assert_eq!(dns.services.len(), state.catalog.services().count());

    for entry in state.catalog.nodes() {
        let slot = dns.node(&entry.node.name.folded()).unwrap();
        assert!(Arc::ptr_eq(&slot, &entry.slot));
        let fresh = NodeView::new(&entry.node);
        assert_eq!(format!("{:?}", slot.load().as_ref().unwrap()), format!("{fresh:?}"));
    }

    for entry in state.catalog.services() {
        let slot = dns.service(&entry.name.folded()).unwrap();
        assert!(Arc::ptr_eq(&slot, &entry.slot));
        let view = slot.load().clone().unwrap();
        let is_complete = true;
        let fresh = entry.build_view(|name| state.catalog.nodes.get(name), is_complete);
        assert_eq!(format!("{view:?}"), format!("{fresh:?}"));

        check_subset(&view.all);
        for (_, subset) in view.subsets() {
            check_subset(subset);
            assert!(subset.registered() > 0);
        }
        assert_eq!(view.all.registered(), entry.len());
        for node in view.all.eligible(false).instances().iter().map(|instance| &instance.node) {
            assert!(Arc::ptr_eq(node, &state.catalog.node(&node.name).unwrap().view));
        }
    }
}

/// Checks the order, ranges and duplicate count of `subset` against a full scan. A subset holds the
/// instances that one DNS name selects: all of a service, or those with one tag. `eligible(false)`
/// returns the instances that DNS may answer with, including those with a warning.
fn check_subset(subset: &Subset) {
    let all: Vec<_> = subset.eligible(false).instances().iter().collect();
    assert!(all.windows(2).all(|pair| pair[0].compare(pair[1]).is_lt()));
    for family in [Family::V4, Family::Both, Family::V6, Family::Host] {
        for warning in [false, true] {
            let range = subset.eligible(false).range(family, warning);
            let is_in_group =
                |view: &InstanceView| view.family() == family && view.warning == warning;
            for (position, view) in all.iter().enumerate() {
                assert_eq!(range.contains(&position), is_in_group(view));
            }
        }
    }

    let mut duplicates = 0;
    for (position, view) in all.iter().enumerate() {
        if all[..position].iter().any(|earlier| share_address(earlier, view)) {
            duplicates += 1;
        }
    }
    // With dual-stack instances, `duplicates()` is not exact, but it must be above zero if there
    // are any duplicates.
    assert!(duplicates == 0 || subset.eligible(false).duplicates() > 0);
    if !all.iter().any(|view| view.family() == Family::Both) {
        assert_eq!(subset.eligible(false).duplicates(), duplicates);
    }
}

/// Returns whether two instances have an IP address or a host name in common.
fn share_address(left: &InstanceView, right: &InstanceView) -> bool {
    let host = |view: &InstanceView| view.host().map(<[u8]>::to_ascii_lowercase);
    let same_v4 = left.v4.is_some() && left.v4 == right.v4;
    let same_v6 = left.v6.is_some() && left.v6 == right.v6;
    let same_host = left.family() == Family::Host && host(left) == host(right);
    same_v4 || same_v6 || same_host
}

/// Applies `operations` as one command, and checks that the Raft index of each watch key advances
/// when its data changes.
fn step(catalog: &mut TestStore, model: &mut Model, operations: Vec<Operation>) {
    let keys = keys();
    let old = catalog.reader.state();
    let old_model = model.clone();
    // A command can add an entry and remove it again, which advances indexes without a visible
    // change. So only a command that makes a single change must leave the other indexes alone.
    let is_single_change = match &*operations {
        [Operation::Catalog(Change::Register(request))] => {
            let takes_over = !request.skip_node_update && old_model.takes_over_name(&request.node);
            (request.service.is_none() || request.checks.is_empty()) && !takes_over
        }
        [
            Operation::Catalog(Change::Deregister(_) | Change::SetUnreachable(..))
            | Operation::Coordinate(_),
        ] => true,
        _ => false,
    };

    let applied = model.apply(&operations);
    let outcome = catalog.apply(operations);
    assert_eq!(matches!(outcome, Outcome::Applied { .. }), applied);

    let new = catalog.reader.state();
    for key in keys {
        let before = old.index_of(&key);
        let after = new.index_of(&key);
        assert!(before <= after, "{key:?} goes backwards");
        if old_model.render(&key) != model.render(&key) {
            assert_eq!(after, new.applied(), "{key:?} changed but its index did not advance");
        } else if is_single_change && exists(&old, &key) && exists(&new, &key) {
            assert_eq!(before, after, "{key:?} advanced without a change");
        }
    }
}

proptest! {
    #![proptest_config(ProptestConfig::with_cases(64))]

    #[test]
    fn state_matches_naive_model(log in any_log()) {
        let mut catalog = TestStore::new();
        let mut model = Model::default();
        for operations in log {
            step(&mut catalog, &mut model, operations);
            let state = catalog.reader.state();
            check_contents(&state, &model);
            check_totals(&state, &model);
            check_services(&state, &model);
            check_lookups(&catalog, &model);
            check_views(&catalog);
        }
    }

    #[test]
    fn state_is_independent_of_batching(log in any_log(), batch_len in 1..9_usize) {
        let mut single_batch = TestStore::new();
        let mut batched = TestStore::new();
        let commands: Vec<_> = log
            .into_iter()
            .zip(1..)
            .map(|(operations, index)| (Index(index), Command { request: 0, operations }))
            .collect();

        let outcomes = single_batch.writer.apply(commands.clone()).unwrap();
        let mut batched_outcomes = Vec::new();
        for batch in commands.chunks(batch_len) {
            batched_outcomes.extend(batched.writer.apply(batch.to_vec()).unwrap());
            check_views(&batched);
        }

        check_views(&single_batch);
        prop_assert_eq!(outcomes, batched_outcomes);
        let text = |catalog: &TestStore| format!("{:?}", catalog.reader.state());
        prop_assert_eq!(text(&single_batch), text(&batched));
    }

    #[test]
    fn repeated_registration_advances_no_index(log in any_log(), last in any_operation()) {
        let mut catalog = TestStore::new();
        for operations in log {
            catalog.apply(operations);
        }
        catalog.apply(vec![last.clone()]);
        let before = catalog.reader.state();

        catalog.apply(vec![last]);

        let after = catalog.reader.state();
        for key in keys() {
            prop_assert_eq!(before.index_of(&key), after.index_of(&key));
        }
    }

    #[test]
    fn views_of_large_services_stay_correct(
        // Each change is (instance number, kind of operation, check status). Kind 0 removes the
        // instance, kind 1 sets a check of its node, and the others register it.
        changes in vec((0..400_u16, 0..5_u8, select(&[Status::Passing, Status::Warning, Status::Critical][..])), 1..200),
    ) {
        let mut catalog = TestStore::new();
        // Some of the 400 instances share an address. They are spread over 50 nodes.
        let address = |number: u16| format!("10.0.{}.{}", number % 3, number / 4);
        let put = |number: u16, status| {
            let id = format!("i{number}");
            let instance = Some(service(&id, "web", &["t"], &address(number)));
            let host = node(&format!("n{}", number % 50), "10.1.0.1");
            registration(host, instance, vec![check(&id, Some(&id), status)])
        };
        let fill: Vec<_> = (0..400).map(|number| put(number, Status::Passing)).collect();
        catalog.apply(fill);

        for (number, kind, status) in changes {
            let host = format!("n{}", number % 50);
            let operation = match kind {
                0 => deregister_service(&host, &format!("i{number}")),
                1 => register_on(&host, None, vec![check("node", None, status)]),
                _ => put(number, status),
            };
            catalog.apply_ok([operation]);
        }

        check_views(&catalog);
    }
}
