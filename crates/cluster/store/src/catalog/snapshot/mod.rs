//! Writes and reads the catalog's part of a snapshot. Section 1 has the Raft indexes of the tables,
//! section 2 has all services, and section 3 has each node with its instances and checks.
//!
//! Network coordinates are not part of the catalog, but each is stored with its node, where earlier
//! builds expect it: see [`NodeExtension`].

mod build;
mod rows;
mod services;

use std::io;
use std::sync::Arc;

use self::build::{CatalogBuilder, DecodedNode, NodeBuilder};
pub(crate) use self::rows::NodeExtension;
use self::rows::{EntryCounts, NodePart, SnapshotHeader};
use super::edit::InvariantViolation;
use super::state::ServiceEntry;
use crate::State;
use crate::snapshot::chunks::{ChunkWriter, END, Section};
use crate::snapshot::error::{COUNT_MISMATCH, EntryError, SnapshotError};
use crate::stored::{Decoder, Stored as _};

const TABLES: Section = 1;
const SERVICES: Section = 2;
const NODES: Section = 3;

/// Returns whether the section is one of the catalog's, or the end of the snapshot.
pub(crate) fn reads_section(section: Section) -> bool {
    matches!(section, TABLES..=NODES | END)
}

/// Returns the state with its counter of instance changes reset, for comparison between servers.
/// The counter can differ, because each server started counting when it was upgraded to a release
/// that has the counter.
pub(crate) fn normalize(state: &State) -> State {
    let mut state = state.clone();
    Arc::make_mut(&mut state.catalog).indexes.instance_changes = 0;
    state
}

/// Writes the catalog's sections and returns their entry counts.
pub(crate) fn write(
    state: &State,
    chunks: &mut ChunkWriter<'_, impl io::Write>,
) -> io::Result<EntryCounts> {
    let header = SnapshotHeader { applied: state.applied, tables: state.catalog.indexes };
    let mut counts = EntryCounts::default();
    chunks.write_entry(TABLES, |fields| {
        header.encode(state.node_extension(), fields);
    })?;

    for service in state.catalog.services() {
        // Services come before nodes, so that each instance finds its service when the snapshot is
        // read.
        counts.services += 1;
        chunks.write_entry(SERVICES, |fields| rows::encode_service(service, fields))?;
    }

    for node in state.catalog.nodes() {
        counts.nodes += 1;
        chunks.write_entry(NODES, |fields| {
            rows::encode_node(node, state.node_extension(), fields);
        })?;
        for instance in node.instances() {
            counts.instances += 1;
            chunks.write_entry(NODES, |fields| rows::encode_instance(instance, fields))?;
        }
        // Checks follow the instances that they refer to.
        for check in node.checks() {
            counts.checks += 1;
            chunks.write_entry(NODES, |fields| rows::encode_check(check, fields))?;
        }
    }
    Ok(counts)
}

/// A decoded entry of a snapshot.
#[derive(Debug)]
pub(crate) enum Entry {
    Tables(SnapshotHeader),
    Service(ServiceEntry),
    Node(Box<DecodedNode>),
    /// An entry of a table other than the catalog. Such entries are only counted here.
    Generic,
    End(EntryCounts),
}

/// Decodes snapshot entries and collects them in `batch`, which the caller passes to a
/// [`StateBuilder`]. A node with its instances and checks becomes a single [`Entry`].
#[derive(Debug, Default)]
pub(crate) struct EntryDecoder {
    /// The node that instances and checks are added to.
    current_node: Option<NodeBuilder>,
    pub(crate) batch: Vec<Entry>,
}

impl EntryDecoder {
    pub(crate) fn decode(
        &mut self,
        section: Section,
        from: &mut Decoder<'_>,
        extension: &mut impl NodeExtension,
    ) -> Result<(), EntryError> {
        // A node has no end marker: it ends at the next node or the next section.
        if section != NODES {
            self.finish_node()?;
        }

        let entry = match section {
            TABLES => Entry::Tables(SnapshotHeader::decode(from, extension)?),
            SERVICES => Entry::Service(rows::decode_service(from)?),
            NODES => return self.add_node_part(NodePart::decode(from, extension)?),
            END => Entry::End(EntryCounts::decode(from)?),
            _ => Entry::Generic,
        };
        self.batch.push(entry);
        Ok(())
    }

    fn add_node_part(&mut self, part: NodePart) -> Result<(), EntryError> {
        match (part, &mut self.current_node) {
            (NodePart::Node(row), _) => {
                self.finish_node()?;
                self.current_node = Some(NodeBuilder::new(row));
            }
            (NodePart::Instance(row), Some(node)) => node.add_instance(row)?,
            (NodePart::Check(row), Some(node)) => node.add_check(row)?,
            (NodePart::Instance(_), None) => {
                return Err(InvariantViolation("an instance precedes its node").into());
            }
            (NodePart::Check(_), None) => {
                return Err(InvariantViolation("a check precedes its node").into());
            }
        }
        Ok(())
    }

    /// Completes the current node, if there is one.
    fn finish_node(&mut self) -> Result<(), InvariantViolation> {
        if let Some(node) = self.current_node.take() {
            self.batch.push(Entry::Node(Box::new(node.finish()?)));
        }
        Ok(())
    }
}

/// Builds the state from the entries read so far.
#[derive(Debug, Default)]
pub(crate) struct StateBuilder {
    builder: CatalogBuilder,
    header: Option<SnapshotHeader>,
    /// The numbers of entries that were read.
    actual: EntryCounts,
    /// The numbers of entries that the end of the snapshot declares.
    declared: Option<EntryCounts>,
}

impl StateBuilder {
    pub(crate) fn add(&mut self, batch: Vec<Entry>) -> Result<(), InvariantViolation> {
        batch.into_iter().try_for_each(|entry| self.add_entry(entry))
    }

    fn add_entry(&mut self, entry: Entry) -> Result<(), InvariantViolation> {
        match entry {
            Entry::Tables(header) if self.header.is_none() => self.header = Some(header),
            Entry::End(counts) if self.declared.is_none() => self.declared = Some(counts),
            Entry::Generic => self.actual.generic += 1,
            Entry::Tables(_) | Entry::End(..) => {
                return Err(InvariantViolation("duplicate entry"));
            }
            Entry::Service(row) => {
                self.actual.services += 1;
                self.builder.add_service(row)?;
            }
            Entry::Node(node) => {
                let totals = node.totals;
                self.actual.nodes += 1;
                self.actual.instances += totals.instances;
                self.actual.checks += totals.checks_by_status.iter().sum::<u64>();
                self.builder.add_node(*node)?;
            }
        }
        Ok(())
    }

    /// Adds the catalog to `state`, which already holds all other tables.
    pub(crate) fn finish(self, mut state: State) -> Result<State, SnapshotError> {
        // This also catches a truncated snapshot, which declares no counts.
        if self.declared != Some(self.actual) {
            return Err(InvariantViolation(COUNT_MISMATCH).into());
        }
        let header = self.header.ok_or(InvariantViolation("the header is missing"))?;
        state.catalog = Arc::new(self.builder.finish(header.tables)?);
        state.applied = header.applied;
        Ok(state)
    }
}
