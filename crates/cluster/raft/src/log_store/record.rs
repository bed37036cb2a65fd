//! The stored form of a log entry, in the encoding of [`crate::codec`]:
//!
//! ```text
//! term, leader, kind, body, crc32c
//!   kind 0  blank: no body
//!   kind 1  command: its stored form, as it is
//!   kind 2  membership: the sets of voters, then all servers
//! ```
//!
//! The entry's index is not part of it, but is covered by the checksum.

use bytes::Bytes;
use openraft::EntryPayload;

use herald_store::stored::{Decoder, Encoder, Stored as _, StoredError};

use crate::codec::{self, add_checksum, verify_checksum};
use crate::types::{Entry, LogId, Proposal};

/// The format of the log. Formats 1 and 2 were those of herald 0.2.0.
pub(super) const SEGMENTS_FORMAT: u16 = 3;
/// The folder of the segments.
pub(super) const SEGMENTS: &str = "segments";

// The kinds of entries.
const BLANK: u16 = 0;
const COMMAND: u16 = 1;
const MEMBERSHIP: u16 = 2;

/// The estimated size of an entry without its payload.
const BYTES_PER_ENTRY: usize = 96;
/// The estimated size of each server in a membership entry.
const BYTES_PER_SERVER: usize = 128;

/// Returns the approximate size of an entry in memory and on disk, for enforcing limits.
pub(super) fn approximate_size(entry: &Entry) -> usize {
    let body = match &entry.payload {
        EntryPayload::Blank => 0,
        EntryPayload::Normal(proposal) => proposal.0.len(),
        EntryPayload::Membership(servers) => servers.nodes().count() * BYTES_PER_SERVER,
    };
    body + BYTES_PER_ENTRY
}

/// Encodes `entry`, except for its index.
pub(super) fn encode_entry(entry: &Entry) -> Vec<u8> {
    let mut out = Encoder::with_capacity(approximate_size(entry));
    codec::encode_leader(&entry.log_id.leader_id, &mut out);
    match &entry.payload {
        EntryPayload::Blank => BLANK.encode(&mut out),
        EntryPayload::Normal(proposal) => {
            COMMAND.encode(&mut out);
            out.raw(&proposal.0);
        }
        EntryPayload::Membership(servers) => {
            MEMBERSHIP.encode(&mut out);
            codec::encode_membership(servers, &mut out);
        }
    }
    add_checksum(&entry.log_id.index.to_be_bytes(), out.into_bytes())
}

/// Decodes the entry stored at `index`.
///
/// # Errors
/// The bytes are corrupt or belong to another index.
pub(super) fn decode_entry(index: u64, bytes: &[u8]) -> Result<Entry, StoredError> {
    // Verify first, so that corruption is not misreported as an unknown kind.
    let verified = verify_checksum(&index.to_be_bytes(), bytes)?;

    let mut body = Decoder::new(verified, 0);
    let leader_id = codec::decode_leader(&mut body)?;
    let payload = match body.required()? {
        BLANK => EntryPayload::Blank,
        COMMAND => {
            let command = body.bytes(body.len())?;
            EntryPayload::Normal(Proposal(Bytes::copy_from_slice(command)))
        }
        MEMBERSHIP => EntryPayload::Membership(codec::decode_membership(&mut body)?),
        _ => return Err(body.malformed("the kind of an entry is unknown")),
    };
    codec::expect_end(&body)?;
    let log_id = LogId::new(leader_id, index);
    Ok(Entry { log_id, payload })
}
