//! Limits a resource shared by all connections, in total and per client address, so that one
//! address cannot exhaust it. The resource is counted in *units*, whose meaning the caller chooses.
//! The total and each address have a semaphore of units, and a [`Quota`] is the handle through
//! which a connection reserves them.
//!
//! **Invariant**: a reservation takes the same amount from the address's semaphore and the total.

use std::collections::HashMap;
use std::net::IpAddr;
use std::sync::{Arc, Weak};

use bytes::Bytes;
use parking_lot::Mutex;
use tokio::sync::{OwnedSemaphorePermit, Semaphore};

/// Minimum number of tracked client addresses before the idle ones are removed.
const MIN_SWEEP_SIZE: usize = 64;

/// The semaphores of the total and of all addresses. Clones share them.
#[derive(Clone, Debug)]
pub struct QuotaPool(Arc<Inner>);

#[derive(Debug)]
struct Inner {
    total: Arc<Semaphore>,
    max_per_address: usize,
    addresses: Mutex<Addresses>,
}

#[derive(Debug, Default)]
struct Addresses {
    /// The semaphore of each client address. An address is idle once nothing uses its semaphore.
    semaphores: HashMap<IpAddr, Weak<Semaphore>>,
    /// The map size at which idle addresses are next swept (removed from the map).
    sweep_at: usize,
}

/// A handle for reserving capacity. It draws on a total and, if it comes from a [`QuotaPool`], also
/// on the semaphore of one address.
#[derive(Clone, Debug)]
pub struct Quota {
    total: Arc<Semaphore>,
    per_address: Option<Arc<Semaphore>>,
}

/// Reserved capacity, released on drop.
#[derive(Debug)]
pub struct Reservation {
    total: OwnedSemaphorePermit,
    per_address: Option<OwnedSemaphorePermit>,
}

/// A buffer that is sent to several clients at the same time, such as a cached response. Each
/// transfer of the buffer is a *sender*. The buffer occupies memory only once, so it is charged
/// once to the total, and once to each address to which it is being sent.
#[derive(Clone, Debug, Default)]
pub struct SharedBytes {
    /// The content.
    pub bytes: Bytes,
    permits: Arc<Mutex<SharedPermits>>,
}

/// The permits that the senders of [`SharedBytes`] hold, by semaphore.
type SharedPermits = HashMap<SemaphoreId, Weak<OwnedSemaphorePermit>>;

/// Identifies a semaphore by its location in memory.
type SemaphoreId = usize;

/// One sender's hold on the capacity that is reserved for [`SharedBytes`]. The capacity is released
/// when the last sender drops its reservation.
#[derive(Debug)]
pub struct SharedReservation {
    _total: Arc<OwnedSemaphorePermit>,
    _per_address: Option<Arc<OwnedSemaphorePermit>>,
}

impl SharedBytes {
    /// Wraps `bytes`, which are not charged yet.
    pub fn new(bytes: impl Into<Bytes>) -> Self {
        Self { bytes: bytes.into(), permits: Arc::default() }
    }

    /// Reserves `units` of `quota` if they are available now. If another sender already holds a
    /// permit on the total, or on the semaphore of the same address, that permit is shared instead
    /// of being acquired again.
    pub fn try_reserve(&self, quota: &Quota, units: usize) -> Option<SharedReservation> {
        let units = u32::try_from(units).ok()?;
        let mut permits = self.permits.lock();
        // Forget the released permits before the map would grow.
        if permits.len() == permits.capacity() {
            permits.retain(|_, permit| permit.strong_count() > 0);
        }

        let per_address = match &quota.per_address {
            Some(semaphore) => Some(share_or_acquire(&mut permits, semaphore, units)?),
            None => None,
        };
        let total = share_or_acquire(&mut permits, &quota.total, units)?;
        Some(SharedReservation { _total: total, _per_address: per_address })
    }
}

/// Returns the permit that another sender holds on `semaphore`, or else acquires `units` of it.
fn share_or_acquire(
    permits: &mut SharedPermits,
    semaphore: &Arc<Semaphore>,
    units: u32,
) -> Option<Arc<OwnedSemaphorePermit>> {
    let held = permits.entry(Arc::as_ptr(semaphore).addr()).or_default();
    if let Some(permit) = held.upgrade() {
        return Some(permit);
    }
    let permit = Arc::new(try_acquire(semaphore, units)?);
    *held = Arc::downgrade(&permit);
    Some(permit)
}

