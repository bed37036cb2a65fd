//! Replays connections recorded with Consul. In the cases where Consul closes a whole mux (a yamux
//! session) because of one stream, herald's mux stays open.

use std::collections::BTreeMap;
use std::path::Path;

use super::*;

/// The protocol byte for yamux, in hex.
const MUX_PROTOCOL_HEX: &str = "04";

/// Responses, keyed by request.
type Responses = BTreeMap<Vec<u8>, Vec<u8>>;

/// One recorded connection. `>` marks bytes sent to the server, and `<` bytes or events from it.
#[derive(serde::Deserialize)]
struct Transcript {
    name: String,
    /// The steps, each as its direction and its data in hex. An event, such as the end of the
    /// connection, has text that starts with `<` instead of hex.
    transcript: Vec<(String, String)>,
}

impl Transcript {
    /// Returns the chunks sent in one direction, without the protocol byte.
    fn parts(&self, direction: &str) -> Vec<Vec<u8>> {
        let mut parts = Vec::new();
        for (step_direction, text) in &self.transcript {
            let is_event = text.starts_with('<');
            if step_direction == direction && text != MUX_PROTOCOL_HEX && !is_event {
                parts.push(decode_hex(text));
            }
        }
        parts
    }

    fn bytes(&self, direction: &str) -> Vec<u8> {
        self.parts(direction).concat()
    }

    fn is_closed_by_server(&self) -> bool {
        self.transcript.iter().any(|(_, text)| text.starts_with('<'))
    }
}

/// Decodes hex. The recording truncates long chunks and appends their original length; such a chunk
/// is padded to that length.
fn decode_hex(text: &str) -> Vec<u8> {
    let (text, length) = match text.split_once("...") {
        Some((text, length)) => (text, length.trim_end_matches('B').parse().unwrap()),
        None => (text, 0),
    };
    let mut bytes = data_encoding::HEXLOWER.decode(text.as_bytes()).unwrap();
    bytes.resize(bytes.len().max(length), b'x');
    bytes
}

/// Returns the recorded connections that start with the protocol byte for yamux.
fn mux_transcripts() -> Vec<Transcript> {
    let path =
        Path::new(env!("CARGO_MANIFEST_DIR")).join("../../../tests/vectors/rpc/transport.json");
    let mut muxes: Vec<Transcript> =
        serde_json::from_str(&std::fs::read_to_string(path).unwrap()).unwrap();
    // The data of the first step is the protocol byte.
    muxes.retain(|transcript| transcript.transcript[0].1 == MUX_PROTOCOL_HEX);
    assert_eq!(muxes.len(), 13);
    muxes
}

/// Returns the payload of each stream.
fn payloads(frames: &[Frame]) -> BTreeMap<u32, Vec<u8>> {
    let mut payloads = BTreeMap::<u32, Vec<u8>>::new();
    for frame in frames {
        payloads.entry(frame.stream).or_default().extend(&frame.payload);
    }
    payloads
}

/// Returns the payload of the first data frame of `stream`.
fn first_payload(frames: &[Frame], stream: u32) -> Option<Vec<u8>> {
    let first = frames.iter().find(|frame| frame.stream == stream && frame.kind == DATA)?;
    Some(first.payload.clone())
}

/// Returns Consul's response to each recorded request.
fn recorded_responses(muxes: &[Transcript]) -> Responses {
    let mut responses = Responses::new();
    for mux in muxes.iter().filter(|mux| !mux.is_closed_by_server()) {
        let requests = parse_frames(&mux.bytes(">"));
        let opening = requests.iter().filter(|frame| frame.flags & SYN != 0);
        let replies = parse_frames(&mux.bytes("<"));
        for stream in opening.map(|frame| frame.stream) {
            if let Some(request) = first_payload(&requests, stream)
                && let Some(reply) = first_payload(&replies, stream)
            {
                responses.insert(request, reply);
            }
        }
    }
    assert_eq!(responses.len(), 2, "a call, and one of an unknown method");
    responses
}

/// Responds to the requests on one stream as Consul did.
async fn serve_stream(mut stream: Stream, responses: Responses) {
    let mut request = Vec::new();
    while let Ok(byte) = stream.read_u8().await {
        request.push(byte);
        // One recording sends the protocol byte 6, which is not supported, inside a stream. No
        // request starts with that byte.
        if request == [6] {
            break;
        }
        if let Some(reply) = responses.get(&request) {
            stream.write_all(reply).await.unwrap();
            // Consul closes the stream after a call of an unknown method.
            if String::from_utf8_lossy(reply).contains("can't find") {
                break;
            }
            request.clear();
        }
    }
    // A stream that was reset cannot be shut down.
    let _ = stream.shutdown().await;
}

