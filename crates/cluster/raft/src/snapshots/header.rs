//! The snapshot header, which holds the last log id and the membership:
//! `{"hrldsnap", format u16, length u32, body, crc32c u32}`. These integers are little-endian, and
//! the body has the encoding of [`crate::codec`]. The checksum covers everything before it.

use std::io::{self, Read, Write};

use herald_store::stored::{Decoder, Encoder, Stored as _, StoredError};

use crate::codec;
use crate::types::{LogId, SnapshotMeta, StoredMembership};

const MAGIC: [u8; 8] = *b"hrldsnap";
const FORMAT: u16 = 2;
/// Maximum size of the header's body, which is enough for thousands of servers. The length is
/// checked before anything is allocated.
const MAX_BODY_BYTES: u32 = 1 << 20;
/// The size of the fields before the body: the magic number, the format and the length.
const PREFIX_BYTES: usize = MAGIC.len() + size_of::<u16>() + size_of::<u32>();

/// Failure to read the header. The snapshot is unusable.
#[derive(Debug, thiserror::Error)]
pub(crate) enum HeaderError {
    /// The file is truncated or cannot be read.
    #[error("cannot read the snapshot header: {0}")]
    Read(#[from] io::Error),
    /// The file is from a newer release, or is not a snapshot.
    #[error("snapshot format {0} is unknown, this release reads format {FORMAT}")]
    Format(u16),
    /// The header is corrupt.
    #[error("the snapshot header is damaged: {0}")]
    Corrupt(&'static str),
    /// The header's fields cannot be decoded.
    #[error("the snapshot header is damaged: {0}")]
    Malformed(#[from] StoredError),
}

/// Writes the header.
pub(crate) fn write(meta: &SnapshotMeta, out: &mut impl Write) -> io::Result<()> {
    let mut body = Encoder::default();
    encode_optional_log_id(meta.last_log_id.as_ref(), &mut body);
    encode_optional_log_id(meta.last_membership.log_id().as_ref(), &mut body);
    codec::encode_membership(meta.last_membership.membership(), &mut body);
    let body = body.into_bytes();

    // Never write a header that `read` would reject.
    let length = match u32::try_from(body.len()) {
        Ok(length) if length <= MAX_BODY_BYTES => length,
        _ => return Err(io::Error::other("too many servers for a snapshot")),
    };

    let mut header = [&MAGIC[..], &FORMAT.to_le_bytes(), &length.to_le_bytes(), &body].concat();
    let checksum = crc32c::crc32c(&header);
    header.extend_from_slice(&checksum.to_le_bytes());
    out.write_all(&header)
}

/// Reads the header, leaving `input` at the start of the state.
pub(crate) fn read(input: &mut impl Read) -> Result<SnapshotMeta, HeaderError> {
    let mut prefix = [0; PREFIX_BYTES];
    input.read_exact(&mut prefix)?;
    let mut fields = Decoder::new(&prefix, 0);
    if fields.array()? != MAGIC {
        return Err(HeaderError::Corrupt("wrong magic number"));
    }
    let format = u16::from_le_bytes(fields.array()?);
    // Check the format before the checksum, since another format may store the checksum elsewhere.
    if format != FORMAT {
        return Err(HeaderError::Format(format));
    }
    let length = u32::from_le_bytes(fields.array()?);
    if length > MAX_BODY_BYTES {
        return Err(HeaderError::Corrupt("its length exceeds the limit"));
    }

    // The buffer grows with the bytes actually read, since the length is not verified yet.
    let mut body = Vec::new();
    let bytes_read = input.take(u64::from(length)).read_to_end(&mut body)?;
    if bytes_read as u64 != u64::from(length) {
        return Err(HeaderError::Corrupt("it is truncated"));
    }
    let mut checksum = [0; 4];
    input.read_exact(&mut checksum)?;
    let computed = crc32c::crc32c_append(crc32c::crc32c(&prefix), &body);
    if u32::from_le_bytes(checksum) != computed {
        return Err(HeaderError::Corrupt("the checksum does not match"));
    }

    let mut fields = Decoder::new(&body, prefix.len());
    let last_log_id = decode_optional_log_id(&mut fields)?;
    let membership_id = decode_optional_log_id(&mut fields)?;
    let membership = codec::decode_membership(&mut fields)?;
    codec::expect_end(&fields)?;
    Ok(SnapshotMeta {
        last_log_id,
        last_membership: StoredMembership::new(membership_id, membership),
    })
}

/// Writes whether there is an id, followed by the id if so.
fn encode_optional_log_id(id: Option<&LogId>, out: &mut Encoder) {
    id.is_some().encode(out);
    if let Some(id) = id {
        codec::encode_log_id(id, out);
    }
}

fn decode_optional_log_id(from: &mut Decoder<'_>) -> Result<Option<LogId>, StoredError> {
    let has_id: bool = from.required()?;
    if !has_id {
        return Ok(None);
    }
    codec::decode_log_id(from).map(Some)
}

#[cfg(test)]
pub(crate) mod tests {
    use std::collections::{BTreeMap, BTreeSet};

    use openraft::Membership;
    use openraft::alias::CommittedLeaderIdOf;

    use super::*;
    use crate::types::{Peer, ServerId, Types};

    /// Returns the metadata of a snapshot at `index` in term 3, with a joint membership and a
    /// learner.
    pub(crate) fn meta(index: u64) -> SnapshotMeta {
        let leader = CommittedLeaderIdOf::<Types> { term: 3, node_id: ServerId(7) };
        let peer = |name: &str, port: u16| Peer {
            name: name.to_owned(),
            address: ([127, 0, 0, 1], port).into(),
        };
        let peers = BTreeMap::from([
            (ServerId(7), peer("one", 1)),
            (ServerId(8), peer("two", 2)),
            (ServerId(u128::MAX), peer("three", 3)),
        ]);
        // Server 8 is losing its vote, and the third server is the learner.
        let voter_sets =
            vec![BTreeSet::from([ServerId(7), ServerId(8)]), BTreeSet::from([ServerId(7)])];
        SnapshotMeta {
            last_log_id: Some(LogId::new(leader, index)),
            last_membership: StoredMembership::new(
                Some(LogId::new(leader, 5)),
                Membership::new(voter_sets, peers).unwrap(),
            ),
        }
    }

    fn encode(meta: &SnapshotMeta) -> Vec<u8> {
        let mut bytes = Vec::new();
        write(meta, &mut bytes).unwrap();
        bytes
    }

    #[test]
    fn header_round_trips() {
        let empty = SnapshotMeta::default();
        for meta in [meta(9), empty] {
            assert_eq!(read(&mut encode(&meta).as_slice()).unwrap(), meta);
        }
    }

    #[test]
    fn header_has_the_bytes_of_its_format() {
        let seven = 7_u128.to_le_bytes();
        let eight = 8_u128.to_le_bytes();
        let parts: &[&[u8]] = &[
            // The magic number, the format and the length of the body.
            b"hrldsnap\x02\x00\xbc\x00\x00\x00",
            // The last log id: present, term 3, leader 7, index 9.
            &[1, 3],
            &seven,
            &[9],
            // The log id of the membership.
            &[1, 3],
            &seven,
            &[5],
            // Two sets of voters, with two servers and with one.
            &[2, 2],
            &seven,
            &eight,
            &[1],
            &seven,
            // Three servers, each with its name and address.
            &[3],
            &seven,
            b"\x03one\x0b127.0.0.1:1",
            &eight,
            b"\x03two\x0b127.0.0.1:2",
            &[0xff; 16],
            b"\x05three\x0b127.0.0.1:3",
            // The checksum.
            b"\x2d\xe9\x3f\x39",
        ];
        let bytes = parts.concat();

        assert_eq!(encode(&meta(9)), bytes);
        assert_eq!(read(&mut bytes.as_slice()).unwrap(), meta(9));
    }

    #[test]
    fn every_truncation_and_bit_flip_is_detected() {
        let bytes = encode(&meta(9));
        for end in 0..bytes.len() {
            assert!(read(&mut &bytes[..end]).is_err(), "cut at {end}");
        }
        for bit in 0..bytes.len() * 8 {
            let mut damaged = bytes.clone();
            damaged[bit / 8] ^= 1 << (bit % 8);
            assert!(read(&mut damaged.as_slice()).is_err(), "bit {bit}");
        }
    }
}
