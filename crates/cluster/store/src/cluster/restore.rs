//! Builds the state that a restore leads to.
//!
//! Everything comes from the snapshot, except what describes the running cluster: its format, its
//! history, its removed instances, its zone, its CA of client agents, and the nodes that have an agent,
//! with their services, checks and restarts.
//! An agent owns those entries and would bring them back anyway, but DNS would be wrong
//! until then. The snapshot's own entries of an agent stay too if the agent may not have synced with
//! this cluster: after an import from Consul, if it has not registered its node, or if this cluster
//! lacks the snapshot's tokens and so has refused its services.
//!
//! **Invariant**: every query index after a restore is above all those that this cluster or the
//! snapshot's cluster has returned, except that of an existing key, which is its modify index. Other
//! rows keep the indexes that they have in the snapshot.

use std::io::{self, Read};
use std::sync::Arc;

use itertools::chain;

use herald_types::{Check, Index, Node, Service};

use super::{Cluster, ClusterError, IMPORT_MARKER};
use crate::acl::{ANONYMOUS_ID, Acl, Kind};
use crate::catalog::{Catalog, Deregistration, NodeEntry, Operation, Registration};
use crate::change::{ApplyContext, ApplyError};
use crate::kv::Entries;
use crate::table::Table;
use crate::{Changes, State, StoreError, snapshot};

/// Where a snapshot comes from.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(super) enum Source {
    Backup,
    Consul,
}

impl State {
    /// Returns this state for a backup: without the chunks of an unfinished restore, and without the
    /// key of the CA of client agents, whose holder could pose as a server to Consul's agents.
    #[must_use]
    pub fn for_backup(&self) -> Self {
        let mut state = self.clone();
        state.cluster.staged = Table::default();
        state.cluster.remove_agent_ca_key();
        state
    }
}

/// Returns whether a node was registered for a gossip member.
pub(super) fn has_agent(entry: &NodeEntry) -> bool {
    entry.node.id.is_some() && entry.node_checks().any(|it| it.check.is_serf_health())
}

/// Returns the state that replaces `current` if the `count` chunks of `upload` are restored.
pub(super) fn restored(
    current: &State,
    (upload, count): (u128, u32),
    source: Source,
    published: &State,
) -> Result<State, ApplyError<StoreError>> {
    let reject = |reason: String| ApplyError::rejected(ClusterError::Restore(reason));
    let prefix = format!("{upload:032x}");
    let chunks = current.cluster.staged.list(&prefix);
    let mut chunks: Vec<&[u8]> = chunks.map(|(_, row)| &*row.value).collect();
    if u32::try_from(chunks.len()) != Ok(count) {
        return Err(reject("its upload was interrupted".to_owned()));
    }
    chunks.reverse();
    let mut state = snapshot::read(&mut Chunks(chunks)).map_err(|it| reject(it.to_string()))?;

    // Raft's index cannot jump ahead to the snapshot's, so query indexes get an offset instead.
    let index = current.latest_index().max(Index(state.latest_index().0.saturating_add(1)));
    if index.0 > u64::MAX / 4 {
        return Err(reject(format!("its index {index} is impossibly high")));
    }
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
    state.cluster.restored.put("", index.0 - current.applied.0, ctx);
    if source == Source::Consul {
        state.cluster.restored.put(IMPORT_MARKER, 0, ctx);
    }
    // In a takeover, all readers have their indexes from Consul.
    let is_takeover = source == Source::Consul
        && current.kv.entries.last_change == Index::ZERO
        && current.cluster.restored_at() == Index::ZERO;
    if !is_takeover {
        reindex_keys(&mut state.kv.entries, &current.kv.entries, index);
    }
    state.zone.resume_after(&current.zone, ctx);
    state.acl.mark_restored(ctx);
    // The policies come from the metadata of instances, so they follow those that are adopted.
    let adopted = current.catalog.nodes().filter(|it| has_agent(it)).flat_map(|it| it.instances());
    for name in adopted.map(|it| it.service.name.as_str().to_ascii_lowercase()) {
        if let Some(row) = current.failovers.get(&name) {
            state.failovers.put(&name, row.value.clone(), ctx);
        }
    }
    let knows_tokens = source == Source::Backup && shares_tokens(&current.acl, &state.acl);
    for operation in adopt_agents(&current.catalog, &state.catalog, source, knows_tokens) {
        state.apply(operation.into(), published, &mut scratch)?;
    }
    // These come last, because the operations above would add to the first and consult the others.
    state.history = current.history.clone();
    state.cluster.removed = current.cluster.removed.clone();
    state.cluster.restarts = current.cluster.restarts.clone();
    Ok(state)
}

