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

/// What a caller accepts of the agent's cache (`?cached`, with `Cache-Control`, RFC 9111 §5.2.1). As in
/// Consul, the ages matter only for reads that no blocking query keeps current.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct CachePolicy {
    /// Age from which the servers are asked first; `None` accepts any.
    pub max_age: Option<Duration>,
    /// Age up to which the cache answers if they fail (RFC 5861 §4).
    pub stale_if_error: Duration,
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
    /// Lets the agent answer a read from its cache. Never forwarded.
    pub cache: Option<CachePolicy>,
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
