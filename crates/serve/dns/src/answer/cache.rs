//! A per-worker cache of catalog slots, so that a repeated query costs one atomic load. A slot
//! holds the current view (an immutable snapshot) of one service or node. The catalog replaces the
//! view on each change, and empties the slot when the name is removed.
//!
//! Nonexistent names are never cached, so a flood of them cannot evict real ones.
//!
//! **Invariant**: the cache holds at most 65,536 slots. The slot of a name that was removed from
//! the catalog is dropped when the name is next looked up, or when a new entry needs its place.

use std::sync::{Arc, Weak};

use arc_swap::Guard;

use herald_store::catalog::index::Slot;

/// Entries per set. The table is set-associative: a name's hash selects one set, and the name may
/// be in any entry (way) of that set. The number of sets is a power of two.
const WAYS: usize = 4;
/// Initial size of the table.
const MIN_SLOTS: usize = 64;
/// Maximum size of the table.
const MAX_SLOTS: usize = 65_536;
/// Factor by which the table grows when a set is full.
const GROWTH_FACTOR: usize = 4;

/// A view that does not change while it is held. The `Option` is `None` if the slot was empty,
/// which is never so for a view that the cache returns.
pub(crate) type View<V> = Guard<Option<Arc<V>>>;

/// A cached slot with the key and TTL of its name.
#[derive(Debug)]
struct Entry<V> {
    hash: u64,
    key: Box<[u8]>,
    slot: Arc<Slot<V>>,
    ttl: u32,
    decision: Decision<V>,
}

/// The current view of a name, with its cached TTL and access decision.
pub(crate) struct Found<'a, V> {
    pub(crate) view: View<V>,
    pub(crate) ttl: u32,
    pub(crate) decision: &'a mut Decision<V>,
}

/// How much of one view the DNS token may read. The cache is cleared when that token changes.
#[derive(Debug, smart_default::SmartDefault)]
pub(crate) struct Decision<V> {
    /// The view that was evaluated. `apply` recognizes it by its address. The weak reference keeps
    /// another view from getting that address, without keeping the records in memory.
    #[default(Weak::new())]
    source: Weak<V>,
    #[default(Visible::Nothing)]
    visible: Visible<V>,
}

/// The readable part of a view.
#[derive(Debug)]
pub(crate) enum Visible<V> {
    All,
    Part(Arc<V>),
    Nothing,
}

/// Slots by ASCII-lowercased name. Allocates nothing until the first insert.
#[derive(Debug)]
pub(crate) struct SlotCache<V> {
    entries: Vec<Option<Entry<V>>>,
    seed: u64,
    /// The way (the position within a set) whose entry was evicted last.
    victim: usize,
}

impl<V> SlotCache<V> {
    /// Creates an empty cache. The seed keeps attackers from choosing names that collide.
    pub(crate) fn new(seed: u64) -> Self {
        Self { entries: Vec::new(), seed, victim: 0 }
    }

    /// Removes all entries and frees the table.
    pub(crate) fn clear(&mut self) {
        self.entries = Vec::new();
    }

    /// Looks up `key`. On a cache miss, calls `find` to get the name's slot and TTL. Returns `None`
    /// if there is no such name.
    pub(crate) fn view(
        &mut self,
        key: &[u8],
        find: impl FnOnce() -> Option<(Arc<Slot<V>>, u32)>,
    ) -> Option<Found<'_, V>> {
        let hash = hash(self.seed, key);
        let (position, view) = if let Some(cached) = self.load(hash, key) {
            cached
        } else {
            let (slot, ttl) = find()?;
            let view = slot.load();
            // The name may have been removed since `find` returned its slot.
            if view.is_none() {
                return None;
            }
            let entry = Entry { hash, key: key.into(), slot, ttl, decision: Decision::default() };
            (self.insert(entry), view)
        };

