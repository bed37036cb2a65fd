//! Control frames: the frames that do not belong to any open stream.

use super::frame::{Flags, Header, Kind};

/// A frame for the yamux session itself, or for a stream that the session does not track.
#[derive(Debug)]
pub(super) enum Control {
    /// A ping, with its token.
    Ping(u32),
    /// The response to a ping, echoing its token.
    Pong(u32),
    /// A reset for a stream that was not accepted.
    Reject(u32),
    /// Asks the peer to open no more streams.
    GoAway,
}

impl Control {
    /// Appends the frame to `out`.
    pub(super) fn write(self, out: &mut Vec<u8>) {
        let header = match self {
            Self::Ping(token) => Header::new(Kind::Ping, Flags::SYN, 0, token),
            Self::Pong(token) => Header::new(Kind::Ping, Flags::ACK, 0, token),
            Self::Reject(stream) => Header::new(Kind::WindowUpdate, Flags::RST, stream, 0),
            Self::GoAway => Header::new(Kind::GoAway, Flags::NONE, 0, 0),
        };
        header.write(out);
    }
}
