//! The on-disk format of the log. It does not depend on how openraft serialises its types, so
//! upgrading openraft cannot change it.
//!
//! The log stores keys and values, and an entry's key is its Raft index. All integers are
//! big-endian. Each value ends with the crc32c of its key and its body, so a value under the wrong
//! key is detected too. The value of an entry is:
//!
//! ```text
//! format u16, term u64, leader u128, kind u8, body, crc32c u32
//!   kind 0  blank, no body
//!   kind 1  command: its stored form, as it is
//!   kind 2  servers: count u16 of sets of voters, each {count u16, ids u128};
//!           count u16 of servers, each {id u128, name {length u16, UTF-8}, address}
//! address  {4, bytes, port u16} or {6, bytes, flow u32, scope u32, port u16}
//! ```
//!
//! Metadata is keyed by name and stored as `{body, crc32c u32}`. The body is encoded here as well.

use std::collections::BTreeMap;
use std::net::{Ipv4Addr, Ipv6Addr, SocketAddr, SocketAddrV6};

use bytes::Bytes;
use openraft::impls::leader_id_adv::LeaderId;
use openraft::{EntryPayload, Membership};

use crate::types::{Entry, LogId, Peer, Proposal, ServerId, Vote};

/// The format version of entries.
pub(super) const FORMAT: u16 = 1;
/// The format of a log in segments.
pub(super) const SEGMENTS_FORMAT: u16 = 2;
/// The folder of the segments.
pub(super) const SEGMENTS: &str = "segments";

const BLANK: u8 = 0;
const COMMAND: u8 = 1;
const MEMBERSHIP: u8 = 2;
const CHECKSUM_BYTES: usize = 4;

/// Failure to encode or decode a value of the log.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub(super) enum RecordError {
    /// The bytes differ from those that were written.
    #[error("stored checksum is {found:08x}, computed checksum is {computed:08x}")]
    Checksum {
        /// The stored checksum.
        found: u32,
        /// The checksum computed from the bytes.
        computed: u32,
    },
    /// The value is truncated.
    #[error("truncated after {0} bytes")]
    Truncated(usize),
    /// The value has trailing bytes.
    #[error("{0} trailing bytes")]
    TrailingBytes(usize),
    /// A newer build wrote the value.
    #[error("format is {0}, this build supports {FORMAT}")]
    Format(u16),
    /// A field has an invalid value.
    #[error("{field} is {value}")]
    Field {
        /// The name of the field.
        field: &'static str,
        /// The value that it holds.
        value: String,
    },
    /// The membership is invalid.
    #[error("servers: {0}")]
    Membership(String),
    /// There are too many servers, or a name is too long, for the format.
    #[error("{field} has length {length}, but the format allows at most 65535")]
    TooLong {
        /// The name of the field.
        field: &'static str,
        /// Its length.
        length: usize,
    },
}

/// Returns the approximate size of an entry in memory and on disk, for enforcing limits.
pub(super) fn approximate_size(entry: &Entry) -> usize {
    // Allow 128 bytes for each server of a membership, and 96 bytes of overhead for the entry.
    let body = match &entry.payload {
        EntryPayload::Blank => 0,
        EntryPayload::Normal(proposal) => proposal.0.len(),
        EntryPayload::Membership(servers) => servers.nodes().count() * 128,
    };
    body + 96
}

/// Encodes `entry`, except for its index, which is the key.
///
/// # Errors
/// [`RecordError::TooLong`].
pub(super) fn encode_entry(entry: &Entry) -> Result<Vec<u8>, RecordError> {
    let mut bytes = Vec::with_capacity(approximate_size(entry));
    bytes.extend(FORMAT.to_be_bytes());
    entry.log_id.leader_id.put(&mut bytes);
    match &entry.payload {
        EntryPayload::Blank => bytes.push(BLANK),
        EntryPayload::Normal(proposal) => {
            bytes.push(COMMAND);
            bytes.extend_from_slice(&proposal.0);
        }
        EntryPayload::Membership(servers) => {
            bytes.push(MEMBERSHIP);
            encode_membership(servers, &mut bytes)?;
        }
    }
    Ok(add_checksum(&entry.log_id.index.to_be_bytes(), bytes))
}

