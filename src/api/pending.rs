//! Holds the coordinates that wait for the next batch.

use std::collections::BTreeMap;
use std::collections::btree_map::Entry;
use std::sync::{Mutex, MutexGuard};

use tokio::sync::Notify;

use crate::raft::ProposeError;
use crate::store::coordinate::Location;
use crate::types::{Coordinate, NodeName};

/// Nodes whose coordinates may wait.
pub(super) const NODES_MAX: usize = 16_384;

/// Coordinates in one command: bounds its size in the log.
pub(super) const COMMAND_MAX: usize = 512;

/// Coordinates that wait to be written: the newest one of each node.
#[derive(Debug, Default)]
pub(super) struct PendingLocations {
    newest: Mutex<BTreeMap<NodeName, Coordinate>>,
    pub(super) filled: Notify,
}

impl PendingLocations {
    /// Keeps the newest coordinate of a node.
    ///
    /// # Errors
    /// Too many wait; nothing changed.
    pub(super) fn put(&self, location: Location) -> Result<(), ProposeError> {
        let mut newest = self.lock();
        let full = newest.len() >= NODES_MAX;
        match newest.entry(location.node) {
            Entry::Vacant(_) if full => return Err(ProposeError::Busy { limit: NODES_MAX }),
            Entry::Vacant(entry) => drop(entry.insert(location.coordinate)),
            Entry::Occupied(mut entry) => drop(entry.insert(location.coordinate)),
        }
        self.filled.notify_one();
        Ok(())
    }

    /// Takes up to [`COMMAND_MAX`] of them, in the order of names.
    pub(super) fn take(&self) -> Vec<Location> {
        let mut newest = self.lock();
        let taken = std::iter::from_fn(|| newest.pop_first());
        let locations = taken.map(|(node, coordinate)| Location { node, coordinate });
        locations.take(COMMAND_MAX).collect()
    }

    /// Takes back what could not be written, unless there is something newer.
    pub(super) fn give_back(&self, locations: Vec<Location>) {
        let mut newest = self.lock();
        for Location { node, coordinate } in locations {
            newest.entry(node).or_insert(coordinate);
        }
    }

    pub(super) fn len(&self) -> usize {
        self.lock().len()
    }

    fn lock(&self) -> MutexGuard<'_, BTreeMap<NodeName, Coordinate>> {
        self.newest.lock().expect("no holder of this lock panics")
    }
}
