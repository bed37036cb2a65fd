use std::path::Path;

use serde_json::Value as Json;
use tokio::io::AsyncWriteExt;

use super::*;

/// Any msgpack value, with only the types that the old msgpack spec distinguishes: strings and
/// binary data are both `Bytes`.
enum Tree {
    Nil,
    Boolean(bool),
    Signed(i64),
    Unsigned(u64),
    Float(f64),
    Bytes(Vec<u8>),
    Array(Vec<Tree>),
    Map(Vec<(Tree, Tree)>),
}

impl Tree {
    fn read(reader: &mut Reader<'_>) -> Result<Self, ReadError> {
        // The first byte of a msgpack value says its type.
        let marker = reader.remaining().first().copied();
        Ok(match marker {
            Some(0xc0) => {
                reader.skip()?;
                Self::Nil
            }
            Some(0xc2 | 0xc3) => Self::Boolean(reader.boolean()?),
            Some(0xca | 0xcb) => Self::Float(reader.float()?),
            Some(0xcf) => Self::Unsigned(reader.unsigned()?),
            Some(0xa0..=0xbf | 0xd9..=0xdb | 0xc4..=0xc6) => Self::Bytes(reader.bytes()?.into()),
            Some(0x90..=0x9f | 0xdc | 0xdd) => {
                let count = reader.array()?;
                let mut values = Vec::new();
                for _ in 0..count {
                    values.push(Self::read(reader)?);
                }
                Self::Array(values)
            }
            Some(0x80..=0x8f | 0xde | 0xdf) => {
                let count = reader.map()?;
                let mut pairs = Vec::new();
                for _ in 0..count {
                    let key = Self::read(reader)?;
                    let value = Self::read(reader)?;
                    pairs.push((key, value));
                }
                Self::Map(pairs)
            }
            _ => Self::Signed(reader.signed()?),
        })
    }

    fn write(&self, writer: &mut Writer<'_>) {
        match self {
            Self::Nil => writer.nil(),
            Self::Boolean(value) => writer.boolean(*value),
            Self::Signed(value) => writer.signed(*value),
            Self::Unsigned(value) => writer.unsigned(*value),
            Self::Float(value) => writer.float(*value),
            Self::Bytes(value) => writer.bytes(value),
            Self::Array(values) => {
                writer.array(values.len());
                for value in values {
                    value.write(writer);
                }
            }
            Self::Map(pairs) => {
                writer.map(pairs.len());
                for (key, value) in pairs {
                    key.write(writer);
                    value.write(writer);
                }
            }
        }
    }
}

/// One recorded call.
struct RecordedCall {
    request: Vec<u8>,
    response: Vec<u8>,
}

/// Returns all RPC calls that were recorded with Consul. Snapshot requests and the whole
/// connections in `transport.json` are left out, because they are not plain calls.
fn recorded_calls() -> Vec<RecordedCall> {
    let directory = Path::new(env!("CARGO_MANIFEST_DIR")).join("../../../tests/vectors/rpc");
    let mut calls = Vec::new();
    for file in std::fs::read_dir(directory).unwrap() {
        let path = file.unwrap().path();
        let name = path.file_name().unwrap().to_str().unwrap();
        if path.extension().is_none_or(|extension| extension != "json") || name == "transport.json"
        {
            continue;
        }
        let entries: Vec<Json> =
            serde_json::from_str(&std::fs::read_to_string(&path).unwrap()).unwrap();
        for entry in entries.iter().filter(|entry| entry["method"] != "SNAPSHOT(first byte 05)") {
            calls.push(RecordedCall {
                request: decode_hex(&entry["request_hex"]),
                response: decode_hex(&entry["response_hex"]),
            });
        }
    }
    calls
}

fn decode_hex(hex: &Json) -> Vec<u8> {
    data_encoding::HEXLOWER_PERMISSIVE.decode(hex.as_str().unwrap().as_bytes()).unwrap()
}

/// Decodes two msgpack values (a header and a body) and encodes them again.
fn reencode(bytes: &[u8]) -> Vec<u8> {
    let mut reader = Reader::new(bytes);
    let mut out = Vec::new();
    for _ in 0..2 {
        let tree = Tree::read(&mut reader).unwrap();
        tree.write(&mut Writer::old_dialect(&mut out));
    }
    assert!(reader.remaining().is_empty());
    out
}

fn value_reader(bytes: &[u8]) -> ValueReader<&[u8]> {
    ValueReader::new(bytes, MemoryBudget::new(1 << 20))
}

