//! Decides which nodes gossip may change while ACLs are enabled.
//!
//! Gossip has no tokens, so any member can claim any name and node ID. Gossip about a member
//! therefore changes only the node that its agent has registered with a token, or that the leader
//! has created for it. Everything else, such as a rename, is left to the agent and its token.

use herald_gossip::tags;
use herald_store::catalog::NodeEntry;
use herald_types::Member;

use crate::entries::is_servers_service;

/// Returns whether `entry` is the node of `member`.
pub(crate) fn is_node_of(entry: &NodeEntry, member: &Member) -> bool {
    // Names are case-sensitive in gossip and in tokens, but not in the catalog.
    if entry.node.name.as_str() != member.name {
        return false;
    }

    // Every member knows the IDs of all others, so the ID alone proves nothing.
    let address = entry.node.address.ip().map(|ip| ip.to_canonical());
    let is_same_machine =
        entry.node.id == tags::node_id(member) && address == Some(member.address.to_canonical());
    if entry.node.is_registered_by_agent() {
        return is_same_machine;
    }
    // The agent has not registered the node, but may still have registered services on it, which
    // needs no token for the node. If it has, the node must not pass to another machine, which
    // would get the traffic of those services.
    is_created_by_leader(entry) && (!has_services(entry) || is_same_machine)
}

/// Returns whether `entry` is the node of any member, present or former.
pub(crate) fn is_node_of_a_member(entry: &NodeEntry) -> bool {
    if entry.node.is_registered_by_agent() {
        return true;
    }
    // A node with services but without an ID counts as external, even if it has `serfHealth`.
    is_created_by_leader(entry) && (entry.node.id.is_some() || !has_services(entry))
}

/// Returns whether the node looks as the leader creates one: it has `serfHealth`, but none of the
/// metadata and tagged addresses that an agent adds.
fn is_created_by_leader(entry: &NodeEntry) -> bool {
    let has_serf_health = entry.node_checks().any(|stored| stored.check.is_serf_health());
    has_serf_health && entry.node.meta.is_empty() && entry.node.tagged_addresses.is_empty()
}

/// Returns whether the node has a service other than the `consul` service of a server.
fn has_services(entry: &NodeEntry) -> bool {
    entry.instances().any(|instance| !is_servers_service(&instance.service))
}
