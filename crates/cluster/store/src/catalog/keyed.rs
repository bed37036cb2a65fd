//! Persistent ordered collections whose elements contain their own key, so that no key is stored
//! twice.
//!
//! This module defines how instances, checks and addresses are ordered.

use std::borrow::Borrow;
use std::cmp::Ordering;
use std::collections::VecDeque;
use std::net::IpAddr;
use std::sync::Arc;

use imbl::OrdMap;
use itertools::Itertools as _;
use smart_default::SmartDefault;

use herald_types::{CheckId, ServiceId};

use super::instance::{CheckEntry, Instance};

/// An instance ordered by ID, as within a node.
#[derive(Clone, Debug)]
pub(super) struct ById(pub(super) Arc<Instance>);

/// An instance ordered by node and then ID, as within a service.
#[derive(Clone, Debug)]
pub(super) struct ByNodeAndId(pub(super) Arc<Instance>);

/// A check ordered by ID.
#[derive(Clone, Debug)]
pub(super) struct ByCheckId(pub(super) Arc<CheckEntry>);

/// Implements ordering and equality for the wrapper `$name`, by comparing the wrapped values with
/// `$compare`.
macro_rules! ordered {
    ($name:ident, |$left:ident, $right:ident| $compare:expr) => {
        impl Ord for $name {
            fn cmp(&self, other: &Self) -> Ordering {
                let $left = &self.0;
                let $right = &other.0;
                $compare
            }
        }
        impl PartialOrd for $name {
            fn partial_cmp(&self, other: &Self) -> Option<Ordering> {
                Some(self.cmp(other))
            }
        }
        impl PartialEq for $name {
            fn eq(&self, other: &Self) -> bool {
                self.cmp(other).is_eq()
            }
        }
        impl Eq for $name {}
    };
}

ordered!(ById, |left, right| left.service.id.cmp(&right.service.id));
ordered!(ByNodeAndId, |left, right| {
    let by_node = left.node.cmp(&right.node);
    by_node.then_with(|| left.service.id.cmp(&right.service.id))
});
ordered!(ByCheckId, |left, right| left.check.id.cmp(&right.check.id));

impl Borrow<ServiceId> for ById {
    fn borrow(&self) -> &ServiceId {
        &self.0.service.id
    }
}

impl Borrow<CheckId> for ByCheckId {
    fn borrow(&self) -> &CheckId {
        &self.0.check.id
    }
}

/// An IP address and its owner, ordered by address and then by owner.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(super) struct AddressEntry<T> {
    ip: [u8; 16],
    /// `None` only in a search key from [`lower_bound`].
    owner: Option<T>,
}

impl<T> AddressEntry<T> {
    /// Creates an entry that assigns `ip` to `owner`.
    pub(super) fn new(ip: IpAddr, owner: T) -> Self {
        Self { ip: address_key(ip), owner: Some(owner) }
    }

    /// Returns the owner if this entry is for `ip`.
    pub(super) fn owner_of(&self, ip: IpAddr) -> Option<&T> {
        if self.ip == address_key(ip) { self.owner.as_ref() } else { None }
    }
}

/// Returns an entry that sorts before all owners of `ip`.
pub(super) fn lower_bound<T>(ip: IpAddr) -> AddressEntry<T> {
    AddressEntry {
        ip: address_key(ip),
        // `None` sorts before every `Some`.
        owner: None,
    }
}

/// Returns `ip` as IPv6 bytes, so that an IPv4 address and its IPv4-mapped form have one key.
fn address_key(ip: IpAddr) -> [u8; 16] {
    match ip {
        IpAddr::V4(ip) => ip.to_ipv6_mapped().octets(),
        IpAddr::V6(ip) => ip.octets(),
    }
}

