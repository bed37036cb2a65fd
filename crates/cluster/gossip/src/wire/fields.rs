//! Decodes and validates the fields that several messages share.

use std::net::{IpAddr, SocketAddr};

use herald_msgpack::{ReadError, Reader, Writer};

use super::MessageError;

/// Maximum length of a node name in bytes.
pub const MAX_NAME_BYTES: usize = 255;

/// Maximum size in bytes of a node's metadata (`meta`), which holds its encoded tags.
pub const MAX_META_BYTES: usize = 512;

/// Whether `name` is a valid node name.
pub(crate) fn is_valid_name(name: &str) -> bool {
    (1..=MAX_NAME_BYTES).contains(&name.len())
}

/// Reads a node name, which may be empty.
pub(super) fn name_or_empty<'a>(reader: &mut Reader<'a>) -> Result<&'a str, MessageError> {
    let name = reader.string()?;
    if name.len() > MAX_NAME_BYTES {
        return Err(MessageError::NameTooLong);
    }
    Ok(name)
}

/// Rejects an empty name.
pub(super) fn require_name(name: &str) -> Result<&str, MessageError> {
    if name.is_empty() {
        return Err(MessageError::EmptyName);
    }
    Ok(name)
}

/// Builds a socket address from 4 or 16 IP bytes and a port. Go writes IPv4 addresses in either
/// form, so a mapped address is converted to IPv4.
pub(crate) fn decode_address(bytes: &[u8], port: u16) -> Result<SocketAddr, MessageError> {
    let ip = if let Ok(v4) = <[u8; 4]>::try_from(bytes) {
        IpAddr::from(v4)
    } else if let Ok(v6) = <[u8; 16]>::try_from(bytes) {
        IpAddr::from(v6)
    } else {
        return Err(MessageError::AddressLength);
    };
    Ok(SocketAddr::new(ip.to_canonical(), port))
}

/// Rejects meta that is too large.
pub(super) fn validate_meta(bytes: &[u8]) -> Result<&[u8], MessageError> {
    if bytes.len() > MAX_META_BYTES {
        return Err(MessageError::MetaTooLong);
    }
    Ok(bytes)
}

/// Reads a node's protocol versions. They come as a six-byte string or as an array of six numbers,
/// depending on the release of Go's msgpack encoder. Returns `None` if the field is empty.
pub(super) fn read_versions(reader: &mut Reader<'_>) -> Result<Option<Versions>, MessageError> {
    let marker = reader.remaining().first().copied().unwrap_or_default();
    // These are the msgpack markers of a short array, and of arrays with a 16- or 32-bit length.
    let is_array = matches!(marker, 0x90..=0x9f | 0xdc | 0xdd);
    if !is_array {
        let bytes = reader.bytes()?;
        if bytes.is_empty() {
            return Ok(None);
        }
        let versions = <[u8; 6]>::try_from(bytes).map_err(|_| MessageError::VersionsLength)?;
        return Ok(Some(Versions(versions)));
    }

    match reader.array()? {
        0 => Ok(None),
        6 => {
            let mut versions = [0; 6];
            for version in &mut versions {
                *version = reader.unsigned()?;
            }
            Ok(Some(Versions(versions)))
        }
        _ => Err(MessageError::VersionsLength),
    }
}

/// Collects the fields of [`PingSource`] while a map is decoded.
#[derive(Clone, Copy, Debug, Default)]
pub(super) struct SourceFields<'a> {
    address: &'a [u8],
    port: u16,
    node: &'a str,
}

impl<'a> SourceFields<'a> {
    /// Reads the value of `key` if it is a source field. Returns whether it was.
    pub(super) fn read(
        &mut self,
        key: &[u8],
        reader: &mut Reader<'a>,
    ) -> Result<bool, MessageError> {
        match key {
            b"SourceAddr" => self.address = reader.bytes()?,
            b"SourcePort" => self.port = reader.unsigned()?,
            b"SourceNode" => self.node = name_or_empty(reader)?,
            _ => return Ok(false),
        }
        Ok(true)
    }

    /// Returns the source if it has both an address and a port. If there is no source, the reply
    /// goes to the address that the packet came from.
    pub(super) fn source(self) -> Result<Option<PingSource<'a>>, MessageError> {
        if self.address.is_empty() {
            return Ok(None);
        }
        let address = decode_address(self.address, self.port)?;
        if self.port == 0 {
            return Ok(None);
        }
        Ok(Some(PingSource { address, node: self.node }))
    }
}

impl PingSource<'_> {
    /// Returns the number of map entries that [`PingSource::write`] writes.
    pub(super) fn field_count(source: Option<&PingSource<'_>>) -> usize {
        match source {
            None => 0,
            // The address and the port are always written, and the name unless it is empty.
            Some(source) if source.node.is_empty() => 2,
            Some(_) => 3,
        }
    }

    /// Writes the source fields, and omits an empty name. Messages sort their keys, and these all
    /// begin with `Source`, so they can be written together.
    pub(super) fn write(&self, writer: &mut Writer<'_>) {
        let ip = self.address.ip().to_canonical();
        writer.key("SourceAddr").ip(ip);
        if !self.node.is_empty() {
            writer.key("SourceNode").string(self.node);
        }
        writer.key("SourcePort").unsigned(self.address.port());
    }
}

impl From<ReadError> for MessageError {
    fn from(error: ReadError) -> Self {
        match error {
            ReadError::Truncated => Self::Truncated,
            ReadError::Type { .. } => Self::WrongType,
            ReadError::Range => Self::NumberRange,
            ReadError::Utf8 => Self::NotUtf8,
            ReadError::Limit { .. } => Self::ValueTooLong,
            ReadError::Depth => Self::TooDeep,
        }
    }
}

/// A node's protocol versions: the minimum, maximum and current version of memberlist, then of
/// serf.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
pub struct Versions(pub [u8; 6]);

impl Versions {
    /// The versions that herald supports.
    pub const OWN: Self = Self([1, 5, 2, 2, 5, 4]);
}

/// The sender of a ping. The ack is sent to this node.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct PingSource<'a> {
    /// The address to reply to.
    pub address: SocketAddr,
    /// The sender's name; may be empty.
    pub node: &'a str,
}
