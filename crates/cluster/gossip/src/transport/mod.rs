//! The sockets of a gossip pool: a UDP socket and a TCP listener on the same port. A TCP connection
//! (a stream) carries one message in each direction, which this module reads and writes.
//!
//! The protocol layers interpret the messages, and [`super::wire`] handles their framing.

mod bind;
mod dial;
mod stream;

pub(crate) use bind::{PacketSocket, bind};
pub(crate) use dial::dial;
pub use dial::{DialError, ResolveError, resolve};
pub use stream::StreamError;
pub(crate) use stream::{StreamCodec, StreamContent};
