//! Lists what has recently changed in the catalog, so that a reader who knows an earlier state needs
//! only the difference.
//!
//! The log names what has changed, and holds no content. It is not part of a snapshot. All servers
//! log the same changes at the same indexes, but their logs may reach back to different indexes.
//!
//! **Invariant**: the log has every change after the index `complete_after`.

use std::net::IpAddr;
use std::ops::Bound::{Excluded, Unbounded};
use std::sync::Arc;

use imbl::OrdMap;

use herald_types::{Index, NodeName, ServiceId, ServiceName};

use crate::catalog::Instance;
use crate::partial::CatalogKey;

/// Maximum number of changes in the log: five minutes at 100 changes per second, in about 4 MB.
pub const MAX_CHANGES: usize = 32_768;
/// How many changes are dropped at once from a full log, so that they share one copy of the
/// persistent map's nodes.
const TRIMMED_CHANGES: usize = 256;

/// Something that a command has added, changed or removed.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Change {
    /// An instance, its node, a check of either, or the node's unreachable mark.
    Instance(InstanceName),
    /// A node's own fields.
    Node(NodeName),
    /// A node or an instance that has or had this address, which is not IPv4-mapped.
    Address(IpAddr),
}

/// Identifies an instance, in the spelling that it had at the time of a change.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub struct InstanceName {
    /// Its service.
    pub service: ServiceName,
    /// Its node.
    pub node: NodeName,
    /// Its ID on that node.
    pub id: ServiceId,
}

/// The latest changes of a server's catalog. Cloning is O(1).
#[derive(Clone, Debug, Default)]
pub struct ChangeLog {
    by_index: OrdMap<Index, Arc<[Change]>>,
    change_count: usize,
    complete_after: Index,
}

impl Change {
    /// Returns the name whose content the change may affect.
    pub fn key(&self) -> CatalogKey {
        match self {
            Self::Instance(instance) => CatalogKey::Service(instance.service.clone()),
            Self::Node(name) => CatalogKey::Node(name.clone()),
            Self::Address(ip) => CatalogKey::Address(*ip),
        }
    }
}

impl InstanceName {
    /// Returns the name of `instance`.
    pub fn of(instance: &Instance) -> Self {
        Self {
            service: instance.service.name.clone(),
            node: instance.node.clone(),
            id: instance.service.id.clone(),
        }
    }
}

impl ChangeLog {
    /// Creates the log of a catalog whose changes up to `index` are unknown.
    pub(crate) fn starting_after(index: Index) -> Self {
        Self { complete_after: index, ..Self::default() }
    }

    /// Returns the query index of the latest change, or 0 if there has been none.
    pub fn last_index(&self) -> Index {
        self.by_index.get_max().map_or(self.complete_after, |(index, _)| *index)
    }

    /// Iterates over the changes after the query index `index`, oldest first and with repetitions.
    /// Returns `None` if the log does not reach back that far.
    pub fn after(&self, index: Index) -> Option<impl Iterator<Item = &Change>> {
        if index < self.complete_after {
            return None;
        }
        let commands = self.by_index.range((Excluded(index), Unbounded));
        Some(commands.flat_map(|(_, changes)| changes.iter()))
    }

    /// Like [`ChangeLog::after`], but only for instances.
    pub fn instances_after(&self, index: Index) -> Option<impl Iterator<Item = &InstanceName>> {
        Some(self.after(index)?.filter_map(|change| match change {
            Change::Instance(name) => Some(name),
            Change::Node(_) | Change::Address(_) => None,
        }))
    }

    /// Adds the changes of the command at `index`.
    pub(crate) fn append(&mut self, index: Index, changes: Vec<Change>) {
        if changes.is_empty() {
            return;
        }
        self.change_count += changes.len();
        self.by_index.insert(index, changes.into());
        if self.change_count <= MAX_CHANGES {
            return;
        }

        while self.change_count > MAX_CHANGES - TRIMMED_CHANGES
            && let Some((oldest, changes)) = self.by_index.get_min()
        {
            self.change_count -= changes.len();
            self.complete_after = *oldest;
            self.by_index.remove(&self.complete_after);
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn changes(count: usize) -> Vec<Change> {
        vec![Change::Node("n1".parse().unwrap()); count]
    }

    fn count_after(log: &ChangeLog, index: u64) -> Option<usize> {
        log.after(Index(index)).map(Iterator::count)
    }

    #[test]
    fn changes_at_the_given_index_are_left_out() {
        let mut log = ChangeLog::starting_after(Index(3));
        log.append(Index(5), changes(1));
        log.append(Index(7), changes(2));
        log.append(Index(8), Vec::new());

        let counts = [2, 3, 5, 7].map(|index| count_after(&log, index));

        assert_eq!(counts, [None, Some(3), Some(2), Some(0)]);
        assert_eq!(log.last_index(), Index(7));
    }

    #[test]
    fn full_log_drops_its_oldest_commands() {
        let mut log = ChangeLog::default();
        for index in 1..=3 {
            log.append(Index(index), changes(MAX_CHANGES / 2));
        }

        assert_eq!(count_after(&log, 1), None);
        assert_eq!(count_after(&log, 2), Some(MAX_CHANGES / 2));
    }

    #[test]
    fn command_that_exceeds_the_log_still_raises_its_index() {
        let mut log = ChangeLog::default();

        log.append(Index(9), changes(MAX_CHANGES + 1));

        assert_eq!(count_after(&log, 8), None);
        assert_eq!(log.last_index(), Index(9));
    }
}