/// Reorders sorted elements so that inserting them packs a B-tree densely.
///
/// Inserting in ascending order leaves every leaf half empty: a full leaf splits, and its first
/// half never receives another element. Every third element is therefore held back for a second
/// pass.
pub(super) fn dense_insert_order<T>(
    sorted: impl IntoIterator<Item = T>,
) -> impl Iterator<Item = T> {
    let mut first_pass = sorted.into_iter().enumerate();
    let mut deferred = VecDeque::new();
    std::iter::from_fn(move || {
        for (position, element) in first_pass.by_ref() {
            let is_third = position % 3 == 2;
            if !is_third {
                return Some(element);
            }
            deferred.push_back(element);
        }
        deferred.pop_front()
    })
}

/// A multiset that counts the occurrences of each key. A key is removed when its count reaches
/// zero.
#[derive(Clone, Debug, SmartDefault)]
pub(super) struct Multiset<K: Ord>(OrdMap<K, u32>);

impl<K: Ord + Clone> Multiset<K> {
    /// Adds one occurrence of `key`. Returns whether the key is new.
    pub(super) fn add(&mut self, key: K) -> bool {
        self.add_times(key, 1)
    }

    /// Adds `times` occurrences of `key`, which must be at least one. Returns whether the key is
    /// new.
    pub(super) fn add_times(&mut self, key: K, times: u32) -> bool {
        let count = self.0.entry(key).or_insert(0);
        *count += times;
        *count == times
    }

    /// Builds a multiset from sorted keys, which may repeat.
    pub(super) fn from_sorted(keys: Vec<K>) -> Self {
        let counts = keys
            .into_iter()
            .dedup_with_count()
            .map(|(times, key)| (key, u32::try_from(times).unwrap_or(u32::MAX)));
        Self(dense_insert_order(counts).collect())
    }

    /// Removes one occurrence of `key`. Returns whether it was the last.
    pub(super) fn remove(&mut self, key: &K) -> bool {
        match self.0.get_mut(key) {
            Some(count) if *count > 1 => *count -= 1,
            Some(_) => {
                self.0.remove(key);
                return true;
            }
            None => debug_assert!(false, "removed a key that is not in the multiset"),
        }
        false
    }

    /// Returns the stored key that equals `key`.
    pub(super) fn get_key<Q: Ord + ?Sized>(&self, key: &Q) -> Option<&K>
    where
        K: Borrow<Q>,
    {
        self.0.get_key_value(key).map(|(key, _)| key)
    }

    /// Iterates over the distinct keys in order.
    pub(super) fn keys(&self) -> impl Iterator<Item = &K> {
        self.0.keys()
    }

    /// Iterates over the distinct keys in order, starting at `key`.
    pub(super) fn keys_from(&self, key: K) -> impl Iterator<Item = &K> {
        self.0.range::<_, K>(key..).map(|(key, _)| key)
    }

    /// Returns the first key at or after `key`.
    pub(super) fn at_or_after(&self, key: &K) -> Option<&K> {
        self.0.get_next(key).map(|(key, _)| key)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn dense_insert_order_yields_every_element_once() {
        for length in [0, 1, 2, 3, 100] {
            let ordered: Vec<u32> = dense_insert_order(0..length).collect();
            // Every third element is held back. These elements stay in order among themselves.
            assert!(ordered.iter().filter(|number| *number % 3 == 2).is_sorted());
            let mut sorted = ordered;
            sorted.sort_unstable();
            assert!(sorted.into_iter().eq(0..length));
        }
    }

    #[test]
    fn from_sorted_counts_like_single_inserts() {
        let keys = [1, 1, 2, 5, 5, 5, 9].map(|number| number.to_string());
        let mut counted = Multiset::from_sorted(keys.to_vec());
        assert!(counted.keys().eq(["1", "2", "5", "9"]));
        for key in &keys {
            let count = counted.0.get(key).copied();
            // `remove` returns true only for the last occurrence of a key.
            assert_eq!(counted.remove(key), count == Some(1));
        }
        assert_eq!(counted.keys().count(), 0);
    }
}
