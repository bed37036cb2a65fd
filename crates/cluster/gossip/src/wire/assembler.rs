//! The framing around the plaintext content of a stream (a TCP connection): the pool's label,
//! encryption and compression.
//!
//! A peer does not close its side after sending, so the end is known only from the content.
//! [`Assembler`] finds it, and rejects oversized input before buffering it.

use std::sync::Arc;

use herald_msgpack::{Reader, Scanner};

use super::compression::{Decompressor, append_stream, read_compressed};
use super::encryption::{Ciphers, ENCRYPTION_OVERHEAD};
use super::packet::append_label;
use super::stream::{LIMITS, MAX_USER_BYTES, PushPullHeader, read_user_header};
use super::{DropReason, MessageError, WireSettings, kind};
use crate::keyring::Keyring;

/// Maximum size on the wire of an encrypted or compressed stream.
pub const MAX_STREAM_BYTES: usize = 20 << 20;

/// Maximum size of a stream's plaintext content.
pub const MAX_CONTENT_BYTES: usize = 40 << 20;

/// Maximum size of a message or header whose size does not depend on the number of members.
const MAX_SMALL_MESSAGE_BYTES: usize = 64 << 10;

/// Size of the type byte and the four-byte length that precede the ciphertext.
const ENCRYPTED_HEADER_BYTES: usize = 5;

/// Frames the plaintext content of a stream with compression, encryption and label, as configured.
///
/// # Panics
/// The content is longer than 4 GiB.
pub fn seal_stream(
    plain: &[u8],
    settings: &WireSettings,
    keyring: Option<&Arc<Keyring>>,
) -> Vec<u8> {
    let mut compressed = Vec::new();
    let content = if settings.compress {
        append_stream(plain, &mut compressed);
        compressed.as_slice()
    } else {
        plain
    };
    // While encryption is being rolled out, `verify_outgoing` is off: a node has keys but still
    // sends plaintext.
    let ciphers = if settings.verify_outgoing { Ciphers::new(keyring) } else { Ciphers::default() };

    // The second `ENCRYPTION_OVERHEAD` leaves room for the headers of the label and the ciphertext.
    let mut out =
        Vec::with_capacity(content.len() + 2 * ENCRYPTION_OVERHEAD + settings.label.len());
    append_label(&settings.label, &mut out);
    if ciphers.is_empty() {
        out.extend_from_slice(content);
        return out;
    }

    let length = u32::try_from(content.len() + ENCRYPTION_OVERHEAD)
        .expect("the state of a pool is shorter than 4 GiB");
    // The type, the length and the label are authenticated but not encrypted.
    let mut associated_data = vec![kind::ENCRYPTED];
    associated_data.extend_from_slice(&length.to_be_bytes());
    out.extend_from_slice(&associated_data);
    associated_data.extend_from_slice(&settings.label);
    ciphers.seal(&associated_data, &mut out, |out| {
        out.extend_from_slice(content);
    });
    out
}

/// Incrementally decodes one direction of a stream until its plaintext content is complete.
#[derive(Debug)]
pub struct Assembler {
    settings: WireSettings,
    ciphers: Ciphers,
    stage: Stage,
    /// The bytes received for the current layer, with the outer layers removed.
    buffer: Vec<u8>,
    /// Whether the buffer can receive no more data, because it was decrypted or decompressed as a
    /// whole.
    is_final: bool,
}

/// The layer that the assembler is reading, from the outermost to the innermost.
#[derive(Debug)]
enum Stage {
    /// Waiting for the pool's label, if the pool has one.
    Label,
    /// Waiting for the type byte that tells whether the stream is encrypted, and if it is, for the
    /// length of the ciphertext.
    DetectEncryption,
    /// Waiting for a ciphertext of `bytes` bytes.
    Encrypted { bytes: usize },
    /// Waiting for the type byte of the plaintext.
    Content,
    /// Looking for the end of the msgpack map that holds the compressed data.
    Compressed(Scanner),
    /// Looking for the end of the message.
    Message(EndScanner),
    /// The first `bytes` bytes of the buffer are the whole plaintext content.
    Complete { bytes: usize },
    /// The stream is invalid.
    Dropped(DropReason),
}

/// Finds the end of a message. Each variant scans the bytes after the type byte.
#[derive(Debug)]
enum EndScanner {
    /// The message is a single map.
    Map(Scanner),
    /// The message starts with a header map, which gives the size of the rest.
    Header { kind: u8, scanner: Scanner },
    /// The header has been read. It is followed by the nodes, then by the user state (serf's part
    /// of a push/pull, or a user message). The nodes begin at the offset `nodes_start`, which
    /// counts the type byte and the header.
    Body { nodes_start: usize, nodes: Scanner, user_bytes: usize },
}