/// Replays a connection in pieces of at most `piece_len` bytes. Returns all that the mux has sent.
async fn replay(transcript: &Transcript, responses: &Responses, piece_len: usize) -> Received {
    let AcceptingMux { mut peer, mut opened, _tasks, .. } = AcceptingMux::start(settings());
    let tasks = Tasks::new();
    let stream_tasks = tasks.clone();
    let responses = responses.clone();
    tasks.spawn(async move {
        while let Some(stream) = opened.recv().await {
            stream_tasks.spawn(serve_stream(stream, responses.clone()));
        }
    });

    let mut received = Received::default();
    let parts = transcript.parts(">");
    for piece in parts.iter().flat_map(|part| part.chunks(piece_len)) {
        if peer.0.write_all(piece).await.is_err() {
            break;
        }
        // Wait until idle between pieces, so that responses keep their order.
        if piece_len > 1 {
            received.append(peer.read_until_idle().await);
        }
    }
    received.append(peer.read_until_idle().await);
    received
}

impl Received {
    fn append(&mut self, more: Self) {
        self.bytes.extend(more.bytes);
        self.closed |= more.closed;
    }
}

/// Returns `frames` without plain acknowledgements.
fn without_acks(frames: &[Frame]) -> Vec<Frame> {
    let is_ack = |frame: &Frame| frame.kind == UPDATE && frame.flags == ACK && frame.length == 0;
    frames.iter().filter(|frame| !is_ack(frame)).cloned().collect()
}

#[tokio::test(start_paused = true)]
async fn responses_match_those_recorded_from_consul() {
    let muxes = mux_transcripts();
    let responses = recorded_responses(&muxes);
    for transcript in muxes.iter().filter(|mux| !mux.is_closed_by_server()) {
        for piece_len in [7, 24, 1 << 20] {
            let Received { bytes, closed } = replay(transcript, &responses, piece_len).await;
            let received = parse_frames(&bytes);
            let recorded = parse_frames(&transcript.bytes("<"));
            assert_eq!(without_acks(&received), without_acks(&recorded), "{}", transcript.name);
            assert_eq!(payloads(&received), payloads(&recorded));
            assert!(!closed, "{}", transcript.name);
        }
    }
}

#[tokio::test(start_paused = true)]
async fn protocol_violations_close_the_mux_as_in_consul() {
    let muxes = mux_transcripts();
    let responses = recorded_responses(&muxes);
    let mut seen = 0;
    for transcript in &muxes {
        let violation_names = ["bad yamux", "bad frame", "duplicate SYN", "data over"];
        if !violation_names.iter().any(|name| transcript.name.contains(name)) {
            continue;
        }
        seen += 1;
        for piece_len in [1, 24, 1 << 20] {
            let Received { bytes, closed } = replay(transcript, &responses, piece_len).await;
            let received = parse_frames(&bytes);
            assert!(closed, "{}", transcript.name);
            let last = received.last().unwrap();
            assert_eq!(
                *last,
                Frame::bare(GO_AWAY, NO_FLAGS, MUX_ID, PROTOCOL_ERROR),
                "{}",
                transcript.name
            );
        }
    }
    assert_eq!(seen, 4);
}

#[tokio::test(start_paused = true)]
async fn empty_streams_do_not_affect_others() {
    // Consul closes the mux in these cases.
    let muxes = mux_transcripts();
    let responses = recorded_responses(&muxes);
    let mut seen = 0;
    for transcript in &muxes {
        if !["RST from", "FINed without"].iter().any(|name| transcript.name.contains(name)) {
            continue;
        }
        seen += 1;
        for piece_len in [1, 24, 1 << 20] {
            let Received { bytes, closed } = replay(transcript, &responses, piece_len).await;
            let received = parse_frames(&bytes);
            assert!(!closed, "{}", transcript.name);
            // The last recorded frame is a request on stream 3, which must still be answered.
            let request = parse_frames(&transcript.bytes(">")).pop().unwrap();
            assert_eq!(payloads(&received)[&3], responses[&request.payload]);
        }
    }
    assert_eq!(seen, 2);
}
