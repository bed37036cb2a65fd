//! Bounded deserialisers for messages in which a few bytes could demand a lot of memory. A command
//! or an entry can take one byte on the wire and many times that when decoded.

use std::collections::{BTreeMap, BTreeSet};
use std::fmt;
use std::marker::PhantomData;

use openraft::{EntryPayload, Membership};
use serde::de::{Error, SeqAccess, Visitor};
use serde::{Deserialize, Deserializer};

use crate::types::{AppendRequest, Entry, LogId, Peer, Proposal, SERVERS_MAX, ServerId, Vote};

/// Maximum commands in one message.
pub(super) const COMMANDS_MAX: usize = 512;
/// Maximum entries in one message.
pub(super) const ENTRIES_MAX: usize = 4_096;
/// Maximum voter sets in a membership entry. Joint consensus uses two.
const SETS_MAX: usize = 16;

/// Deserialises the commands that a follower forwards.
///
/// # Errors
/// There are too many.
pub(super) fn commands<'de, D: Deserializer<'de>>(from: D) -> Result<Vec<Proposal>, D::Error> {
    Few::<_, COMMANDS_MAX>::deserialize(from).map(|few| few.0)
}

/// Deserialises an append request, in the format in which openraft's own type serialises it.
///
/// # Errors
/// There are too many entries, or a membership names voters without addresses.
pub(super) fn append<'de, D: Deserializer<'de>>(from: D) -> Result<AppendRequest, D::Error> {
    let append = Append::deserialize(from)?;
    let entries = append.entries.0.into_iter().map(WireEntry::validate);
    Ok(AppendRequest {
        vote: append.vote,
        prev_log_id: append.prev_log_id,
        entries: entries.collect::<Result<_, _>>().map_err(Error::custom)?,
        leader_commit: append.leader_commit,
    })
}

/// The fields of [`AppendRequest`].
#[derive(Deserialize)]
struct Append {
    vote: Vote,
    prev_log_id: Option<LogId>,
    entries: Few<WireEntry, ENTRIES_MAX>,
    leader_commit: Option<LogId>,
}

#[derive(Deserialize)]
struct WireEntry {
    log_id: LogId,
    payload: Payload,
}

/// The variants of [`EntryPayload`], in the same order.
#[derive(Deserialize)]
enum Payload {
    Blank,
    Normal(Proposal),
    Membership(Servers),
}

#[derive(Deserialize)]
struct Servers {
    sets: Few<Few<ServerId, SERVERS_MAX>, SETS_MAX>,
    /// On the wire, a map is a sequence of pairs.
    peers: Few<(ServerId, Peer), SERVERS_MAX>,
}

impl WireEntry {
    fn validate(self) -> Result<Entry, String> {
        let payload = match self.payload {
            Payload::Blank => EntryPayload::Blank,
            Payload::Normal(command) => EntryPayload::Normal(command),
            Payload::Membership(Servers { sets, peers }) => {
                let sets = sets.0.into_iter().map(|set| set.0.into_iter().collect());
                let sets: Vec<BTreeSet<ServerId>> = sets.collect();
                let peers: BTreeMap<ServerId, Peer> = peers.0.into_iter().collect();
                let servers = Membership::new(sets, peers).map_err(|error| error.to_string())?;
                EntryPayload::Membership(servers)
            }
        };
        let log_id = self.log_id;
        Ok(Entry { log_id, payload })
    }
}

/// A sequence of at most `MAX` items. Memory is allocated only for items that have arrived.
struct Few<T, const MAX: usize>(Vec<T>);

impl<'de, T: Deserialize<'de>, const MAX: usize> Deserialize<'de> for Few<T, MAX> {
    fn deserialize<D: Deserializer<'de>>(from: D) -> Result<Self, D::Error> {
        from.deserialize_seq(FewVisitor::<T, MAX>(PhantomData))
    }
}

struct FewVisitor<T, const MAX: usize>(PhantomData<T>);

impl<'de, T: Deserialize<'de>, const MAX: usize> Visitor<'de> for FewVisitor<T, MAX> {
    type Value = Few<T, MAX>;

    fn expecting(&self, formatter: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(formatter, "at most {MAX} items")
    }

    fn visit_seq<A: SeqAccess<'de>>(self, mut from: A) -> Result<Self::Value, A::Error> {
        let mut few = Vec::new();
        while let Some(one) = from.next_element()? {
            if few.len() == MAX {
                return Err(A::Error::invalid_length(few.len() + 1, &self));
            }
            few.push(one);
        }
        Ok(Few(few))
    }
}
