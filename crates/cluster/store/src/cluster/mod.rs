//! The state of the cluster itself: its data format, the settings of autopilot, the instances that
//! operators have removed, restores, the planned restarts of agents, and the CA of client agents.
//!
//! **Invariant**: these tables stay empty until the format has been raised to [`KIND`], so a release
//! that predates them can read the log and the snapshots.
//!
//! **Invariant**: the format never decreases.

mod agent_ca;
mod autopilot;
mod execute;
mod restart;
mod restore;
#[cfg(test)]
mod tests;

use std::sync::Arc;

use serde::{Deserialize, Serialize};

use herald_types::{Index, NodeName, Service, ServiceId};

pub use self::agent_ca::{AgentCa, AgentRoot};
pub use self::autopilot::Autopilot;
pub(super) use self::execute::apply;
pub use self::restart::{RESTART_GRACE, Restart};
use crate::catalog::{self, Deregistration, Registration};
use crate::change::{ApplyContext, NameScope};
use crate::stored::{Decoder, Encoder, Stored, StoredError, numbered, record};
use crate::table::{AnyTable, Created, Row, Table, Value};

/// The kind (the number that identifies an operation in the log) of most of this module's
/// operations, and the number of its first table.
pub const KIND: u16 = 34;
/// The kind of [`Operation::Import`].
pub const KIND_IMPORT: u16 = 40;
/// The kind of the operations on a [`Restart`], and the number of their table.
pub const KIND_RESTART: u16 = 42;
/// The kind of the operations of the [`AgentCa`], and the number of its table.
pub const KIND_AGENT_CA: u16 = 43;

/// The name of the row in a table that holds a single value.
const SINGLE_ROW: &str = "";
/// The row of `restored` that exists if the last restore was an import.
const IMPORT_MARKER: &str = "import";

/// The format of a cluster that has never stored one.
pub const BASE_FORMAT: u16 = KIND - 1;
/// Maximum number of removed instances that are blocked. A new one evicts the oldest.
const MAX_REMOVED: usize = 4_096;
/// The end of the message of [`ClusterError::Removed`], by which agents recognise it.
pub const REMOVED_SUFFIX: &str =
    "was removed by an operator and stays away until it is re-registered";

/// The last restore. The value of its main row is the offset that is added to a log index to get a
/// query index. After an import, the table also has the row [`IMPORT_MARKER`].
type LastRestore = Table<38, u64>;

/// The tables of the cluster's own state. `format`, `autopilot` and `agent_ca` each have a single
/// row, whose name is empty.
#[derive(Clone, Debug, Default)]
pub struct Cluster {
    format: Table<KIND, Format>,
    /// The settings, and the index at which they were first stored.
    autopilot: Table<35, Created<Autopilot>>,
    /// The instances that their agents may not register again unchanged, by node and ID.
    removed: Table<36, RemovedInstance>,
    /// The chunks of the snapshot that is about to be restored, by upload and position.
    staged: Table<37, Arc<[u8]>>,
    restored: LastRestore,
    /// The agents that are restarting, by node name in lower case.
    restarts: Table<KIND_RESTART, Restart>,
    /// The CA of client agents with `auto_encrypt`.
    agent_ca: Table<KIND_AGENT_CA, AgentCa>,
}

/// An instance that an operator has removed.
#[derive(Clone, Debug)]
struct RemovedInstance {
    service: Service,
    /// The ID of its node, since a machine that is rebuilt under the same name is another one.
    node_id: u128,
}

/// The data format: the highest operation kind that servers may write.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Format {
    /// The highest kind.
    pub kind: u16,
    /// The release that raised the format, such as `0.2.0`.
    pub release: Box<str>,
}

