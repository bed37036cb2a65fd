//! Sections 1 to 3 of a snapshot: the indexes, all services, then each node with its instances and
//! checks.
//!
//! Coordinates are stored with their nodes, where earlier builds expect them: see [`NodeAnnex`].

mod build;
mod gathering;
mod rows;

use std::io;
use std::sync::Arc;

use self::build::{Builder, Host, WholeNode};
pub(crate) use self::rows::NodeAnnex;
use self::rows::{Counts, Heads, NodePart};
use super::edit::Broken;
use super::state::ServiceEntry;
use crate::State;
use crate::snapshot::chunks::{ChunkWriter, END, Section};
use crate::snapshot::error::{EntryError, SHORT, SnapshotError};
use crate::stored::{Decoder, Stored as _};

const TABLES: Section = 1;
const SERVICES: Section = 2;
const NODES: Section = 3;

/// Returns whether this module reads the section.
pub(crate) fn has(section: Section) -> bool {
    matches!(section, TABLES..=NODES | END)
}

/// Returns the state without its change counter, which upgraded servers started at different
/// points.
pub(crate) fn comparable(state: &State) -> State {
    let mut state = state.clone();
    Arc::make_mut(&mut state.catalog).tables.instance_changes = 0;
    state
}

/// Writes the catalog's sections and returns their entry counts.
pub(crate) fn write(
    state: &State,
    chunks: &mut ChunkWriter<'_, impl io::Write>,
) -> io::Result<Counts> {
    let heads = Heads {
        applied: state.applied,
        tables: state.catalog.tables,
    };
    let mut counts = Counts::default();
    chunks.entry(TABLES, |fields| heads.put(state.annex(), fields))?;
    for service in state.catalog.services() {
        counts.services += 1;
        chunks.entry(SERVICES, |fields| rows::put_service(service, fields))?;
    }
    for node in state.catalog.nodes() {
        counts.nodes += 1;
        chunks.entry(NODES, |fields| rows::put_node(node, state.annex(), fields))?;
        for instance in node.instances() {
            counts.instances += 1;
            chunks.entry(NODES, |fields| rows::put_instance(instance, fields))?;
        }
        for check in node.checks() {
            counts.checks += 1;
            chunks.entry(NODES, |fields| rows::put_check(check, fields))?;
        }
    }
    Ok(counts)
}

/// A decoded entry of a snapshot.
#[derive(Debug)]
pub(crate) enum Entry {
    Tables(Heads),
    Service(ServiceEntry),
    Node(Box<WholeNode>),
    /// An entry of one of the generic tables, which is only counted here.
    Later,
    End(Counts),
}

/// Decodes snapshot entries into batches.
#[derive(Debug, Default)]
pub(crate) struct EntryDecoder {
    /// The node that instances and checks are added to.
    open: Option<Host>,
    pub(crate) portion: Vec<Entry>,
}

impl EntryDecoder {
    pub(crate) fn take(
        &mut self,
        section: Section,
        from: &mut Decoder<'_>,
        annex: &mut impl NodeAnnex,
    ) -> Result<(), EntryError> {
        if section != NODES {
            self.close()?;
        }
        self.portion.push(match section {
            TABLES => Entry::Tables(Heads::take(from, annex)?),
            SERVICES => Entry::Service(rows::take_service(from)?),
            NODES => return self.part(NodePart::take(from, annex)?),
            END => Entry::End(Counts::take(from)?),
            _ => Entry::Later,
        });
        Ok(())
    }

    fn part(&mut self, part: NodePart) -> Result<(), EntryError> {
        match (part, &mut self.open) {
            (NodePart::Node(row), _) => {
                self.close()?;
                self.open = Some(Host::new(row));
            }
            (NodePart::Instance(row), Some(host)) => host.instance(row)?,
            (NodePart::Check(row), Some(host)) => host.check(row)?,
            (NodePart::Instance(_), None) => Err(Broken("an instance without its node"))?,
            (NodePart::Check(_), None) => Err(Broken("a check without its node"))?,
        }
        Ok(())
    }

    /// Completes the current node, if there is one.
    fn close(&mut self) -> Result<(), Broken> {
        if let Some(host) = self.open.take() {
            self.portion.push(Entry::Node(Box::new(host.close()?)));
        }
        Ok(())
    }
}

/// Builds the state from the entries read so far.
#[derive(Debug, Default)]
pub(crate) struct StateBuilder {
    builder: Builder,
    heads: Option<Heads>,
    found: Counts,
    told: Option<Counts>,
}

impl StateBuilder {
    pub(crate) fn add(&mut self, portion: Vec<Entry>) -> Result<(), Broken> {
        portion.into_iter().try_for_each(|entry| self.entry(entry))
    }

    fn entry(&mut self, entry: Entry) -> Result<(), Broken> {
        match entry {
            Entry::Tables(heads) if self.heads.is_none() => self.heads = Some(heads),
            Entry::End(counts) if self.told.is_none() => self.told = Some(counts),
            Entry::Later => self.found.later += 1,
            Entry::Tables(_) | Entry::End(..) => return Err(Broken("an entry comes twice")),
            Entry::Service(row) => {
                self.found.services += 1;
                self.builder.service(row)?;
            }
            Entry::Node(hosted) => {
                let tally = hosted.tally;
                self.found.nodes += 1;
                self.found.instances += tally.instances;
                self.found.checks += tally.passing + tally.warning + tally.critical;
                self.builder.node(*hosted)?;
            }
        }
        Ok(())
    }

    /// Adds the catalog to `state`, which already holds the generic tables.
    pub(crate) fn finish(self, mut state: State) -> Result<State, SnapshotError> {
        if self.told != Some(self.found) {
            return Err(Broken(SHORT).into());
        }
        let heads = self.heads.ok_or(Broken("it has no indexes"))?;
        state.catalog = Arc::new(self.builder.finish(heads.tables)?);
        state.applied = heads.applied;
        Ok(state)
    }
}
