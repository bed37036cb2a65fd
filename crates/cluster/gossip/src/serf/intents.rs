//! Buffers intents about nodes that are not members yet. An intent is serf's message that a node is
//! joining or leaving, and it can arrive before the SWIM alive message that makes the node a
//! member.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use super::LamportTime;
use crate::actions::Time;
use crate::swim::Name;

/// How long an intent is buffered.
const INTENT_TTL: Duration = Duration::from_secs(5 * 60);
/// The buffer's capacity for each member of the pool.
const CAPACITY_PER_MEMBER: usize = 4;
/// The buffer's capacity in a small pool.
const MIN_CAPACITY: usize = 1_024;

/// A node's intent to join or leave. `Leave` is declared last so that it compares as greater, and
/// thus wins at equal Lamport times.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(super) enum Intent {
    Join,
    Leave,
}

/// Returns how many unverified names from peers a table may hold, in a pool of `pool_size` members.
/// The limit applies to this buffer, and to the nodes that respond to a query.
pub(super) fn capacity(pool_size: usize) -> usize {
    pool_size.saturating_mul(CAPACITY_PER_MEMBER).max(MIN_CAPACITY)
}

/// An intent that waits for its node to become a member.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) struct BufferedIntent {
    pub(super) intent: Intent,
    pub(super) time: LamportTime,
    received_at: Time,
}

/// The intents about nodes that are not members.
#[derive(Debug, Default)]
pub(super) struct IntentBuffer {
    /// The newest intent of each node.
    newest: BTreeMap<Name, BufferedIntent>,
    /// The names in `newest`, ordered by age.
    by_age: BTreeSet<(Time, Name)>,
}

impl IntentBuffer {
    /// Buffers an intent, unless an intent that is at least as new is already buffered for `node`.
    /// Returns whether the intent was buffered. Evicts the oldest entry when the buffer is full.
    pub(super) fn insert(
        &mut self,
        node: &str,
        intent: Intent,
        time: LamportTime,
        now: Time,
        pool_size: usize,
    ) -> bool {
        // Gossip repeats and reorders intents, so only a strictly newer one counts.
        if let Some(known) = self.newest.get(node)
            && (time, intent) <= (known.time, known.intent)
        {
            return false;
        }

        self.remove(node);
        // The capacity shrinks with the pool, so more than one entry may have to be evicted.
        while self.newest.len() >= capacity(pool_size) {
            self.drop_oldest();
        }

        let name = Name::from(node);
        self.by_age.insert((now, name.clone()));
        self.newest.insert(name, BufferedIntent { intent, time, received_at: now });
        true
    }

    /// Removes and returns the unexpired intent of a node that has become a member.
    pub(super) fn take(&mut self, node: &str, now: Time) -> Option<BufferedIntent> {
        let buffered = self.remove(node)?;
        if now.saturating_sub(buffered.received_at) > INTENT_TTL {
            return None;
        }
        Some(buffered)
    }

    /// Returns whether the newest intent of `node` is to leave.
    pub(super) fn has_leave(&self, node: &str) -> bool {
        self.newest.get(node).is_some_and(|buffered| buffered.intent == Intent::Leave)
    }

    /// Removes expired intents.
    pub(super) fn expire(&mut self, now: Time) {
        while let Some((received_at, _)) = self.by_age.first()
            && now.saturating_sub(*received_at) > INTENT_TTL
        {
            self.drop_oldest();
        }
    }

    fn remove(&mut self, node: &str) -> Option<BufferedIntent> {
        let (name, buffered) = self.newest.remove_entry(node)?;
        self.by_age.remove(&(buffered.received_at, name));
        Some(buffered)
    }

    fn drop_oldest(&mut self) {
        if let Some((_, name)) = self.by_age.pop_first() {
            self.newest.remove(&name);
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const NOW: Time = Time::from_secs(1);
    const POOL_SIZE: usize = 1;

    #[test]
    fn newest_intent_wins_and_leave_wins_ties() {
        let mut intents = IntentBuffer::default();
        assert!(intents.insert("a", Intent::Join, 5, NOW, POOL_SIZE));
        assert!(!intents.insert("a", Intent::Join, 5, NOW, POOL_SIZE));
        assert!(!intents.insert("a", Intent::Leave, 4, NOW, POOL_SIZE));
        assert!(intents.insert("a", Intent::Leave, 5, NOW, POOL_SIZE));
        assert!(!intents.insert("a", Intent::Join, 5, NOW, POOL_SIZE));

        let newest = BufferedIntent { intent: Intent::Leave, time: 5, received_at: NOW };
        assert_eq!(intents.take("a", NOW), Some(newest));
        assert_eq!(intents.take("a", NOW), None);
    }

    #[test]
    fn intent_expires_after_five_minutes() {
        let mut intents = IntentBuffer::default();
        intents.insert("a", Intent::Join, 5, NOW, POOL_SIZE);
        intents.insert("b", Intent::Join, 5, NOW + INTENT_TTL, POOL_SIZE);
        intents.expire(NOW + INTENT_TTL);
        assert_eq!(intents.newest.len(), 2);
        assert_eq!(intents.take("a", NOW + INTENT_TTL * 2), None);
        intents.expire(NOW + INTENT_TTL * 2 + Duration::from_secs(1));
        assert!(intents.newest.is_empty() && intents.by_age.is_empty());
    }

    #[test]
    fn unknown_names_evict_the_oldest_at_capacity() {
        let mut intents = IntentBuffer::default();
        for number in 0..5_000_u64 {
            let now = NOW + Duration::from_millis(number);
            assert!(intents.insert(&format!("n{number}"), Intent::Leave, number, now, 300));
        }
        // The capacity is four intents for each of the 300 members.
        assert_eq!(intents.newest.len(), 1_200);
        assert_eq!(intents.by_age.len(), 1_200);
        assert!(intents.newest.contains_key("n4999"));
        assert!(!intents.newest.contains_key("n0"));
    }
}