/// A change to these tables.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Operation {
    /// Raises the format. A lower or equal one is ignored.
    SetFormat(Format),
    /// Stores the settings of autopilot, as a check-and-set. The index must be the modify index of
    /// the stored settings, or 0 if none are stored.
    SetAutopilot(Autopilot, Index),
    /// Deregisters an instance, and keeps its agent from registering it again.
    Remove(NodeName, ServiceId),
    /// Stores one chunk of a snapshot that is being uploaded. The fields are the upload's ID, the
    /// chunk's number and its bytes. Chunk 0 discards all other uploads.
    Stage(u128, u32, Arc<[u8]>),
    /// Replaces the state with an uploaded snapshot. The fields are the upload's ID and its number
    /// of chunks.
    Restore(u128, u32),
    /// Discards all chunks.
    Discard,
    /// Like `Restore`, for a state that comes from Consul. Consul's agents may not have reached
    /// this cluster yet, so their nodes in the snapshot stay. If the last field is `true`, the
    /// import is rejected unless the catalog is empty.
    Import(u128, u32, bool),
    /// Starts the grace period of a restart. It replaces an earlier one of the same node.
    BeginRestart(Restart),
    /// Ends the grace period of a restart, unless another has replaced it.
    EndRestart(Restart),
    /// Stores the CA of client agents. The operation is ignored unless the index is the modify
    /// index of the stored CA, or 0 if none is stored.
    SetAgentCa(Box<AgentCa>, Index),
    /// Changes nothing. It consumes a log index, so that a new certificate from the CA of client
    /// agents has an index of its own.
    IssueCertificate,
}

impl Operation {
    pub(crate) fn kind(&self) -> u16 {
        match self {
            Self::Import(..) => KIND_IMPORT,
            Self::BeginRestart(_) | Self::EndRestart(_) => KIND_RESTART,
            Self::SetAgentCa(..) | Self::IssueCertificate => KIND_AGENT_CA,
            _ => KIND,
        }
    }
}

/// Why an operation was rejected. Sent between servers, so only append variants.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize, thiserror::Error)]
pub enum ClusterError {
    /// What a command changes has been changed since it was read. Safe to retry.
    #[error("the configuration was changed by another request")]
    Conflict,
    /// An operator has removed the instance with this ID.
    #[error("failed inserting service: instance {0:?} {REMOVED_SUFFIX}")]
    Removed(String),
    /// The staged snapshot is incomplete or unusable, for this reason.
    #[error("cannot restore the snapshot: {0}")]
    Restore(String),
}

impl Cluster {
    /// Returns the stored format, if there is one.
    pub fn format(&self) -> Option<&Format> {
        self.format.get(SINGLE_ROW).map(|row| &row.value)
    }

    /// Returns the highest operation kind that servers may write.
    pub fn format_kind(&self) -> u16 {
        self.format().map_or(BASE_FORMAT, |format| format.kind)
    }

    /// Returns the format that a cluster needs to import this state, which was converted from Consul's.
    pub fn format_for_import(&self) -> u16 {
        if self.agent_ca().is_some() { KIND_AGENT_CA } else { KIND_IMPORT }
    }

    /// Returns what to watch to see a change of the format.
    pub fn format_scope() -> NameScope {
        Table::<KIND, Format>::name_scope(SINGLE_ROW)
    }

    /// Returns the stored settings of autopilot, and the index at which they were first stored.
    pub fn autopilot(&self) -> Option<&Row<Created<Autopilot>>> {
        self.autopilot.get(SINGLE_ROW)
    }

    /// Returns the stored settings of autopilot, or else `configured`.
    pub fn autopilot_or(&self, configured: &Autopilot) -> Autopilot {
        match self.autopilot() {
            Some(row) => row.value.content.clone(),
            None => configured.clone(),
        }
    }

    /// Returns whether chunks of a snapshot are stored.
    pub fn is_staging(&self) -> bool {
        self.staged.count() > 0
    }

    /// Returns the query index of the last restore, or 0. No query index is lower.
    pub fn restored_at(&self) -> Index {
        self.restored.last_change
    }

    /// Returns the query index of the last restore if that was an import from Consul, or else 0.
    pub fn imported_at(&self) -> Index {
        let marker = self.restored.get(IMPORT_MARKER);
        marker.map_or(Index::ZERO, |row| row.modify_index)
    }

    /// Gives the stored settings of autopilot the index at which another cluster created them.
    pub(super) fn backdate_autopilot(&mut self, created: Index) {
        self.autopilot.amend(SINGLE_ROW, |value| value.create_index = created);
    }

