//! The sockets of a pool: a UDP socket and a TCP listener on the same port, and the reading and
//! writing of a stream's single message.
//!
//! The protocol layers interpret the messages, and [`super::wire`] handles their framing.

mod bind;
mod dial;
mod stream;

pub(crate) use bind::{PacketSocket, bind, canonical};
pub(crate) use dial::{dial, resolve};
pub(crate) use stream::{StreamCodec, StreamContent, StreamError};
