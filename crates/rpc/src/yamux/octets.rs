//! Byte queues that hold no memory while empty, with a shared count of their total length.
//!
//! **Invariant**: the count always equals the bytes in all the queues that share it, even when a
//! queue is cleared or dropped.

use std::collections::VecDeque;
use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering};

/// The total bytes in a set of queues. Clones share the count. It changes only under the lock of
/// one mux, so relaxed ordering is enough.
#[derive(Clone, Debug, Default)]
pub(super) struct Tally(Arc<AtomicUsize>);

impl Tally {
    /// Returns the current total.
    pub(super) fn octets(&self) -> usize {
        self.0.load(Ordering::Relaxed)
    }
}

/// A FIFO of bytes. Its user enforces any size limit.
#[derive(Debug)]
pub(super) struct Octets {
    queue: VecDeque<u8>,
    tally: Tally,
}

impl Octets {
    /// Creates an empty queue that adds its length to the given counter.
    pub(super) fn new(tally: Tally) -> Self {
        Self {
            queue: VecDeque::new(),
            tally,
        }
    }

    /// Returns the number of queued bytes.
    pub(super) fn len(&self) -> usize {
        self.queue.len()
    }

    /// Returns the bytes in all queues that share this one's counter.
    pub(super) fn len_of_all(&self) -> usize {
        self.tally.octets()
    }

    /// Returns whether the queue is empty.
    pub(super) fn is_empty(&self) -> bool {
        self.queue.is_empty()
    }

    /// Appends octets.
    pub(super) fn push(&mut self, octets: &[u8]) {
        self.queue.extend(octets);
        self.tally.0.fetch_add(octets.len(), Ordering::Relaxed);
    }

    /// Moves at most `limit` octets to `sink`, in at most two parts.
    pub(super) fn take(&mut self, limit: usize, mut sink: impl FnMut(&[u8])) -> usize {
        let taken = limit.min(self.queue.len());
        let mut left = taken;
        let (first, second) = self.queue.as_slices();
        for part in [first, second] {
            let part = part.get(..left.min(part.len())).unwrap_or_default();
            sink(part);
            left -= part.len();
        }
        self.queue.drain(..taken);
        self.tally.0.fetch_sub(taken, Ordering::Relaxed);
        if self.queue.is_empty() {
            self.clear();
        }
        taken
    }

    /// Discards the bytes and frees the memory.
    pub(super) fn clear(&mut self) {
        self.tally.0.fetch_sub(self.queue.len(), Ordering::Relaxed);
        self.queue = VecDeque::new();
    }

    /// Returns the allocated size, in bytes.
    #[cfg(test)]
    pub(super) fn capacity(&self) -> usize {
        self.queue.capacity()
    }
}

impl Drop for Octets {
    fn drop(&mut self) {
        self.clear();
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn octets_come_out_in_order_and_an_empty_queue_has_no_memory() {
        let (mut octets, mut out) = (Octets::new(Tally::default()), Vec::new());
        let mut expected = Vec::new();
        for round in 0..50_u8 {
            let part = vec![round; usize::from(round) % 7 + 1];
            octets.push(&part);
            expected.extend_from_slice(&part);
            octets.take(3, |part| out.extend_from_slice(part));
        }
        octets.take(usize::MAX, |part| out.extend_from_slice(part));
        assert_eq!(out, expected);
        assert_eq!((octets.len(), octets.capacity()), (0, 0));
    }

    #[test]
    fn octets_are_counted_over_all_queues() {
        let tally = Tally::default();
        let mut first = Octets::new(tally.clone());
        let mut second = Octets::new(tally.clone());
        first.push(&[0; 10]);
        second.push(&[0; 20]);
        first.take(4, |_| ());
        assert_eq!((tally.octets(), second.len_of_all()), (26, 26));
        first.clear();
        assert_eq!(tally.octets(), 20);
        drop(second);
        assert_eq!(tally.octets(), 0);
    }
}
