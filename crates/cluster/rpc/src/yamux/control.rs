//! Control frames: the frames that do not belong to any open stream.

use super::frame::{Flags, Header, Kind, MUX_ID};

/// The go-away code for a normal end, without an error.
const GO_AWAY_NORMAL: u32 = 0;

/// A frame for the yamux session itself, or for a stream that the session does not track.
#[derive(Debug)]
pub(super) enum Control {
    /// A ping, with its token.
    Ping(u32),
    /// The response to a ping, echoing its token.
    Pong(u32),
    /// A reset for the stream with this ID, which was not accepted.
    Reject(u32),
    /// Asks the peer to open no more streams.
    GoAway,
}

impl Control {
    /// Appends the frame to `out`.
    pub(super) fn write(self, out: &mut Vec<u8>) {
        let header = match self {
            Self::Ping(token) => Header::new(Kind::Ping, Flags::SYN, MUX_ID, token),
            Self::Pong(token) => Header::new(Kind::Ping, Flags::ACK, MUX_ID, token),
            Self::Reject(stream) => Header::new(Kind::WindowUpdate, Flags::RST, stream, 0),
            Self::GoAway => Header::new(Kind::GoAway, Flags::NONE, MUX_ID, GO_AWAY_NORMAL),
        };
        header.write(out);
    }
}
