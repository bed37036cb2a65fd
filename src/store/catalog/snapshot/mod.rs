//! Sections 1 to 3 of a snapshot: the indexes, all services, then each node with what is on it.
//!
//! Coordinates stand with their nodes here, as before they had a table, so that earlier builds
//! can read a snapshot during an upgrade.

mod rows;

use std::io;
use std::sync::Arc;

use self::rows::{Counts, Heads, NodePart};
use super::edit::Broken;
use super::edit::build::{Builder, Host, ServiceRow, WholeNode};
use crate::store::State;
use crate::store::coordinate::{self, Coordinates, Location};
use crate::store::snapshot::chunks::{ChunkWriter, END, Section};
use crate::store::snapshot::error::{EntryError, SHORT, SnapshotError};
use crate::store::stored::Decoder;

const TABLES: Section = 1;
const SERVICES: Section = 2;
const NODES: Section = 3;

/// Whether this module reads the section.
pub(in crate::store) fn has(section: Section) -> bool {
    matches!(section, TABLES..=NODES | END)
}

/// Clears the count of changes, which upgraded servers began at different points.
pub(in crate::store) fn comparable(state: &State) -> State {
    let mut state = state.clone();
    Arc::make_mut(&mut state.catalog).tables.instance_changes = 0;
    state
}

/// Writes the sections, and counts their entries.
pub(in crate::store) fn write(
    state: &State,
    chunks: &mut ChunkWriter<'_, impl io::Write>,
) -> io::Result<Counts> {
    let heads = Heads {
        applied: state.applied,
        tables: state.catalog.tables,
        location_indexes: (state.coordinates.changed, state.coordinates.removed),
    };
    let mut counts = Counts::default();
    chunks.entry(TABLES, |fields| heads.put(fields))?;
    for service in state.catalog.services() {
        counts.services += 1;
        chunks.entry(SERVICES, |fields| {
            rows::put_service(service, fields);
        })?;
    }
    for node in state.catalog.nodes() {
        counts.nodes += 1;
        let place = state.coordinates.of(&node.node.name);
        let place = place.map(|row| (row.value.coordinate, row.modify_index));
        chunks.entry(NODES, |fields| rows::put_node(node, place, fields))?;
        for instance in node.instances() {
            counts.instances += 1;
            chunks.entry(NODES, |fields| {
                rows::put_instance(instance, fields);
            })?;
        }
        for check in node.checks() {
            counts.checks += 1;
            chunks.entry(NODES, |fields| rows::put_check(check, fields))?;
        }
    }
    Ok(counts)
}

/// What the state is made of.
#[derive(Debug)]
pub(in crate::store) enum Entry {
    Tables(Heads),
    Service(ServiceRow),
    Node(Box<WholeNode>),
    /// An entry of a later table, which is only counted here.
    Later,
    End(Counts, Coordinates),
}

/// Entries on their way.
#[derive(Debug, Default)]
pub(in crate::store) struct EntryDecoder {
    /// The node that instances and checks are added to.
    open: Option<Host>,
    coordinates: Coordinates,
    pub(in crate::store) portion: Vec<Entry>,
}

impl EntryDecoder {
    pub(in crate::store) fn take(
        &mut self,
        section: Section,
        mut from: Decoder<'_>,
    ) -> Result<(), EntryError> {
        let from = &mut from;
        if section != NODES {
            self.close()?;
        }
        self.portion.push(match section {
            TABLES => Entry::Tables(Heads::take(from)?),
            SERVICES => Entry::Service(rows::take_service(from)?),
            NODES => return self.part(NodePart::take(from)?),
            END => Entry::End(Counts::take(from)?, std::mem::take(&mut self.coordinates)),
            _ => Entry::Later,
        });
        Ok(())
    }

    fn part(&mut self, part: NodePart) -> Result<(), EntryError> {
        match (part, &mut self.open) {
            (NodePart::Node(row, place), _) => {
                if let Some((coordinate, index)) = place {
                    let node = row.node.name.clone();
                    self.coordinates.restore(
                        &coordinate::key(&node),
                        Location { node, coordinate },
                        index,
                    );
                }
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

    /// The open node is whole.
    fn close(&mut self) -> Result<(), Broken> {
        if let Some(host) = self.open.take() {
            self.portion.push(Entry::Node(Box::new(host.close()?)));
        }
        Ok(())
    }
}

/// What was read so far.
#[derive(Debug, Default)]
pub(in crate::store) struct StateBuilder {
    builder: Builder,
    heads: Option<Heads>,
    found: Counts,
    told: Option<(Counts, Coordinates)>,
}

impl StateBuilder {
    pub(in crate::store) fn entry(&mut self, entry: Entry) -> Result<(), Broken> {
        match entry {
            Entry::Tables(heads) if self.heads.is_none() => self.heads = Some(heads),
            Entry::End(counts, places) if self.told.is_none() => self.told = Some((counts, places)),
            Entry::Later => self.found.later += 1,
            Entry::Tables(_) | Entry::End(..) => return Err(Broken("an entry comes twice")),
            Entry::Service(row) => {
                self.found.services += 1;
                self.builder.service(row)?;
            }
            Entry::Node(hosted) => {
                let (instances, checks) = hosted.counts();
                self.found.nodes += 1;
                self.found.instances += instances as u64;
                self.found.checks += checks as u64;
                self.builder.node(*hosted)?;
            }
        }
        Ok(())
    }

    /// Completes `state`, which has the later tables.
    pub(in crate::store) fn finish(self, mut state: State) -> Result<State, SnapshotError> {
        let end = self.told.filter(|(counts, _)| *counts == self.found);
        (_, state.coordinates) = end.ok_or(Broken(SHORT))?;
        let heads = self.heads.ok_or(Broken("it has no indexes"))?;
        (state.coordinates.changed, state.coordinates.removed) = heads.location_indexes;
        state.catalog = Arc::new(self.builder.finish(heads.tables)?);
        state.applied = heads.applied;
        Ok(state)
    }
}
