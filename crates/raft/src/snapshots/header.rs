//! The snapshot header, which holds the last log id and the membership. It has an explicit
//! little-endian encoding, so that neither openraft nor a derive determines the on-disk format:
//! `{"hrldsnap", format u16, length u32, body, crc32c u32}`. The checksum covers everything before
//! it.

use std::collections::{BTreeMap, BTreeSet};
use std::io::{self, Read, Write};

use openraft::Membership;
use openraft::alias::CommittedLeaderIdOf;

use crate::types::{LogId, Peer, ServerId, SnapshotMeta, StoredMembership, Types};

const MAGIC: [u8; 8] = *b"hrldsnap";
const FORMAT: u16 = 1;
/// Maximum size of the header's body, which is enough for thousands of servers. The length is
/// checked before anything is allocated.
const MAX_BODY_BYTES: u32 = 1 << 20;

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
}

/// Writes the header.
pub(crate) fn write(meta: &SnapshotMeta, out: &mut impl Write) -> io::Result<()> {
    let mut body = Vec::new();
    put_log_id(&mut body, meta.last_log_id.as_ref());
    put_membership(&mut body, &meta.last_membership)?;
    let length = u32::try_from(body.len()).ok();
    // Never write a header that `read` would reject.
    let length = length.filter(|length| *length <= MAX_BODY_BYTES);
    let length = length.ok_or_else(|| io::Error::other("too many servers for a snapshot"))?;
    let (format, length) = (FORMAT.to_le_bytes(), length.to_le_bytes());
    let mut header = [&MAGIC[..], &format, &length, &body].concat();
    let checksum = crc32c::crc32c(&header);
    header.extend_from_slice(&checksum.to_le_bytes());
    out.write_all(&header)
}

/// Reads the header, leaving `input` at the start of the state.
pub(crate) fn read(input: &mut impl Read) -> Result<SnapshotMeta, HeaderError> {
    // The magic number (8 bytes), the format (2) and the length (4).
    let mut prefix = [0; 14];
    input.read_exact(&mut prefix)?;
    let mut fields = FieldReader(&prefix);
    if fields.take::<8>()? != MAGIC {
        return Err(HeaderError::Corrupt("wrong magic number"));
    }
    let format = fields.u16()?;
    // Check the format before the checksum, since another format may store the checksum elsewhere.
    if format != FORMAT {
        return Err(HeaderError::Format(format));
    }
    let length = u32::from_le_bytes(fields.take()?);
    if length > MAX_BODY_BYTES {
        return Err(HeaderError::Corrupt("its length exceeds the limit"));
    }
    // The buffer grows with the bytes actually read, since the length is not verified yet.
    let mut body = Vec::new();
    let read = input.take(u64::from(length)).read_to_end(&mut body)?;
    if read as u64 != u64::from(length) {
        return Err(HeaderError::Corrupt("it is truncated"));
    }
    let mut checksum = [0; 4];
    input.read_exact(&mut checksum)?;
    if u32::from_le_bytes(checksum) != crc32c::crc32c_append(crc32c::crc32c(&prefix), &body) {
        return Err(HeaderError::Corrupt("the checksum does not match"));
    }
    let mut fields = FieldReader(&body);
    Ok(SnapshotMeta {
        last_log_id: fields.log_id()?,
        last_membership: fields.membership()?,
    })
}

/// Writes a presence byte, followed by the id if there is one.
fn put_log_id(out: &mut Vec<u8>, id: Option<&LogId>) {
    let Some(id) = id else {
        out.push(0);
        return;
    };
    out.push(1);
    out.extend_from_slice(&id.leader_id.term.to_le_bytes());
    out.extend_from_slice(&id.leader_id.node_id.0.to_le_bytes());
    out.extend_from_slice(&id.index.to_le_bytes());
}

fn put_membership(out: &mut Vec<u8>, stored: &StoredMembership) -> io::Result<()> {
    put_log_id(out, stored.log_id().as_ref());
    let membership = stored.membership();
    put_count(out, membership.get_joint_config().len())?;
    for voters in membership.get_joint_config() {
        put_count(out, voters.len())?;
        for voter in voters {
            out.extend_from_slice(&voter.0.to_le_bytes());
        }
    }
    put_count(out, membership.nodes().count())?;
    for (id, peer) in membership.nodes() {
        out.extend_from_slice(&id.0.to_le_bytes());
        for text in [&peer.name, &peer.address.to_string()] {
            put_count(out, text.len())?;
            out.extend_from_slice(text.as_bytes());
        }
    }
    Ok(())
}

