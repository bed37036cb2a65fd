//! The serf member table, and the status transitions caused by intents, joins and failures. An
//! intent is serf's message that a node is joining or leaving.

use std::collections::{BTreeMap, HashMap, VecDeque};
use std::net::SocketAddr;
use std::sync::Arc;
use std::time::Duration;

use herald_types::{Member, MemberStatus};

use super::{LamportTime, Tags, meta};
use crate::actions::Time;
use crate::swim::{Name, Node};
use crate::wire::Versions;

/// One member.
#[derive(Clone, Debug)]
pub(super) struct MemberRecord {
    pub(super) name: Name,
    pub(super) address: SocketAddr,
    pub(super) tags: Arc<Tags>,
    /// The encoded tags, retained to detect changes cheaply.
    meta: Arc<[u8]>,
    pub(super) versions: Versions,
    pub(super) status: MemberStatus,
    /// Lamport time of the latest intent applied to the status, or 0 if there was none.
    pub(super) status_time: LamportTime,
    /// Lamport time of the latest leave. A later join raises only `status_time`.
    leave_time: LamportTime,
    /// When the member failed or left; zero while it is alive.
    pub(super) gone_at: Time,
    /// For a member restored from the snapshot file, how long it had already been failed when this
    /// agent started. `gone_at` cannot express that, because a `Time` counts from the start of the
    /// gossip pool.
    pub(super) failed_before: Duration,
}

/// The effect of a leave intent.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum LeaveEffect {
    /// The intent is not newer than the known status, or the member is unknown.
    Stale,
    /// The intent was recorded, and the member had not failed. A member that was alive is now
    /// leaving.
    Applied,
    /// The member had failed and is now marked as left.
    Left,
}

impl MemberRecord {
    fn new(node: &Node) -> Self {
        Self {
            name: node.name.clone(),
            address: node.address,
            tags: meta::decode(&node.meta).unwrap_or_default().into(),
            meta: node.meta.clone(),
            versions: node.versions,
            status: MemberStatus::Alive,
            status_time: 0,
            leave_time: 0,
            gone_at: Time::ZERO,
            failed_before: Duration::ZERO,
        }
    }

    /// Returns the node ID from the member's tags, if any.
    fn id(&self) -> Option<&str> {
        let id = self.tags.get("id").map(String::as_str);
        id.filter(|id| !id.is_empty())
    }

    /// Returns the time that a push/pull reports together with the status.
    pub(super) fn reported_time(&self) -> LamportTime {
        // A member stays `Left` from its join intent until its alive message. With the time of that
        // intent, peers would conclude that it has left again.
        if self.status == MemberStatus::Left { self.leave_time } else { self.status_time }
    }

    /// Applies a leave intent with the Lamport time `time`.
    pub(super) fn leave(&mut self, time: LamportTime, now: Time) -> LeaveEffect {
        // Gossip delivers the same intent many times. Report a copy as stale, so that it is not
        // rebroadcast.
        if time == self.status_time {
            return LeaveEffect::Stale;
        }
        self.merge_leave(time, now)
    }

    /// Applies a leave reported by a push/pull. A push/pull carries the peer's `status_time` for
    /// the member rather than a new intent, so a time equal to the known one is accepted too. Other
    /// serf implementations add one to the reported time, and so keep raising each other's times.
    /// This function uses the time unchanged, which makes the result independent of the order of
    /// arrival.
    pub(super) fn merge_leave(&mut self, time: LamportTime, now: Time) -> LeaveEffect {
        if time < self.status_time {
            return LeaveEffect::Stale;
        }
        self.status_time = time;
        self.leave_time = time;
        match self.status {
            // The status changes to `Left` only once SWIM reports the member as gone.
            MemberStatus::Alive => self.status = MemberStatus::Leaving,
            // A leave intent for a failed member is a forced leave, or arrived after the failure.
            MemberStatus::Failed => {
                self.status = MemberStatus::Left;
                self.gone_at = now;
                return LeaveEffect::Left;
            }
            MemberStatus::None | MemberStatus::Leaving | MemberStatus::Left => {}
        }
        LeaveEffect::Applied
    }

    /// Applies a join intent with the Lamport time `time`. Returns whether it was new.
    pub(super) fn join(&mut self, time: LamportTime) -> bool {
        if time <= self.status_time {
            return false;
        }
        self.status_time = time;
        // A join intent only cancels a leave. A failed or left member must be revived by SWIM.
        if self.status == MemberStatus::Leaving {
            self.status = MemberStatus::Alive;
        }
        true
    }