impl QuotaPool {
    /// Creates a pool of `total` units, of which one address may hold `per_address`.
    pub fn new(total: usize, per_address: usize) -> Self {
        Self(Arc::new(Inner {
            total: Arc::new(Semaphore::new(total.min(Semaphore::MAX_PERMITS))),
            max_per_address: per_address.min(Semaphore::MAX_PERMITS),
            addresses: Mutex::default(),
        }))
    }

    /// Returns the quota of `address`, shared by all its connections.
    pub fn for_address(&self, address: IpAddr) -> Quota {
        let address = address.to_canonical();
        let mut addresses = self.0.addresses.lock();
        // The map holds weak references: a semaphore lives only while a connection or reservation
        // uses it.
        let existing = addresses.semaphores.get(&address).and_then(Weak::upgrade);
        let per_address = existing.unwrap_or_else(|| {
            let per_address = Arc::new(Semaphore::new(self.0.max_per_address));
            addresses.insert(address, Arc::downgrade(&per_address));
            per_address
        });
        Quota { total: Arc::clone(&self.0.total), per_address: Some(per_address) }
    }
}

impl Addresses {
    fn insert(&mut self, address: IpAddr, semaphore: Weak<Semaphore>) {
        if self.semaphores.len() >= self.sweep_at.max(MIN_SWEEP_SIZE) {
            self.semaphores.retain(|_, tracked| tracked.strong_count() > 0);
            // Doubling the threshold keeps the amortised cost of an insert constant.
            self.sweep_at = 2 * self.semaphores.len();
        }
        self.semaphores.insert(address, semaphore);
    }
}

impl Quota {
    /// Creates a quota of `total` units with no per-address limit.
    pub fn new(total: usize) -> Self {
        Self {
            total: Arc::new(Semaphore::new(total.min(Semaphore::MAX_PERMITS))),
            per_address: None,
        }
    }

    /// Reserves `units` if they are available now.
    pub fn try_reserve(&self, units: usize) -> Option<Reservation> {
        let units = u32::try_from(units).ok()?;
        let per_address = match &self.per_address {
            Some(semaphore) => Some(try_acquire(semaphore, units)?),
            None => None,
        };
        // If this fails, dropping `per_address` returns the address's units.
        let total = try_acquire(&self.total, units)?;
        Some(Reservation { total, per_address })
    }

    /// Reserves one unit, waiting until it is available. Cancel-safe.
    pub async fn reserve_one(&self) -> Reservation {
        // Acquire the address's unit first. Otherwise an address at its limit would hold shared
        // capacity while it waits.
        let per_address = match &self.per_address {
            Some(semaphore) => Some(acquire_one(semaphore).await),
            None => None,
        };
        let total = acquire_one(&self.total).await;
        Reservation { total, per_address }
    }
}

fn try_acquire(semaphore: &Arc<Semaphore>, units: u32) -> Option<OwnedSemaphorePermit> {
    Arc::clone(semaphore).try_acquire_many_owned(units).ok()
}

async fn acquire_one(semaphore: &Arc<Semaphore>) -> OwnedSemaphorePermit {
    let permit = Arc::clone(semaphore).acquire_owned().await;
    permit.expect("the semaphore is never closed")
}

impl Reservation {
    /// Returns the number of units reserved.
    pub fn units(&self) -> usize {
        self.total.num_permits()
    }

    /// Returns `units` to the quota. Does nothing if fewer are reserved.
    pub fn release(&mut self, units: usize) {
        drop(self.total.split(units));
        if let Some(held) = &mut self.per_address {
            drop(held.split(units));
        }
    }

