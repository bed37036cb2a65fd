//! The framing layers of a packet, outermost first: label, encryption, CRC, compression, and the
//! compound, which bundles several messages. Each layer is optional, and none may be nested in
//! itself. The parts of an uncompressed compound may be compressed individually.
//!
//! To seal a packet is to add these layers, and to open it is to remove them.

use std::sync::Arc;

use arc_swap::ArcSwapOption;

use super::compression::{Compressor, Decompressor, read_compressed};
use super::encryption::{Ciphers, ENCRYPTION_OVERHEAD};
use super::{Message, MessageError, kind};
use crate::keyring::Keyring;

pub use super::error::DropReason;

/// The framing settings for a pool's packets and streams.
#[derive(Clone, Debug)]
pub struct WireSettings {
    /// The pool's label, which precedes all its packets and streams and must match on receipt;
    /// empty for none. At most 255 bytes.
    pub label: Arc<[u8]>,
    /// Whether to compress outgoing data: every stream, and the packets that become shorter.
    /// Default true.
    pub compress: bool,
    /// Whether to drop incoming data that cannot be decrypted. Applies only with keys. Default
    /// true.
    pub verify_incoming: bool,
    /// Whether to encrypt outgoing data. Applies only with keys. Default true.
    pub verify_outgoing: bool,
}

/// Maximum total decompressed size of one packet.
const MAX_DECOMPRESSED_BYTES: usize = 64 << 10;

/// Maximum number of messages in a compound, whose count is a single byte.
pub const MAX_PARTS: usize = 255;

/// Size of a checksum, including its type byte.
const CHECKSUM_BYTES: usize = 5;

/// Size of the type byte and the length byte that precede a label.
const LABEL_HEADER_BYTES: usize = 2;

/// Encodes and decodes the framing of packets, reusing its buffers.
#[derive(Debug)]
pub struct PacketCodec {
    settings: WireSettings,
    keyring: Arc<ArcSwapOption<Keyring>>,
    ciphers: Ciphers,
    /// Holds the decrypted content of the packet being opened.
    plain: Vec<u8>,
    decompression: Decompression,
    compressor: Compressor,
}

impl PacketCodec {
    /// Creates a codec for one pool. `keyring` is reloaded for each packet.
    pub fn new(settings: WireSettings, keyring: Arc<ArcSwapOption<Keyring>>) -> Self {
        Self {
            settings,
            keyring,
            ciphers: Ciphers::default(),
            plain: Vec::new(),
            decompression: Decompression {
                decompressor: Decompressor::new(),
                // The extra byte lets the decompressor detect that the limit is exceeded.
                buffer: vec![0; MAX_DECOMPRESSED_BYTES + 1],
                bytes_left: 0,
            },
            compressor: Compressor::new(),
        }
    }

    /// Decodes one datagram and passes each message to `handle` in order. The intact parts of a
    /// compound are delivered even if others are truncated or malformed.
    ///
    /// # Errors
    /// The reason why the packet, or its first bad part, was dropped.
    pub fn open(
        &mut self,
        datagram: &[u8],
        handle: &mut dyn FnMut(Message<'_>),
    ) -> Result<(), DropReason> {
        let label = &self.settings.label;
        let mut content = strip_label(datagram, label)?;
        self.ciphers.refresh(self.keyring.load().as_ref());
        if !self.ciphers.is_empty() {
            match self.ciphers.open(label, content, &mut self.plain) {
                Ok(()) => content = &self.plain,
                // While encryption is being rolled out, a packet that no key decrypts is tried as
                // plaintext.
                Err(DropReason::Key) if !self.settings.verify_incoming => {}
                Err(dropped) => return Err(dropped),
            }
        }

        // All parts of a compound share one budget of decompressed bytes. Otherwise each part could
        // inflate to the limit.
        self.decompression.bytes_left = MAX_DECOMPRESSED_BYTES;
        let content = strip_checksum(content)?;
        open_layer(content, Some(&mut self.decompression), Position::TopLevel, handle)
    }

    /// Frames `payload`, a message or compound, into `datagram`, which is cleared first. Set
    /// `checksum` if the receiver is known to support it.
    pub fn seal(&mut self, payload: &[u8], checksum: bool, datagram: &mut Vec<u8>) {
        let label = &self.settings.label;
        datagram.clear();
        append_label(label, datagram);

        let compressor = self.settings.compress.then_some(&mut self.compressor);
        let write = |out: &mut Vec<u8>| append_content(payload, checksum, compressor, out);
        // While encryption is being rolled out, a node has keys but still sends plaintext.
        if !self.settings.verify_outgoing {
            return write(datagram);
        }
        self.ciphers.refresh(self.keyring.load().as_ref());
        self.ciphers.seal(label, datagram, write);
    }

    /// Returns the maximum number of bytes that framing adds to a packet.
    pub fn overhead(&self) -> usize {
        let label = match self.settings.label.len() {
            0 => 0,
            bytes => LABEL_HEADER_BYTES + bytes,
        };
        let encryption = if self.keyring.load().is_some() { ENCRYPTION_OVERHEAD } else { 0 };
        label + encryption + CHECKSUM_BYTES
    }
}

/// Decoder and buffer for the compressed parts of packets.
#[derive(Debug)]
struct Decompression {
    decompressor: Decompressor,
    buffer: Vec<u8>,
    /// The remaining decompression budget of the current packet.
    bytes_left: usize,
}

/// Where in a packet a layer is found.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Position {
    TopLevel,
    InCompound,
}

