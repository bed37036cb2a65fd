//! Builds the state that a restore leads to.
//!
//! Everything comes from the snapshot, except what describes the running cluster: its format, its
//! history, its removed instances, its zone, its CAs and machines, and the nodes that have an
//! agent, with their services, checks and restarts. To adopt such a node is to copy it from the
//! running cluster into the restored state. Its agent would register it again anyway, but DNS would
//! be wrong until then.
//!
//! The snapshot's entries on an agent's node stay as well if the agent may not have synced with
//! this cluster. That is so in three cases: the snapshot is an import from Consul; the agent has
//! not registered its node; or this cluster lacks the snapshot's tokens, and so has refused the
//! agent's services.
//!
//! **Invariant**: every query index after a restore is above all those that this cluster or the
//! snapshot's cluster has returned, except that of an existing key, which is its modify index. Other
//! rows keep the indexes that they have in the snapshot.

use std::collections::VecDeque;
use std::io::{self, Read};

use itertools::chain;

use herald_types::{Check, Index, Node, Service};

use super::{Cluster, ClusterError, IMPORT_MARKER, SINGLE_ROW};
use crate::acl::{ANONYMOUS_ID, Acl, Kind};
use crate::catalog::{Catalog, Deregistration, NodeEntry, Operation, Registration};
use crate::change::{ApplyContext, ApplyError};
use crate::kv::Entries;
use crate::table::Table;
use crate::trust::{self, MACHINE_ID_SUFFIX};
use crate::{Changes, State, StoreError, snapshot};

/// The highest query index that a restore may lead to.
const MAX_RESTORED_INDEX: Index = Index(u64::MAX / 4);

/// Where a snapshot comes from.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(super) enum Source {
    /// A herald cluster has saved it.
    Backup,
    /// It was converted from Consul's state, or is the backup from which new servers start.
    Import,
}

impl State {
    /// Returns this state for a backup: without the chunks of an unfinished restore, and without
    /// the key of the CA of client agents. Anyone with that key could pose as a server to Consul's
    /// agents.
    #[must_use]
    pub fn for_backup(&self) -> Self {
        let mut state = self.clone();
        state.cluster.staged = Table::default();
        state.cluster.remove_agent_ca_key();
        state
    }

    /// Returns this state without the keys of a closed cluster and the tokens of its machines.
    #[must_use]
    pub fn without_trust(&self) -> Self {
        let mut state = Self { trust: Table::default(), ..self.clone() };
        let ctx = &mut ApplyContext { index: self.latest_index(), changed: &mut Vec::new() };
        trust::adopt_tokens(&mut state.acl, &Acl::default(), ctx);
        state
    }
}

/// Returns whether a node was registered for a gossip member.
pub(super) fn has_agent(entry: &NodeEntry) -> bool {
    entry.node.id.is_some() && entry.node_checks().any(|stored| stored.check.is_serf_health())
}

/// Returns the state that replaces `current` if the `count` chunks of `upload` are restored.
pub(super) fn restored(
    current: &State,
    upload: u128,
    count: u32,
    source: Source,
    published: &State,
) -> Result<State, ApplyError<StoreError>> {
    let mut state = read_upload(&current.cluster, upload, count).map_err(ApplyError::rejected)?;

    // Raft's index cannot jump ahead to the snapshot's, so query indexes get an offset instead.
    let after_snapshot = Index(state.latest_index().0.saturating_add(1));
    let index = current.latest_index().max(after_snapshot);
    if index > MAX_RESTORED_INDEX {
        let reason = format!("its index {index} is impossibly high");
        return Err(ApplyError::rejected(ClusterError::Restore(reason)));
    }
    let index_offset = index.0 - current.applied.0;

    // The writer compares the old and the new state after a restore, so these changes are discarded.
    let mut scratch = Changes::default();
    let ctx = &mut ApplyContext { index, changed: &mut scratch.names };
    state.applied = current.applied;
    state.cluster = Cluster {
        format: current.cluster.format.clone(),
        autopilot: state.cluster.autopilot,
        agent_ca: state.cluster.agent_ca,
        ..Cluster::default()
    };
    state.cluster.adopt_agent_ca(&current.cluster, ctx);
    state.cluster.restored.put(SINGLE_ROW, index_offset, ctx);
    if source == Source::Import {
        // Only the marker's modify index matters, not its value.
        state.cluster.restored.put(IMPORT_MARKER, 0, ctx);
    }

    // In a takeover, a cluster that has never had keys or a restore replaces Consul. All readers
    // then have their indexes from Consul, so the keys keep their indexes.
    let is_takeover = source == Source::Import
        && current.kv.entries.last_change == Index::ZERO
        && current.cluster.restored_at() == Index::ZERO;
    if !is_takeover {
        reindex_keys(&mut state.kv.entries, &current.kv.entries, index);
    }
    state.zone.resume_after(&current.zone, ctx);
    let is_first_state = source == Source::Import && current.trust.count() == 0;
    if !is_first_state {
        state.trust = current.trust.clone();
        trust::adopt_tokens(&mut state.acl, &current.acl, ctx);
    }
    state.acl.mark_restored(ctx);

    adopt_failovers(&mut state, current, ctx);
    let knows_tokens = source == Source::Backup && shares_tokens(&current.acl, &state.acl);
    for operation in adopt_agents(&current.catalog, &state.catalog, source, knows_tokens) {
        state.apply(operation.into(), published, &mut scratch)?;
    }

    // Copy these tables last. Otherwise the operations above would add to the history, and the
    // blocked instances and the restarts could reject or suppress them.
    state.history = current.history.clone();
    state.cluster.removed = current.cluster.removed.clone();
    state.cluster.restarts = current.cluster.restarts.clone();
    Ok(state)
}

