//! The queue of broadcasts waiting to be piggybacked on packets. The broadcast that has been sent
//! the fewest times goes first. Ties go to the longest, then to the newest. Each broadcast is sent
//! a bounded number of times.

use std::cmp::Reverse;
use std::collections::{BTreeMap, HashMap};

use super::{Name, PacketBudget};

/// The position of a broadcast in the queue. The fields are compared in order, and the smallest
/// value goes first.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
struct Priority {
    /// How many times the broadcast has been sent.
    transmits: u32,
    /// The length of the message. The longest goes first.
    length: Reverse<usize>,
    /// The position in the order of pushes. The newest goes first.
    push_number: Reverse<u64>,
}

impl Priority {
    /// Returns the smallest priority of any broadcast that has been sent `transmits` times and has
    /// at most `max_len` bytes.
    fn first_fitting(transmits: u32, max_len: usize) -> Self {
        Self { transmits, length: Reverse(max_len), push_number: Reverse(u64::MAX) }
    }
}

#[derive(Clone, Debug)]
struct Broadcast {
    key: Option<Name>,
    message: Box<[u8]>,
}

/// A queue of broadcasts.
///
/// **Invariant**: each key has at most one broadcast, the newest. A key is the name of the node
/// that the broadcast is about.
#[derive(Clone, Debug, Default)]
pub struct BroadcastQueue {
    by_priority: BTreeMap<Priority, Broadcast>,
    by_key: HashMap<Name, Priority>,
    /// Number of broadcasts pushed so far. Each broadcast takes its `push_number` from this count.
    pushed: u64,
}

impl BroadcastQueue {
    /// Creates an empty queue.
    pub fn new() -> Self {
        Self::default()
    }

    /// Queues `message`, which includes its type byte. The message replaces any broadcast with the
    /// same key, however often that broadcast was sent. A broadcast without a key replaces nothing.
    pub fn push(&mut self, key: Option<Name>, message: Box<[u8]>) {
        self.pushed += 1;
        let priority = Priority {
            transmits: 0,
            length: Reverse(message.len()),
            push_number: Reverse(self.pushed),
        };
        if let Some(key) = &key {
            self.remove(key);
            self.by_key.insert(key.clone(), priority);
        }
        self.by_priority.insert(priority, Broadcast { key, message });
    }

    /// Removes the broadcast with this key. Returns whether there was one.
    pub fn remove(&mut self, key: &str) -> bool {
        let Some(priority) = self.by_key.remove(key) else {
            return false;
        };
        self.by_priority.remove(&priority).is_some()
    }

    /// Packs broadcasts into the packet in priority order and counts one transmit for each. A
    /// broadcast that reaches the retransmit limit is removed, and the callback receives its key.
    pub fn fill(
        &mut self,
        budget: &mut PacketBudget<'_>,
        retransmit_limit: u32,
        mut on_finished: impl FnMut(Option<&Name>),
    ) {
        // Broadcasts go back into the queue only after the packet is full, so that none is packed
        // twice.
        for (mut priority, broadcast) in self.pack(budget) {
            priority.transmits = priority.transmits.saturating_add(1);
            if priority.transmits >= retransmit_limit {
                if let Some(key) = &broadcast.key {
                    self.by_key.remove(key);
                }
                on_finished(broadcast.key.as_ref());
                continue;
            }

            if let Some(key) = &broadcast.key
                && let Some(indexed) = self.by_key.get_mut(key)
            {
                *indexed = priority;
            }
            self.by_priority.insert(priority, broadcast);
        }
    }

    /// Adds the broadcasts that fit to the packet, and takes them out of `by_priority`. The caller
    /// must update `by_key`.
    fn pack(&mut self, budget: &mut PacketBudget<'_>) -> Vec<(Priority, Broadcast)> {
        let mut packed = Vec::new();
        // The cursor is where the search continues. It starts at the smallest possible priority.
        let mut cursor = Priority::first_fitting(0, usize::MAX);
        loop {
            let max_len = budget.max_message_len();
            if max_len == 0 {
                break;
            }

            // Skip the broadcasts that have the cursor's transmit count and are too long.
            cursor = cursor.max(Priority::first_fitting(cursor.transmits, max_len));
            let Some((&priority, _)) = self.by_priority.range(cursor..).next() else {
                break;
            };
            // If this entry is too long, the search has moved on to a higher transmit count. Search
            // again within that count.
            let Reverse(length) = priority.length;
            if length > max_len {
                cursor = Priority::first_fitting(priority.transmits, max_len);
                continue;
            }

            cursor = priority;
            let Some(broadcast) = self.by_priority.remove(&priority) else {
                break;
            };
            // This cannot fail: the length was checked above.
            budget.try_push(&broadcast.message);
            packed.push((priority, broadcast));
        }
        packed
    }

    /// Trims the queue to `depth`, dropping the most-sent broadcasts first.
    pub fn prune(&mut self, depth: usize) {
        while self.by_priority.len() > depth
            && let Some((_, broadcast)) = self.by_priority.pop_last()
        {
            if let Some(key) = &broadcast.key {
                self.by_key.remove(key);
            }
        }
    }

