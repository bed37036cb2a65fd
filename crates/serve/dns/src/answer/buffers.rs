//! The scratch space of a worker thread. It is reused for every query, so that no query allocates.

use std::net::IpAddr;

use super::instances::select::Scratch;
use crate::wire::compress::NameSpan;
use crate::wire::name::{DottedName, Name};

/// Buffers whose contents mean nothing between two queries.
#[derive(Debug, Default)]
pub(crate) struct Buffers {
    /// For selecting and shuffling instances.
    pub(crate) scratch: Scratch,
    /// The targets of SRV records.
    pub(crate) glue: Vec<Glue>,
    /// For joining labels with dots.
    pub(crate) dotted: DottedName,
    /// The name being followed in an alias chain.
    pub(crate) alias_name: Name,
}

/// The target of an SRV record, saved for the additional section.
#[derive(Clone, Copy, Debug)]
pub(crate) struct Glue {
    pub(crate) target: NameSpan,
    /// The target's addresses. If it has two, IPv4 is first. Both are `None` if the target is a
    /// host name that must still be resolved.
    pub(crate) addresses: [Option<IpAddr>; 2],
    /// The instance's position among the service's eligible instances.
    pub(crate) position: usize,
    /// The memory address of the view of the instance's node, which serves as the node's identity.
    pub(crate) node: usize,
    /// Whether the target is the name of that node.
    pub(crate) is_node: bool,
    /// Whether that node has metadata to send.
    pub(crate) has_txt: bool,
}
