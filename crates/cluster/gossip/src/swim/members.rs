//! The SWIM node table. It supports lookup by name, random selection, round-robin probing and
//! ordering by time of death, each in constant or logarithmic time.

use std::collections::BTreeSet;
use std::hash::{BuildHasher, RandomState};
use std::net::SocketAddr;
use std::time::Duration;

use hashbrown::HashTable;
use rand::RngExt;
use rand::rngs::SmallRng;

use super::suspicion::Suspicion;
use super::{Node, SwimState};
use crate::actions::Time;

/// A node's index in the table. A slot is reused after its node is removed.
pub(super) type Slot = usize;

/// The slot of the local node.
pub(super) const LOCAL_SLOT: Slot = 0;

/// The protocol's record of a node.
#[derive(Clone, Debug)]
pub(super) struct NodeRecord {
    pub(super) node: Node,
    pub(super) incarnation: u32,
    /// Number of consecutive probes that the node acked only over TCP.
    pub(super) tcp_only_acks: u8,
    /// The node's previous address, if it has moved.
    pub(super) previous_address: Option<Box<SocketAddr>>,
    state: SwimState,
    /// When `state` last changed.
    changed_at: Time,
    suspicion: Option<Box<Suspicion>>,
    /// The node's index in `NodeTable::targets`, or `None` if the node receives no gossip.
    target_index: Option<usize>,
    /// The node's index in `NodeTable::ring`. The local node has none.
    ring_index: Option<usize>,
}

impl NodeRecord {
    /// Creates a record that counts as dead until an alive message is accepted.
    pub(super) fn new(node: Node, now: Time) -> Self {
        Self {
            node,
            incarnation: 0,
            tcp_only_acks: 0,
            previous_address: None,
            state: SwimState::Dead,
            changed_at: now,
            suspicion: None,
            target_index: None,
            ring_index: None,
        }
    }

    pub(super) fn state(&self) -> SwimState {
        self.state
    }

    /// Whether the node is alive or suspect.
    pub(super) fn is_live(&self) -> bool {
        matches!(self.state, SwimState::Alive | SwimState::Suspect)
    }

    /// Whether the node has been in its state for longer than `time`.
    pub(super) fn is_in_state_longer_than(&self, now: Time, time: Duration) -> bool {
        now.saturating_sub(self.changed_at) > time
    }
}

/// The limits of a random selection of nodes.
#[derive(Clone, Copy, Debug)]
pub(super) struct Selection {
    /// Maximum number of nodes to select.
    pub(super) count: usize,
    pub(super) now: Time,
    /// Nodes that have been dead for longer than this are not selected.
    pub(super) dead_retention: Duration,
}

/// The effect of a suspect message on a running suspicion.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Confirmation {
    /// The message counts as a new confirmation.
    Counted,
    /// The accuser is already known, or the suspicion has all its confirmations.
    Redundant,
    /// The node is not suspect.
    NotSuspect,
}

/// All known nodes, with the local node first.
///
/// **Invariant**: `gone` holds exactly the dead and left nodes other than the local one, and
/// `suspicions` holds exactly the suspects. `targets` holds every live peer. It also holds dead
/// peers, until `choose` finds that they have been dead for too long.
#[derive(Debug, Default)]
pub(super) struct NodeTable {
    /// The records by slot. The slots of removed nodes hold `None`, and are listed in `free`.
    records: Vec<Option<NodeRecord>>,
    free: Vec<Slot>,
    /// Slots indexed by name hash. The names themselves are stored only in the records.
    by_name: HashTable<Slot>,
    hasher: RandomState,
    /// The nodes that may be chosen to receive gossip, in no particular order.
    targets: Vec<Slot>,
    /// The order in which nodes are probed, including dead nodes. `cursor` is the position of the
    /// next node to probe.
    ring: Vec<Slot>,
    cursor: usize,
    /// The dead and left nodes, ordered by when they entered that state.
    gone: BTreeSet<(Time, Slot)>,
    /// The suspect nodes, ordered by the deadline of their suspicion.
    suspicions: BTreeSet<(Time, Slot)>,
}

impl NodeTable {
    /// Creates a table that contains only the local node.
    pub(super) fn new(own: Node, now: Time) -> Self {
        let mut own = NodeRecord::new(own, now);
        own.state = SwimState::Alive;
        own.incarnation = 1;
        let mut members = Self { records: vec![Some(own)], ..Self::default() };
        members.index_by_name(LOCAL_SLOT);
        members
    }