    /// Whether a broadcast with this key is queued.
    pub fn contains(&self, key: &str) -> bool {
        self.by_key.contains_key(key)
    }

    /// Returns the number of queued broadcasts.
    pub fn len(&self) -> usize {
        self.by_priority.len()
    }

    /// Whether the queue is empty.
    pub fn is_empty(&self) -> bool {
        self.by_priority.is_empty()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// A packet size at which all broadcasts of a test fit.
    const LARGE_PACKET: usize = 100;
    /// A retransmit limit that no test reaches.
    const HIGH_LIMIT: u32 = 9;

    /// The result of filling one packet.
    struct Filled {
        /// The messages of the packet, in order.
        messages: Vec<String>,
        /// The keys of the broadcasts that reached the retransmit limit.
        finished: Vec<Name>,
    }

    /// Fills one packet of `bytes` bytes, of which two go to the compound header and two to the
    /// length of each message.
    fn fill_packet(queue: &mut BroadcastQueue, bytes: usize, retransmit_limit: u32) -> Filled {
        let mut taken = Vec::new();
        let mut lengths = Vec::new();
        let mut finished = Vec::new();
        let mut budget = PacketBudget::new(bytes, 0, &mut taken, &mut lengths);
        queue.fill(&mut budget, retransmit_limit, |key| finished.extend(key.cloned()));

        let mut rest = taken.as_slice();
        let mut messages = Vec::new();
        for length in lengths {
            let (message, tail) = rest.split_at(usize::from(length));
            messages.push(String::from_utf8(message.to_vec()).unwrap());
            rest = tail;
        }
        Filled { messages, finished }
    }

    /// Queues `message` under `key`, or without a key if `key` is empty.
    fn push(queue: &mut BroadcastQueue, key: &str, message: &str) {
        let key = if key.is_empty() { None } else { Some(Name::from(key)) };
        queue.push(key, message.as_bytes().into());
    }

    #[test]
    fn least_sent_then_longest_then_newest_goes_first() {
        let mut queue = BroadcastQueue::new();
        push(&mut queue, "a", "aa");
        push(&mut queue, "b", "bb");
        push(&mut queue, "c", "ccc");
        // The packet has room for the compound header, and for `ccc` with its length.
        assert_eq!(fill_packet(&mut queue, 2 + 5, HIGH_LIMIT).messages, ["ccc"]);
        push(&mut queue, "d", "d");
        assert_eq!(
            fill_packet(&mut queue, LARGE_PACKET, HIGH_LIMIT).messages,
            ["bb", "aa", "d", "ccc"]
        );
    }

    #[test]
    fn shorter_broadcasts_fill_the_remaining_space() {
        let mut queue = BroadcastQueue::new();
        for message in ["1234567", "123456", "12", "1"] {
            push(&mut queue, message, message);
        }
        // Each size is the sum of the compound header and the expected messages with their lengths.
        assert_eq!(fill_packet(&mut queue, 2 + 4 + 3, HIGH_LIMIT).messages, ["12", "1"]);
        assert_eq!(fill_packet(&mut queue, 2 + 9 + 3, HIGH_LIMIT).messages, ["1234567", "1"]);
        assert_eq!(fill_packet(&mut queue, 2, HIGH_LIMIT).messages, Vec::<String>::new());
    }

    #[test]
    fn broadcast_is_dropped_at_retransmit_limit() {
        let retransmit_limit = 3;
        let mut queue = BroadcastQueue::new();
        push(&mut queue, "a", "aa");

        for _ in 0..2 {
            let filled = fill_packet(&mut queue, LARGE_PACKET, retransmit_limit);
            assert_eq!(filled.messages, ["aa"]);
            assert!(filled.finished.is_empty());
        }

        let last = fill_packet(&mut queue, LARGE_PACKET, retransmit_limit);
        assert_eq!(last.messages, ["aa"]);
        assert_eq!(last.finished, [Name::from("a")]);
        assert!(queue.is_empty());
        assert!(!queue.contains("a"));
    }

    #[test]
    fn same_key_replaces_and_resets_transmit_count() {
        let retransmit_limit = 2;
        let mut queue = BroadcastQueue::new();
        push(&mut queue, "a", "old");
        fill_packet(&mut queue, LARGE_PACKET, retransmit_limit);

        push(&mut queue, "a", "new");
        assert_eq!(queue.len(), 1);
        let filled = fill_packet(&mut queue, LARGE_PACKET, retransmit_limit);
        assert_eq!(filled.messages, ["new"]);
        assert!(filled.finished.is_empty());

        // Broadcasts without a key do not replace each other.
        push(&mut queue, "", "x");
        push(&mut queue, "", "x");
        assert_eq!(queue.len(), 3);
    }

    #[test]
    fn prune_drops_most_sent_first() {
        let mut queue = BroadcastQueue::new();
        push(&mut queue, "a", "aa");
        fill_packet(&mut queue, LARGE_PACKET, HIGH_LIMIT);
        push(&mut queue, "b", "b");

        queue.prune(1);

        assert!(queue.contains("b") && !queue.contains("a"));
        assert_eq!(queue.len(), 1);
    }
}
