//! The header of a yamux frame, 12 bytes in network order: version, type, flags, stream ID, length.
//!
//! The module `state` interprets the fields.

/// Size of a header, in bytes.
pub(super) const HEADER_BYTES: usize = 12;

/// The stream ID of frames that concern the whole yamux session (the mux), such as pings.
pub(super) const MUX_ID: u32 = 0;

/// The only version of the protocol.
const VERSION: u8 = 0;

/// A protocol violation by the peer. It closes the whole mux.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) struct Violation(pub(super) &'static str);

/// The type of a frame, which determines the meaning of its length field.
#[derive(Clone, Copy, Debug, PartialEq, Eq, strum::FromRepr)]
#[repr(u8)]
pub(super) enum Kind {
    /// The length is the size of the payload that follows.
    Data = 0,
    /// The length is the number of bytes by which the stream's window grows.
    WindowUpdate = 1,
    /// A ping or its response. The length is a token that matches the response to its ping.
    Ping = 2,
    /// The sender accepts no more streams. The length is a reason code.
    GoAway = 3,
}

/// Flags of a frame. Unknown ones are ignored.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) struct Flags(u16);

impl Flags {
    /// No flag.
    pub(super) const NONE: Self = Self(0);
    /// Opens a stream, or marks a ping as a request.
    pub(super) const SYN: Self = Self(1);
    /// Accepts a stream, or marks a ping as a response.
    pub(super) const ACK: Self = Self(2);
    /// The sender has closed its half of the stream.
    pub(super) const FIN: Self = Self(4);
    /// Resets the stream.
    pub(super) const RST: Self = Self(8);

    /// Returns whether `flag` is set.
    pub(super) fn has(self, flag: Self) -> bool {
        self.0 & flag.0 != 0
    }
}

/// The header of a frame.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) struct Header {
    pub(super) kind: Kind,
    pub(super) flags: Flags,
    /// The stream ID, or [`MUX_ID`].
    pub(super) stream: u32,
    /// Depending on the type: payload size, window delta, ping token or reason code.
    pub(super) length: u32,
}

impl Header {
    pub(super) fn new(kind: Kind, flags: Flags, stream: u32, length: u32) -> Self {
        Self { kind, flags, stream, length }
    }

    /// Reads a header.
    ///
    /// # Errors
    /// The version or the type is unknown.
    pub(super) fn read(bytes: [u8; HEADER_BYTES]) -> Result<Self, Violation> {
        let [version, kind, f0, f1, s0, s1, s2, s3, l0, l1, l2, l3] = bytes;
        if version != VERSION {
            return Err(Violation("unknown version"));
        }
        Ok(Self {
            kind: Kind::from_repr(kind).ok_or(Violation("unknown frame type"))?,
            flags: Flags(u16::from_be_bytes([f0, f1])),
            stream: u32::from_be_bytes([s0, s1, s2, s3]),
            length: u32::from_be_bytes([l0, l1, l2, l3]),
        })
    }

    /// Appends the header to `out`.
    pub(super) fn write(self, out: &mut Vec<u8>) {
        out.extend_from_slice(&[VERSION, self.kind as u8]);
        out.extend_from_slice(&self.flags.0.to_be_bytes());
        out.extend_from_slice(&self.stream.to_be_bytes());
        out.extend_from_slice(&self.length.to_be_bytes());
    }
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;

    proptest! {
        #[test]
        fn header_round_trips(bytes in any::<[u8; HEADER_BYTES]>(), kind in 0_u8..4) {
            let mut bytes = bytes;
            // Make the version and the type valid.
            bytes[0] = VERSION;
            bytes[1] = kind;
            let mut written = Vec::new();
            Header::read(bytes).unwrap().write(&mut written);
            prop_assert_eq!(written, bytes);
        }
    }

    #[test]
    fn syn_frame_is_decoded() {
        // Version 0, type 1, two bytes of flags (1), four of stream ID (3) and four of length (0).
        let header = Header::read([0, 1, 0, 1, 0, 0, 0, 3, 0, 0, 0, 0]).unwrap();
        assert_eq!((header.kind, header.stream, header.length), (Kind::WindowUpdate, 3, 0));
        assert!(header.flags.has(Flags::SYN) && !header.flags.has(Flags::ACK));
    }

    #[test]
    fn unknown_versions_and_types_are_violations() {
        // The first header has version 1, and the second has type 4.
        assert!(Header::read([1, 0, 0, 0, 0, 0, 0, 0, 0, 0, 0, 0]).is_err());
        assert!(Header::read([0, 4, 0, 0, 0, 0, 0, 0, 0, 0, 0, 0]).is_err());
    }
}