    /// Reserves capacity for exactly `count` more records.
    pub(super) fn reserve(&mut self, count: usize) {
        self.records.reserve_exact(count);
        self.targets.reserve_exact(count);
        self.ring.reserve_exact(count);
    }

    pub(super) fn len(&self) -> usize {
        self.by_name.len()
    }

    pub(super) fn own(&self) -> &NodeRecord {
        self.get(LOCAL_SLOT).expect("this node is never removed")
    }

    pub(super) fn find(&self, name: &str) -> Option<Slot> {
        let has_name =
            |slot: &Slot| self.get(*slot).is_some_and(|record| *record.node.name == *name);
        self.by_name.find(self.hasher.hash_one(name), has_name).copied()
    }

    pub(super) fn get(&self, slot: Slot) -> Option<&NodeRecord> {
        self.records.get(slot)?.as_ref()
    }

    pub(super) fn get_mut(&mut self, slot: Slot) -> Option<&mut NodeRecord> {
        self.records.get_mut(slot)?.as_mut()
    }

    /// Looks up a node's slot and record by name.
    pub(super) fn by_name(&self, name: &str) -> Option<(Slot, &NodeRecord)> {
        let slot = self.find(name)?;
        Some((slot, self.get(slot)?))
    }

    /// Iterates over all records in slot order.
    pub(super) fn iter(&self) -> impl Iterator<Item = &NodeRecord> {
        self.records.iter().flatten()
    }

    /// Whether any other node is live.
    pub(super) fn has_live_peers(&self) -> bool {
        self.targets.iter().any(|&slot| self.get(slot).is_some_and(NodeRecord::is_live))
    }

    /// Inserts a new node at a random position in the probe order. The node counts as dead until
    /// the caller sets its state.
    pub(super) fn insert(&mut self, node: Node, now: Time, random: &mut SmallRng) -> Slot {
        let record = NodeRecord::new(node, now);
        let slot = self.free.pop().unwrap_or_else(|| {
            self.records.push(None);
            self.records.len() - 1
        });
        self.records[slot] = Some(record);
        self.index_by_name(slot);
        self.gone.insert((now, slot));

        self.ring.push(slot);
        let last = self.ring.len() - 1;
        // Swap the node to a random position. If the node were only appended, every member would
        // probe it at about the same time.
        self.swap_in_ring(random.random_range(0..=last), last);
        slot
    }

    /// Removes a node, unless it is the local one.
    pub(super) fn remove(&mut self, slot: Slot) {
        if slot == LOCAL_SLOT {
            return;
        }

        self.remove_from_targets(slot);
        self.clear_suspicion(slot);
        let Some(record) = self.records.get_mut(slot).and_then(Option::take) else {
            return;
        };

        self.gone.remove(&(record.changed_at, slot));
        let hash = self.hasher.hash_one(&*record.node.name);
        if let Ok(entry) = self.by_name.find_entry(hash, |indexed| *indexed == slot) {
            entry.remove();
        }
        if let Some(position) = record.ring_index {
            self.remove_from_ring(position);
        }
        self.free.push(slot);
    }

    /// Removes the node that has been dead or left the longest. Returns whether there was one.
    pub(super) fn remove_oldest_gone(&mut self) -> bool {
        let Some(&(_, slot)) = self.gone.first() else {
            return false;
        };
        self.remove(slot);
        true
    }

    /// Sets a node's incarnation, if the slot is in use.
    pub(super) fn set_incarnation(&mut self, slot: Slot, incarnation: u32) {
        if let Some(record) = self.get_mut(slot) {
            record.incarnation = incarnation;
        }
    }

    /// Sets a node's state and records the time if it changed. Always clears any suspicion.
    pub(super) fn set_state(&mut self, slot: Slot, state: SwimState, now: Time) {
        self.clear_suspicion(slot);
        let Some(record) = self.get_mut(slot) else {
            return;
        };

        let old_key = (record.changed_at, slot);
        if record.state != state {
            record.state = state;
            record.changed_at = now;
        }
        let new_key = (record.changed_at, slot);

        // The local node is never a gossip target and is never evicted.
        if slot == LOCAL_SLOT {
            return;
        }
        self.gone.remove(&old_key);
        if matches!(state, SwimState::Dead | SwimState::Left) {
            self.gone.insert(new_key);
        }

        // A dead node stays a gossip target, so that it can refute its death. A node that has left
        // has nothing to refute.
        match state {
            SwimState::Left => self.remove_from_targets(slot),
            _ => self.add_to_targets(slot),
        }
    }

