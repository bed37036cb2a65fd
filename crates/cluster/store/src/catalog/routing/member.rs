//! An instance with its node, as routing sees it, and the key that identifies it.

use std::sync::Arc;

use herald_types::{NodeName, ServiceId};

use crate::catalog::instance::{CheckSummary, Instance};
use crate::catalog::view::NodeView;

/// An instance on its node.
#[derive(Clone, Copy)]
pub(in crate::catalog) struct Member<'a> {
    pub(in crate::catalog) instance: &'a Instance,
    pub(in crate::catalog) node: &'a Arc<NodeView>,
    pub(in crate::catalog) is_unreachable: bool,
    /// The combined status of the instance's checks and its node's checks.
    pub(in crate::catalog) summary: CheckSummary,
}

pub(super) type InstanceKey = (NodeName, ServiceId);