/// Decodes the entry stored at `index`.
///
/// # Errors
/// [`RecordError`]: the bytes are corrupt or belong to another index.
pub(super) fn decode_entry(index: u64, bytes: &[u8]) -> Result<Entry, RecordError> {
    // Verify first, so that corruption is not misreported as an unknown format or kind.
    let mut body = FieldReader::new(verify_checksum(&index.to_be_bytes(), bytes)?);
    match body.field::<u16>()? {
        FORMAT => {}
        found => return Err(RecordError::Format(found)),
    }
    let leader_id = body.field()?;
    let payload = match body.field::<u8>()? {
        BLANK => EntryPayload::Blank,
        COMMAND => EntryPayload::Normal(Proposal(body.field()?)),
        MEMBERSHIP => EntryPayload::Membership(decode_membership(&mut body)?),
        kind => return Err(invalid_field("kind", &kind)),
    };
    body.expect_end()?;
    let log_id = LogId::new(leader_id, index);
    Ok(Entry { log_id, payload })
}

/// Encodes one value.
pub(super) fn encode(value: &impl Field) -> Vec<u8> {
    let mut bytes = Vec::with_capacity(32);
    value.put(&mut bytes);
    bytes
}

/// Decodes a value written by [`encode`].
///
/// # Errors
/// [`RecordError`].
pub(super) fn decode<T: Field>(bytes: &[u8]) -> Result<T, RecordError> {
    let mut body = FieldReader::new(bytes);
    let value = body.field()?;
    body.expect_end().map(|()| value)
}

/// A value with a fixed encoding in the log file.
pub(super) trait Field: Sized {
    /// Appends the encoded value to `bytes`.
    fn put(&self, bytes: &mut Vec<u8>);

    /// Decodes a value from the start of `body`, and advances past it.
    fn take(body: &mut FieldReader<'_>) -> Result<Self, RecordError>;
}

macro_rules! big_endian {
    ($($type:ty),*) => {$(
        impl Field for $type {
            fn put(&self, bytes: &mut Vec<u8>) {
                bytes.extend(self.to_be_bytes());
            }

            fn take(body: &mut FieldReader<'_>) -> Result<Self, RecordError> {
                body.array().map(Self::from_be_bytes)
            }
        }
    )*};
}

big_endian!(u8, u16, u32, u64, u128);

/// Encodes a struct as the given fields, in order.
macro_rules! in_order {
    ($type:ty: $($field:tt),*) => {
        impl Field for $type {
            fn put(&self, bytes: &mut Vec<u8>) {
                $(Field::put(&self.$field, bytes);)*
            }

            fn take(body: &mut FieldReader<'_>) -> Result<Self, RecordError> {
                Ok(Self { $($field: body.field()?),* })
            }
        }
    };
}

in_order!(ServerId: 0);
in_order!(LeaderId<u64, ServerId>: term, node_id);
in_order!(LogId: leader_id, index);
in_order!(Vote: leader_id, committed);

/// The only boolean in the format is a vote's `committed` flag.
impl Field for bool {
    fn put(&self, bytes: &mut Vec<u8>) {
        bytes.push(u8::from(*self));
    }

    fn take(body: &mut FieldReader<'_>) -> Result<Self, RecordError> {
        match body.field::<u8>()? {
            0 => Ok(false),
            1 => Ok(true),
            other => Err(invalid_field("committed", &other)),
        }
    }
}

/// `Bytes` has no length prefix, so decoding it takes all the remaining bytes of the value.
impl Field for Bytes {
    fn put(&self, bytes: &mut Vec<u8>) {
        bytes.extend_from_slice(self);
    }

    fn take(body: &mut FieldReader<'_>) -> Result<Self, RecordError> {
        Ok(Self::copy_from_slice(std::mem::take(&mut body.rest)))
    }
}

/// Appends the checksum to `body`, for storage under `key`.
pub(super) fn add_checksum(key: &[u8], mut body: Vec<u8>) -> Vec<u8> {
    let checksum = checksum(key, &body);
    body.extend(checksum.to_be_bytes());
    body
}

/// Verifies and strips the checksum added by [`add_checksum`].
///
/// # Errors
/// [`RecordError::Truncated`] and [`RecordError::Checksum`].
pub(super) fn verify_checksum<'a>(key: &[u8], bytes: &'a [u8]) -> Result<&'a [u8], RecordError> {
    let truncated = RecordError::Truncated(bytes.len());
    let (body, found) = bytes
        .split_last_chunk::<CHECKSUM_BYTES>()
        .ok_or(truncated)?;
    let (found, computed) = (u32::from_be_bytes(*found), checksum(key, body));
    if found != computed {
        return Err(RecordError::Checksum { found, computed });
    }
    Ok(body)
}

fn checksum(key: &[u8], body: &[u8]) -> u32 {
    crc32c::crc32c_append(crc32c::crc32c(key), body)
}

pub(super) fn invalid_field(field: &'static str, value: &impl ToString) -> RecordError {
    let value = value.to_string();
    RecordError::Field { field, value }
}