/// Decodes the snapshot that is staged in the `count` chunks of `upload`.
fn read_upload(cluster: &Cluster, upload: u128, count: u32) -> Result<State, ClusterError> {
    let prefix = format!("{upload:032x}");
    let chunks: VecDeque<&[u8]> =
        cluster.staged.list(&prefix).map(|(_, row)| &*row.value).collect();
    if u32::try_from(chunks.len()) != Ok(count) {
        return Err(ClusterError::Restore("its upload was interrupted".to_owned()));
    }
    let mut input = Chunks { unread: chunks };
    snapshot::read(&mut input).map_err(|error| ClusterError::Restore(error.to_string()))
}

/// Copies from `current` to `saved` the failover policies of the services that agents have
/// registered. A policy comes from the metadata of instances, so it must be adopted together with
/// those instances.
fn adopt_failovers(saved: &mut State, current: &State, ctx: &mut ApplyContext<'_>) {
    for entry in current.catalog.nodes().filter(|entry| has_agent(entry)) {
        for instance in entry.instances() {
            let name = instance.service.name.as_str().to_ascii_lowercase();
            if let Some(row) = current.failovers.get(&name) {
                saved.failovers.put(&name, row.value.clone(), ctx);
            }
        }
    }
}

/// Sets the modify indexes of the `saved` keys so that exactly the readers of changed keys are
/// woken. A key that equals the `current` one takes that key's index. Every other key gets `index`,
/// the index of the restore.
fn reindex_keys(saved: &mut Entries, current: &Entries, index: Index) {
    saved.reindex(|key, row| match current.get(key) {
        Some(running) if running.value == row.value => running.modify_index,
        _ => index,
    });
}

/// Returns whether the `current` cluster knows the tokens of the `saved` one. Global and local
/// tokens are compared separately, because a new secondary datacenter gets only the global ones by
/// replication.
fn shares_tokens(current: &Acl, saved: &Acl) -> bool {
    [false, true].into_iter().all(|is_local| {
        let mut tokens = saved
            .all(Kind::Token)
            .map(|row| &row.value.content)
            // Every cluster has the anonymous token.
            .filter(|token| token.is_local == is_local && &*token.id != ANONYMOUS_ID)
            // Machines bring their tokens to new servers.
            .filter(|token| !token.id.ends_with(MACHINE_ID_SUFFIX))
            .peekable();
        if tokens.peek().is_none() {
            return true;
        }
        // One token in common is enough, because others may have been deleted since the snapshot.
        tokens.any(|token| current.find(Kind::Token, &token.id).is_some())
    })
}

