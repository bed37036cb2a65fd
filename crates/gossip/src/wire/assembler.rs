//! The framing of streams around their plaintext content: label, encryption and compression.
//!
//! A peer does not close its side after sending, so the end is known only from the content.
//! [`Assembler`] finds it, and rejects oversized input before buffering it.

use std::sync::Arc;

use herald_base::msgpack::{Reader, Scanner};

use super::compression::{Inflater, append_stream, read_compressed};
use super::encryption::{Ciphers, SEAL_OCTETS};
use super::packet::append_label;
use super::stream::{LIMITS, PushPullHeader, USER_OCTETS_MAX, read_user_header};
use super::{DropReason, MessageError, Settings, kind};
use crate::keyring::Keyring;

/// Maximum size on the wire of an encrypted or compressed stream.
pub const STREAM_OCTETS_MAX: usize = 20 << 20;

/// Maximum size of a stream's plaintext content.
pub const CONTENT_OCTETS_MAX: usize = 40 << 20;

/// Maximum size of a message or header that does not grow with the pool.
const SMALL_OCTETS_MAX: usize = 64 << 10;

/// Size of the type and length that precede the ciphertext.
const ENCRYPTED_HEAD_OCTETS: usize = 5;

/// Frames the plaintext content of a stream with compression, encryption and label, as configured.
///
/// # Panics
/// The content is longer than 4 GiB.
pub fn seal_stream(plain: &[u8], settings: &Settings, keyring: Option<&Arc<Keyring>>) -> Vec<u8> {
    let mut content = Vec::new();
    if settings.compress {
        append_stream(plain, &mut content);
    }
    let content = if settings.compress { &content } else { plain };
    let ciphers = Ciphers::new(keyring.filter(|_| settings.verify_outgoing));
    let mut out = Vec::with_capacity(content.len() + 2 * SEAL_OCTETS + settings.label.len());
    append_label(&settings.label, &mut out);
    if ciphers.is_empty() {
        out.extend_from_slice(content);
        return out;
    }
    let length = u32::try_from(content.len() + SEAL_OCTETS)
        .expect("the state of a pool is shorter than 4 GiB");
    // The type, the length and the label are authenticated but not encrypted.
    let mut along = vec![kind::ENCRYPTED];
    along.extend_from_slice(&length.to_be_bytes());
    out.extend_from_slice(&along);
    along.extend_from_slice(&settings.label);
    ciphers.seal(&along, &mut out, |out| out.extend_from_slice(content));
    out
}

/// Incrementally decodes one direction of a stream until its plaintext content is complete.
#[derive(Debug)]
pub struct Assembler {
    settings: Settings,
    ciphers: Ciphers,
    stage: Stage,
    /// The bytes received for the current layer, with the outer layers removed.
    octets: Vec<u8>,
    /// Whether the buffer is final, because it was unwrapped from an outer layer.
    whole: bool,
}

#[derive(Debug)]
enum Stage {
    Label,
    Outside,
    Encrypted { octets: usize },
    Content,
    Compressed(Scanner),
    Message(EndScanner),
    Complete { octets: usize },
    Dropped(DropReason),
}

/// Finds the end of a message. Every scanner starts after the type byte.
#[derive(Debug)]
enum EndScanner {
    /// The message is a single map.
    Map(Scanner),
    /// A header map announces what follows.
    Head { kind: u8, scanner: Scanner },
    /// The header is followed by the nodes, then by the user state.
    Body {
        head_octets: usize,
        nodes: Scanner,
        user_octets: usize,
    },
}

impl Assembler {
    /// Creates an assembler for a new stream.
    pub fn new(settings: Settings, keyring: Option<&Arc<Keyring>>) -> Self {
        Self {
            settings,
            ciphers: Ciphers::new(keyring),
            stage: Stage::Label,
            octets: Vec::new(),
            whole: false,
        }
    }

    /// Adds received bytes. Returns the plaintext content once it is complete, and ignores any
    /// later input.
    ///
    /// # Errors
    /// The stream is invalid, and further input cannot fix it.
    pub fn push(&mut self, arrived: &[u8]) -> Result<Option<&[u8]>, DropReason> {
        if !matches!(self.stage, Stage::Complete { .. } | Stage::Dropped(_)) {
            self.octets.extend_from_slice(arrived);
            if let Err(dropped) = self.advance() {
                self.octets = Vec::new();
                self.stage = Stage::Dropped(dropped);
            }
        }
        match &self.stage {
            Stage::Complete { octets } => Ok(self.octets.get(..*octets)),
            Stage::Dropped(dropped) => Err(*dropped),
            _ => Ok(None),
        }
    }

    /// Returns the error for a stream that ends before its message is complete.
    pub fn cut() -> DropReason {
        DropReason::Malformed("stream ends inside the message")
    }

    /// Advances through the stages until more input is needed.
    fn advance(&mut self) -> Result<(), DropReason> {
        loop {
            let next = match &mut self.stage {
                Stage::Label => self.strip_label()?,
                Stage::Outside => self.outside()?,
                &mut Stage::Encrypted { octets } => self.decrypt(octets)?,
                Stage::Content => begin(&self.octets, true)?,
                Stage::Compressed(scanner) => {
                    let body = self.octets.get(1..).unwrap_or_default();
                    match scanner.advance(body).map_err(MessageError::from)? {
                        Some(octets) => Some(self.inflate(octets)?),
                        None => None,
                    }
                }
                Stage::Message(ending) => ending.advance(&self.octets)?,
                Stage::Complete { .. } | Stage::Dropped(_) => return Ok(()),
            };
            match next {
                Some(stage) => self.stage = stage,
                None if self.whole => return Err(Self::cut()),
                None => return Ok(()),
            }
        }
    }