    /// Records that SWIM declared the member dead. Returns the new status, if it changed.
    pub(super) fn mark_dead(&mut self, now: Time) -> Option<MemberStatus> {
        self.status = match self.status {
            MemberStatus::Leaving => MemberStatus::Left,
            MemberStatus::Alive => MemberStatus::Failed,
            MemberStatus::None | MemberStatus::Left | MemberStatus::Failed => return None,
        };
        self.gone_at = now;
        Some(self.status)
    }

    /// Converts the record to the public member type.
    pub(super) fn to_member(&self) -> Member {
        Member {
            name: self.name.as_ref().to_owned(),
            address: self.address.ip(),
            port: self.address.port(),
            tags: Arc::clone(&self.tags),
            status: self.status,
            versions: self.versions.0,
        }
    }
}

/// All members, sorted by name.
#[derive(Debug, Default)]
pub(super) struct Members {
    records: BTreeMap<Name, MemberRecord>,
    /// Number of members at each address.
    addresses: HashMap<SocketAddr, u32>,
    /// The member that most recently joined with each node ID.
    ids: HashMap<String, Name>,
    /// Leaving members that a forced leave has scheduled for removal, with their due times. The
    /// delay is the same for all, so the queue is sorted by time.
    prunes: VecDeque<(Time, Name)>,
    /// Maximum number of members, including failed and left ones.
    limit: usize,
    /// Incremented on every change that is visible in the public member list.
    version: u64,
}

impl Members {
    pub(super) fn new(own: &Node, limit: usize) -> Self {
        let mut members = Self { limit, ..Self::default() };
        members.insert(own);
        members
    }

    pub(super) fn len(&self) -> usize {
        self.records.len()
    }

    pub(super) fn version(&self) -> u64 {
        self.version
    }

    pub(super) fn get(&self, name: &str) -> Option<&MemberRecord> {
        self.records.get(name)
    }

    /// Applies a leave intent to a member.
    pub(super) fn leave(&mut self, name: &str, time: LamportTime, now: Time) -> LeaveEffect {
        self.modify(name, |record| record.leave(time, now)).unwrap_or(LeaveEffect::Stale)
    }

    /// Applies a leave reported by a push/pull to a member.
    pub(super) fn merge_leave(&mut self, name: &str, time: LamportTime, now: Time) -> LeaveEffect {
        self.modify(name, |record| record.merge_leave(time, now)).unwrap_or(LeaveEffect::Stale)
    }

    /// Applies a join intent to a member. Returns whether it was new.
    pub(super) fn join(&mut self, name: &str, time: LamportTime) -> bool {
        self.modify(name, |record| record.join(time)).unwrap_or(false)
    }

    /// Records that SWIM declared a member dead. Returns the new status, if it changed.
    pub(super) fn mark_dead(&mut self, name: &str, now: Time) -> Option<MemberStatus> {
        self.modify(name, |record| record.mark_dead(now))?
    }

    /// Marks a member as alive, whatever its status was.
    pub(super) fn revive(&mut self, name: &str) {
        self.modify(name, |record| {
            record.status = MemberStatus::Alive;
            record.gone_at = Time::ZERO;
            record.failed_before = Duration::ZERO;
        });
    }

    /// Applies `change` to a member's record and returns its result, or `None` for an unknown
    /// member.
    fn modify<R>(&mut self, name: &str, change: impl FnOnce(&mut MemberRecord) -> R) -> Option<R> {
        let record = self.records.get_mut(name)?;
        let old_status = record.status;
        let result = change(record);
        // `status_time` is not part of the public `Member`, so only a new status counts as a
        // change.
        if record.status != old_status {
            self.version += 1;
        }
        Some(result)
    }

    pub(super) fn iter(&self) -> impl Iterator<Item = &MemberRecord> {
        self.records.values()
    }

    pub(super) fn count(&self, status: MemberStatus) -> usize {
        self.iter().filter(|record| record.status == status).count()
    }

    /// Whether any member has this address.
    pub(super) fn has_address(&self, address: SocketAddr) -> bool {
        self.addresses.contains_key(&address)
    }

    /// Adds a live member. If the table is full, evicts and returns the member that failed or left
    /// the longest time ago.
    pub(super) fn insert(&mut self, node: &Node) -> Option<MemberRecord> {
        let evicted =
            if self.records.len() >= self.limit { self.remove_longest_gone() } else { None };

        self.version += 1;
        *self.addresses.entry(node.address).or_default() += 1;
        self.records.insert(node.name.clone(), MemberRecord::new(node));
        evicted
    }

