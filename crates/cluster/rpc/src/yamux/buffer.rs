//! Byte queues that hold no memory while empty, with a shared count of their total length.
//!
//! **Invariant**: the count always equals the bytes in all the queues that share it, even when a
//! queue is cleared or dropped.

use std::collections::VecDeque;
use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering};

/// The total bytes in a set of queues. Clones share the count. The count changes only under the
/// lock of one yamux session, so relaxed ordering is enough.
#[derive(Clone, Debug, Default)]
pub(super) struct ByteCounter(Arc<AtomicUsize>);

impl ByteCounter {
    /// Returns the current total.
    pub(super) fn get(&self) -> usize {
        self.0.load(Ordering::Relaxed)
    }
}

/// A FIFO of bytes. It has no size limit of its own: the caller must enforce one.
#[derive(Debug)]
pub(super) struct ByteQueue {
    queue: VecDeque<u8>,
    counter: ByteCounter,
}

impl ByteQueue {
    /// Creates an empty queue that adds its length to the given counter.
    pub(super) fn new(counter: ByteCounter) -> Self {
        Self { queue: VecDeque::new(), counter }
    }

    /// Returns the number of queued bytes.
    pub(super) fn len(&self) -> usize {
        self.queue.len()
    }

    /// Returns the bytes in all queues that share this one's counter.
    pub(super) fn total_len(&self) -> usize {
        self.counter.get()
    }

    /// Returns whether the queue is empty.
    pub(super) fn is_empty(&self) -> bool {
        self.queue.is_empty()
    }

    /// Appends bytes.
    pub(super) fn push(&mut self, bytes: &[u8]) {
        self.queue.extend(bytes);
        self.counter.0.fetch_add(bytes.len(), Ordering::Relaxed);
    }

    /// Removes at most `limit` bytes and passes them to `sink`, in at most two slices. Returns the
    /// number of bytes removed.
    pub(super) fn take(&mut self, limit: usize, mut sink: impl FnMut(&[u8])) -> usize {
        let removed_len = limit.min(self.queue.len());
        // The ring buffer may wrap around, so its contents are two slices.
        let (first, second) = self.queue.as_slices();
        let first_len = removed_len.min(first.len());
        sink(&first[..first_len]);
        sink(&second[..removed_len - first_len]);

        self.queue.drain(..removed_len);
        self.counter.0.fetch_sub(removed_len, Ordering::Relaxed);
        // `drain` keeps the allocation, which an idle stream must not hold.
        if self.queue.is_empty() {
            self.clear();
        }
        removed_len
    }

    /// Discards the bytes and frees the memory.
    pub(super) fn clear(&mut self) {
        let discarded = self.queue.len();
        self.counter.0.fetch_sub(discarded, Ordering::Relaxed);
        self.queue = VecDeque::new();
    }

    /// Returns the allocated size, in bytes.
    #[cfg(test)]
    pub(super) fn capacity(&self) -> usize {
        self.queue.capacity()
    }
}

impl Drop for ByteQueue {
    fn drop(&mut self) {
        self.clear();
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn queue_is_fifo_and_holds_no_memory_when_empty() {
        let mut bytes = ByteQueue::new(ByteCounter::default());
        let mut out = Vec::new();
        let mut expected = Vec::new();

        for round in 0..50_u8 {
            let part = vec![round; usize::from(round) % 7 + 1];
            bytes.push(&part);
            expected.extend_from_slice(&part);
            bytes.take(3, |part| out.extend_from_slice(part));
        }
        bytes.take(usize::MAX, |part| out.extend_from_slice(part));

        assert_eq!(out, expected);
        assert_eq!((bytes.len(), bytes.capacity()), (0, 0));
    }

    #[test]
    fn counter_covers_all_queues() {
        let counter = ByteCounter::default();
        let mut first = ByteQueue::new(counter.clone());
        let mut second = ByteQueue::new(counter.clone());
        first.push(&[0; 10]);
        second.push(&[0; 20]);
        first.take(4, |_| ());
        assert_eq!((counter.get(), second.total_len()), (26, 26));
        first.clear();
        assert_eq!(counter.get(), 20);
        drop(second);
        assert_eq!(counter.get(), 0);
    }
}