fn put_count(out: &mut Vec<u8>, count: usize) -> io::Result<()> {
    let count = u16::try_from(count).map_err(io::Error::other)?;
    out.extend_from_slice(&count.to_le_bytes());
    Ok(())
}

/// The unread remainder of a header.
struct FieldReader<'a>(&'a [u8]);

impl FieldReader<'_> {
    fn take<const N: usize>(&mut self) -> Result<[u8; N], HeaderError> {
        let truncated = HeaderError::Corrupt("a field is truncated");
        let (taken, rest) = self.0.split_first_chunk::<N>().ok_or(truncated)?;
        self.0 = rest;
        Ok(*taken)
    }

    fn u16(&mut self) -> Result<u16, HeaderError> {
        Ok(u16::from_le_bytes(self.take()?))
    }

    fn server(&mut self) -> Result<ServerId, HeaderError> {
        Ok(ServerId(u128::from_le_bytes(self.take()?)))
    }

    fn string(&mut self) -> Result<&str, HeaderError> {
        let length = usize::from(self.u16()?);
        let truncated = HeaderError::Corrupt("a string is truncated");
        let (text, rest) = self.0.split_at_checked(length).ok_or(truncated)?;
        self.0 = rest;
        std::str::from_utf8(text).map_err(|_| HeaderError::Corrupt("a string is not valid UTF-8"))
    }

    fn log_id(&mut self) -> Result<Option<LogId>, HeaderError> {
        let [present] = self.take()?;
        if present == 0 {
            return Ok(None);
        }
        let leader = CommittedLeaderIdOf::<Types> {
            term: u64::from_le_bytes(self.take()?),
            node_id: self.server()?,
        };
        let index = u64::from_le_bytes(self.take()?);
        Ok(Some(LogId::new(leader, index)))
    }

    fn membership(&mut self) -> Result<StoredMembership, HeaderError> {
        let log_id = self.log_id()?;
        let mut configs = Vec::new();
        for _ in 0..self.u16()? {
            let voters = (0..self.u16()?).map(|_| self.server());
            configs.push(voters.collect::<Result<BTreeSet<_>, _>>()?);
        }
        let mut peers = BTreeMap::new();
        for _ in 0..self.u16()? {
            let id = self.server()?;
            let name = self.string()?.to_owned();
            let address = self.string()?.parse();
            let address = address.map_err(|_| HeaderError::Corrupt("an address is invalid"))?;
            peers.insert(id, Peer { name, address });
        }
        // A snapshot from before bootstrap has an empty membership, which is the default.
        if configs.is_empty() && peers.is_empty() {
            return Ok(StoredMembership::new(log_id, Membership::default()));
        }
        let membership = Membership::new(configs, peers)
            .map_err(|_| HeaderError::Corrupt("a voter has no address"))?;
        Ok(StoredMembership::new(log_id, membership))
    }
}

#[cfg(test)]
pub(crate) mod tests {
    use super::*;

    /// Returns the metadata of a snapshot at `index` in term 3, with a joint membership and a
    /// learner.
    pub(crate) fn meta(index: u64) -> SnapshotMeta {
        let leader = CommittedLeaderIdOf::<Types> {
            term: 3,
            node_id: ServerId(7),
        };
        let peer = |name: &str, port: u16| Peer {
            name: name.to_owned(),
            address: ([127, 0, 0, 1], port).into(),
        };
        let peers = BTreeMap::from([
            (ServerId(7), peer("one", 1)),
            (ServerId(8), peer("two", 2)),
            (ServerId(u128::MAX), peer("three", 3)),
        ]);
        let configs = vec![
            BTreeSet::from([ServerId(7), ServerId(8)]),
            BTreeSet::from([ServerId(7)]),
        ];
        SnapshotMeta {
            last_log_id: Some(LogId::new(leader, index)),
            last_membership: StoredMembership::new(
                Some(LogId::new(leader, 5)),
                Membership::new(configs, peers).unwrap(),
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
