//! The stored encoding of Raft's types, which the log and the snapshots share.
//!
//! The encoding is built on [`herald_store::stored`]. It does not depend on how openraft serialises
//! its types, so an upgrade of openraft cannot change it. This crate cannot implement [`Stored`]
//! for openraft's types, so they are encoded and decoded by plain functions.

use std::collections::BTreeMap;

use openraft::Membership;
use openraft::impls::leader_id_adv::LeaderId;

use herald_store::stored::{Decoder, Encoder, Stored, StoredError};

use crate::types::{LogId, Peer, ServerId, Vote};

const CHECKSUM_BYTES: usize = 4;

impl Stored for ServerId {
    fn encode(&self, out: &mut Encoder) {
        self.0.encode(out);
    }

    fn decode(from: &mut Decoder<'_>) -> Result<Self, StoredError> {
        from.required().map(Self)
    }
}

impl Stored for Peer {
    fn encode(&self, out: &mut Encoder) {
        self.name.encode(out);
        // The text includes the scope id, without which a link-local address is unusable.
        self.address.to_string().encode(out);
    }

    fn decode(from: &mut Decoder<'_>) -> Result<Self, StoredError> {
        let name = from.required()?;
        let Ok(address) = from.required::<String>()?.parse() else {
            return Err(from.malformed("the address of a server is invalid"));
        };
        Ok(Self { name, address })
    }
}

pub(crate) fn encode_leader(leader: &LeaderId<u64, ServerId>, out: &mut Encoder) {
    leader.term.encode(out);
    leader.node_id.encode(out);
}

pub(crate) fn decode_leader(
    from: &mut Decoder<'_>,
) -> Result<LeaderId<u64, ServerId>, StoredError> {
    Ok(LeaderId { term: from.required()?, node_id: from.required()? })
}

pub(crate) fn encode_log_id(id: &LogId, out: &mut Encoder) {
    encode_leader(&id.leader_id, out);
    id.index.encode(out);
}

pub(crate) fn decode_log_id(from: &mut Decoder<'_>) -> Result<LogId, StoredError> {
    Ok(LogId::new(decode_leader(from)?, from.required()?))
}

pub(crate) fn encode_vote(vote: &Vote, out: &mut Encoder) {
    encode_leader(&vote.leader_id, out);
    vote.committed.encode(out);
}

pub(crate) fn decode_vote(from: &mut Decoder<'_>) -> Result<Vote, StoredError> {
    Ok(Vote { leader_id: decode_leader(from)?, committed: from.required()? })
}

/// Encodes the sets of voters, of which there are two during joint consensus, and then all servers.
pub(crate) fn encode_membership(membership: &Membership<ServerId, Peer>, out: &mut Encoder) {
    let voter_sets: Vec<Vec<ServerId>> = membership
        .get_joint_config()
        .iter()
        .map(|voters| voters.iter().copied().collect())
        .collect();
    voter_sets.encode(out);

    let servers: BTreeMap<ServerId, Peer> =
        membership.nodes().map(|(id, peer)| (*id, peer.clone())).collect();
    servers.encode(out);
}

pub(crate) fn decode_membership(
    from: &mut Decoder<'_>,
) -> Result<Membership<ServerId, Peer>, StoredError> {
    let voter_sets: Vec<Vec<ServerId>> = from.required()?;
    let servers: BTreeMap<ServerId, Peer> = from.required()?;
    let voter_sets = voter_sets.into_iter().map(FromIterator::from_iter).collect();
    Membership::new(voter_sets, servers).map_err(|_| from.malformed("a voter has no address"))
}

/// Fails if `from` has unread bytes.
pub(crate) fn expect_end(from: &Decoder<'_>) -> Result<(), StoredError> {
    if from.is_empty() {
        return Ok(());
    }
    Err(from.malformed("there are trailing bytes"))
}

/// Appends a crc32c checksum to `body`, computed over `key` and `body`. `key` identifies the value,
/// as an index identifies a log entry. It is not stored, but a value that is read under the wrong
/// key fails the checksum.
pub(crate) fn add_checksum(key: &[u8], mut body: Vec<u8>) -> Vec<u8> {
    let checksum = checksum(key, &body);
    body.extend(checksum.to_be_bytes());
    body
}

/// Verifies and strips the checksum that [`add_checksum`] has appended.
pub(crate) fn verify_checksum<'a>(key: &[u8], bytes: &'a [u8]) -> Result<&'a [u8], StoredError> {
    let Some((body, stored)) = bytes.split_last_chunk::<CHECKSUM_BYTES>() else {
        return Err(Decoder::new(bytes, 0).malformed("the checksum is missing"));
    };
    let expected = u32::from_be_bytes(*stored);
    let found = checksum(key, body);
    if found != expected {
        return Err(StoredError::Checksum { expected, found });
    }
    Ok(body)
}

fn checksum(key: &[u8], body: &[u8]) -> u32 {
    crc32c::crc32c_append(crc32c::crc32c(key), body)
}
