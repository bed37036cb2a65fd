//! The memberlist wire format: messages and the framing layers around them.

mod assembler;
mod compression;
mod encryption;
mod fields;
mod kind;
pub mod message;
pub mod packet;
pub mod stream;

pub use assembler::{Assembler, CONTENT_OCTETS_MAX, STREAM_OCTETS_MAX, seal_stream};
pub use fields::{META_OCTETS_MAX, NAME_OCTETS_MAX};
pub(crate) use fields::{address, is_name};
pub(crate) use kind::COMPOUND;
pub(crate) use message::MessageType;
pub use message::{Accusation, Ack, Alive, IndirectPing, Message, Ping, Source, Versions};
pub use packet::{Codec, DropReason, PARTS_MAX, Settings, append_compound};
pub use stream::{NodeState, PushPull, StreamMessage};

/// A message could not be decoded.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
#[error("{0}")]
pub struct MessageError(pub &'static str);

#[cfg(test)]
mod tests;
