//! Bounded deserialisers for messages in which a few bytes could demand a lot of memory. A command
//! or an entry can take one byte on the wire and many times that when decoded.

use std::collections::{BTreeMap, BTreeSet};
use std::fmt;
use std::marker::PhantomData;

use openraft::{EntryPayload, Membership};
use serde::de::{Error, SeqAccess, Visitor};
use serde::{Deserialize, Deserializer};

use crate::types::{AppendRequest, Entry, LogId, MAX_SERVERS, Peer, Proposal, ServerId, Vote};

/// Maximum commands in one message.
pub(super) const MAX_COMMANDS: usize = 512;
/// Maximum entries in one message.
pub(super) const MAX_ENTRIES: usize = 4_096;
/// Maximum voter sets in a membership entry. Joint consensus uses two.
const MAX_VOTER_SETS: usize = 16;

/// Deserialises the commands that a follower forwards.
///
/// # Errors
/// There are too many.
pub(super) fn commands<'de, D: Deserializer<'de>>(
    deserializer: D,
) -> Result<Vec<Proposal>, D::Error> {
    BoundedVec::<_, MAX_COMMANDS>::deserialize(deserializer).map(|items| items.0)
}

/// Deserialises an append request that was serialised from openraft's own type.
///
/// # Errors
/// There are too many entries, or a membership names voters without addresses.
pub(super) fn append<'de, D: Deserializer<'de>>(
    deserializer: D,
) -> Result<AppendRequest, D::Error> {
    let request = WireAppendRequest::deserialize(deserializer)?;
    let entries = request.entries.0.into_iter().map(WireEntry::into_entry::<D::Error>);
    Ok(AppendRequest {
        vote: request.vote,
        prev_log_id: request.prev_log_id,
        entries: entries.collect::<Result<_, _>>()?,
        leader_commit: request.leader_commit,
    })
}

/// The fields of [`AppendRequest`], with a limit on the number of entries.
#[derive(Deserialize)]
struct WireAppendRequest {
    vote: Vote,
    prev_log_id: Option<LogId>,
    entries: BoundedVec<WireEntry, MAX_ENTRIES>,
    leader_commit: Option<LogId>,
}

#[derive(Deserialize)]
struct WireEntry {
    log_id: LogId,
    payload: WirePayload,
}

/// The variants of [`EntryPayload`], in the same order.
#[derive(Deserialize)]
enum WirePayload {
    Blank,
    Normal(Proposal),
    Membership(WireMembership),
}

#[derive(Deserialize)]
struct WireMembership {
    /// The sets of voters: one, or two in joint consensus.
    sets: BoundedVec<BoundedVec<ServerId, MAX_SERVERS>, MAX_VOTER_SETS>,
    /// All servers, including learners. openraft has a map here, which on the wire is a sequence of
    /// pairs.
    peers: BoundedVec<(ServerId, Peer), MAX_SERVERS>,
}

impl WireEntry {
    fn into_entry<E: Error>(self) -> Result<Entry, E> {
        let payload = match self.payload {
            WirePayload::Blank => EntryPayload::Blank,
            WirePayload::Normal(command) => EntryPayload::Normal(command),
            WirePayload::Membership(WireMembership { sets, peers }) => {
                let voter_sets: Vec<BTreeSet<ServerId>> =
                    sets.0.into_iter().map(|set| set.0.into_iter().collect()).collect();
                let peers: BTreeMap<ServerId, Peer> = peers.0.into_iter().collect();
                // Build it through the constructor, which rejects voters that are not listed
                // servers.
                let membership = Membership::new(voter_sets, peers).map_err(E::custom)?;
                EntryPayload::Membership(membership)
            }
        };
        Ok(Entry { log_id: self.log_id, payload })
    }
}

/// A sequence of at most `MAX` items. Memory is allocated only for items that have arrived.
struct BoundedVec<T, const MAX: usize>(Vec<T>);

impl<'de, T: Deserialize<'de>, const MAX: usize> Deserialize<'de> for BoundedVec<T, MAX> {
    fn deserialize<D: Deserializer<'de>>(deserializer: D) -> Result<Self, D::Error> {
        deserializer.deserialize_seq(BoundedVecVisitor::<T, MAX>(PhantomData))
    }
}

struct BoundedVecVisitor<T, const MAX: usize>(PhantomData<T>);

impl<'de, T: Deserialize<'de>, const MAX: usize> Visitor<'de> for BoundedVecVisitor<T, MAX> {
    type Value = BoundedVec<T, MAX>;

    fn expecting(&self, formatter: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(formatter, "at most {MAX} items")
    }

    fn visit_seq<A: SeqAccess<'de>>(self, mut sequence: A) -> Result<Self::Value, A::Error> {
        // The size hint comes from the peer, so it is not used to preallocate.
        let mut items = Vec::new();
        while let Some(item) = sequence.next_element()? {
            if items.len() == MAX {
                return Err(A::Error::invalid_length(items.len() + 1, &self));
            }
            items.push(item);
        }
        Ok(BoundedVec(items))
    }
}
