//! The changes of the catalog that people want to look back on.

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
    /// A check of this node, or of this instance on it.
    Check(NodeName, Option<Arc<Service>>, Versions<CheckEntry>),
    /// This node is doubted now, or no longer.
    Doubt(NodeName, bool),
}

impl<T> Versions<T> {
    pub(super) fn new(before: Option<&Arc<T>>, after: Option<&Arc<T>>) -> Self {
        Self {
            before: before.cloned(),
            after: after.cloned(),
        }
    }

    /// Gives the version after the change, or else the last one.
    pub(crate) fn newest(&self) -> Option<&T> {
        self.after.as_deref().or(self.before.as_deref())
    }
}
