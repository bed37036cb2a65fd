//! Computes the changes that make the catalog's nodes match the members of the LAN gossip pool.
//!
//! Without ACLs, the pool is authoritative. A node name belongs to the member with that name,
//! whatever node ID the catalog has for it. A node ID belongs to the member that advertises it.
//! With ACLs, that holds only for servers, and the module `ownership` limits the other members.

use std::collections::{BTreeMap, HashMap};

use herald_gossip::tags::{self, Role, Server};
use herald_store::catalog::{Catalog, Deregistration, NodeEntry, Operation, Registration};
use herald_types::{Check, Member, MemberStatus, Node, NodeId, NodeName, SERVERS_SERVICE, Service};

use super::{ReconcilerConfig, entries, ownership};

/// The changes that bring the catalog in line with the pool.
#[derive(Debug, Default)]
pub(super) struct Plan {
    /// The operations in order. Those of one node are adjacent.
    pub(super) operations: Vec<Operation>,
    /// Members whose names are not valid node names.
    pub(super) invalid_names: Vec<String>,
    /// Members whose name or ID belongs to another node. With ACLs, such a member gets that node
    /// only once its agent has registered with a token.
    pub(super) unproven: Vec<String>,
}

/// The state of a node name in the pool. If the names of two members differ only by case, the
/// member whose variant is declared later in this enum determines the state.
#[derive(Clone, Copy)]
enum Presence<'a> {
    /// The member has left.
    Left(&'a Member),
    /// The member has failed.
    Failed(&'a Member),
    /// No change is needed: the member is leaving, or of a kind that gets no node.
    Untouched,
    /// The member is alive, and advertises this ID.
    Alive(&'a Member, Option<NodeId>),
}

impl Presence<'_> {
    fn rank(&self) -> u8 {
        match self {
            Self::Left(_) => 0,
            Self::Failed(_) => 1,
            Self::Untouched => 2,
            Self::Alive(..) => 3,
        }
    }
}

/// Compares `members` with `catalog`. A node that has no member in the pool is removed only if
/// `was_member` returns true for its name. Other such nodes were registered through the API.
pub(super) fn plan(
    config: &ReconcilerConfig,
    members: &[Member],
    catalog: &Catalog,
    was_member: &dyn Fn(&NodeName) -> bool,
) -> Plan {
    let mut plan = Plan::default();
    let mut presences = BTreeMap::new();
    for member in members {
        let Some(presence) = classify(config, member) else {
            continue;
        };
        let Ok(name) = member.name.parse::<NodeName>() else {
            // An `Untouched` member would get no node anyway, so its invalid name deserves no
            // warning.
            if !matches!(presence, Presence::Untouched) {
                plan.invalid_names.push(member.name.clone());
            }
            continue;
        };
        if config.has_acls && belongs_to_other_spelling(member, &name, members, catalog) {
            continue;
        }
        // The pool still lists an agent for days after it has turned gossip off.
        if catalog.node(&name).is_some_and(|entry| entry.node.lacks_gossip()) {
            continue;
        }
        // Node names ignore case while member names do not, so two members can share one node.
        let existing_rank = presences.get(&name).map_or(0, Presence::rank);
        if presence.rank() >= existing_rank {
            // Remove the entry first, because `insert` would keep the old spelling of a key that
            // differs only by case.
            presences.remove(&name);
            presences.insert(name, presence);
        }
    }

    // Always list the leader's own name, or its node would be removed while the pool does not list
    // it.
    presences.entry(config.node.name.clone()).or_insert(Presence::Untouched);
    let planner = Planner {
        config,
        catalog,
        owners: id_owners(&presences, catalog),
        presences,
        passing_check: entries::passing_serf_health(),
        critical_check: entries::critical_serf_health(),
    };
    planner.plan_false_server_instances(&mut plan.operations);
    planner.plan_absent(was_member, &mut plan.operations);
    planner.plan_alive(&mut plan);
    plan
}

/// Returns whether the node `name` belongs to another member. That is the case if the names of
/// `member` and another member differ only by case, and the catalog has the other member's
/// spelling.
fn belongs_to_other_spelling(
    member: &Member,
    name: &NodeName,
    members: &[Member],
    catalog: &Catalog,
) -> bool {
    let Some(stored) = catalog.node(name).map(|entry| entry.node.name.as_str()) else {
        return false;
    };
    stored != member.name && members.iter().any(|other| other.name == stored)
}

/// Classifies a member. Returns `None` for a member that is treated as if it were not in the pool:
/// a server that does not run herald, or a member whose name differs from the leader's own only by
/// case.
fn classify<'a>(config: &ReconcilerConfig, member: &'a Member) -> Option<Presence<'a>> {
    let own_name = config.node.name.as_str();
    let is_self = member.name == own_name;
    let same_ignoring_case = member.name.eq_ignore_ascii_case(own_name);
    if !is_self && (same_ignoring_case || tags::is_non_herald_server(&member.tags)) {
        return None;
    }

    let has_node = match Role::from_tags(&member.tags) {
        Role::Server => Server::from_member(member).is_some_and(|server| server.is_herald()),
        Role::Client => true,
        Role::Unknown => false,
    };
    let is_local_dc = member.tags.get("dc").map(String::as_str) == Some(config.datacenter.as_str());
    if !has_node || !is_local_dc {
        return Some(Presence::Untouched);
    }

    Some(match member.status {
        MemberStatus::Alive if is_self => Presence::Alive(member, config.node.id),
        MemberStatus::Alive => Presence::Alive(member, tags::node_id(member)),
        // Gossip that the leader itself has failed or left is ignored.
        MemberStatus::Failed if !is_self => Presence::Failed(member),
        MemberStatus::Left if !is_self => Presence::Left(member),
        _ => Presence::Untouched,
    })
}