    /// Marks a node as suspect and starts its suspicion timer.
    pub(super) fn suspect(&mut self, slot: Slot, suspicion: Suspicion, now: Time) {
        self.set_state(slot, SwimState::Suspect, now);
        let deadline = suspicion.deadline();
        if let Some(record) = self.get_mut(slot) {
            record.suspicion = Some(Box::new(suspicion));
            self.suspicions.insert((deadline, slot));
        }
    }

    /// Records that the node `from` also suspects the node in `slot`.
    pub(super) fn confirm(&mut self, slot: Slot, from: &str) -> Confirmation {
        let record = self.get_mut(slot);
        let Some(suspicion) = record.and_then(|record| record.suspicion.as_deref_mut()) else {
            return Confirmation::NotSuspect;
        };

        let old_deadline = suspicion.deadline();
        let is_counted = suspicion.confirm(from);
        let new_deadline = suspicion.deadline();
        // A confirmation moves the deadline, which is the sort key.
        self.suspicions.remove(&(old_deadline, slot));
        self.suspicions.insert((new_deadline, slot));

        if is_counted { Confirmation::Counted } else { Confirmation::Redundant }
    }

    /// Returns the deadline and slot of the suspicion that expires first.
    pub(super) fn next_suspicion(&self) -> Option<(Time, Slot)> {
        self.suspicions.first().copied()
    }

    /// Extends every suspicion by `time`.
    pub(super) fn postpone_suspicions(&mut self, time: Duration) {
        for (_, slot) in std::mem::take(&mut self.suspicions) {
            if let Some(record) = self.get_mut(slot)
                && let Some(suspicion) = &mut record.suspicion
            {
                suspicion.postpone(time);
                let deadline = suspicion.deadline();
                self.suspicions.insert((deadline, slot));
            }
        }
    }

    /// Fills `chosen` with distinct random nodes that satisfy the predicate.
    pub(super) fn choose(
        &mut self,
        random: &mut SmallRng,
        selection: Selection,
        chosen: &mut Vec<Slot>,
        predicate: impl Fn(Slot, &NodeRecord) -> bool,
    ) {
        let Selection { count, now, dead_retention } = selection;
        chosen.clear();

        let mut visited = 0;
        // A partial Fisher-Yates shuffle, so that no node is visited twice.
        while chosen.len() < count && visited < self.targets.len() {
            let pick = random.random_range(visited..self.targets.len());
            self.swap_targets(visited, pick);
            let slot = self.targets[visited];
            let Some(record) = self.get(slot) else {
                break;
            };

            if record.state == SwimState::Dead
                && record.is_in_state_longer_than(now, dead_retention)
            {
                // Removal moves another node into this position, so `visited` does not advance.
                self.remove_from_targets(slot);
                continue;
            }
            if predicate(slot, record) {
                chosen.push(slot);
            }
            visited += 1;
        }
    }

    /// Returns the next node to probe. After each full round, removes nodes that have been dead or
    /// left for longer than `dead_retention` and reshuffles the order.
    pub(super) fn next_probe_target(
        &mut self,
        random: &mut SmallRng,
        now: Time,
        dead_retention: Duration,
    ) -> Option<Slot> {
        let mut steps = 0;
        // Give up after one full pass, in case no node is live. A pass has one step for each node
        // and one for starting the next round.
        while steps <= self.ring.len() {
            let Some(&slot) = self.ring.get(self.cursor) else {
                self.start_round(random, now, dead_retention);
                steps += 1;
                continue;
            };
            self.cursor += 1;
            steps += 1;
            if self.get(slot).is_some_and(NodeRecord::is_live) {
                return Some(slot);
            }
        }
        None
    }

    /// Adds the record in `slot` to the name index.
    fn index_by_name(&mut self, slot: Slot) {
        let hash_name = |slot: &Slot| {
            let record = self.records[*slot].as_ref();
            self.hasher.hash_one(record.map_or("", |record| &record.node.name))
        };
        self.by_name.insert_unique(hash_name(&slot), slot, hash_name);
    }

    /// Starts a probe round: removes the nodes that have been gone for longer than
    /// `dead_retention`, and shuffles the probe order.
    fn start_round(&mut self, random: &mut SmallRng, now: Time, dead_retention: Duration) {
        while let Some(&(since, slot)) = self.gone.first()
            && now.saturating_sub(since) > dead_retention
        {
            self.remove(slot);
        }

        self.cursor = 0;
        for last in (1..self.ring.len()).rev() {
            self.swap_in_ring(random.random_range(0..=last), last);
        }
        // A ring of one needs no shuffle, but this swap sets the `ring_index` of its record.
        if self.ring.len() == 1 {
            self.swap_in_ring(0, 0);
        }
    }

