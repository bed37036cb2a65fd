//! The peer of an accepted inbound connection.

use std::net::IpAddr;
use std::sync::Arc;
use std::time::Duration;

use parking_lot::Mutex;
use tokio::time::Instant;

use herald_runtime::clock;
use herald_runtime::conn_limit::ConnectionPermit;

use super::message::Purpose;
use crate::types::ServerId;

/// How long a vote binds a server without a cluster to the candidate's cluster.
const VOTE_BINDING_TIME: Duration = Duration::from_secs(30);

/// The peer of an accepted connection.
pub(super) struct InboundPeer {
    pub(super) purpose: Purpose,
    /// The server id that the peer has claimed in the handshake.
    pub(super) from: ServerId,
    pub(super) address: IpAddr,
    /// The peer's cluster id, if this server was in no cluster at the handshake. This server joins
    /// that cluster once it accepts the peer's log entries.
    pub(super) joining: Option<u128>,
    pub(super) voted_cluster: Arc<VotedCluster>,
    /// Whether a member of this cluster, other than this server, has the peer's IP address.
    pub(super) is_member: bool,
    /// Counts this connection against the connection limits until it is dropped.
    pub(super) _permit: ConnectionPermit,
}

/// The cluster of the candidate that this server last voted for, while this server belonged to no
/// cluster.
///
/// A server joins a cluster only once it has a log. Until then, a vote binds it to the candidate's
/// cluster, so that it does not help to bootstrap two clusters. The binding is kept only in memory
/// and expires, so that a vote request from an unrelated server cannot keep this server out of its
/// own cluster.
#[derive(Debug, Default)]
pub(super) struct VotedCluster(Mutex<Option<Binding>>);

#[derive(Clone, Copy, Debug)]
struct Binding {
    cluster: u128,
    expires_at: Instant,
}

impl VotedCluster {
    /// Binds this server to `cluster`, unless it is bound to another. Returns whether this server
    /// may vote for a candidate of `cluster`.
    pub(super) fn try_bind(&self, cluster: u128) -> bool {
        let mut current = self.0.lock();
        let now = clock::now();
        if current.is_some_and(|binding| binding.cluster != cluster && now < binding.expires_at) {
            return false;
        }
        *current = Some(Binding { cluster, expires_at: now + VOTE_BINDING_TIME });
        true
    }

    /// Returns whether this server is bound to a cluster.
    pub(super) fn is_bound(&self) -> bool {
        let current = self.0.lock();
        current.is_some_and(|binding| clock::now() < binding.expires_at)
    }
}