/// Maps each node ID that an alive member advertises to one name. If several members advertise the
/// same ID, the member whose catalog node already has that ID wins.
fn id_owners(
    presences: &BTreeMap<NodeName, Presence<'_>>,
    catalog: &Catalog,
) -> HashMap<NodeId, NodeName> {
    let mut owners = HashMap::new();
    for (name, presence) in presences {
        let Presence::Alive(_, Some(id)) = presence else {
            continue;
        };
        let stored = catalog.node_by_id(*id);
        if stored.is_some_and(|entry| entry.node.name == *name) {
            owners.insert(*id, name.clone());
        } else {
            owners.entry(*id).or_insert_with(|| name.clone());
        }
    }
    owners
}

struct Planner<'a> {
    config: &'a ReconcilerConfig,
    catalog: &'a Catalog,
    presences: BTreeMap<NodeName, Presence<'a>>,
    /// For each ID that an alive member advertises, the name that gets it.
    owners: HashMap<NodeId, NodeName>,
    /// The passing `serfHealth` check.
    passing_check: Check,
    /// The critical `serfHealth` check.
    critical_check: Check,
}

impl Planner<'_> {
    /// Removes the instances of the service `consul` that no leader has registered. They can come
    /// from a snapshot.
    fn plan_false_server_instances(&self, operations: &mut Vec<Operation>) {
        let name = SERVERS_SERVICE.parse().expect("the constant is a valid service name");
        let Some(service) = self.catalog.service(&name) else {
            return;
        };
        for instance in service.instances() {
            let node = self.catalog.node(&instance.node);
            let has_agent = node.is_some_and(|entry| entry.check(&self.passing_check.id).is_some());
            if !(has_agent && entries::is_servers_service(&instance.service)) {
                let target =
                    Deregistration::Service(instance.node.clone(), instance.service.id.clone());
                operations.push(Operation::Deregister(target));
            }
        }
    }

    /// Plans the changes for members that failed or left. These changes come first, because DNS
    /// still returns the instances of those members.
    fn plan_absent(&self, was_member: &dyn Fn(&NodeName) -> bool, operations: &mut Vec<Operation>) {
        for (name, presence) in &self.presences {
            let Some(entry) = self.catalog.node(name) else {
                continue;
            };
            // When a machine is renamed, its old name fails or leaves. Skip that node, because
            // `plan_alive` renames it instead.
            if self.is_renamed(entry) {
                continue;
            }
            match presence {
                Presence::Left(member) if self.may_change(entry, member) => {
                    operations.push(deregister(entry));
                }
                // With ACLs, `member` may be another machine, which may not remove the node. The
                // node still fails, because the pool no longer lists the node's own agent under
                // this name.
                Presence::Failed(member) | Presence::Left(member)
                    if self.may_change(entry, member) || ownership::is_node_of_a_member(entry) =>
                {
                    operations.extend(self.mark_failed(entry));
                }
                _ => {}
            }
        }

        for entry in self.catalog.nodes() {
            if self.has_lost_its_member(entry) && was_member(&entry.node.name) {
                operations.push(deregister(entry));
            }
        }
    }

    /// Returns whether `entry` is the node of an agent that the pool no longer lists.
    fn has_lost_its_member(&self, entry: &NodeEntry) -> bool {
        // A node without `serfHealth` is an external one: it has no agent.
        let has_serf_health = entry.check(&self.passing_check.id).is_some();
        has_serf_health
            && !entry.node.lacks_gossip()
            && !self.presences.contains_key(&entry.node.name)
            && !self.is_renamed(entry)
            && (!self.config.has_acls || ownership::is_node_of_a_member(entry))
    }

    /// Plans the changes for alive members. Renames come first, so that the old name is free for
    /// its new owner.
    fn plan_alive(&self, plan: &mut Plan) {
        let operations = &mut plan.operations;
        let mut to_update = Vec::new();
        for (name, presence) in &self.presences {
            let Presence::Alive(member, id) = presence else {
                continue;
            };
            // Of several members with one ID, only the owner uses it; the others get a node without
            // an ID.
            let id = id.filter(|id| self.owners.get(id) == Some(name));
            let by_id = id.and_then(|id| self.catalog.node_by_id(id));
            if by_id.is_some_and(|entry| entry.node.lacks_gossip()) {
                continue;
            }
            let entry = self.catalog.node(name);
            if !self.may_claim(member, name, id) {
                // Leave the claim to the member's agent and its token. Mark the node as failed,
                // because the catalog lets that agent take over the name only from a dead node.
                if let Some(entry) = entry
                    && ownership::is_node_of_a_member(entry)
                {
                    operations.extend(self.mark_failed(entry));
                }
                plan.unproven.push(member.name.clone());
                continue;
            }
            match entry {
                None => operations.push(self.add(name, member, id)),
                // This node was created without an ID, because another node still had the member's
                // ID. Remove this node, so that the other node can be renamed to this name.
                Some(entry) if self.is_placeholder(entry, id) => {
                    operations.push(deregister(entry));
                    operations.push(self.add(name, member, id));
                }
                Some(entry) => to_update.push((entry, *member, id)),
            }
        }

        for (entry, member, id) in to_update {
            self.update(entry, member, id, operations);
        }
    }

    /// Returns whether gossip about `member` may change `entry`, the node of its name.
    fn may_change(&self, entry: &NodeEntry, member: &Member) -> bool {
        !self.config.has_acls || ownership::is_node_of(entry, member)
    }

    /// Returns whether an alive member gets the node that has its name or its ID.
    fn may_claim(&self, member: &Member, name: &NodeName, id: Option<NodeId>) -> bool {
        if !self.config.has_acls {
            return true;
        }
        let by_id = id.and_then(|id| self.catalog.node_by_id(id));
        // The node that would be renamed, because it has the member's ID under another name.
        let renamed = by_id.filter(|entry| entry.node.name != *name);
        let by_name = self.catalog.node(name);
        let is_server = consul_service(member).is_some();
        if !is_server {
            return renamed.is_none() && by_name.is_none_or(|entry| self.may_change(entry, member));
        }

        // A server may claim more, since it holds every token anyway. But its name and ID come only
        // from gossip, so it may rename only a server's node, and may not take an external node.
        let may_take_id = renamed.is_none_or(|entry| is_server_node(entry));
        let may_take_name = by_name
            .is_none_or(|entry| is_server_node(entry) || ownership::is_node_of_a_member(entry));
        may_take_id && may_take_name
    }

    /// Returns the operation that makes the `serfHealth` of a node critical, unless it
    /// already is.
    fn mark_failed(&self, entry: &NodeEntry) -> Option<Operation> {
        if has_check(entry, &self.critical_check) {
            return None;
        }
        Some(set_check(entry, &self.critical_check))
    }

    /// Adds a node, or renames the node that has this ID.
    fn add(&self, name: &NodeName, member: &Member, id: Option<NodeId>) -> Operation {
        Operation::from(Registration {
            node: self.node(name, member, id),
            skip_node_update: true,
            service: consul_service(member),
            checks: vec![self.passing_check.clone()],
        })
    }

    /// Updates an existing node.
    fn update(
        &self,
        entry: &NodeEntry,
        member: &Member,
        id: Option<NodeId>,
        operations: &mut Vec<Operation>,
    ) {
        let name = &entry.node.name;
        if is_taken_over(entry, id) {
            self.take_over(entry, member, id, operations);
            return;
        }

        let desired_service = consul_service(member);
        let service_id = SERVERS_SERVICE.parse().expect("the constant is a valid service ID");
        let stored_service = entry.instance(&service_id).map(|instance| &*instance.service);
        // If the member is no longer a server, remove its `consul` service.
        if desired_service.is_none() && stored_service.is_some_and(entries::is_servers_service) {
            let service = Deregistration::Service(name.clone(), service_id);
            operations.push(Operation::Deregister(service));
        }

        let is_server = desired_service.is_some();
        let changed_service = desired_service.filter(|service| stored_service != Some(service));
        let is_outdated = changed_service.is_some() || !has_check(entry, &self.passing_check);
        let node = self.node(name, member, id);
        // The address from gossip applies in two cases: the node's agent has not registered the
        // node yet, or a server is about to return to DNS. A caller may have changed the server's
        // address in the meantime.
        let uses_gossip =
            (is_leader_created(entry) && entry.node.id == node.id) || (is_server && is_outdated);
        let has_moved = uses_gossip && entry.node.address != node.address;
        if has_moved || is_outdated {
            operations.push(Operation::from(Registration {
                node,
                skip_node_update: !has_moved,
                service: changed_service,
                checks: vec![self.passing_check.clone()],
            }));
        }
    }

    /// Reassigns a node to the machine that now has its name. The old services stay until the new
    /// agent registers its own, which may be the same.
    fn take_over(
        &self,
        entry: &NodeEntry,
        member: &Member,
        id: Option<NodeId>,
        operations: &mut Vec<Operation>,
    ) {
        // The catalog reassigns a name only from a dead node, so mark the old node as failed first.
        // It is known to be dead, because the pool's only member with that name is another machine.
        operations.extend(self.mark_failed(entry));
        operations.push(Operation::from(Registration {
            node: self.node(&entry.node.name, member, id),
            skip_node_update: false,
            service: consul_service(member),
            checks: vec![self.passing_check.clone()],
        }));
    }

    /// Returns whether `entry` is a placeholder: a node that was created without an ID because a
    /// node with another name still had `id`. That other node must now be renamed to this name, and
    /// keeps its services.
    fn is_placeholder(&self, entry: &NodeEntry, id: Option<NodeId>) -> bool {
        let id_holder = id.and_then(|id| self.catalog.node_by_id(id));
        id_holder.is_some()
            && entry.node.id.is_none()
            && entry.instances().all(|instance| entries::is_servers_service(&instance.service))
    }

    /// Returns whether an alive member now uses this node's ID under another name.
    fn is_renamed(&self, entry: &NodeEntry) -> bool {
        let Some(owner) = entry.node.id.and_then(|id| self.owners.get(&id)) else {
            return false;
        };
        let Some(Presence::Alive(member, _)) = self.presences.get(owner) else {
            return false;
        };
        // If the new name has a node without an ID, this does not count as a rename; see
        // `is_placeholder`.
        let existing = self.catalog.node(owner);
        *owner != entry.node.name
            && existing.is_none_or(|existing| existing.node.id.is_some())
            && self.may_claim(member, owner, entry.node.id)
    }

    /// Builds the node of a member. The leader's own node comes from its configuration.
    fn node(&self, name: &NodeName, member: &Member, id: Option<NodeId>) -> Node {
        if *name == self.config.node.name {
            return self.config.node.clone();
        }
        Node { id, ..Node::new(name.clone(), member.address.to_canonical().into()) }
    }
}

