//! The network coordinates of nodes. A coordinate is removed and renamed with its node.

use herald_types::{Coordinate, NodeName};

use super::catalog::snapshot::NodeExtension;
use super::catalog::{Catalog, NodeEvent};
use super::change::{ApplyContext, NameScope};
use super::stored::{Decoder, Encoder, Record, Stored, StoredError, record};
use super::table::{Row, Table, Value};

/// The number that identifies this table among the tables, and its operation in the Raft log. In a
/// snapshot, each coordinate is stored with its node.
pub(crate) const KIND: u16 = 3;

/// Coordinates by lowercase node name.
pub type Coordinates = Table<KIND, NodeCoordinate>;

/// A node and its network coordinate.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct NodeCoordinate {
    /// The node.
    pub node: NodeName,
    /// The node's coordinate. It is stored as received, and applying a command does no arithmetic
    /// on it.
    pub coordinate: Coordinate,
}

impl Value for NodeCoordinate {}

impl Coordinates {
    /// Returns the coordinate of a node.
    pub fn for_node(&self, node: &NodeName) -> Option<&Row<NodeCoordinate>> {
        self.get(&key(node))
    }

    /// Returns what a blocking query must watch to see changes of one node's coordinate.
    pub fn scope_of(node: &NodeName) -> NameScope {
        Self::name_scope(&key(node))
    }

    pub(crate) fn apply(
        &mut self,
        coordinates: Vec<NodeCoordinate>,
        catalog: &Catalog,
        ctx: &mut ApplyContext<'_>,
    ) {
        for NodeCoordinate { node, coordinate } in coordinates {
            // An unchanged coordinate must not wake blocking queries.
            let stored = self.for_node(&node);
            let is_unchanged = stored.is_some_and(|row| row.value.coordinate == coordinate);
            // The node may have been removed while its coordinate was in flight.
            if let Some(entry) = catalog.node(&node)
                && !is_unchanged
            {
                // Store the catalog's spelling of the name, not the sender's.
                let node = entry.node.name.clone();
                self.put(&key(&node), NodeCoordinate { node, coordinate }, ctx);
            }
        }
    }

    pub(crate) fn react(&mut self, event: &NodeEvent, ctx: &mut ApplyContext<'_>) {
        match event {
            NodeEvent::Removed(node) => self.remove(&key(node), ctx),
            NodeEvent::Renamed { from, to } => {
                if let Some(row) = self.for_node(from) {
                    let coordinate = row.value.coordinate;
                    self.put(&key(to), NodeCoordinate { node: to.clone(), coordinate }, ctx);
                }
                // A change of letter case keeps the same key, which must not be removed.
                if from != to {
                    self.remove(&key(from), ctx);
                }
            }
            NodeEvent::CheckLost(..) => {}
        }
    }
}

/// Snapshots store coordinates with their nodes, as they did before this table existed, so that
/// earlier builds can read a snapshot during an upgrade.
impl NodeExtension for Coordinates {
    fn encode_header(&self, fields: &mut Record<'_>) {
        fields.required(&self.last_change);
        fields.required(&self.last_pruned);
    }

    fn decode_header(&mut self, fields: &mut Decoder<'_>) -> Result<(), StoredError> {
        self.last_change = fields.required()?;
        self.last_pruned = fields.required()?;
        Ok(())
    }

    fn encode_row(&self, node: &NodeName, fields: &mut Record<'_>) {
        let row = self.for_node(node);
        fields.field(&row.map(|row| (row.value.coordinate, row.modify_index)));
    }

    fn decode_row(&mut self, node: &NodeName, fields: &mut Decoder<'_>) -> Result<(), StoredError> {
        if let Some((coordinate, index)) = fields.field()? {
            let node = node.clone();
            self.restore(&*key(&node), NodeCoordinate { node, coordinate }, index);
        }
        Ok(())
    }
}

fn key(node: &NodeName) -> String {
    node.as_str().to_ascii_lowercase()
}

impl Stored for [f64; Coordinate::DIMENSIONS] {
    fn encode(&self, out: &mut Encoder) {
        for number in self {
            number.encode(out);
        }
    }

    fn decode(from: &mut Decoder<'_>) -> Result<Self, StoredError> {
        let mut vector = Self::default();
        for number in &mut vector {
            *number = from.required()?;
        }
        Ok(vector)
    }
}

// `record!` defines the stored encoding: the fields in order, of which a `required` one is always
// written. The string is the error text for unknown bytes after the last field.
record!(Coordinate, "bytes after the last field of a coordinate" {
    vector: required,
    error: required,
    adjustment: required,
    height: required,
});

record!(NodeCoordinate, "bytes after the last field of a location" {
    node: required,
    coordinate: required,
});