fn encode_membership(
    servers: &Membership<ServerId, Peer>,
    bytes: &mut Vec<u8>,
) -> Result<(), RecordError> {
    // There are two sets of voters during joint consensus, and otherwise one.
    let sets = servers.get_joint_config();
    encode_length("the number of sets of voters", sets.len(), bytes)?;
    for set in sets {
        encode_length("the number of voters", set.len(), bytes)?;
        bytes.extend(set.iter().flat_map(|id| id.0.to_be_bytes()));
    }
    // All servers follow, including the learners, which are in no set of voters.
    encode_length("the number of servers", servers.nodes().count(), bytes)?;
    for (id, peer) in servers.nodes() {
        bytes.extend(id.0.to_be_bytes());
        encode_length("the name of a server", peer.name.len(), bytes)?;
        bytes.extend_from_slice(peer.name.as_bytes());
        encode_address(peer.address, bytes);
    }
    Ok(())
}

fn encode_length(
    field: &'static str,
    length: usize,
    bytes: &mut Vec<u8>,
) -> Result<(), RecordError> {
    // Fail rather than truncate, which would write an entry that cannot be read back.
    let short = u16::try_from(length).map_err(|_| RecordError::TooLong { field, length })?;
    bytes.extend(short.to_be_bytes());
    Ok(())
}

fn encode_address(address: SocketAddr, bytes: &mut Vec<u8>) {
    match address {
        SocketAddr::V4(address) => {
            bytes.push(4);
            bytes.extend(address.ip().octets());
        }
        SocketAddr::V6(address) => {
            bytes.push(6);
            bytes.extend(address.ip().octets());
            // A link-local address is unusable without its scope id.
            address.flowinfo().put(bytes);
            address.scope_id().put(bytes);
        }
    }
    address.port().put(bytes);
}

fn decode_membership(
    body: &mut FieldReader<'_>,
) -> Result<Membership<ServerId, Peer>, RecordError> {
    // The counts come from the file, so nothing is allocated from them in advance.
    let mut sets = Vec::new();
    for _ in 0..body.field::<u16>()? {
        let voters = (0..body.field::<u16>()?).map(|_| body.field());
        sets.push(voters.collect::<Result<_, _>>()?);
    }
    let mut peers = BTreeMap::new();
    for _ in 0..body.field::<u16>()? {
        let id = body.field()?;
        let length = usize::from(body.field::<u16>()?);
        let name = std::str::from_utf8(body.take(length)?);
        let name = name.map_err(|error| invalid_field("the name of a server", &error))?;
        let name = name.to_owned();
        let address = decode_address(body)?;
        peers.insert(id, Peer { name, address });
    }
    // openraft validates the result, for example that every voter is a listed server.
    Membership::new(sets, peers).map_err(|error| RecordError::Membership(error.to_string()))
}

fn decode_address(body: &mut FieldReader<'_>) -> Result<SocketAddr, RecordError> {
    match body.field::<u8>()? {
        4 => {
            let ip = Ipv4Addr::from(body.array::<4>()?);
            Ok(SocketAddr::from((ip, body.field::<u16>()?)))
        }
        6 => {
            let ip = Ipv6Addr::from(body.array::<16>()?);
            let (flow, scope) = (body.field::<u32>()?, body.field::<u32>()?);
            Ok(SocketAddrV6::new(ip, body.field::<u16>()?, flow, scope).into())
        }
        family => Err(invalid_field("the family of an address", &family)),
    }
}

/// Reads fields in sequence, checking every length.
pub(super) struct FieldReader<'a> {
    rest: &'a [u8],
    total_len: usize,
}

impl<'a> FieldReader<'a> {
    pub(super) fn new(bytes: &'a [u8]) -> Self {
        Self {
            rest: bytes,
            total_len: bytes.len(),
        }
    }

    /// Returns the number of bytes that have not been read.
    pub(super) fn remaining(&self) -> usize {
        self.rest.len()
    }

    pub(super) fn take(&mut self, length: usize) -> Result<&'a [u8], RecordError> {
        let truncated = RecordError::Truncated(self.total_len);
        let (field, rest) = self.rest.split_at_checked(length).ok_or(truncated)?;
        self.rest = rest;
        Ok(field)
    }

    fn array<const LENGTH: usize>(&mut self) -> Result<[u8; LENGTH], RecordError> {
        let truncated = RecordError::Truncated(self.total_len);
        let (field, rest) = self.rest.split_first_chunk::<LENGTH>().ok_or(truncated)?;
        self.rest = rest;
        Ok(*field)
    }

    pub(super) fn field<T: Field>(&mut self) -> Result<T, RecordError> {
        T::take(self)
    }

    fn expect_end(&self) -> Result<(), RecordError> {
        match self.rest.len() {
            0 => Ok(()),
            bytes => Err(RecordError::TrailingBytes(bytes)),
        }
    }
}