    /// Returns what to watch to see a restore.
    pub fn restore_scope() -> NameScope {
        LastRestore::name_scope(SINGLE_ROW)
    }

    /// Returns what is added to a log index to get a query index.
    pub(super) fn index_offset(&self) -> u64 {
        self.restored.get(SINGLE_ROW).map_or(0, |row| row.value)
    }

    pub(super) fn tables(&self) -> [&dyn AnyTable; 7] {
        [
            &self.format,
            &self.autopilot,
            &self.removed,
            &self.staged,
            &self.restored,
            &self.restarts,
            &self.agent_ca,
        ]
    }

    pub(super) fn tables_mut(&mut self) -> [&mut dyn AnyTable; 7] {
        [
            &mut self.format,
            &mut self.autopilot,
            &mut self.removed,
            &mut self.staged,
            &mut self.restored,
            &mut self.restarts,
            &mut self.agent_ca,
        ]
    }

    /// Rejects the unchanged registration of a removed instance.
    pub(super) fn admit(&self, operation: &catalog::Operation) -> Result<(), ClusterError> {
        if self.removed.count() == 0 {
            return Ok(());
        }
        if let catalog::Operation::Register(registration) = operation
            && let Some(new) = &registration.service
            && let Some(row) = self.removed.get(&instance_key(&registration.node.name, &new.id))
            && row.value.is_repeated_by(registration, new)
        {
            return Err(ClusterError::Removed(new.id.to_string()));
        }
        Ok(())
    }

    /// Returns the name of the row in `removed` that must be dropped if `operation` succeeds. A
    /// registration that has passed [`Self::admit`] differs from the removed instance. A
    /// deregistration shows that the agent has forgotten the instance, so its next registration is
    /// a new one.
    pub(super) fn readmitted_by(&self, operation: &catalog::Operation) -> Option<String> {
        if self.removed.count() == 0 {
            return None;
        }
        match operation {
            catalog::Operation::Register(registration) => {
                let service = registration.service.as_ref()?;
                Some(instance_key(&registration.node.name, &service.id))
            }
            catalog::Operation::Deregister(Deregistration::Service(node, id)) => {
                Some(instance_key(node, id))
            }
            _ => None,
        }
    }

    /// Lifts the block of the instance whose row name [`Self::readmitted_by`] has returned.
    pub(super) fn readmit(&mut self, key: &str, ctx: &mut ApplyContext<'_>) {
        self.removed.remove(key, ctx);
    }

    fn stage(&mut self, upload: u128, number: u32, chunk: Arc<[u8]>, ctx: &mut ApplyContext<'_>) {
        if number == 0 {
            self.staged = Table::default();
        }
        // The fixed width makes the rows sort by number.
        self.staged.put(&format!("{upload:032x}{number:08x}"), chunk, ctx);
    }

    /// Makes [`Self::admit`] reject the registration of a removed instance.
    fn block(&mut self, node: &NodeName, removed: RemovedInstance, ctx: &mut ApplyContext<'_>) {
        if self.removed.count() >= MAX_REMOVED {
            let oldest = self.removed.list("").min_by_key(|(_, row)| row.modify_index);
            if let Some(name) = oldest.map(|(name, _)| name.to_owned()) {
                self.removed.remove(&name, ctx);
            }
        }
        self.removed.put(&instance_key(node, &removed.service.id), removed, ctx);
    }
}

impl RemovedInstance {
    /// Returns whether `registration`, whose service is `new`, would bring this instance back.
    fn is_repeated_by(&self, registration: &Registration, new: &Service) -> bool {
        let is_same_machine = registration.node.id.is_none_or(|id| id.as_u128() == self.node_id);
        let old = &self.service;
        // Compare only the name, address and port. The other fields can differ between an agent and
        // the catalog, for example if tags were overridden.
        is_same_machine
            && old.name == new.name
            && old.address == new.address
            && old.port == new.port
    }
}

/// Returns the name of an instance's row in `removed`. Node names and IDs may hold any character,
/// so the node name's length, not a separator, marks where the ID starts.
fn instance_key(node: &NodeName, id: &ServiceId) -> String {
    format!("{}:{node}{id}", node.as_str().len()).to_ascii_lowercase()
}