impl Assembler {
    /// Creates an assembler for a new stream.
    pub fn new(settings: WireSettings, keyring: Option<&Arc<Keyring>>) -> Self {
        Self {
            settings,
            ciphers: Ciphers::new(keyring),
            stage: Stage::Label,
            buffer: Vec::new(),
            is_final: false,
        }
    }

    /// Adds received bytes. Returns `None` while more input is needed, and the plaintext content
    /// once it is complete. Any later input is ignored.
    ///
    /// # Errors
    /// The stream is invalid, and further input cannot fix it.
    pub fn push(&mut self, chunk: &[u8]) -> Result<Option<&[u8]>, DropReason> {
        if !matches!(self.stage, Stage::Complete { .. } | Stage::Dropped(_)) {
            self.buffer.extend_from_slice(chunk);
            if let Err(dropped) = self.advance() {
                // Free the buffer now, and remember the error for later calls.
                self.buffer = Vec::new();
                self.stage = Stage::Dropped(dropped);
            }
        }
        match &self.stage {
            Stage::Complete { bytes } => Ok(self.buffer.get(..*bytes)),
            Stage::Dropped(dropped) => Err(*dropped),
            _ => Ok(None),
        }
    }

    /// Returns the error for a stream that ends before its message is complete.
    pub fn truncated() -> DropReason {
        DropReason::Malformed(MessageError::TruncatedStream)
    }

    /// Advances through the stages until more input is needed.
    fn advance(&mut self) -> Result<(), DropReason> {
        loop {
            let next_stage = match &mut self.stage {
                Stage::Label => self.strip_label()?,
                Stage::DetectEncryption => self.detect_encryption()?,
                &mut Stage::Encrypted { bytes } => self.decrypt(bytes)?,
                Stage::Content => stage_for_content(&self.buffer)?,
                Stage::Compressed(scanner) => {
                    let after_type_byte = self.buffer.get(1..).unwrap_or_default();
                    match scanner.advance(after_type_byte).map_err(MessageError::from)? {
                        Some(map_bytes) => Some(self.inflate(map_bytes)?),
                        None => None,
                    }
                }
                Stage::Message(end_scanner) => end_scanner.advance(&self.buffer)?,
                Stage::Complete { .. } | Stage::Dropped(_) => return Ok(()),
            };
            match next_stage {
                Some(stage) => self.stage = stage,
                // Decrypted or decompressed data cannot grow, so waiting for more would only hang.
                None if self.is_final => return Err(Self::truncated()),
                None => return Ok(()),
            }
        }
    }

    /// Removes the label header. Like the other steps, returns the next stage, or `None` if more
    /// input is needed.
    fn strip_label(&mut self) -> Result<Option<Stage>, DropReason> {
        let mut label_header = Vec::new();
        append_label(&self.settings.label, &mut label_header);
        // A pool without a label accepts only streams without one.
        if label_header.is_empty() {
            return match self.buffer.first() {
                Some(&kind::LABEL) => Err(DropReason::Label),
                Some(_) => Ok(Some(Stage::DetectEncryption)),
                None => Ok(None),
            };
        }
        if let Some(rest) = self.buffer.strip_prefix(label_header.as_slice()) {
            self.buffer = rest.to_vec();
            return Ok(Some(Stage::DetectEncryption));
        }
        // The bytes so far match the label, so wait for the rest.
        if label_header.starts_with(&self.buffer) {
            return Ok(None);
        }
        Err(DropReason::Label)
    }

    fn detect_encryption(&mut self) -> Result<Option<Stage>, DropReason> {
        let Some((kind, rest)) = self.buffer.split_first() else {
            return Ok(None);
        };
        if *kind != kind::ENCRYPTED {
            // These errors are sent to the peer, and follow memberlist's wording.
            if !self.ciphers.is_empty() && self.settings.verify_incoming {
                return Err(DropReason::Malformed(MessageError::NotEncrypted));
            }
            return Ok(Some(Stage::Content));
        }
        if self.ciphers.is_empty() {
            return Err(DropReason::Malformed(MessageError::NoKeys));
        }

        let Some(length) = rest.first_chunk() else {
            return Ok(None);
        };
        let bytes = usize::try_from(u32::from_be_bytes(*length)).unwrap_or(usize::MAX);
        // Check the announced length before buffering any of the ciphertext.
        if bytes > MAX_STREAM_BYTES {
            return Err(DropReason::Malformed(MessageError::StreamTooLarge));
        }
        Ok(Some(Stage::Encrypted { bytes }))
    }

    /// Decrypts the ciphertext of `bytes` bytes, once all of it has arrived.
    fn decrypt(&mut self, bytes: usize) -> Result<Option<Stage>, DropReason> {
        let Some((header, rest)) = self.buffer.split_at_checked(ENCRYPTED_HEADER_BYTES) else {
            return Ok(None);
        };
        let Some(sealed) = rest.get(..bytes) else {
            return Ok(None);
        };

        let associated_data = [header, &self.settings.label].concat();
        let mut plain = Vec::new();
        self.ciphers.open(&associated_data, sealed, &mut plain)?;
        self.buffer = plain;
        self.is_final = true;
        Ok(Some(Stage::Content))
    }

