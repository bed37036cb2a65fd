//! The catalog changes that the store records in its history of recent changes.

use std::sync::Arc;

use herald_types::{Node, NodeName, Service};

use super::instance::CheckEntry;

/// An entry before and after a change; `None` where it did not exist.
#[derive(Debug)]
pub(crate) struct Versions<T> {
    pub before: Option<Arc<T>>,
    pub(crate) after: Option<Arc<T>>,
}

/// A change of one entry.
#[derive(Debug)]
pub(crate) enum Transition {
    Node(Versions<Node>),
    /// An instance on this node.
    Instance(Arc<Node>, Versions<Service>),
    /// A check on the named node. The service is the instance that the check belongs to, or `None`
    /// for a node check.
    Check(NodeName, Option<Arc<Service>>, Versions<CheckEntry>),
    /// The node was marked as unreachable by the servers (`true`), or the mark was cleared.
    Unreachable(NodeName, bool),
}

impl<T> Versions<T> {
    pub(super) fn new(before: Option<&Arc<T>>, after: Option<&Arc<T>>) -> Self {
        Self { before: before.cloned(), after: after.cloned() }
    }

    /// Returns the version after the change, or the one before it for a removal.
    pub(crate) fn latest(&self) -> Option<&T> {
        self.after.as_deref().or(self.before.as_deref())
    }
}
