//! Replays connections recorded between Consul and a client.

use serde_json::Value as Json;

use super::*;

/// Transcripts in which Consul closes a whole connection because of one stream. herald closes only
/// that stream, and still answers the call on the next stream.
const CONSUL_BUGS: [&str; 2] = [
    "mode 4: RST from client",
    "mode 4: stream opened and FINed without data (1.8.7 drops the whole connection)",
];

/// Returns the name and the steps of each recorded connection. A step is a flag that is true if the
/// client sent the data, and the data in hex. Text that starts with `<` instead of hex means that
/// the server closed the connection.
fn transcripts() -> Vec<(String, Vec<(bool, String)>)> {
    let text = include_str!("../../../../../../tests/vectors/rpc/transport.json");
    let all: Vec<Json> = serde_json::from_str(text).unwrap();
    let step = |step: &Json| (step[0] == ">", step[1].as_str().unwrap().to_owned());
    let transcript = |entry: &Json| {
        let steps = entry["transcript"].as_array().unwrap();
        let name = entry["name"].as_str().unwrap().to_owned();
        (name, steps.iter().map(step).collect())
    };
    all.iter().map(transcript).collect()
}

/// Decodes hex. The recording truncates long payloads and notes their original length; such a
/// payload is padded to that length.
fn decode_hex(hex: &str) -> Vec<u8> {
    let (hex, length) = match hex.split_once("...") {
        Some((hex, length)) => (hex, length.trim_end_matches('B').parse().unwrap()),
        None => (hex, hex.len() / 2),
    };
    let digits = |pair: &[u8]| u8::from_str_radix(std::str::from_utf8(pair).unwrap(), 16).unwrap();
    let mut bytes: Vec<u8> = hex.as_bytes().chunks(2).map(digits).collect();
    bytes.resize(length, b'x');
    bytes
}

/// Asserts that the received bytes match the recording. If `mux` is true, they are compared as
/// yamux frames, ignoring window updates.
async fn assert_receives(stream: &mut TcpStream, mux: bool, recorded: &[u8]) {
    if !mux {
        assert_eq!(read_bytes(stream, recorded.len()).await, recorded);
        return;
    }
    let mut recorded = recorded;
    while !recorded.is_empty() {
        // Ignore a trailing window update or acknowledgement: a 12-byte header of type 1 that has
        // neither FIN nor RST (0x0c) set.
        if recorded.len() == 12 && recorded[1] == 1 && recorded[3] & 0x0c == 0 {
            return;
        }
        let expected = next_frame(&mut recorded).await;
        assert_eq!(next_frame(stream).await, expected);
    }
}

async fn replay(listener: &TestListener, name: &str, steps: &[(bool, String)]) {
    let mut stream = TcpStream::connect(listener.address).await.unwrap();
    // The first step is the protocol byte, and 0x04 selects yamux.
    let mux = steps[0].1 == "04";
    for (sent, hex) in steps {
        if *sent {
            // The server may already have closed the connection.
            let _ = stream.write_all(&decode_hex(hex)).await;
        } else if CONSUL_BUGS.contains(&name) {
            // Ignore Consul's recorded reaction. herald's is checked after the loop.
        } else if hex.starts_with('<') {
            let final_bytes = read_until_closed(&mut stream).await;
            // A yamux GoAway frame is a 12-byte header with version 0 and type 3.
            let go_away = final_bytes.get(..2) == Some(&[0, 3]) && final_bytes.len() == 12;
            assert!(final_bytes.is_empty() || go_away, "{name}: {final_bytes:?}");
        } else {
            assert_receives(&mut stream, mux, &decode_hex(hex)).await;
        }
    }
    if CONSUL_BUGS.contains(&name) {
        // Wait for the response on the second stream, whose ID is 3.
        let reply = loop {
            let frame = next_frame(&mut stream).await;
            if frame.2 == 3 {
                break frame;
            }
        };
        let expected = response(1, "Status.Leader", "", LEADER);
        assert_eq!(reply, (0, 0, 3, expected));
    }
}

#[tokio::test]
async fn recorded_connections_behave_as_with_consul() {
    let listener = TestListener::start(config());
    let all = transcripts();
    assert_eq!(all.len(), 15);
    for (name, steps) in &all {
        replay(&listener, name, steps).await;
    }
}