    /// Decompresses a compressed message whose msgpack map occupies `map_bytes` bytes after the
    /// type byte.
    fn inflate(&mut self, map_bytes: usize) -> Result<Stage, DropReason> {
        let body = self.buffer.get(1..=map_bytes).unwrap_or_default();
        let compressed = read_compressed(body)?;
        let mut buffer = Vec::new();
        let inflated_bytes =
            Decompressor::new().decompress(compressed, &mut buffer, MAX_CONTENT_BYTES)?;
        buffer.truncate(inflated_bytes);
        self.buffer = buffer;
        self.is_final = true;

        match stage_for_content(&self.buffer)? {
            Some(Stage::Compressed(_)) => {
                Err(DropReason::Malformed(MessageError::NestedCompression))
            }
            Some(stage) => Ok(stage),
            None => Err(Self::truncated()),
        }
    }
}

/// Chooses the next stage from the first byte of `content`, if it has arrived.
/// `Scanner::new(count, limit)` finds the end of `count` msgpack values within `limit` bytes.
fn stage_for_content(content: &[u8]) -> Result<Option<Stage>, DropReason> {
    let Some(&kind) = content.first() else {
        return Ok(None);
    };
    let stage = match kind {
        kind::COMPRESSED => Stage::Compressed(Scanner::new(1, MAX_STREAM_BYTES)),
        kind::PING | kind::ACK | kind::ERROR => {
            Stage::Message(EndScanner::Map(Scanner::new(1, MAX_SMALL_MESSAGE_BYTES)))
        }
        kind::PUSH_PULL | kind::USER => Stage::Message(EndScanner::Header {
            kind,
            scanner: Scanner::new(1, MAX_SMALL_MESSAGE_BYTES),
        }),
        _ => {
            return Err(DropReason::Malformed(MessageError::UnsupportedOnStreams));
        }
    };
    Ok(Some(stage))
}

impl EndScanner {
    /// Returns the next stage once `content` holds everything that this scanner needs.
    fn advance(&mut self, content: &[u8]) -> Result<Option<Stage>, MessageError> {
        let body = content.get(1..).unwrap_or_default();
        match self {
            Self::Map(scanner) => {
                let Some(map_bytes) = scanner.advance(body)? else {
                    return Ok(None);
                };
                Ok(Some(Stage::Complete { bytes: 1 + map_bytes }))
            }
            Self::Header { kind, scanner } => {
                let Some(header_bytes) = scanner.advance(body)? else {
                    return Ok(None);
                };
                let body_scanner = Self::after_header(*kind, header_bytes, body)?;
                Ok(Some(Stage::Message(body_scanner)))
            }
            Self::Body { nodes_start, nodes, user_bytes } => {
                let after_header = content.get(*nodes_start..).unwrap_or_default();
                let Some(nodes_length) = nodes.advance(after_header)? else {
                    return Ok(None);
                };
                // The user state is raw bytes, so its end is known only from the header.
                let bytes = *nodes_start + nodes_length + *user_bytes;
                if content.len() < bytes {
                    return Ok(None);
                }
                Ok(Some(Stage::Complete { bytes }))
            }
        }
    }

    /// Decodes the header in the first `header_bytes` bytes of `body` and returns the scanner for
    /// the rest of the message.
    fn after_header(kind: u8, header_bytes: usize, body: &[u8]) -> Result<Self, MessageError> {
        let mut reader = Reader::new(body.get(..header_bytes).unwrap_or_default());
        // A user message is scanned like a push/pull without nodes.
        let (node_count, user_bytes) = if kind == kind::USER {
            (0, read_user_header(&mut reader, LIMITS)?)
        } else {
            let header = PushPullHeader::decode(&mut reader, LIMITS)?;
            (header.nodes, header.user_bytes)
        };
        Ok(Self::Body {
            nodes_start: 1 + header_bytes,
            // The nodes may take the part of the content that the largest user state leaves free.
            nodes: Scanner::new(node_count, MAX_CONTENT_BYTES - MAX_USER_BYTES),
            user_bytes,
        })
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn empty_decrypted_or_decompressed_content_is_reported_as_truncated() {
        let settings = WireSettings {
            label: Arc::default(),
            compress: false,
            verify_incoming: true,
            verify_outgoing: true,
        };
        let mut assembler = Assembler::new(settings, None);
        assembler.stage = Stage::Content;
        assembler.is_final = true;
        assert_eq!(assembler.advance(), Err(Assembler::truncated()));
    }
}
