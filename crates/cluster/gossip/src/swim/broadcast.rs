//! The queue of broadcasts waiting to be piggybacked on packets. The broadcast that has been sent
//! the fewest times goes first. Ties go to the longest, then to the newest. Each broadcast is sent
//! a bounded number of times.

use std::cmp::Reverse;
use std::collections::{BTreeMap, HashMap};

use super::{Name, PacketBudget};

/// The sort key of the queue: transmit count, then length (longest first), then the position in the
/// order of pushes (newest first).
type Priority = (u32, Reverse<usize>, Reverse<u64>);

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
    /// Number of broadcasts pushed so far. Each broadcast stores this count, which orders them by
    /// age.
    pushed: u64,
}

impl BroadcastQueue {
    /// Creates an empty queue.
    pub fn new() -> Self {
        Self::default()
    }

    /// Queues `message`, which includes its type byte. It replaces any broadcast with the same key,
    /// however often that was sent. A broadcast without a key replaces nothing.
    pub fn push(&mut self, key: Option<Name>, message: Box<[u8]>) {
        self.pushed += 1;
        let priority = (0, Reverse(message.len()), Reverse(self.pushed));
        if let Some(key) = &key {
            self.remove(key);
            self.by_key.insert(key.clone(), priority);
        }
        self.by_priority.insert(priority, Broadcast { key, message });
    }

    /// Removes the broadcast with this key. Returns whether there was one.
    pub fn remove(&mut self, key: &str) -> bool {
        let priority = self.by_key.remove(key);
        priority.is_some_and(|priority| self.by_priority.remove(&priority).is_some())
    }

    /// Packs broadcasts into the packet in priority order and counts one transmit for each. A
    /// broadcast that reaches the retransmit limit is removed, and the callback receives its key.
    pub fn fill(
        &mut self,
        budget: &mut PacketBudget<'_>,
        retransmit_limit: u32,
        mut on_finished: impl FnMut(Option<&Name>),
    ) {
        // Packed broadcasts go back into the queue only after the loop, so that none is packed
        // twice.
        let mut packed = Vec::new();
        let mut cursor = (0, Reverse(usize::MAX), Reverse(u64::MAX));
        loop {
            let max_len = budget.max_message_len();
            if max_len == 0 {
                break;
            }
            // Skip the broadcasts that have the cursor's transmit count and are too long.
            cursor = cursor.max((cursor.0, Reverse(max_len), Reverse(u64::MAX)));
            let Some((&priority, _)) = self.by_priority.range(cursor..).next() else {
                break;
            };
            // `priority.1.0` is the entry's length. An entry that is too long here has a higher
            // transmit count, so search again within that count.
            if priority.1.0 > max_len {
                cursor = (priority.0, Reverse(max_len), Reverse(u64::MAX));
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
        for ((transmits, length, age), broadcast) in packed {
            let transmits = transmits.saturating_add(1);
            if transmits >= retransmit_limit {
                if let Some(key) = &broadcast.key {
                    self.by_key.remove(key);
                }
                on_finished(broadcast.key.as_ref());
                continue;
            }
            let priority = (transmits, length, age);
            if let Some(indexed) = (broadcast.key.as_ref()).and_then(|k| self.by_key.get_mut(k)) {
                *indexed = priority;
            }
            self.by_priority.insert(priority, broadcast);
        }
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

    /// Fills one packet of `bytes` bytes, of which two go to the compound header and two to the
    /// length of each message. Returns its messages in order, and the keys that reached the
    /// retransmit limit `limit`.
    fn fill_packet(
        queue: &mut BroadcastQueue,
        bytes: usize,
        limit: u32,
    ) -> (Vec<String>, Vec<Name>) {
        let (mut taken, mut lengths, mut finished) = (Vec::new(), Vec::new(), Vec::new());
        let mut budget = PacketBudget::new(bytes, 0, &mut taken, &mut lengths);
        queue.fill(&mut budget, limit, |key| finished.extend(key.cloned()));
        let mut rest = taken.as_slice();
        let mut messages = Vec::new();
        for length in lengths {
            let (message, tail) = rest.split_at(usize::from(length));
            messages.push(String::from_utf8(message.to_vec()).unwrap());
            rest = tail;
        }
        (messages, finished)
    }

    /// Queues `message` under `key`, or without a key if `key` is empty.
    fn push(queue: &mut BroadcastQueue, key: &str, message: &str) {
        let key = (!key.is_empty()).then(|| key.into());
        queue.push(key, message.as_bytes().into());
    }

    #[test]
    fn least_sent_then_longest_then_newest_goes_first() {
        let mut queue = BroadcastQueue::new();
        push(&mut queue, "a", "aa");
        push(&mut queue, "b", "bb");
        push(&mut queue, "c", "ccc");
        assert_eq!(fill_packet(&mut queue, 2 + 5, 9).0, ["ccc"]);
        push(&mut queue, "d", "d");
        assert_eq!(fill_packet(&mut queue, 100, 9).0, ["bb", "aa", "d", "ccc"]);
    }

    #[test]
    fn shorter_broadcasts_fill_the_remaining_space() {
        let mut queue = BroadcastQueue::new();
        for message in ["1234567", "123456", "12", "1"] {
            push(&mut queue, message, message);
        }
        assert_eq!(fill_packet(&mut queue, 2 + 4 + 3, 9).0, ["12", "1"]);
        assert_eq!(fill_packet(&mut queue, 2 + 9 + 3, 9).0, ["1234567", "1"]);
        assert_eq!(fill_packet(&mut queue, 2, 9).0, Vec::<String>::new());
    }

    #[test]
    fn broadcast_is_dropped_at_retransmit_limit() {
        let mut queue = BroadcastQueue::new();
        push(&mut queue, "a", "aa");
        for _ in 0..2 {
            assert_eq!(fill_packet(&mut queue, 100, 3), (vec!["aa".to_owned()], vec![]));
        }
        assert_eq!(fill_packet(&mut queue, 100, 3), (vec!["aa".to_owned()], vec!["a".into()]));
        assert_eq!((queue.len(), queue.contains("a")), (0, false));
    }

    #[test]
    fn same_key_replaces_and_resets_transmit_count() {
        let mut queue = BroadcastQueue::new();
        push(&mut queue, "a", "old");
        fill_packet(&mut queue, 100, 2);
        push(&mut queue, "a", "new");
        assert_eq!(queue.len(), 1);
        assert_eq!(fill_packet(&mut queue, 100, 2), (vec!["new".to_owned()], vec![]));
        push(&mut queue, "", "x");
        push(&mut queue, "", "x");
        assert_eq!(queue.len(), 3);
    }

    #[test]
    fn prune_drops_most_sent_first() {
        let mut queue = BroadcastQueue::new();
        push(&mut queue, "a", "aa");
        fill_packet(&mut queue, 100, 9);
        push(&mut queue, "b", "b");
        queue.prune(1);
        assert!(queue.contains("b") && !queue.contains("a"));
        assert_eq!(queue.len(), 1);
    }
}