    fn clear_suspicion(&mut self, slot: Slot) {
        if let Some(record) = self.get_mut(slot)
            && let Some(suspicion) = record.suspicion.take()
        {
            self.suspicions.remove(&(suspicion.deadline(), slot));
        }
    }

    /// Swaps two positions of `ring`, and updates the `ring_index` of both records.
    fn swap_in_ring(&mut self, first: usize, second: usize) {
        self.ring.swap(first, second);
        for position in [first, second] {
            let slot = self.ring[position];
            if let Some(record) = self.get_mut(slot) {
                record.ring_index = Some(position);
            }
        }
    }

    /// Removes a ring entry so that no other node is skipped or probed twice in this round.
    fn remove_from_ring(&mut self, mut position: usize) {
        // If the entry was already visited in this round, first move it to the unvisited part.
        // Otherwise the swap with the last entry would put an unvisited node before the cursor.
        if position < self.cursor {
            self.cursor -= 1;
            self.swap_in_ring(position, self.cursor);
            position = self.cursor;
        }
        let last = self.ring.len() - 1;
        self.swap_in_ring(position, last);
        self.ring.pop();
    }

    /// Swaps two positions of `targets`, and updates the `target_index` of both records.
    fn swap_targets(&mut self, first: usize, second: usize) {
        self.targets.swap(first, second);
        for index in [first, second] {
            let slot = self.targets[index];
            if let Some(record) = self.get_mut(slot) {
                record.target_index = Some(index);
            }
        }
    }

    fn add_to_targets(&mut self, slot: Slot) {
        let index = self.targets.len();
        if let Some(record) = self.get_mut(slot)
            && record.target_index.is_none()
        {
            record.target_index = Some(index);
            self.targets.push(slot);
        }
    }

    fn remove_from_targets(&mut self, slot: Slot) {
        let record = self.get_mut(slot);
        let Some(index) = record.and_then(|record| record.target_index.take()) else {
            return;
        };
        self.targets.swap_remove(index);
        // `swap_remove` has moved the last target into the gap.
        if let Some(&moved) = self.targets.get(index)
            && let Some(record) = self.get_mut(moved)
        {
            record.target_index = Some(index);
        }
    }
}

#[cfg(test)]
mod tests {
    use rand::SeedableRng;

    use super::*;
    use crate::swim::{SuspicionBounds, SwimConfig};
    use crate::wire::Versions;

    const NOW: Time = Duration::from_secs(100);
    const DEAD_RETENTION: Duration = Duration::from_secs(30);

    fn node(name: &str) -> Node {
        Node {
            name: name.into(),
            address: "127.0.0.1:8301".parse().unwrap(),
            meta: [].into(),
            versions: Versions::OWN,
        }
    }

    /// Returns a table with `others` alive peers named `n0`, `n1` and so on, and a random
    /// generator.
    fn table(others: usize) -> (NodeTable, SmallRng) {
        let mut members = NodeTable::new(node("own"), NOW);
        let mut random = SmallRng::seed_from_u64(1);
        for number in 0..others {
            let slot = members.insert(node(&format!("n{number}")), NOW, &mut random);
            members.set_state(slot, SwimState::Alive, NOW);
        }
        (members, random)
    }

    fn selection(count: usize, now: Time) -> Selection {
        Selection { count, now, dead_retention: DEAD_RETENTION }
    }

    fn assert_invariants(members: &NodeTable) {
        // `skip(1)`, here and below, leaves out the local node.
        let live = members.iter().skip(1).filter(|record| record.is_live()).count();
        let others = members.len() - 1;
        assert_eq!(members.gone.len(), others - live);
        assert_eq!(members.ring.len(), others);
        for (position, &slot) in members.ring.iter().enumerate() {
            assert_eq!(members.get(slot).unwrap().ring_index, Some(position));
        }
        for (index, &slot) in members.targets.iter().enumerate() {
            assert_eq!(members.get(slot).unwrap().target_index, Some(index));
        }
        for (slot, record) in members.records.iter().enumerate().skip(1) {
            let Some(record) = record else { continue };
            assert!(!record.is_live() || record.target_index.is_some(), "{slot}");
            assert!(record.state != SwimState::Left || record.target_index.is_none(), "{slot}");
            assert_eq!(record.suspicion.is_some(), record.state == SwimState::Suspect);
        }
    }