/// Returns the operations that give `saved` the same nodes with agents as `current` has.
/// `knows_tokens` says whether the running cluster accepts the tokens of the agents' services.
fn adopt_agents(
    current: &Catalog,
    saved: &Catalog,
    source: Source,
    knows_tokens: bool,
) -> Vec<Operation> {
    let mut operations = Vec::new();
    // Removals come first, because they free names and IDs.
    for entry in saved.nodes() {
        if is_displaced(entry, current, source) {
            operations.push(Operation::Deregister(Deregistration::Node(entry.node.name.clone())));
        }
    }

    for entry in current.nodes().filter(|entry| has_agent(entry)) {
        // An agent that has not synced may own more than it has registered, so nothing is removed
        // from its saved node. Passing `None` to `adopt_node` skips the removals.
        let has_synced = knows_tokens && entry.node.is_registered_by_agent();
        let old =
            saved.node(&entry.node.name).filter(|old| is_same_machine(&old.node, &entry.node));
        match old {
            Some(old) if has_synced => adopt_node(&entry.node, entry, Some(old), &mut operations),
            // A node that only the leader has registered lacks its metadata and tagged addresses,
            // so keep the saved node's fields.
            Some(old)
                if !entry.node.is_registered_by_agent()
                    && old.node.address == entry.node.address =>
            {
                adopt_node(&old.node, entry, None, &mut operations);
            }
            _ => adopt_node(&entry.node, entry, None, &mut operations),
        }
    }
    operations
}

/// Returns whether a node of the snapshot must be removed: another machine with an agent has its
/// name or its ID in `current`, or the snapshot is a backup and the node's own agent is gone.
fn is_displaced(saved: &NodeEntry, current: &Catalog, source: Source) -> bool {
    let by_name = current.node(&saved.node.name);
    let by_id = saved.node.id.and_then(|id| current.node_by_id(id));
    match chain(by_name, by_id).find(|entry| has_agent(entry)) {
        Some(running) => !is_same_machine(&running.node, &saved.node),
        None => has_agent(saved) && source == Source::Backup,
    }
}

fn is_same_machine(one: &Node, other: &Node) -> bool {
    one.name == other.name && one.id == other.id
}

/// Adds the operations that give a saved node the instances and checks of the running node `new`.
/// The address and metadata come from `node`. With `old`, the saved entry, whatever `new` lacks is
/// removed; with `None`, nothing is removed.
fn adopt_node(
    node: &Node,
    new: &NodeEntry,
    old: Option<&NodeEntry>,
    operations: &mut Vec<Operation>,
) {
    let register = |service: Option<Service>, checks: Vec<Check>| {
        Operation::from(Registration {
            node: node.clone(),
            skip_node_update: service.is_some() || !checks.is_empty(),
            service,
            checks,
        })
    };
    // Only this first registration writes the node's own fields.
    operations.push(register(None, Vec::new()));
    if let Some(old) = old {
        deregister_missing(old, new, operations);
    }

    for instance in new.instances() {
        let saved = old.and_then(|entry| entry.instance(&instance.service.id));
        let is_unchanged = saved.is_some_and(|saved| saved.is_same(instance));
        if !is_unchanged {
            let checks = instance.checks.iter().map(|stored| stored.check.clone()).collect();
            operations.push(register(Some(Service::clone(&instance.service)), checks));
        }
    }

    let node_checks = new.node_checks().map(|stored| stored.check.clone()).collect();
    operations.push(register(None, node_checks));
    operations.push(Operation::SetUnreachable(new.node.name.clone(), new.unreachable));
}

/// Adds the operations that remove those instances and checks of `old` that `new` does not have.
fn deregister_missing(old: &NodeEntry, new: &NodeEntry, operations: &mut Vec<Operation>) {
    let name = &new.node.name;
    for instance in old.instances() {
        let id = &instance.service.id;
        if new.instance(id).is_none() {
            operations
                .push(Operation::Deregister(Deregistration::Service(name.clone(), id.clone())));
        }
    }
    for stored in old.checks() {
        let id = &stored.check.id;
        if new.check(id).is_none() {
            operations.push(Operation::Deregister(Deregistration::Check(name.clone(), id.clone())));
        }
    }
}

/// Reads a sequence of byte slices as one stream.
struct Chunks<'a> {
    unread: VecDeque<&'a [u8]>,
}

impl Read for Chunks<'_> {
    fn read(&mut self, buffer: &mut [u8]) -> io::Result<usize> {
        while let Some(chunk) = self.unread.front_mut() {
            if !chunk.is_empty() {
                return chunk.read(buffer);
            }
            self.unread.pop_front();
        }
        Ok(0)
    }
}