    /// Adds a member that failed `failed_for` ago, unless it is already known or the table is full.
    pub(super) fn restore(&mut self, node: &Node, now: Time, failed_for: Duration) {
        if self.records.len() < self.limit && self.get(&node.name).is_none() {
            self.insert(node);
            self.mark_dead(&node.name, now);
            self.modify(&node.name, |record| record.failed_before = failed_for);
        }
    }

    /// Records the node ID of a member that has joined. Returns another alive member that has the
    /// same ID, if there is one.
    pub(super) fn register_id(&mut self, name: &Name) -> Option<Name> {
        let id = self.get(name)?.id()?.to_owned();
        let previous_holder = self.ids.insert(id, name.clone())?;
        if previous_holder == *name {
            return None;
        }
        let is_alive = self.get(&previous_holder)?.status == MemberStatus::Alive;
        is_alive.then_some(previous_holder)
    }

    /// Updates a known member's address, tags and versions. Returns whether anything changed.
    pub(super) fn update(&mut self, node: &Node) -> bool {
        let Some(record) = self.records.get_mut(&node.name) else {
            return false;
        };
        let same_address = record.address == node.address;
        let same_meta = record.meta == node.meta;
        if same_address && same_meta && record.versions == node.versions {
            return false;
        }

        self.version += 1;
        record.versions = node.versions;
        if !same_meta {
            // The node ID is one of the tags, so release the ID before the tags are replaced.
            release_id(&mut self.ids, record);
            record.tags = meta::decode(&node.meta).unwrap_or_default().into();
            record.meta = node.meta.clone();
        }
        if !same_address {
            let old_address = std::mem::replace(&mut record.address, node.address);
            *self.addresses.entry(node.address).or_default() += 1;
            self.release_address(old_address);
        }
        true
    }

    /// Returns the already decoded tags of `node`, if its encoded tags (`meta`) are unchanged.
    pub(super) fn known_tags(&self, node: &Node) -> Option<&Tags> {
        let record = self.records.get(&node.name)?;
        (record.meta == node.meta).then_some(&*record.tags)
    }

    pub(super) fn remove(&mut self, name: &str) -> Option<MemberRecord> {
        let record = self.records.remove(name)?;
        self.version += 1;
        release_id(&mut self.ids, &record);
        self.release_address(record.address);
        self.prunes.retain(|(_, pruned)| *pruned != record.name);
        Some(record)
    }

    /// Schedules a leaving member for removal at `due`, unless its removal is already scheduled.
    /// Such a removal (a *prune*) follows a forced leave with the `prune` option.
    pub(super) fn prune_at(&mut self, due: Time, name: &Name) {
        if self.prunes.iter().all(|(_, pruned)| pruned != name) {
            self.prunes.push_back((due, name.clone()));
        }
    }

    /// Returns when the next scheduled removal is due.
    pub(super) fn next_prune(&self) -> Option<Time> {
        self.prunes.front().map(|(due, _)| *due)
    }

    /// Pops the next member whose removal is due. A member that has rejoined is skipped even if it
    /// has failed since, because the forced leave was issued before it rejoined.
    pub(super) fn pop_due_prune(&mut self, now: Time) -> Option<Name> {
        while self.next_prune().is_some_and(|due| due <= now) {
            let (_, name) = self.prunes.pop_front()?;
            let Some(record) = self.get(&name) else {
                continue;
            };
            // A member that was leaving becomes `Left` when it dies. It can be `Failed` only if it
            // was alive again in between.
            let has_rejoined = matches!(record.status, MemberStatus::Alive | MemberStatus::Failed);
            if !has_rejoined {
                return Some(name);
            }
        }
        None
    }

    /// Removes and returns the member that failed or left the longest time ago.
    fn remove_longest_gone(&mut self) -> Option<MemberRecord> {
        let longest_gone = self
            .iter()
            .filter(|record| matches!(record.status, MemberStatus::Failed | MemberStatus::Left))
            .min_by_key(|record| record.gone_at)?;
        let name = longest_gone.name.clone();
        self.remove(&name)
    }

    /// Decrements the number of members at `address`.
    fn release_address(&mut self, address: SocketAddr) {
        if let Some(members) = self.addresses.get_mut(&address) {
            *members -= 1;
            if *members == 0 {
                self.addresses.remove(&address);
            }
        }
    }
}

/// Removes the member's entry from `ids`, the map from node IDs to member names.
fn release_id(ids: &mut HashMap<String, Name>, record: &MemberRecord) {
    if let Some(id) = record.id()
        // Another member may have taken over the ID in the meantime.
        && ids.get(id) == Some(&record.name)
    {
        ids.remove(id);
    }
}
