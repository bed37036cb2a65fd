//! Limits a listener's connections, in total and per client address, so that one client cannot
//! exhaust them.

pub mod shares;

use std::collections::HashMap;
use std::net::IpAddr;
use std::sync::atomic::{AtomicUsize, Ordering};
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};

/// Counts and limits open connections by client address.
#[derive(Debug)]
pub struct Clients {
    census: Mutex<Census>,
    all_max: usize,
    of_client_max: Arc<AtomicUsize>,
    /// The limit for a loopback address, if that is higher.
    of_loopback_max: AtomicUsize,
}

/// Maximum connections per address. Loopback has its own limit, since all local programs share that
/// address.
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
        let (remote, loopback) = (count, count);
        Self { remote, loopback }
    }
}

#[derive(Debug, Default)]
struct Census {
    total: usize,
    by_ip: HashMap<IpAddr, usize>,
}

/// The limit that rejected a connection. The connection is not counted.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Full {
    /// The total limit.
    All,
    /// The limit for this address.
    Client,
}

/// A permit for one connection, released on drop.
#[derive(Debug)]
pub struct Place {
    clients: Arc<Clients>,
    ip: IpAddr,
}

impl Clients {
    /// Creates a limiter with a total limit and a per-address limit that may change at run time.
    pub fn new(all_max: usize, of_client_max: Arc<AtomicUsize>) -> Arc<Self> {
        Arc::new(Self {
            census: Mutex::default(),
            all_max,
            of_client_max,
            of_loopback_max: AtomicUsize::new(0),
        })
    }

    /// Sets the per-address limit for new connections. Open connections are unaffected.
    pub fn set_limit(&self, limit: ClientLimit) {
        self.of_client_max.store(limit.remote, Ordering::Relaxed);
        self.of_loopback_max
            .store(limit.loopback, Ordering::Relaxed);
    }

    /// Acquires a permit for a connection from `ip`. An IPv4-mapped IPv6 address counts as the IPv4
    /// address.
    ///
    /// # Errors
    /// [`Full`].
    pub fn enter(self: &Arc<Self>, ip: IpAddr) -> Result<Place, Full> {
        let ip = ip.to_canonical();
        let mut census = self.lock();
        if census.total >= self.all_max {
            return Err(Full::All);
        }
        let of_client = census.by_ip.get(&ip).copied().unwrap_or_default();
        if of_client >= self.of_client_max.load(Ordering::Relaxed)
            && !(ip.is_loopback() && of_client < self.of_loopback_max.load(Ordering::Relaxed))
        {
            return Err(Full::Client);
        }
        census.total += 1;
        census.by_ip.insert(ip, of_client + 1);
        drop(census);
        let clients = Arc::clone(self);
        Ok(Place { clients, ip })
    }

    /// Locks the counts, ignoring poisoning.
    fn lock(&self) -> MutexGuard<'_, Census> {
        self.census.lock().unwrap_or_else(PoisonError::into_inner)
    }
}

impl Drop for Place {
    fn drop(&mut self) {
        let mut census = self.clients.lock();
        census.total = census.total.saturating_sub(1);
        if let Some(of_client) = census.by_ip.get_mut(&self.ip) {
            *of_client -= 1;
            if *of_client == 0 {
                census.by_ip.remove(&self.ip);
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn connections_are_counted_per_client_and_in_all() {
        let clients = Clients::new(3, Arc::new(AtomicUsize::new(2)));
        let [first, second] = [[127, 0, 0, 1], [127, 0, 0, 2]].map(IpAddr::from);
        let mapped = IpAddr::from([0, 0, 0, 0, 0, 0xffff, 0x7f00, 1]);
        let place = clients.enter(first).unwrap();
        let _other = clients.enter(mapped).unwrap();
        assert_eq!(clients.enter(first).unwrap_err(), Full::Client);
        let _third = clients.enter(second).unwrap();
        assert_eq!(clients.enter(second).unwrap_err(), Full::All);
        drop(place);
        assert!(clients.enter(second).is_ok());
    }

    #[test]
    fn only_loopback_has_the_higher_limit() {
        let clients = Clients::new(9, Arc::default());
        clients.set_limit(ClientLimit {
            remote: 1,
            loopback: 3,
        });
        for (ip, limit) in [("10.0.0.1", 1), ("::1", 3), ("::ffff:127.0.0.1", 3)] {
            let places = (0..9).map_while(|_| clients.enter(ip.parse().unwrap()).ok());
            assert_eq!(places.collect::<Vec<_>>().len(), limit, "{ip}");
        }
    }
}