/// Returns whether `entry` belongs to a different machine than the one with this `id`. A node
/// without an ID belongs to any agent of that name, which then sets one.
fn is_taken_over(entry: &NodeEntry, id: Option<NodeId>) -> bool {
    entry.node.id.is_some() && id.is_some() && entry.node.id != id
}

/// Returns whether the node is still as the leader created it: with an ID, but without tagged
/// addresses or metadata. An agent adds those to its own node, and external nodes have no ID.
fn is_leader_created(entry: &NodeEntry) -> bool {
    let node = &entry.node;
    node.id.is_some() && node.tagged_addresses.is_empty() && node.meta.is_empty()
}

fn is_server_node(entry: &NodeEntry) -> bool {
    entry.instances().any(|instance| entries::is_servers_service(&instance.service))
}

/// Returns the `consul` service of a member that is a server.
fn consul_service(member: &Member) -> Option<Service> {
    // If a recovery of the cluster has left a server out, its agent is still alive, but must not be
    // used as a server.
    let server = Server::from_member(member).filter(|server| !server.is_left_out)?;
    Some(entries::servers_service(member, &server))
}

fn has_check(entry: &NodeEntry, check: &Check) -> bool {
    let stored = entry.check(&check.id);
    stored.is_some_and(|stored| stored.check == *check)
}

/// Sets a check on an existing node. The operation omits the node ID, so that it cannot cause a
/// rename if the node has been removed or renamed in the meantime.
fn set_check(entry: &NodeEntry, check: &Check) -> Operation {
    Operation::from(Registration {
        node: Node::new(entry.node.name.clone(), entry.node.address.clone()),
        skip_node_update: true,
        service: None,
        checks: vec![check.clone()],
    })
}

fn deregister(entry: &NodeEntry) -> Operation {
    Operation::Deregister(Deregistration::Node(entry.node.name.clone()))
}

#[cfg(test)]
mod tests;
