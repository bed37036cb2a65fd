//! Compression of packets and streams: LZW as in Go's `compress/lzw`, with 8-bit literals and the
//! least significant bit first.

use weezl::{BitOrder, LzwStatus, decode, encode};

use herald_base::msgpack::{Reader, Writer, read_map};

use super::{MessageError, kind};

/// Bits of a literal.
const LITERAL_BITS: u8 = 8;

/// The ID of the only supported algorithm.
const LZW: u64 = 0;

/// Minimum size that the output buffer grows to.
const ROOM_OCTETS_MIN: usize = 4 << 10;

/// Smaller packets are sent uncompressed. Field names occur only once per message and the
/// compression header takes 15 bytes, so a ping or an accusation only grows. So does an ack, whose
/// coordinate is effectively random. Compression helps with several messages or with tags; the
/// shortest packet from a real agent that was seen to shrink had 150 bytes.
pub(super) const PACKET_OCTETS_MIN: usize = 100;

/// The bytes after the type byte: a map with the algorithm, up to the data's length, which is
/// always encoded in two bytes.
const PACKET_HEAD: &[u8] = b"\x82\xa4Algo\x00\xa3Buf\xda";

/// An LZW encoder that reuses its tables.
#[derive(derive_more::Debug)]
pub(super) struct Deflater(#[debug(skip)] encode::Encoder);

impl Deflater {
    pub(super) fn new() -> Self {
        Self(encode::Encoder::new(BitOrder::Lsb, LITERAL_BITS))
    }

    /// Appends `payload` to `out`, compressed if that is shorter. Returns whether it was
    /// compressed.
    pub(super) fn append_packet(&mut self, payload: &[u8], out: &mut Vec<u8>) -> bool {
        let start = out.len();
        if payload.len() >= PACKET_OCTETS_MIN && self.try_append(payload, out).is_some() {
            return true;
        }
        out.truncate(start);
        out.extend_from_slice(payload);
        false
    }

    /// Appends the compressed payload, giving up as soon as it cannot be shorter than the original.
    fn try_append(&mut self, payload: &[u8], out: &mut Vec<u8>) -> Option<()> {
        let head = 1 + PACKET_HEAD.len() + 2;
        let room = payload.len().checked_sub(head + 1)?;
        u16::try_from(room).ok()?;
        out.push(kind::COMPRESSED);
        out.extend_from_slice(PACKET_HEAD);
        let length_at = out.len();
        out.extend_from_slice(&[0; 2]);
        let start = out.len();
        out.resize(start + room, 0);
        let octets = self.deflate(payload, out.get_mut(start..)?)?;
        let length = u16::try_from(octets).ok()?;
        out.truncate(start + octets);
        out.get_mut(length_at..start)?
            .copy_from_slice(&length.to_be_bytes());
        Some(())
    }

    /// Compresses `payload` into the buffer and returns the length, or `None` if it does not fit.
    fn deflate(&mut self, mut payload: &[u8], room: &mut [u8]) -> Option<usize> {
        self.0.reset();
        self.0.finish();
        let mut filled = 0;
        // The encoder writes the end code in a later call than the one that consumes the last byte.
        loop {
            let result = self.0.encode_bytes(payload, room.get_mut(filled..)?);
            filled += result.consumed_out;
            payload = payload.get(result.consumed_in..)?;
            match result.status {
                Ok(LzwStatus::Done) => return Some(filled),
                Ok(_) if filled < room.len() => {}
                _ => return None,
            }
        }
    }
}

/// Appends the content of a stream, compressed even if that makes it larger.
pub(super) fn append_stream(content: &[u8], out: &mut Vec<u8>) {
    let compressed = encode::Encoder::new(BitOrder::Lsb, LITERAL_BITS)
        .encode(content)
        .expect("each octet is a literal");
    out.push(kind::COMPRESSED);
    let mut writer = Writer::old(out);
    writer.map(2);
    writer.key("Algo").unsigned(LZW);
    writer.key("Buf").octets(&compressed);
}

/// Decodes the map after the compression type byte and returns the compressed data.
pub(super) fn read_compressed(body: &[u8]) -> Result<&[u8], MessageError> {
    let mut reader = Reader::new(body);
    read_map!(reader {
        b"Algo" => algorithm: u64 = reader.unsigned()?,
        b"Buf" => compressed = reader.octets()?,
    });
    if algorithm != LZW {
        return Err(MessageError("unknown compression algorithm"));
    }
    Ok(compressed)
}

/// An LZW decoder that reuses its tables.
#[derive(derive_more::Debug)]
pub(super) struct Inflater(#[debug(skip)] decode::Decoder);

impl Inflater {
    pub(super) fn new() -> Self {
        Self(decode::Decoder::new(BitOrder::Lsb, LITERAL_BITS))
    }

    /// Decompresses into the buffer, which grows as needed and never shrinks. Returns the
    /// decompressed length.
    ///
    /// # Errors
    /// The data is invalid or truncated, or it expands beyond the limit.
    pub(super) fn inflate(
        &mut self,
        mut compressed: &[u8],
        room: &mut Vec<u8>,
        octets_max: usize,
    ) -> Result<usize, MessageError> {
        self.0.reset();
        let mut filled = 0;
        loop {
            let free = room.get_mut(filled..).unwrap_or_default();
            let result = self.0.decode_bytes(compressed, free);
            filled += result.consumed_out;
            compressed = compressed.get(result.consumed_in..).unwrap_or_default();
            let status = result
                .status
                .map_err(|_| MessageError("invalid compressed data"))?;
            if filled > octets_max {
                return Err(MessageError("compressed data inflates beyond the limit"));
            }
            let full = filled == room.len();
            match status {
                LzwStatus::Done => return Ok(filled),
                // Growing to one byte past the limit is enough to detect that it is exceeded.
                _ if full => {
                    let grown = room.len().saturating_mul(2).max(ROOM_OCTETS_MIN);
                    let grown = grown.min(octets_max.saturating_add(1));
                    room.reserve_exact(grown - room.len());
                    room.resize(grown, 0);
                }
                LzwStatus::Ok if result.consumed_in + result.consumed_out > 0 => {}
                _ => return Err(MessageError("compressed data is cut")),
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;

    /// Compresses as for a packet and checks the round trip. Returns the output if it was
    /// compressed.
    fn pack(payload: &[u8]) -> Option<Vec<u8>> {
        let mut out = vec![42];
        let packed = Deflater::new().append_packet(payload, &mut out);
        assert_eq!(out[0], 42);
        if !packed {
            assert_eq!(&out[1..], payload);
            return None;
        }
        assert!(out.len() - 1 < payload.len());
        assert_eq!(out[1], kind::COMPRESSED);
        let compressed = read_compressed(&out[2..]).unwrap();
        let mut room = Vec::new();
        let octets = Inflater::new()
            .inflate(compressed, &mut room, payload.len())
            .unwrap();
        assert_eq!(&room[..octets], payload);
        Some(out)
    }

    #[test]
    fn a_payload_that_repeats_itself_is_compressed() {
        for octets in [100, 101, 1_400, 5_000, 65_000] {
            assert!(pack(&vec![7; octets]).is_some(), "{octets}");
        }
    }

    #[test]
    fn a_payload_without_gain_is_sent_as_it_is() {
        let all: Vec<u8> = (0..=255).collect();
        assert!(pack(&all).is_none());
        assert!(pack(&[7; 99]).is_none());
        assert!(pack(&[]).is_none());
        // Its compressed length would not fit in the packet header.
        let noise: Vec<u8> = (0..70_000_u32)
            .flat_map(|number| number.wrapping_mul(2_654_435_761).to_be_bytes())
            .collect();
        assert!(pack(&noise).is_none());
    }

    #[test]
    fn inflating_stops_at_the_limit() {
        let mut out = Vec::new();
        append_stream(&[7; 10_000], &mut out);
        let compressed = read_compressed(&out[1..]).unwrap();
        let mut inflater = Inflater::new();
        for room in [0, 5, 20_000] {
            let octets = inflater.inflate(compressed, &mut vec![0; room], 10_000);
            assert_eq!(octets, Ok(10_000));
            let mut room = vec![0; room];
            let beyond = MessageError("compressed data inflates beyond the limit");
            assert_eq!(inflater.inflate(compressed, &mut room, 9_999), Err(beyond));
        }
    }

    #[test]
    fn what_is_cut_does_not_inflate() {
        let mut out = Vec::new();
        append_stream(&[7; 300], &mut out);
        let compressed = read_compressed(&out[1..]).unwrap();
        for octets in 0..compressed.len() - 2 {
            let inflated = Inflater::new().inflate(&compressed[..octets], &mut Vec::new(), 1_000);
            assert!(inflated.is_err(), "{octets}");
        }
    }

    #[test]
    fn only_one_algorithm_is_known() {
        assert_eq!(read_compressed(b"\x81\xa3Buf\xa1x"), Ok(&b"x"[..]));
        assert_eq!(
            read_compressed(b"\x82\xa4Algo\x01\xa3Buf\xa1x"),
            Err(MessageError("unknown compression algorithm"))
        );
        assert!(read_compressed(b"\x81\xa4Algo").is_err());
    }

    proptest! {
        #![proptest_config(ProptestConfig { failure_persistence: None, ..ProptestConfig::default() })]

        #[test]
        fn anything_is_inflated_as_it_was_compressed(
            payload in prop::collection::vec(0..8u8, 0..6_000),
        ) {
            pack(&payload);
            let mut out = Vec::new();
            append_stream(&payload, &mut out);
            let compressed = read_compressed(&out[1..]).unwrap();
            let mut room = Vec::new();
            let octets = Inflater::new().inflate(compressed, &mut room, 6_000).unwrap();
            prop_assert_eq!(&room[..octets], &payload);
        }
    }
}
