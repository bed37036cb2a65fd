//! What every read and write of shared state carries with it.

use std::net::IpAddr;
use std::sync::Arc;
use std::time::Duration;

use super::{Datacenter, Index};

/// How fresh a read must be: the API's default, `?consistent` or `?stale`.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub enum Consistency {
    /// Served by the leader under its lease.
    #[default]
    Default,
    /// Served by the leader after a quorum round.
    Consistent,
    /// Served by any server from memory.
    Stale,
}

/// Carried by every call into `api`, forwarded verbatim between servers: the place where
/// access control and other datacenters live.
#[derive(Clone, Debug, Default)]
pub struct RequestContext {
    /// Secret of the caller; `None` is anonymous.
    pub token: Option<Arc<str>>,
    /// Datacenter asked for; `None` is the local one.
    pub datacenter: Option<Datacenter>,
    /// Peered cluster whose entries are asked for; `None` is this one. herald has no peers, so a
    /// read that names one sees nothing.
    pub peer: Option<Arc<str>>,
    /// How fresh the answer must be.
    pub consistency: Consistency,
    /// Long poll: wait until the result's index is above this one; `None` does not wait.
    pub index: Option<Index>,
    /// Longest wait of a long poll.
    pub wait: Option<Duration>,
    /// Longest time the whole call may take; `None` takes the API's default.
    pub deadline: Option<Duration>,
    /// Whether a write fails on a server that does not lead, where it would else go to the leader.
    pub leader_only: bool,
    /// The caller's address; `None` is the agent itself.
    pub source: Option<IpAddr>,
}
