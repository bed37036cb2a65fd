//! The network coordinates of nodes. A coordinate is removed and renamed with its node.

use std::time::Duration;

use herald_types::{Coordinate, NodeName};

use super::catalog::snapshot::NodeAnnex;
use super::catalog::{Catalog, NodeEvent};
use super::change::{At, Names};
use super::stored::{Decoder, Encoder, Record, Stored, StoredError, record};
use super::table::{Row, Table, Value};

/// The operation kind and the table number. Snapshots store the rows with their nodes.
pub(super) const KIND: u16 = 3;

/// Coordinates by lowercase node name.
pub type Coordinates = Table<KIND, Location>;

/// A node and its network coordinate.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Location {
    /// The node.
    pub node: NodeName,
    /// Its coordinate. Stored as received; applying a command never computes with it.
    pub coordinate: Coordinate,
}

impl Value for Location {}

impl super::State {
    /// Returns a function that estimates the round-trip time from `origin` to a node.
    pub fn round_trips(&self, origin: &NodeName) -> Option<impl Fn(&NodeName) -> Option<Duration>> {
        let place = |node: &NodeName| Some(self.coordinates.of(node)?.value.coordinate);
        let origin = place(origin)?;
        Some(move |node: &NodeName| Some(origin.distance(&place(node)?)))
    }
}

impl Coordinates {
    /// Returns the coordinate of a node.
    pub fn of(&self, node: &NodeName) -> Option<&Row<Location>> {
        self.get(&key(node))
    }

    /// Returns the scope of one node's coordinate, for a blocking query.
    pub fn scope_of(node: &NodeName) -> Names {
        Self::one(&key(node))
    }

    pub(super) fn apply(&mut self, locations: Vec<Location>, catalog: &Catalog, at: &mut At<'_>) {
        for Location { node, coordinate } in locations {
            let is_known = self
                .of(&node)
                .is_some_and(|row| row.value.coordinate == coordinate);
            // The node may have been removed while its coordinate was in flight.
            if let Some(entry) = catalog.node(&node)
                && !is_known
            {
                self.locate(entry.node.name.clone(), coordinate, at);
            }
        }
    }

    pub(super) fn react(&mut self, event: &NodeEvent, at: &mut At<'_>) {
        match event {
            NodeEvent::Removed(node) => self.remove(&key(node), at),
            NodeEvent::Renamed { from, to } => {
                if let Some(row) = self.of(from) {
                    self.locate(to.clone(), row.value.coordinate, at);
                }
                // A change of letter case keeps the same key, which must not be removed.
                if from != to {
                    self.remove(&key(from), at);
                }
            }
            NodeEvent::CheckLost(..) => {}
        }
    }

    fn locate(&mut self, node: NodeName, coordinate: Coordinate, at: &mut At<'_>) {
        self.put(&key(&node), Location { node, coordinate }, at);
    }
}

/// Snapshots store coordinates with their nodes, as they did before this table existed, so that
/// earlier builds can read a snapshot during an upgrade.
impl NodeAnnex for Coordinates {
    fn put_head(&self, fields: &mut Record<'_>) {
        fields.required(&(self.changed, self.removed));
    }

    fn take_head(&mut self, fields: &mut Decoder<'_>) -> Result<(), StoredError> {
        (self.changed, self.removed) = fields.required()?;
        Ok(())
    }

    fn put_row(&self, node: &NodeName, fields: &mut Record<'_>) {
        let row = self.of(node);
        fields.field(&row.map(|row| (row.value.coordinate, row.modify_index)));
    }

    fn take_row(&mut self, node: &NodeName, fields: &mut Decoder<'_>) -> Result<(), StoredError> {
        if let Some((coordinate, index)) = fields.field()? {
            let node = node.clone();
            self.restore(&key(&node), Location { node, coordinate }, index);
        }
        Ok(())
    }
}

fn key(node: &NodeName) -> String {
    node.as_str().to_ascii_lowercase()
}

impl Stored for [f64; Coordinate::DIMENSIONS] {
    fn put(&self, out: &mut Encoder) {
        for number in self {
            number.put(out);
        }
    }

    fn take(from: &mut Decoder<'_>) -> Result<Self, StoredError> {
        let mut vector = Self::default();
        for number in &mut vector {
            *number = from.required()?;
        }
        Ok(vector)
    }
}

record!(Coordinate, "octets after the last field of a coordinate" {
    vector: required,
    error: required,
    adjustment: required,
    height: required,
});

record!(Location, "octets after the last field of a location" {
    node: required,
    coordinate: required,
});