    fn strip_label(&mut self) -> Result<Option<Stage>, DropReason> {
        let mut head = Vec::new();
        append_label(&self.settings.label, &mut head);
        if head.is_empty() {
            return match self.octets.first() {
                Some(&kind::LABEL) => Err(DropReason::Label),
                Some(_) => Ok(Some(Stage::Outside)),
                None => Ok(None),
            };
        }
        if let Some(rest) = self.octets.strip_prefix(head.as_slice()) {
            self.octets = rest.to_vec();
            return Ok(Some(Stage::Outside));
        }
        if head.starts_with(&self.octets) {
            return Ok(None);
        }
        Err(DropReason::Label)
    }

    fn outside(&mut self) -> Result<Option<Stage>, DropReason> {
        let Some((kind, rest)) = self.octets.split_first() else {
            return Ok(None);
        };
        if *kind != kind::ENCRYPTED {
            if !self.ciphers.is_empty() && self.settings.verify_incoming {
                return Err(DropReason::Malformed(
                    "encryption is configured but remote state is not encrypted",
                ));
            }
            return Ok(Some(Stage::Content));
        }
        if self.ciphers.is_empty() {
            return Err(DropReason::Malformed(
                "remote state is encrypted and encryption is not configured",
            ));
        }
        let Some(length) = rest.first_chunk() else {
            return Ok(None);
        };
        let octets = usize::try_from(u32::from_be_bytes(*length)).unwrap_or(usize::MAX);
        if octets > STREAM_OCTETS_MAX {
            return Err(DropReason::Malformed(
                "remote node state is larger than the limit of 20 MiB",
            ));
        }
        Ok(Some(Stage::Encrypted { octets }))
    }

    fn decrypt(&mut self, octets: usize) -> Result<Option<Stage>, DropReason> {
        let Some((head, rest)) = self.octets.split_at_checked(ENCRYPTED_HEAD_OCTETS) else {
            return Ok(None);
        };
        let Some(sealed) = rest.get(..octets) else {
            return Ok(None);
        };
        let along = [head, &self.settings.label].concat();
        let mut plain = Vec::new();
        self.ciphers.open(&along, sealed, &mut plain)?;
        self.octets = plain;
        self.whole = true;
        Ok(Some(Stage::Content))
    }

    fn inflate(&mut self, octets: usize) -> Result<Stage, DropReason> {
        let body = self.octets.get(1..=octets).unwrap_or_default();
        let compressed = read_compressed(body)?;
        let mut room = Vec::new();
        let octets = Inflater::new().inflate(compressed, &mut room, CONTENT_OCTETS_MAX)?;
        room.truncate(octets);
        self.octets = room;
        self.whole = true;
        begin(&self.octets, false)?.ok_or(Self::cut())
    }
}

/// Chooses the next stage from the first byte of `content`, if it has arrived.
fn begin(content: &[u8], compressed: bool) -> Result<Option<Stage>, DropReason> {
    let Some(&kind) = content.first() else {
        return Ok(None);
    };
    Ok(Some(match kind {
        kind::COMPRESSED if compressed => Stage::Compressed(Scanner::new(1, STREAM_OCTETS_MAX)),
        kind::COMPRESSED => return Err(DropReason::Malformed("nested compression")),
        kind::PING | kind::ACK | kind::ERROR => {
            Stage::Message(EndScanner::Map(Scanner::new(1, SMALL_OCTETS_MAX)))
        }
        kind::PUSH_PULL | kind::USER => Stage::Message(EndScanner::Head {
            kind,
            scanner: Scanner::new(1, SMALL_OCTETS_MAX),
        }),
        _ => {
            return Err(DropReason::Malformed(
                "message type is not supported on streams",
            ));
        }
    }))
}

impl EndScanner {
    /// Returns the next stage once `content` holds everything that this scanner needs.
    fn advance(&mut self, content: &[u8]) -> Result<Option<Stage>, MessageError> {
        let body = content.get(1..).unwrap_or_default();
        Ok(match self {
            Self::Map(scanner) => scanner
                .advance(body)?
                .map(|octets| Stage::Complete { octets: 1 + octets }),
            Self::Head { kind, scanner } => match scanner.advance(body)? {
                Some(octets) => Some(Stage::Message(Self::body(*kind, octets, body)?)),
                None => None,
            },
            Self::Body {
                head_octets,
                nodes,
                user_octets,
            } => {
                let bodies = content.get(*head_octets..).unwrap_or_default();
                let ends = nodes.advance(bodies)?;
                ends.map(|octets| *head_octets + octets + *user_octets)
                    .filter(|octets| *octets <= content.len())
                    .map(|octets| Stage::Complete { octets })
            }
        })
    }

    /// Decodes the header at the start of `body` and returns the scanner for the rest of the
    /// message.
    fn body(kind: u8, octets: usize, body: &[u8]) -> Result<Self, MessageError> {
        let mut reader = Reader::new(body.get(..octets).unwrap_or_default());
        let (nodes, user_octets) = if kind == kind::USER {
            (0, read_user_header(&mut reader, LIMITS)?)
        } else {
            let header = PushPullHeader::decode(&mut reader, LIMITS)?;
            (header.nodes, header.user_octets)
        };
        Ok(Self::Body {
            head_octets: 1 + octets,
            nodes: Scanner::new(nodes, CONTENT_OCTETS_MAX - USER_OCTETS_MAX),
            user_octets,
        })
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_layer_without_content_is_cut() {
        let settings = Settings {
            label: Arc::default(),
            compress: false,
            verify_incoming: true,
            verify_outgoing: true,
        };
        let mut assembler = Assembler::new(settings, None);
        assembler.stage = Stage::Content;
        assembler.whole = true;
        assert_eq!(assembler.advance(), Err(Assembler::cut()));
    }
}
