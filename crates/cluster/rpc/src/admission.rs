//! Decides which connections to the server port are served, so that neither unauthenticated peers
//! nor agents can keep the servers from reaching each other. A connection's handshake lasts until
//! its protocol is known. "The total" is the limit on the number of all connections.
//!
//! **Invariant**: connections that have not finished their handshake take only a small part of the
//! total. At that limit, a new connection displaces (closes) the oldest handshake of the address
//! that has the most handshakes.
//! **Invariant**: Raft has a reserve of connections beyond the total.

use std::cmp::Reverse;
use std::collections::{HashMap, VecDeque};
use std::net::IpAddr;
use std::sync::Arc;
use std::sync::atomic::AtomicUsize;

use parking_lot::Mutex;
use tokio_util::sync::CancellationToken;

use herald_runtime::conn_limit::{ConnectionLimiter, ConnectionPermit, LimitReached};

/// Lower bound of the limit on unfinished handshakes, which is otherwise a quarter of the total.
const MIN_HANDSHAKES: usize = 8;
/// Upper bound of the limit on unfinished handshakes. It is below the default limit per address, so
/// that unfinished handshakes cannot lock out a server that shares their address.
const MAX_HANDSHAKES: usize = 768;
/// The connections that only Raft may use, in total and per address.
const RAFT_RESERVE: usize = 64;
const RAFT_RESERVE_PER_ADDRESS: usize = 16;

/// The connection limits of a listener.
#[derive(Debug)]
pub(super) struct Limits {
    connections: Arc<ConnectionLimiter>,
    raft_reserve: Arc<ConnectionLimiter>,
    max_handshakes: usize,
    handshakes: Mutex<Handshakes>,
}

/// The unfinished handshakes.
#[derive(Debug, Default)]
struct Handshakes {
    /// The handshakes of each address, oldest first.
    by_address: HashMap<IpAddr, VecDeque<Handshake>>,
    count: usize,
    next_number: u64,
}

/// An unfinished handshake.
#[derive(Debug)]
struct Handshake {
    /// Identifies the handshake. A newer one has a higher number.
    number: u64,
    /// Cancelling this closes the connection.
    displaced: CancellationToken,
}

/// One connection's share of the limits, which is released on drop.
#[derive(Debug)]
pub(super) struct Admission {
    limits: Arc<Limits>,
    peer: IpAddr,
    /// The number of this connection's handshake.
    number: u64,
    /// Cancelled if a newer connection displaces this one during its handshake.
    pub(super) displaced: CancellationToken,
    /// `None` if the total was reached when the connection arrived. `finish_handshake` then tries
    /// again to get a permit.
    permit: Option<ConnectionPermit>,
}

impl Limits {
    pub(super) fn new(max_connections: usize, max_per_client: Arc<AtomicUsize>) -> Arc<Self> {
        Arc::new(Self {
            connections: ConnectionLimiter::new(max_connections, max_per_client),
            raft_reserve: ConnectionLimiter::new(
                RAFT_RESERVE,
                Arc::new(RAFT_RESERVE_PER_ADDRESS.into()),
            ),
            max_handshakes: (max_connections / 4).clamp(MIN_HANDSHAKES, MAX_HANDSHAKES),
            handshakes: Mutex::default(),
        })
    }

    /// Lets a new connection begin its handshake. Returns `None` if its address has too many
    /// connections.
    pub(super) fn admit(self: &Arc<Self>, peer: IpAddr) -> Option<Admission> {
        let permit = match self.connections.try_acquire(peer) {
            Ok(permit) => Some(permit),
            // Admit the connection without a permit for now. It may come from another server and be
            // entitled to the reserve for Raft, which only the handshake tells.
            Err(LimitReached::All) => None,
            Err(LimitReached::Client) => return None,
        };

        let displaced = CancellationToken::new();
        let mut handshakes = self.handshakes.lock();
        if handshakes.count >= self.max_handshakes {
            handshakes.displace_one();
        }
        let number = handshakes.insert(peer, displaced.clone());
        Some(Admission { limits: Arc::clone(self), peer, number, displaced, permit })
    }
}