impl Value for Format {}
impl Value for Autopilot {}
impl Value for RemovedInstance {}
impl Value for u64 {}
impl Value for Arc<[u8]> {}

impl Stored for RemovedInstance {
    fn encode(&self, out: &mut Encoder) {
        self.service.encode(out);
        self.node_id.encode(out);
    }

    fn decode(from: &mut Decoder<'_>) -> Result<Self, StoredError> {
        Ok(Self { service: from.required()?, node_id: from.required()? })
    }
}

record!(Format, "bytes after the last field of a format" {
    kind: required,
    release: required,
});
numbered!(
    Operation, "change of the cluster":
    0 = SetFormat(format), 1 = SetAutopilot(settings, expected), 2 = Remove(node, id),
    3 = Stage(upload, number, chunk), 4 = Restore(upload, count), 5 = Discard,
    6 = Import(upload, count, needs_empty), 7 = BeginRestart(restart), 8 = EndRestart(restart),
    9 = SetAgentCa(new, seen), 10 = IssueCertificate
);

impl Cluster {
    /// Returns the CA of client agents, if the cluster has one.
    pub fn agent_ca(&self) -> Option<&Row<AgentCa>> {
        self.agent_ca.get(SINGLE_ROW)
    }

    /// Returns what to watch to see a change of the CA of client agents.
    pub fn agent_ca_scope() -> NameScope {
        Table::<KIND_AGENT_CA, AgentCa>::name_scope(SINGLE_ROW)
    }

    /// Stores the CA, unless the stored one has changed since the proposer read it at index `seen`.
    fn set_agent_ca(&mut self, new: AgentCa, seen: Index, ctx: &mut ApplyContext<'_>) {
        // Two servers may each create a root. The first wins, and both then sign with it.
        let stored_index = self.agent_ca().map_or(Index::ZERO, |row| row.modify_index);
        if stored_index == seen {
            self.agent_ca.put(SINGLE_ROW, new, ctx);
        }
    }

    /// Removes the CA's key, without recording a change.
    fn remove_agent_ca_key(&mut self) {
        self.agent_ca.amend(SINGLE_ROW, |authority| {
            for root in &mut authority.roots {
                root.key.clear();
            }
        });
    }

    /// Gives these tables, which come from a snapshot, the CA of the `running` cluster if it has
    /// one. The snapshot's roots then stay trusted, but no longer sign.
    fn adopt_agent_ca(&mut self, running: &Self, ctx: &mut ApplyContext<'_>) {
        let Some(running) = running.agent_ca() else {
            return;
        };
        let mut merged = running.value.clone();
        if let Some(saved) = self.agent_ca() {
            merged.keep_trusting(&saved.value.roots);
        }
        self.agent_ca.put(SINGLE_ROW, merged, ctx);
    }
}

impl Cluster {
    /// Returns whether the agent of the node with this name is in the grace period of a restart.
    pub fn is_restarting(&self, node: &str) -> bool {
        self.restarts.count() > 0 && self.restarts.get(&restart_key(node)).is_some()
    }

    /// Iterates over the restarts that are in their grace period.
    pub fn restarts(&self) -> impl Iterator<Item = &Restart> {
        self.restarts.list("").map(|(_, row)| &row.value)
    }

    /// Returns what to watch to see a restart begin or end.
    pub fn restarts_scope() -> NameScope {
        Table::<KIND_RESTART, Restart>::prefix_scope("")
    }

    fn begin_restart(&mut self, restart: Restart, ctx: &mut ApplyContext<'_>) {
        let name = restart_key(restart.node.as_str());
        self.restarts.put(&name, restart, ctx);
    }

    fn end_restart(&mut self, restart: &Restart, ctx: &mut ApplyContext<'_>) {
        let name = restart_key(restart.node.as_str());
        let stored = self.restarts.get(&name);
        if stored.is_some_and(|row| row.value == *restart) {
            self.restarts.remove(&name, ctx);
        }
    }
}

/// Returns the name of a node's row in `restarts`.
fn restart_key(node: &str) -> String {
    node.to_ascii_lowercase()
}
