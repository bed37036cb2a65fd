//! A server whose connection was admitted.

use std::net::IpAddr;
use std::sync::{Arc, Mutex};
use std::time::Duration;

use tokio::time::Instant;

use herald_base::clock;
use herald_base::conn_limit::Place;

use super::message::Purpose;
use crate::lock;
use crate::types::ServerId;

/// How long a vote of a server without a cluster binds it to that of the candidate.
const COURTED: Duration = Duration::from_secs(30);

/// The peer of an admitted connection.
pub(super) struct Guest {
    pub(super) purpose: Purpose,
    pub(super) from: ServerId,
    pub(super) address: IpAddr,
    /// The cluster that this server would enter with what it is sent.
    pub(super) joining: Option<u128>,
    pub(super) courted: Arc<VotedCluster>,
    /// Whether other servers of this one's cluster are at that address.
    pub(super) is_member: bool,
    pub(super) _place: Place,
}

/// For which cluster this server, while it has none, has voted last. It enters one only with a log;
/// in between it must not help to found two. In memory, and for a while only: a vote that a stranger
/// has asked for shall not keep it from its own cluster.
#[derive(Debug, Default)]
pub(super) struct VotedCluster(Mutex<Option<(u128, Instant)>>);

impl VotedCluster {
    /// Whether it may vote in that cluster now; it is bound to it then.
    pub(super) fn court(&self, cluster: u128) -> bool {
        let mut bound = lock(&self.0);
        let now = clock::now();
        if bound.is_some_and(|(to, since)| to != cluster && now < since + COURTED) {
            return false;
        }
        *bound = Some((cluster, now));
        true
    }

    /// Whether it is bound to one.
    pub(super) fn is_bound(&self) -> bool {
        let bound = lock(&self.0);
        bound.is_some_and(|(_, since)| clock::now() < since + COURTED)
    }
}