        let entry = self.entries.get_mut(position)?.as_mut()?;
        entry.slot.mark_used();
        Some(Found { view, ttl: entry.ttl, decision: &mut entry.decision })
    }

    /// Returns the position and the current view of a cached name.
    #[inline]
    fn load(&mut self, hash: u64, key: &[u8]) -> Option<(usize, View<V>)> {
        let start = self.set_start(hash);
        let ways = self.entries.get_mut(start..start + WAYS)?;
        for (position, way) in (start..).zip(ways) {
            let Some(entry) = way else { continue };
            if entry.hash == hash && *entry.key == *key {
                let view = entry.slot.load();
                if view.is_some() {
                    return Some((position, view));
                }
                // The name was removed. It may have been registered again with a new slot.
                *way = None;
                break;
            }
        }
        None
    }

    /// Returns the index of the first entry of the set that `hash` belongs to.
    fn set_start(&self, hash: u64) -> usize {
        let sets = self.entries.len() / WAYS;
        // `sets` is a power of two or zero.
        let mask = u64::try_from(sets.saturating_sub(1)).unwrap_or(0);
        usize::try_from(hash & mask).unwrap_or(0) * WAYS
    }

    /// Stores `entry`, and returns its position.
    fn insert(&mut self, entry: Entry<V>) -> usize {
        // A slot whose name was removed counts as free, so it is reused before the table grows.
        let is_free =
            |way: &Option<Entry<V>>| way.as_ref().is_none_or(|entry| entry.slot.load().is_none());
        let position = loop {
            let start = self.set_start(entry.hash);
            let ways = self.entries.get(start..start + WAYS).unwrap_or_default();
            if let Some(way) = ways.iter().position(is_free) {
                break start + way;
            }
            if self.entries.len() == MAX_SLOTS {
                // The table is at its maximum size and the set is full: evict round-robin.
                self.victim = (self.victim + 1) % WAYS;
                break start + self.victim;
            }
            self.grow();
        };
        self.entries[position] = Some(entry);
        position
    }

    fn grow(&mut self) {
        let length = (self.entries.len() * GROWTH_FACTOR).clamp(MIN_SLOTS, MAX_SLOTS);
        let mut larger = Vec::with_capacity(length);
        larger.resize_with(length, || None);
        let smaller = std::mem::replace(&mut self.entries, larger);

        for entry in smaller.into_iter().flatten() {
            let start = self.set_start(entry.hash);
            let ways = self.entries.get_mut(start..start + WAYS).unwrap_or_default();
            // Each old set spreads over four new ones. An entry that does not fit is reloaded on
            // its next use.
            if let Some(way) = ways.iter_mut().find(|way| way.is_none()) {
                *way = Some(entry);
            }
        }
    }
}

impl<V> Decision<V> {
    /// Returns the visible part of `view`, or `None` if all of it is hidden. Sets `is_filtered` if
    /// some of it is visible and some hidden. Calls `evaluate` if the view has changed since the
    /// last call.
    #[inline]
    pub(crate) fn apply(
        &mut self,
        view: View<V>,
        is_filtered: &mut bool,
        evaluate: impl FnOnce(&V) -> Visible<V>,
    ) -> Option<View<V>> {
        let source = view.as_ref()?;
        if Arc::as_ptr(source) != self.source.as_ptr() {
            self.visible = evaluate(source);
            self.source = Arc::downgrade(source);
        }
        match &self.visible {
            Visible::All => Some(view),
            Visible::Part(part) => {
                *is_filtered = true;
                Some(Guard::from_inner(Some(Arc::clone(part))))
            }
            Visible::Nothing => None,
        }
    }
}

/// A keyed hash of short names: multiply and fold, eight bytes at a time.
fn hash(seed: u64, key: &[u8]) -> u64 {
    let mix = |state: u64, chunk: u64| {
        // The multiplier is 2^64 divided by the golden ratio, as in Fibonacci hashing.
        let product = u128::from(state ^ chunk) * 0x9e37_79b9_7f4a_7c15_u128;
        let high = product >> 64;
        let low = product & u128::from(u64::MAX);
        u64::try_from(high).unwrap_or(0) ^ u64::try_from(low).unwrap_or(0)
    };

    let (chunks, rest) = key.as_chunks();
    // Mixing in the length separates keys that differ only in zero bytes.
    let mut state = seed ^ u64::try_from(key.len()).unwrap_or(0);
    for chunk in chunks {
        state = mix(state, u64::from_le_bytes(*chunk));
    }
    let mut last_chunk: u64 = 0;
    for byte in rest {
        last_chunk = last_chunk << 8 | u64::from(*byte);
    }
    mix(state, last_chunk)
}