/// Appends the label header, which comes first. A pool without a label must send none.
pub(super) fn append_label(label: &[u8], out: &mut Vec<u8>) {
    if !label.is_empty() {
        out.push(kind::LABEL);
        out.push(u8::try_from(label.len()).expect("a label has at most 255 bytes"));
        out.extend_from_slice(label);
    }
}

/// Verifies and removes the label header. A packet has one if and only if the pool has a label.
fn strip_label<'a>(datagram: &'a [u8], label: &[u8]) -> Result<&'a [u8], DropReason> {
    if label.is_empty() {
        return match datagram {
            [kind::LABEL, ..] => Err(DropReason::Label),
            _ => Ok(datagram),
        };
    }
    match datagram {
        [kind::LABEL, length, rest @ ..] if usize::from(*length) == label.len() => {
            rest.strip_prefix(label).ok_or(DropReason::Label)
        }
        _ => Err(DropReason::Label),
    }
}

/// Verifies and removes the checksum, if any. Peers accept a checksum only directly inside the
/// encryption, not inside compressed data or a compound.
fn strip_checksum(content: &[u8]) -> Result<&[u8], DropReason> {
    let Some(content) = content.strip_prefix(&[kind::CHECKSUM]) else {
        return Ok(content);
    };
    let (checksum, content) = content
        .split_first_chunk()
        .ok_or(DropReason::Malformed(MessageError::TruncatedChecksum))?;
    if u32::from_be_bytes(*checksum) != crc32fast::hash(content) {
        return Err(DropReason::Checksum);
    }
    Ok(content)
}

/// Decodes a message or an enclosing layer. No layer may be nested in itself, so the recursion
/// passes `None` for `decompression` inside compressed data, and a compound is accepted only at
/// the top level.
fn open_layer(
    content: &[u8],
    decompression: Option<&mut Decompression>,
    position: Position,
    handle: &mut dyn FnMut(Message<'_>),
) -> Result<(), DropReason> {
    match content.split_first() {
        Some((&kind::COMPRESSED, body)) => {
            let Some(Decompression { decompressor, buffer, bytes_left }) = decompression else {
                return Err(DropReason::Malformed(MessageError::NestedCompression));
            };
            let compressed = read_compressed(body)?;
            let bytes = decompressor.decompress(compressed, buffer, *bytes_left)?;
            *bytes_left -= bytes;
            let content = buffer.get(..bytes).unwrap_or_default();
            open_layer(content, None, position, handle)
        }
        Some((&kind::COMPOUND, body)) if position == Position::TopLevel => {
            open_compound(body, decompression, handle)
        }
        Some((&kind::COMPOUND, _)) => Err(DropReason::Malformed(MessageError::NestedCompound)),
        _ => {
            handle(Message::decode(content)?);
            Ok(())
        }
    }
}

/// Decodes a compound. Nothing is delivered if its length table is truncated. Otherwise intact
/// parts are delivered even if others are truncated or malformed.
fn open_compound(
    body: &[u8],
    mut decompression: Option<&mut Decompression>,
    handle: &mut dyn FnMut(Message<'_>),
) -> Result<(), DropReason> {
    const SHORT_TABLE: DropReason = DropReason::Malformed(MessageError::TruncatedLengths);
    const SHORT_PART: DropReason = DropReason::Malformed(MessageError::TruncatedParts);
    let (part_count, after_count) = body.split_first().ok_or(SHORT_TABLE)?;
    // The table has a two-byte length for each part.
    let table_bytes = 2 * usize::from(*part_count);
    let (table, mut bodies) = after_count.split_at_checked(table_bytes).ok_or(SHORT_TABLE)?;
    let (lengths, _) = table.as_chunks();

    let mut outcome = Ok(());
    for length in lengths {
        let length = usize::from(u16::from_be_bytes(*length));
        let Some((part, rest)) = bodies.split_at_checked(length) else {
            // The error of an earlier part takes precedence.
            return outcome.and(Err(SHORT_PART));
        };
        bodies = rest;
        let opened = open_layer(part, decompression.as_deref_mut(), Position::InCompound, handle);
        // Keep the first error, but still decode the remaining parts.
        outcome = outcome.and(opened);
    }
    outcome
}

/// Appends `payload`, compressed if there is a compressor and that helps, and preceded by its
/// checksum if `checksum` is set.
fn append_content(
    payload: &[u8],
    checksum: bool,
    compressor: Option<&mut Compressor>,
    out: &mut Vec<u8>,
) {
    let start = out.len();
    if checksum {
        // The checksum covers the compressed bytes, so reserve its space and fill it in afterwards.
        out.extend_from_slice(&[kind::CHECKSUM, 0, 0, 0, 0]);
    }

    let content_at = out.len();
    match compressor {
        Some(compressor) => {
            compressor.append_packet(payload, out);
        }
        None => out.extend_from_slice(payload),
    }
    if checksum {
        let sum = crc32fast::hash(&out[content_at..]);
        // The reserved space lies between the checksum's type byte and the content.
        out[start + 1..content_at].copy_from_slice(&sum.to_be_bytes());
    }
}

/// Appends the encoded messages in `parts` as one compound.
///
/// # Panics
/// There are more than [`MAX_PARTS`], or one is longer than a datagram.
pub fn append_compound<'a>(
    parts: impl ExactSizeIterator<Item = &'a [u8]> + Clone,
    out: &mut Vec<u8>,
) {
    out.push(kind::COMPOUND);
    out.push(u8::try_from(parts.len()).expect("a compound has at most 255 parts"));
    for part in parts.clone() {
        let length = u16::try_from(part.len()).expect("a part fits into a datagram");
        out.extend_from_slice(&length.to_be_bytes());
    }
    for part in parts {
        out.extend_from_slice(part);
    }
}