#[tokio::test]
async fn recorded_headers_round_trip() {
    let mut from_agents = 0;
    for call in recorded_calls() {
        let mut response = value_reader(&call.response);
        let bytes = response.next_value(1 << 20).await.unwrap().unwrap();
        let mut written = Vec::new();
        ResponseHeader::read(&bytes).unwrap().write(&mut written);
        assert_eq!(written, bytes);

        let mut request = value_reader(&call.request);
        let bytes = request.next_value(MAX_HEADER_BYTES).await.unwrap().unwrap();
        let header = RequestHeader::read(&bytes).unwrap();
        let mut written = Vec::new();
        header.write(&mut written);
        // The recordings come from Consul agents and from a test client. Agents write `Seq` first,
        // as herald does; the test client writes `ServiceMethod` first.
        // 0x82 starts a map of two pairs. 0xa3 and 0xad start strings of 3 and 13 bytes.
        if bytes.starts_with(b"\x82\xa3Seq") {
            from_agents += 1;
            assert_eq!(written, bytes);
        } else {
            assert!(bytes.starts_with(b"\x82\xadServiceMethod"));
            assert_eq!(RequestHeader::read(&written).unwrap(), header);
        }

        assert!(request.next_value(1 << 20).await.unwrap().is_some());
        assert!(request.next_value(1 << 20).await.unwrap().is_none());
    }
    assert_eq!(from_agents, AGENT_REQUESTS);
}

/// The number of recorded requests whose header was written by an agent.
const AGENT_REQUESTS: usize = 87;

#[test]
fn recorded_values_round_trip() {
    let calls = recorded_calls();
    let round_trips = |bytes: &[u8]| reencode(bytes) == bytes;
    let responses = calls.iter().filter(|call| round_trips(&call.response)).count();
    assert_eq!(responses, calls.len());

    // The agents' requests round-trip too. The exceptions come from the test client (recognisable
    // by the order of its header keys), which also sent types of the new msgpack spec.
    let mut equal_requests = 0;
    for call in &calls {
        if round_trips(&call.request) {
            equal_requests += 1;
        } else {
            assert!(call.request.starts_with(b"\x82\xadServiceMethod"));
            // 0xd9 (str 8) and 0xc4 (bin 8) exist only in the new spec.
            assert!(call.request.iter().any(|byte| matches!(byte, 0xd9 | 0xc4)));
            assert!(round_trips(&reencode(&call.request)));
        }
    }
    assert_eq!(calls.len(), 448);
    assert_eq!(equal_requests, 445);
}

#[tokio::test]
async fn reading_a_value_byte_by_byte_is_cancel_safe() {
    let (mut writer, reader) = tokio::io::duplex(1);
    let mut incoming = ValueReader::new(reader, MemoryBudget::new(1 << 20));
    // The value is `{"a": 1, "b": [2, 3]}`. Its last byte is sent after the loop.
    for byte in [0x82, 0xa1, b'a', 0x01, 0xa1, b'b', 0x92, 0x02] {
        writer.write_all(&[byte]).await.unwrap();
        tokio::select! {
            biased;
            _ = incoming.next_value(64) => panic!("the value has not ended"),
            () = tokio::task::yield_now() => {}
        }
    }

    writer.write_all(&[0x03]).await.unwrap();
    let value = incoming.next_value(64).await.unwrap().unwrap();
    assert_eq!(value, b"\x82\xa1a\x01\xa1b\x92\x02\x03");
}

#[tokio::test]
async fn oversized_announced_length_is_rejected_immediately() {
    // The headers of a string, a map and an array, each with a length of 2^32 - 1.
    for hostile in [b"\xdb\xff\xff\xff\xff", b"\xdf\xff\xff\xff\xff", b"\xdd\xff\xff\xff\xff"] {
        let mut incoming = value_reader(hostile);
        let result = incoming.next_value(1_024).await;
        assert!(matches!(result, Err(FrameError::Value(ReadError::Limit { .. }))));
        assert!(incoming.buffer.capacity() < 1_024);
    }
}

#[tokio::test]
async fn eof_inside_a_value_is_an_error() {
    // A map of two pairs that ends after its first key.
    let cut = value_reader(b"\x82\xa1a").next_value(64).await;
    assert!(
        matches!(cut, Err(FrameError::Io(error)) if error.kind() == io::ErrorKind::UnexpectedEof)
    );
}

#[tokio::test]
async fn values_decode_the_same_for_any_chunk_size() {
    let largest = recorded_calls().into_iter().max_by_key(|call| call.response.len());
    let bytes = largest.unwrap().response;
    // The last two sizes lie on either side of `CHUNK_BYTES`.
    for chunk_size in [1, 2, 3, 7, 100, 4_095, 4_097] {
        let (mut writer, reader) = tokio::io::duplex(chunk_size);
        let mut incoming = ValueReader::new(reader, MemoryBudget::new(1 << 20));
        let sent = bytes.repeat(3);
        let write = async {
            writer.write_all(&sent).await.unwrap();
            drop(writer);
        };
        let read = async {
            let mut received = Vec::new();
            while let Some(value) = incoming.next_value(1 << 20).await.unwrap() {
                received.push(value);
            }
            received
        };

        let ((), received) = tokio::join!(write, read);
        // Three responses, each with a header and a body.
        assert_eq!(received.len(), 6);
        assert_eq!(received.concat(), sent);
    }
}