    /// Merges `other`, which must come from the same quota.
    pub fn merge(&mut self, other: Self) {
        self.total.merge(other.total);
        match (&mut self.per_address, other.per_address) {
            (Some(held), Some(other)) => held.merge(other),
            (None, other) => self.per_address = other,
            (Some(_), None) => {}
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn shared_bytes_are_charged_until_their_last_sender_is_done() {
        let quota = Quota::new(10);
        let shared = SharedBytes::new("body");
        let first = shared.clone().try_reserve(&quota, 10).unwrap();
        let second = shared.try_reserve(&quota, 10).unwrap();

        drop(first);
        assert!(SharedBytes::new("other").try_reserve(&quota, 1).is_none());

        drop(second);
        assert!(quota.try_reserve(10).is_some());
    }

    #[test]
    fn each_address_is_charged_for_shared_bytes_only_while_it_receives_them() {
        // Twenty units in total, and ten per address.
        let pool = QuotaPool::new(20, 10);
        let shared = SharedBytes::new("body");
        let quick = pool.for_address(address(1));
        let slow = pool.for_address(address(2));
        let sent = shared.try_reserve(&quick, 10).unwrap();
        let _stalled = shared.try_reserve(&slow, 10).unwrap();

        drop(sent);

        assert!(slow.try_reserve(1).is_none());
        assert!(quick.try_reserve(10).is_some());
    }

    fn address(last: u8) -> IpAddr {
        [127, 0, 0, last].into()
    }

    #[test]
    fn one_address_leaves_capacity_for_others() {
        // Ten units in total, and six per address.
        let pool = QuotaPool::new(10, 6);
        let first = pool.for_address(address(1));
        let held = first.try_reserve(6).unwrap();
        assert!(pool.for_address(address(1)).try_reserve(1).is_none());

        let second = pool.for_address(address(2));
        let other = second.try_reserve(4).unwrap();
        // The second address is within its quota, but the total is exhausted.
        assert!(second.try_reserve(1).is_none());
        assert_eq!((held.units(), other.units()), (6, 4));

        drop(held);
        assert!(second.try_reserve(2).is_some());
        assert!(first.try_reserve(6).is_some());
    }

    #[test]
    fn failed_reservation_releases_address_quota() {
        // The second request fits the address's quota of 3, but not the total of 4.
        let pool = QuotaPool::new(4, 3);
        let _first = pool.for_address(address(1)).try_reserve(3).unwrap();
        let second = pool.for_address(address(2));
        assert!(second.try_reserve(2).is_none());
        assert_eq!(second.per_address.as_ref().unwrap().available_permits(), 3);
    }

    #[test]
    fn addresses_without_connections_are_forgotten() {
        let pool = QuotaPool::new(4, 3);
        let in_use = pool.for_address(address(1));
        // A thousand addresses from 10.0.0.0 on, each of which drops its quota immediately.
        for host in 0..1_000_u32 {
            drop(pool.for_address(std::net::Ipv4Addr::from_bits(0x0a00_0000 + host).into()));
        }

        let addresses = pool.0.addresses.lock();
        assert!(addresses.semaphores.len() <= 2 * MIN_SWEEP_SIZE);
        assert!(addresses.semaphores[&address(1)].upgrade().is_some());
        drop(in_use);
    }

    #[tokio::test]
    async fn waiting_address_does_not_block_others() {
        // Four units in total, and two per address.
        let pool = QuotaPool::new(4, 2);
        let quota = pool.for_address(address(1));
        let mut held = quota.reserve_one().await;
        held.merge(quota.reserve_one().await);
        assert_eq!(held.units(), 2);

        let waiting = quota.reserve_one();
        tokio::pin!(waiting);
        // Poll the waiter once, so that it is queued.
        tokio::select! {
            biased;
            _ = &mut waiting => panic!("the quota is exhausted"),
            () = std::future::ready(()) => {}
        }

        // Other addresses are not blocked by the waiter.
        drop(pool.for_address(address(2)).reserve_one().await);
        drop(held);
        assert_eq!(waiting.await.units(), 1);
    }

    #[test]
    fn released_part_of_a_reservation_is_available_again() {
        let quota = QuotaPool::new(10, 10).for_address(address(1));
        let mut reservation = quota.try_reserve(10).unwrap();

        reservation.release(3);

        assert!(quota.try_reserve(4).is_none());
        assert!(quota.try_reserve(3).is_some());
    }
}
