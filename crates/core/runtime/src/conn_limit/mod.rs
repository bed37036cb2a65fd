//! Limits a listener's connections, in total and per client address, so that one client cannot
//! exhaust them.

pub mod quota;

use std::collections::HashMap;
use std::net::IpAddr;
use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering};

use parking_lot::Mutex;

/// Counts and limits open connections by client address.
#[derive(Debug)]
pub struct ConnectionLimiter {
    counts: Mutex<ConnectionCounts>,
    max_total: usize,
    /// The limit for each address, which may change at run time.
    max_per_client: Arc<AtomicUsize>,
    /// The limit for a loopback address. It applies only if it is higher than `max_per_client`.
    max_per_loopback: AtomicUsize,
}

/// Maximum connections per client address. A loopback address has its own limit, since all local
/// programs share that address.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct ClientLimit {
    /// The limit of an address that is not loopback.
    pub remote: usize,
    /// The limit of a loopback address; at least `remote`.
    pub loopback: usize,
}

impl ClientLimit {
    /// Returns the same limit for all addresses.
    pub fn uniform(count: usize) -> Self {
        Self { remote: count, loopback: count }
    }
}

#[derive(Debug, Default)]
struct ConnectionCounts {
    total: usize,
    by_ip: HashMap<IpAddr, usize>,
}

/// The limit that rejected a connection. The connection is not counted.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum LimitReached {
    /// The total limit.
    All,
    /// The limit for this address.
    Client,
}

/// A permit for one connection, released on drop.
#[derive(Debug)]
pub struct ConnectionPermit {
    limiter: Arc<ConnectionLimiter>,
    ip: IpAddr,
}

impl ConnectionLimiter {
    /// Creates a limiter with a total limit and a per-address limit that may change at run time.
    pub fn new(max_total: usize, max_per_client: Arc<AtomicUsize>) -> Arc<Self> {
        Arc::new(Self {
            counts: Mutex::default(),
            max_total,
            max_per_client,
            max_per_loopback: AtomicUsize::new(0),
        })
    }

    /// Sets the per-address limit for new connections. Open connections are unaffected.
    pub fn set_limit(&self, limit: ClientLimit) {
        self.max_per_client.store(limit.remote, Ordering::Relaxed);
        self.max_per_loopback.store(limit.loopback, Ordering::Relaxed);
    }

    /// Acquires a permit for a connection from `ip`. An IPv4-mapped IPv6 address counts as the IPv4
    /// address.
    ///
    /// # Errors
    /// [`LimitReached`].
    pub fn try_acquire(self: &Arc<Self>, ip: IpAddr) -> Result<ConnectionPermit, LimitReached> {
        let ip = ip.to_canonical();

        // Check and increment under one lock, so that concurrent accepts cannot exceed a limit.
        let mut counts = self.counts.lock();
        if counts.total >= self.max_total {
            return Err(LimitReached::All);
        }
        let client_count = counts.by_ip.get(&ip).copied().unwrap_or_default();
        if client_count >= self.limit_for(ip) {
            return Err(LimitReached::Client);
        }
        counts.total += 1;
        counts.by_ip.insert(ip, client_count + 1);
        drop(counts);

        Ok(ConnectionPermit { limiter: Arc::clone(self), ip })
    }

    /// Returns the maximum number of connections from `ip`.
    fn limit_for(&self, ip: IpAddr) -> usize {
        let max_per_client = self.max_per_client.load(Ordering::Relaxed);
        if ip.is_loopback() {
            max_per_client.max(self.max_per_loopback.load(Ordering::Relaxed))
        } else {
            max_per_client
        }
    }
}

impl Drop for ConnectionPermit {
    fn drop(&mut self) {
        let mut counts = self.limiter.counts.lock();
        counts.total = counts.total.saturating_sub(1);
        if let Some(client_count) = counts.by_ip.get_mut(&self.ip) {
            *client_count -= 1;
            // Remove idle addresses, so that the map is bounded by the open connections.
            if *client_count == 0 {
                counts.by_ip.remove(&self.ip);
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn connections_are_limited_per_client_and_in_total() {
        // Three connections in total, and two per client.
        let limiter = ConnectionLimiter::new(3, Arc::new(AtomicUsize::new(2)));
        let [first, second] = [[127, 0, 0, 1], [127, 0, 0, 2]].map(IpAddr::from);
        // `::ffff:127.0.0.1`, which counts as the same client as `first`.
        let mapped = IpAddr::from([0, 0, 0, 0, 0, 0xffff, 0x7f00, 1]);

        let permit = limiter.try_acquire(first).unwrap();
        let _other = limiter.try_acquire(mapped).unwrap();
        assert_eq!(limiter.try_acquire(first).unwrap_err(), LimitReached::Client);

        let _third = limiter.try_acquire(second).unwrap();
        assert_eq!(limiter.try_acquire(second).unwrap_err(), LimitReached::All);

        drop(permit);
        assert!(limiter.try_acquire(second).is_ok());
    }

    #[test]
    fn only_loopback_has_the_higher_limit() {
        let max_total = 9;
        let limiter = ConnectionLimiter::new(max_total, Arc::default());
        limiter.set_limit(ClientLimit { remote: 1, loopback: 3 });
        for (ip, limit) in [("10.0.0.1", 1), ("::1", 3), ("::ffff:127.0.0.1", 3)] {
            let permits =
                (0..max_total).map_while(|_| limiter.try_acquire(ip.parse().unwrap()).ok());
            assert_eq!(permits.collect::<Vec<_>>().len(), limit, "{ip}");
        }
    }
}