#[tokio::test]
async fn idle_stream_holds_no_memory() {
    let (mut writer, reader) = tokio::io::duplex(100_000);
    let budget = MemoryBudget::new(1 << 20);
    let mut incoming = ValueReader::new(reader, budget.clone());
    // A msgpack string of 32 KiB.
    let long = [&b"\xdb\x00\x00\x80\x00"[..], &vec![b'x'; 32_768]].concat();
    writer.write_all(&long).await.unwrap();
    assert!(incoming.wait_for_data().await.unwrap());
    assert_eq!(incoming.next_value(1 << 20).await.unwrap().unwrap(), long);
    // The budget has 256 chunks of 4 KiB in all. The reader still holds about eight of them.
    assert!(budget.0.try_reserve(250).is_none());

    // Waiting for the next value releases the buffer and its reservation.
    assert!(poll_once(incoming.wait_for_data()).await.is_none());
    assert_eq!(incoming.buffer.capacity(), 0);
    assert!(budget.0.try_reserve(256).is_some());
    writer.write_all(&long).await.unwrap();
    assert_eq!(incoming.next_value(1 << 20).await.unwrap().unwrap(), long);
}

#[tokio::test(start_paused = true)]
async fn large_value_waits_for_memory_but_small_value_does_not() {
    let budget = MemoryBudget::new(16_384);
    // A msgpack string of 32 KiB, twice the size of the budget.
    let long = [&b"\xdb\x00\x00\x80\x00"[..], &vec![b'x'; 32_768]].concat();
    let mut first = ValueReader::new(&long[..20_000], budget.clone());
    // The first reader takes the whole budget before its input ends, and keeps its reservation.
    assert!(matches!(first.next_value(1 << 20).await, Err(FrameError::Io(_))));
    let mut second = ValueReader::new(&long[..], budget.clone());
    let started = herald_runtime::clock::now();
    assert!(matches!(second.next_value(1 << 20).await, Err(FrameError::Memory)));
    assert_eq!(started.elapsed(), MEMORY_TIMEOUT);

    // A first read needs no budget, so small values still get through.
    let mut small = ValueReader::new(&long[..5], budget.clone());
    assert!(small.wait_for_data().await.unwrap());
    let mut small = ValueReader::new(&b"\x2a"[..], budget);
    assert_eq!(small.next_value(10).await.unwrap().unwrap(), b"\x2a");
}

#[tokio::test]
async fn eof_is_detected_with_bounded_read_ahead() {
    let mut incoming = value_reader(b"\x01\x02");
    incoming.wait_for_eof().await.unwrap();
    assert_eq!(incoming.next_value(10).await.unwrap().unwrap(), b"\x01");
    assert_eq!(incoming.next_value(10).await.unwrap().unwrap(), b"\x02");
    assert!(!incoming.wait_for_data().await.unwrap());

    // With this much input before the end, the reader stops reading ahead and keeps waiting.
    let many = vec![7; 100_000];
    let mut incoming = ValueReader::new(&many[..], MemoryBudget::new(1 << 20));
    assert!(poll_once(incoming.wait_for_eof()).await.is_none());
    assert!(incoming.buffer.len() < 2 * CHUNK_BYTES);
}

/// Polls `future` once and returns its output if it is ready.
async fn poll_once<T>(future: impl Future<Output = T>) -> Option<T> {
    tokio::select! {
        biased;
        output = future => Some(output),
        () = std::future::ready(()) => None,
    }
}

#[test]
fn headers_tolerate_missing_and_unknown_keys() {
    // `{"x": [1, 2], "Seq": 7}`
    let header = RequestHeader::read(b"\x82\xa1x\x92\x01\x02\xa3Seq\x07").unwrap();
    assert_eq!((header.method.as_str(), header.sequence), ("", 7));
    // Nil decodes as an empty header.
    assert_eq!(ResponseHeader::read(b"\xc0").unwrap(), ResponseHeader::default());
    // An array is not a header.
    assert!(RequestHeader::read(b"\x93\x01\x02\x03").is_err());
}

impl MemoryBudget {
    /// Returns whether this many bytes are available.
    pub(crate) fn has_available(&self, bytes: usize) -> bool {
        self.0.try_reserve(bytes / CHUNK_BYTES).is_some()
    }
}
