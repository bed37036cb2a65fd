//! Compression of packets and streams: LZW as in Go's `compress/lzw`, with 8-bit literals and the
//! least significant bit first.

use weezl::{BitOrder, LzwStatus, decode, encode};

use herald_msgpack::{Reader, Writer, read_map};

use super::{MessageError, kind};

/// Bits of a literal.
const LITERAL_BITS: u8 = 8;

/// The ID of the only supported algorithm.
const LZW: u64 = 0;

/// Minimum size that the buffer for decompressed data grows to.
const MIN_BUFFER_BYTES: usize = 4 << 10;

/// Packets smaller than this are sent uncompressed, because compression would enlarge them. The
/// compression header takes 15 bytes, a single message repeats no field name, and the network
/// coordinate in an ack is effectively random. Compression helps only if a packet holds several
/// messages or a node's tags. Of the packets captured from real agents, the shortest that shrank
/// had 150 bytes.
pub(super) const MIN_COMPRESSED_PACKET_BYTES: usize = 100;

/// The bytes between the type byte and the length of the compressed data: the start of a msgpack
/// map in which `Algo` is 0 (LZW) and `Buf` holds the data. The last byte, `0xda`, announces a
/// string whose length is encoded in two bytes.
const PACKET_HEADER: &[u8] = b"\x82\xa4Algo\x00\xa3Buf\xda";

/// Size of the length that follows [`PACKET_HEADER`].
const LENGTH_BYTES: usize = 2;

