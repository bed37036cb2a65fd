//! The memberlist wire format: messages and the framing layers around them.

mod assembler;
mod compression;
mod encryption;
mod error;
mod fields;
mod kind;
pub mod message;
pub mod packet;
pub mod stream;

pub use assembler::{Assembler, MAX_CONTENT_BYTES, MAX_STREAM_BYTES, seal_stream};
pub use error::MessageError;
pub use fields::{MAX_META_BYTES, MAX_NAME_BYTES};
pub(crate) use fields::{decode_address, is_valid_name};
pub(crate) use kind::COMPOUND;
pub(crate) use message::MessageType;
pub use message::{Accusation, Ack, Alive, IndirectPing, Message, Ping, PingSource, Versions};
pub use packet::{DropReason, MAX_PARTS, PacketCodec, WireSettings, append_compound};
pub use stream::{PushPull, PushPullNode, StreamMessage};

#[cfg(test)]
mod tests;