impl Admission {
    /// Ends the handshake. Returns whether the connection may be served.
    pub(super) fn finish_handshake(&mut self, is_raft: bool) -> bool {
        let limits = &self.limits;
        limits.handshakes.lock().remove(self.peer, self.number);

        // A permit may have become free during the handshake.
        if self.permit.is_none() {
            self.permit = limits.connections.try_acquire(self.peer).ok();
        }
        if self.permit.is_none() && is_raft {
            self.permit = limits.raft_reserve.try_acquire(self.peer).ok();
        }
        self.permit.is_some()
    }
}

impl Drop for Admission {
    fn drop(&mut self) {
        self.limits.handshakes.lock().remove(self.peer, self.number);
    }
}

impl Handshakes {
    /// Adds a handshake, and returns its number.
    fn insert(&mut self, peer: IpAddr, displaced: CancellationToken) -> u64 {
        let number = self.next_number;
        self.next_number += 1;
        self.count += 1;
        self.by_address.entry(peer).or_default().push_back(Handshake { number, displaced });
        number
    }

    /// Removes a handshake, if it is there, and returns its token.
    fn remove(&mut self, peer: IpAddr, number: u64) -> Option<CancellationToken> {
        let queue = self.by_address.get_mut(&peer)?;
        // The queue is sorted by number, because handshakes are appended as they begin.
        let position = queue.binary_search_by_key(&number, |handshake| handshake.number).ok()?;
        let handshake = queue.remove(position)?;
        if queue.is_empty() {
            self.by_address.remove(&peer);
        }
        self.count -= 1;
        Some(handshake.displaced)
    }

    /// Closes the connection with the oldest handshake of the address that has the most handshakes.
    fn displace_one(&mut self) {
        // Among addresses with equally many, the one with the oldest handshake loses it.
        let victim = self
            .by_address
            .iter()
            .filter_map(|(peer, queue)| Some((*peer, queue.len(), queue.front()?.number)))
            .max_by_key(|&(_, count, oldest)| (count, Reverse(oldest)));
        let Some((peer, _, oldest)) = victim else {
            return;
        };
        if let Some(displaced) = self.remove(peer, oldest) {
            displaced.cancel();
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const SERVER: IpAddr = IpAddr::V4(std::net::Ipv4Addr::new(10, 0, 0, 1));
    const OTHER: IpAddr = IpAddr::V4(std::net::Ipv4Addr::new(10, 0, 0, 2));

    fn limits(max_connections: usize) -> Arc<Limits> {
        Limits::new(max_connections, Arc::new(usize::MAX.into()))
    }

    #[test]
    fn idle_connections_displace_only_each_other() {
        let limits = limits(40);
        let slow = limits.admit(SERVER).unwrap();

        let idle: Vec<_> = (0..100).map(|_| limits.admit(OTHER).unwrap()).collect();

        assert!(!slow.displaced.is_cancelled());
        // The limit is 40 / 4 = 10 handshakes, which leaves 9 for the idle connections.
        let (oldest, newest) = idle.split_at(91);
        assert!(oldest.iter().all(|admission| admission.displaced.is_cancelled()));
        assert!(newest.iter().all(|admission| !admission.displaced.is_cancelled()));
    }

    #[test]
    fn only_raft_is_served_beyond_the_total() {
        let limits = limits(2);
        let mut served = Vec::new();
        // The first two connections use up the total, since `served` keeps them open.
        for (is_raft, is_served) in [(false, true), (false, true), (false, false), (true, true)] {
            let mut admission = limits.admit(OTHER).unwrap();
            assert_eq!(admission.finish_handshake(is_raft), is_served);
            served.push(admission);
        }
        assert_eq!(limits.handshakes.lock().count, 0);
    }
}