    #[test]
    fn every_live_node_is_probed_once_per_round() {
        let (mut members, mut random) = table(20);
        let gone = members.find("n3").unwrap();
        members.set_state(gone, SwimState::Dead, NOW);
        let live_peers = 19;

        for _round in 0..3 {
            let mut seen = BTreeSet::new();
            for _ in 0..live_peers {
                seen.insert(members.next_probe_target(&mut random, NOW, DEAD_RETENTION).unwrap());
            }
            assert_eq!(seen.len(), live_peers);
            assert!(!seen.contains(&gone));
            // Skip the dead node if it is last in the ring.
            while members.cursor < members.ring.len() {
                assert_eq!(members.ring[members.cursor], gone);
                members.cursor += 1;
            }
        }
    }

    #[test]
    fn removal_does_not_skip_other_nodes() {
        for forgotten in 0..10 {
            let (mut members, mut random) = table(10);
            let mut seen = BTreeSet::new();
            // Probe half of the ring, so that the removed node may be on either side of the cursor.
            for _ in 0..5 {
                let slot = members.next_probe_target(&mut random, NOW, DEAD_RETENTION).unwrap();
                assert!(seen.insert(slot));
            }

            let gone = members.find(&format!("n{forgotten}")).unwrap();
            members.remove(gone);

            assert_invariants(&members);
            seen.remove(&gone);
            // The round must reach all nine remaining nodes before it repeats any.
            while seen.len() < 9 {
                let slot = members.next_probe_target(&mut random, NOW, DEAD_RETENTION).unwrap();
                assert!(seen.insert(slot), "{slot} was probed twice");
            }
        }
    }

    #[test]
    fn single_node_has_no_probe_or_gossip_target() {
        let (mut members, mut random) = table(0);
        // `choose` must clear what the vector held before.
        let mut chosen = vec![7];
        assert_eq!(members.next_probe_target(&mut random, NOW, DEAD_RETENTION), None);
        members.choose(&mut random, selection(3, NOW), &mut chosen, |_, _| true);
        assert!(chosen.is_empty());
    }

    #[test]
    fn selection_is_distinct_and_eventually_covers_all() {
        let (mut members, mut random) = table(8);
        let left = members.find("n1").unwrap();
        members.set_state(left, SwimState::Left, NOW);

        let mut all = BTreeSet::new();
        for _ in 0..200 {
            let mut chosen = Vec::new();
            members.choose(&mut random, selection(3, NOW), &mut chosen, |slot, _| slot != 3);
            chosen.sort_unstable();
            chosen.dedup();
            assert_eq!(chosen.len(), 3);
            all.extend(chosen);
        }

        // Of the eight peers, one has left and the predicate rejects the one in slot 3.
        assert_eq!(all.len(), 6);
        assert!(!all.contains(&left) && !all.contains(&3));
    }

    #[test]
    fn dead_nodes_receive_gossip_until_they_expire() {
        let (mut members, mut random) = table(2);
        let dead = members.find("n0").unwrap();
        members.set_state(dead, SwimState::Dead, NOW);
        let mut chosen = Vec::new();

        let expiry = NOW + DEAD_RETENTION;
        members.choose(&mut random, selection(9, expiry), &mut chosen, |_, _| true);
        assert_eq!(chosen.len(), 2);

        let later = expiry + Duration::from_millis(1);
        members.choose(&mut random, selection(9, later), &mut chosen, |_, _| true);
        assert_eq!(chosen.len(), 1);

        members.start_round(&mut random, later, DEAD_RETENTION);
        // Only the local node and `n1` remain.
        assert_eq!((members.find("n0"), members.len()), (None, 2));
        assert_invariants(&members);
    }

    #[test]
    fn invariants_hold_under_random_changes() {
        let (mut members, mut random) = table(5);
        let bounds = SuspicionBounds::new(&SwimConfig::lan(), 9);
        let mut now = NOW;
        for _ in 0..5_000 {
            now += Duration::from_millis(700);
            let name = format!("n{}", random.random_range(0..20));
            let slot = members
                .find(&name)
                .unwrap_or_else(|| members.insert(node(&name), now, &mut random));
            match random.random_range(0..7) {
                0 => members.set_state(slot, SwimState::Alive, now),
                1 => members.suspect(slot, Suspicion::new(now, "x".into(), bounds), now),
                2 => members.set_state(slot, SwimState::Dead, now),
                3 => members.set_state(slot, SwimState::Left, now),
                4 => members.remove(slot),
                5 => {
                    members.next_probe_target(&mut random, now, DEAD_RETENTION);
                }
                _ => {
                    let accuser = format!("y{}", random.random_range(0..3));
                    members.confirm(slot, &accuser);
                }
            }
            assert_invariants(&members);
        }
    }
}