/// An LZW encoder that reuses its tables.
#[derive(derive_more::Debug)]
pub(super) struct Compressor(#[debug(skip)] encode::Encoder);

impl Compressor {
    pub(super) fn new() -> Self {
        Self(encode::Encoder::new(BitOrder::Lsb, LITERAL_BITS))
    }

    /// Appends `payload` to `out`, compressed if that is shorter. Returns whether it was
    /// compressed.
    pub(super) fn append_packet(&mut self, payload: &[u8], out: &mut Vec<u8>) -> bool {
        let start = out.len();
        if payload.len() >= MIN_COMPRESSED_PACKET_BYTES {
            if self.try_append(payload, out).is_some() {
                return true;
            }
            // Discard what the failed attempt has written.
            out.truncate(start);
        }
        out.extend_from_slice(payload);
        false
    }

    /// Appends the compressed payload. Returns `None` as soon as the result cannot be shorter than
    /// the original, and may then leave partial output in `out`.
    fn try_append(&mut self, payload: &[u8], out: &mut Vec<u8>) -> Option<()> {
        // The 1 is the type byte.
        let header_len = 1 + PACKET_HEADER.len() + LENGTH_BYTES;
        // Leave only enough space for a result that is shorter than the payload, so that the
        // encoder stops early if the result would be longer.
        let space = payload.len().checked_sub(header_len + 1)?;
        // The length of the result must fit in its two bytes.
        if space > usize::from(u16::MAX) {
            return None;
        }

        out.push(kind::COMPRESSED);
        out.extend_from_slice(PACKET_HEADER);
        let length_at = out.len();
        // A placeholder for the length, which is known only after compressing.
        out.extend_from_slice(&[0; LENGTH_BYTES]);

        let start = out.len();
        out.resize(start + space, 0);
        let compressed_bytes = self.compress(payload, out.get_mut(start..)?)?;
        let length = u16::try_from(compressed_bytes).ok()?;
        out.truncate(start + compressed_bytes);
        out.get_mut(length_at..start)?.copy_from_slice(&length.to_be_bytes());
        Some(())
    }

    /// Compresses `payload` into the buffer and returns the length, or `None` if it does not fit.
    fn compress(&mut self, mut payload: &[u8], buffer: &mut [u8]) -> Option<usize> {
        self.0.reset();
        // This tells the encoder in advance that no input follows `payload`.
        self.0.finish();
        let mut filled = 0;
        // The encoder writes the end code in a later call than the one that consumes the last byte.
        loop {
            let result = self.0.encode_bytes(payload, buffer.get_mut(filled..)?);
            filled += result.consumed_out;
            payload = payload.get(result.consumed_in..)?;
            match result.status {
                Ok(LzwStatus::Done) => return Some(filled),
                Ok(_) if filled < buffer.len() => {}
                // The buffer is full, or the encoder has failed.
                _ => return None,
            }
        }
    }
}

/// Appends the content of a stream, compressed even if that makes it larger.
pub(super) fn append_stream(content: &[u8], out: &mut Vec<u8>) {
    let compressed = encode::Encoder::new(BitOrder::Lsb, LITERAL_BITS)
        .encode(content)
        .expect("each byte is a literal");
    out.push(kind::COMPRESSED);
    let mut writer = Writer::old_dialect(out);
    writer.map(2);
    writer.key("Algo").unsigned(LZW);
    writer.key("Buf").bytes(&compressed);
}

/// Decodes the map after the compression type byte and returns the compressed data.
pub(super) fn read_compressed(body: &[u8]) -> Result<&[u8], MessageError> {
    let mut reader = Reader::new(body);
    read_map!(reader {
        b"Algo" => algorithm: u64 = reader.unsigned()?,
        b"Buf" => compressed = reader.bytes()?,
    });
    if algorithm != LZW {
        return Err(MessageError::UnknownCompression);
    }
    Ok(compressed)
}

/// An LZW decoder that reuses its tables.
#[derive(derive_more::Debug)]
pub(super) struct Decompressor(#[debug(skip)] decode::Decoder);

impl Decompressor {
    pub(super) fn new() -> Self {
        Self(decode::Decoder::new(BitOrder::Lsb, LITERAL_BITS))
    }

    /// Decompresses into the start of `buffer`, which grows as needed and never shrinks. Returns
    /// the decompressed length. The rest of the buffer is not part of the result.
    ///
    /// # Errors
    /// The data is invalid or truncated, or it expands beyond the limit.
    pub(super) fn decompress(
        &mut self,
        mut compressed: &[u8],
        buffer: &mut Vec<u8>,
        max_bytes: usize,
    ) -> Result<usize, MessageError> {
        self.0.reset();
        let mut filled = 0;
        loop {
            let free = buffer.get_mut(filled..).unwrap_or_default();
            let result = self.0.decode_bytes(compressed, free);
            filled += result.consumed_out;
            compressed = compressed.get(result.consumed_in..).unwrap_or_default();
            let status = result.status.map_err(|_| MessageError::InvalidCompression)?;
            if filled > max_bytes {
                return Err(MessageError::InflatesTooMuch);
            }

            let is_full = filled == buffer.len();
            match status {
                LzwStatus::Done => return Ok(filled),
                // Growing to one byte past the limit is enough to detect that it is exceeded.
                _ if is_full => {
                    let doubled = buffer.len().saturating_mul(2).max(MIN_BUFFER_BYTES);
                    let new_length = doubled.min(max_bytes.saturating_add(1));
                    buffer.reserve_exact(new_length - buffer.len());
                    buffer.resize(new_length, 0);
                }
                // The decoder has made progress, so call it again.
                LzwStatus::Ok if result.consumed_in + result.consumed_out > 0 => {}
                // No progress despite free space means that the input ended before its end code.
                _ => return Err(MessageError::TruncatedCompression),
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
        // The buffer already holds a byte, which must stay in place.
        let mut out = vec![42];
        let packed = Compressor::new().append_packet(payload, &mut out);
        assert_eq!(out[0], 42);
        if !packed {
            assert_eq!(&out[1..], payload);
            return None;
        }
        assert!(out.len() - 1 < payload.len());
        assert_eq!(out[1], kind::COMPRESSED);
        let compressed = read_compressed(&out[2..]).unwrap();
        let mut buffer = Vec::new();
        let bytes = Decompressor::new().decompress(compressed, &mut buffer, payload.len()).unwrap();
        assert_eq!(&buffer[..bytes], payload);
        Some(out)
    }

    #[test]
    fn repetitive_payload_is_compressed() {
        for bytes in [100, 101, 1_400, 5_000, 65_000] {
            assert!(pack(&vec![7; bytes]).is_some(), "{bytes}");
        }
    }

    #[test]
    fn incompressible_payload_is_sent_unchanged() {
        let all: Vec<u8> = (0..=255).collect();
        assert!(pack(&all).is_none());
        // This payload would shrink, but it is just below the minimum size for compression.
        assert!(pack(&[7; 99]).is_none());
        assert!(pack(&[]).is_none());
        // The compressed length of this payload would not fit in the packet header.
        let noise: Vec<u8> = (0..70_000_u32)
            .flat_map(|number| number.wrapping_mul(2_654_435_761).to_be_bytes())
            .collect();
        assert!(pack(&noise).is_none());
    }

    #[test]
    fn decompression_stops_at_the_limit() {
        let mut out = Vec::new();
        append_stream(&[7; 10_000], &mut out);
        let compressed = read_compressed(&out[1..]).unwrap();
        let mut decompressor = Decompressor::new();
        // The result does not depend on the initial size of the output buffer.
        for space in [0, 5, 20_000] {
            let bytes = decompressor.decompress(compressed, &mut vec![0; space], 10_000);
            assert_eq!(bytes, Ok(10_000));
            let mut buffer = vec![0; space];
            let beyond = MessageError::InflatesTooMuch;
            assert_eq!(decompressor.decompress(compressed, &mut buffer, 9_999), Err(beyond));
        }
    }

    #[test]
    fn truncated_data_fails_to_decompress() {
        let mut out = Vec::new();
        append_stream(&[7; 300], &mut out);
        let compressed = read_compressed(&out[1..]).unwrap();
        for bytes in 0..compressed.len() - 2 {
            let inflated =
                Decompressor::new().decompress(&compressed[..bytes], &mut Vec::new(), 1_000);
            assert!(inflated.is_err(), "{bytes}");
        }
    }

    #[test]
    fn unknown_algorithm_is_rejected() {
        // The first map has no `Algo`, which then defaults to LZW. The second has `Algo` 1, and the
        // third is truncated.
        assert_eq!(read_compressed(b"\x81\xa3Buf\xa1x"), Ok(&b"x"[..]));
        assert_eq!(
            read_compressed(b"\x82\xa4Algo\x01\xa3Buf\xa1x"),
            Err(MessageError::UnknownCompression)
        );
        assert!(read_compressed(b"\x81\xa4Algo").is_err());
    }

    proptest! {
        #![proptest_config(ProptestConfig { failure_persistence: None, ..ProptestConfig::default() })]

        #[test]
        fn compression_round_trips(
            payload in prop::collection::vec(0..8u8, 0..6_000),
        ) {
            pack(&payload);
            let mut out = Vec::new();
            append_stream(&payload, &mut out);
            let compressed = read_compressed(&out[1..]).unwrap();
            let mut buffer = Vec::new();
            let bytes = Decompressor::new().decompress(compressed, &mut buffer, 6_000).unwrap();
            prop_assert_eq!(&buffer[..bytes], &payload);
        }
    }
}
