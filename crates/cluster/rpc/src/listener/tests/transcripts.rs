//! Replays connections recorded between Consul and a client.

use serde_json::Value as Json;

use super::*;

/// Transcripts in which Consul closes a whole connection because of one stream. herald closes only
/// that stream, and still answers the call on the next stream.
const CONSUL_BUGS: [&str; 2] = [
    "mode 4: RST from client",
    "mode 4: stream opened and FINed without data (1.8.7 drops the whole connection)",
];

/// One recorded connection.
struct Transcript {
    name: String,
    steps: Vec<Step>,
}

/// One event of a recorded connection.
enum Step {
    /// The client sent these bytes.
    Sent(Vec<u8>),
    /// The server sent these bytes.
    Received(Vec<u8>),
    /// The server closed the connection.
    Closed,
}

impl Step {
    /// Parses `[direction, hex]`. The direction `>` is from the client. Text that starts with `<`
    /// instead of hex means that the server closed the connection.
    fn parse(step: &Json) -> Self {
        let text = step[1].as_str().unwrap();
        if step[0] == ">" {
            Self::Sent(decode_hex(text))
        } else if text.starts_with('<') {
            Self::Closed
        } else {
            Self::Received(decode_hex(text))
        }
    }
}

fn transcripts() -> Vec<Transcript> {
    let text = include_str!("../../../../../../tests/vectors/rpc/transport.json");
    let entries: Vec<Json> = serde_json::from_str(text).unwrap();
    let mut transcripts = Vec::new();
    for entry in &entries {
        let name = entry["name"].as_str().unwrap().to_owned();
        let steps = entry["transcript"].as_array().unwrap().iter().map(Step::parse).collect();
        transcripts.push(Transcript { name, steps });
    }
    transcripts
}

/// Decodes hex. The recording truncates long payloads and notes their original length; such a
/// payload is padded to that length.
fn decode_hex(hex: &str) -> Vec<u8> {
    let (hex, length) = match hex.split_once("...") {
        Some((hex, length)) => (hex, length.trim_end_matches('B').parse().unwrap()),
        None => (hex, hex.len() / 2),
    };
    let mut bytes = data_encoding::HEXLOWER_PERMISSIVE.decode(hex.as_bytes()).unwrap();
    bytes.resize(length, b'x');
    bytes
}

/// Asserts that the received yamux frames match the recording, ignoring window updates.
async fn assert_receives_frames(stream: &mut TcpStream, mut recorded: &[u8]) {
    while !recorded.is_empty() {
        // `next_frame` would skip a trailing window update or acknowledgement, and find no frame.
        if recorded.len() == FRAME_HEADER_BYTES {
            let flags = u16::from_be_bytes([recorded[2], recorded[3]]);
            if recorded[1] == UPDATE && flags & (FIN | RST) == 0 {
                return;
            }
        }
        // Reading from the slice advances it past the frame.
        let expected = next_frame(&mut recorded).await;
        assert_eq!(next_frame(stream).await, expected);
    }
}

async fn replay(listener: &TestListener, transcript: &Transcript) {
    let Transcript { name, steps } = transcript;
    let is_consul_bug = CONSUL_BUGS.contains(&name.as_str());
    // The first step is the protocol byte.
    let is_mux = matches!(&steps[0], Step::Sent(bytes) if *bytes == [protocol::MUX]);

    let mut stream = TcpStream::connect(listener.address).await.unwrap();
    for step in steps {
        match step {
            Step::Sent(bytes) => {
                // The server may already have closed the connection.
                let _ = stream.write_all(bytes).await;
            }
            // Ignore Consul's recorded reaction. herald's is checked after the loop.
            _ if is_consul_bug => {}
            Step::Closed => {
                let final_bytes = read_until_closed(&mut stream).await;
                // A header starts with the version, 0, and the type.
                let is_go_away = final_bytes.len() == FRAME_HEADER_BYTES
                    && final_bytes.starts_with(&[0, GO_AWAY]);
                assert!(final_bytes.is_empty() || is_go_away, "{name}: {final_bytes:?}");
            }
            Step::Received(bytes) if is_mux => assert_receives_frames(&mut stream, bytes).await,
            Step::Received(bytes) => assert_eq!(read_bytes(&mut stream, bytes.len()).await, *bytes),
        }
    }

    if is_consul_bug {
        // The call on the second stream, whose ID is 3, is still answered.
        let expected = response(1, "Status.Leader", "", LEADER);
        assert_eq!(next_frame_on(&mut stream, 3).await, Frame::data(3, expected));
    }
}

#[tokio::test]
async fn recorded_connections_behave_as_with_consul() {
    let listener = TestListener::start(config());
    let all = transcripts();
    assert_eq!(all.len(), 15);
    for transcript in &all {
        replay(&listener, transcript).await;
    }
}