/// Gives the `saved` keys indexes that wake exactly the readers whose key changes. `index` is that of
/// the restore.
fn reindex_keys(saved: &mut Entries, current: &Entries, index: Index) {
    saved.reindex(|key, row| match current.get(key) {
        Some(running) if running.value == row.value => running.modify_index,
        _ => index,
    });
}

/// Returns whether `current` descends from the same tokens as `saved`. A new secondary datacenter gets
/// the global tokens by replication, so the local ones are compared separately.
fn shares_tokens(current: &Acl, saved: &Acl) -> bool {
    [false, true].into_iter().all(|is_local| {
        let mut tokens = saved
            .all(Kind::Token)
            .map(|row| &row.value.0)
            // Every cluster has the anonymous token.
            .filter(|token| token.is_local == is_local && &*token.id != ANONYMOUS_ID)
            .peekable();
        // Some have been deleted since the snapshot, so one is enough.
        tokens.peek().is_none()
            || tokens.any(|token| current.find(Kind::Token, &token.id).is_some())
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
    let agents = || current.nodes().filter(|it| has_agent(it));
    let is_same_machine = |one: &Node, other: &Node| one.name == other.name && one.id == other.id;
    // Removals come first, because they free names and IDs.
    let is_displaced = |entry: &NodeEntry| {
        let by_id = entry.node.id.and_then(|id| current.node_by_id(id));
        let rivals = chain(current.node(&entry.node.name), by_id);
        match rivals.into_iter().find(|it| has_agent(it)) {
            Some(rival) => !is_same_machine(&rival.node, &entry.node),
            None => has_agent(entry) && source == Source::Backup,
        }
    };
    let displaced = saved.nodes().filter(|it| is_displaced(it));
    let remove =
        |it: &Arc<NodeEntry>| Operation::Deregister(Deregistration::Node(it.node.name.clone()));
    let mut operations: Vec<_> = displaced.map(remove).collect();
    for entry in agents() {
        // What an agent has not been able to register is not absent, so remove nothing.
        let has_synced = knows_tokens && entry.node.is_registered_by_agent();
        let old =
            saved.node(&entry.node.name).filter(|saved| is_same_machine(&saved.node, &entry.node));
        match old {
            Some(old) if has_synced => adopt_node(&entry.node, entry, Some(old), &mut operations),
            // The leader's bare node lacks the metadata and the tagged addresses.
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

/// Adds the operations that turn the node `old` into `new`, with the fields of `node`.
fn adopt_node(
    node: &Node,
    new: &NodeEntry,
    old: Option<&NodeEntry>,
    operations: &mut Vec<Operation>,
) {
    let name = &new.node.name;
    let register = |service: Option<Service>, checks: Vec<Check>| {
        Operation::from(Registration {
            node: node.clone(),
            skip_node_update: service.is_some() || !checks.is_empty(),
            service,
            checks,
        })
    };
    operations.push(register(None, Vec::new()));
    let old_instances = old.into_iter().flat_map(NodeEntry::instances);
    for id in old_instances.map(|it| &it.service.id).filter(|id| new.instance(id).is_none()) {
        operations.push(Operation::Deregister(Deregistration::Service(name.clone(), id.clone())));
    }
    let old_checks = old.into_iter().flat_map(NodeEntry::checks);
    for id in old_checks.map(|it| &it.check.id).filter(|id| new.check(id).is_none()) {
        operations.push(Operation::Deregister(Deregistration::Check(name.clone(), id.clone())));
    }
    for instance in new.instances() {
        let saved = old.and_then(|it| it.instance(&instance.service.id));
        if !saved.is_some_and(|it| it.is_same(instance)) {
            let checks = instance.checks.iter().map(|it| it.check.clone());
            operations.push(register(Some(Service::clone(&instance.service)), checks.collect()));
        }
    }
    operations.push(register(None, new.node_checks().map(|it| it.check.clone()).collect()));
    operations.push(Operation::SetUnreachable(name.clone(), new.unreachable));
}

/// Reads byte slices, from the last to the first.
struct Chunks<'a>(Vec<&'a [u8]>);

impl Read for Chunks<'_> {
    fn read(&mut self, buffer: &mut [u8]) -> io::Result<usize> {
        while self.0.pop_if(|it| it.is_empty()).is_some() {}
        self.0.last_mut().map_or(Ok(0), |chunk| chunk.read(buffer))
    }
}
