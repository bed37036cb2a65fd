//! Tests, with paused time, of peers that stay connected but make no progress: snapshot transfers
//! that stall, and a peer that only pings.

use tokio::io::DuplexStream;

use herald_runtime::clock;

use super::hostile::connect_in_memory;
use super::*;
use crate::network::frame::{FrameReader, MAX_FRAME_BYTES};
use crate::network::link::Link;
use crate::network::message::{self, ByteString, Envelope, Request, Response};
use crate::network::send;

/// Timeout for one snapshot chunk, on either side.
const CHUNK_TIMEOUT: Duration = Duration::from_secs(30);
const SECOND: Duration = Duration::from_secs(1);

/// Sends a request and waits for its response.
async fn call(connection: &mut DuplexStream, number: u64, body: Request) -> Response {
    let mut bytes = Vec::new();
    encode_request(&mut bytes, number, body);
    connection.write_all(&bytes).await.unwrap();
    let frame = FrameReader::new(connection, MAX_FRAME_BYTES).next_frame().await;
    let response: Envelope<Response> = message::decode(&frame.unwrap().unwrap()).unwrap();
    assert_eq!(response.number, number);
    response.body
}

fn chunk() -> Request {
    Request::SnapshotChunk(ByteString(Bytes::from_static(b"part")))
}

#[tokio::test(start_paused = true)]
async fn stalled_snapshot_is_discarded_and_the_next_is_accepted() {
    // Both servers have the same cluster ID.
    let fixture = Fixture::new(Some(CLUSTER), Some(CLUSTER)).await;
    let mut connection = connect_in_memory(&fixture, Purpose::Snapshot).await;
    let begun = call(&mut connection, 1, Request::SnapshotBegin).await;
    assert!(matches!(begun, Response::SnapshotAck), "{begun:?}");

    // Each chunk arrives just in time, and restarts the timeout.
    for number in 2..5 {
        tokio::time::sleep(CHUNK_TIMEOUT.saturating_sub(SECOND)).await;
        let ack = call(&mut connection, number, chunk()).await;
        assert!(matches!(ack, Response::SnapshotAck), "{ack:?}");
    }

    // Pings from the sender do not extend the timeout. These ten span the whole timeout.
    for number in 5..15 {
        tokio::time::sleep(CHUNK_TIMEOUT / 10).await;
        let pong = call(&mut connection, number, Request::Ping).await;
        assert!(matches!(pong, Response::Pong), "{pong:?}");
    }
    tokio::time::sleep(SECOND).await;
    let rejected = call(&mut connection, 15, chunk()).await;
    let Response::Failed(text) = rejected else {
        panic!("{rejected:?}");
    };
    assert_eq!(text, "snapshot chunk without a transfer in progress");

    let begun = call(&mut connection, 16, Request::SnapshotBegin).await;
    assert!(matches!(begun, Response::SnapshotAck), "{begun:?}");
}

/// A server that answers pings and the start of a snapshot, but never acknowledges a chunk.
async fn stalling_server(connection: DuplexStream) {
    let (reading, mut writing) = tokio::io::split(connection);
    let mut reading = FrameReader::new(reading, MAX_FRAME_BYTES);
    while let Ok(Some(frame)) = reading.next_frame().await {
        let Envelope { number, body } = message::decode::<Envelope<Request>>(&frame).unwrap();
        let body = match body {
            Request::Ping => Response::Pong,
            Request::SnapshotBegin => Response::SnapshotAck,
            _ => continue,
        };
        let mut bytes = Vec::new();
        message::encode_into(&mut bytes, &Envelope { number, body }).unwrap();
        writing.write_all(&bytes).await.unwrap();
    }
}

#[tokio::test(start_paused = true)]
async fn unacknowledged_chunk_times_out() {
    let tasks = Tasks::new();
    let (ours, theirs) = tokio::io::duplex(4 << 20);
    tasks.spawn(stalling_server(theirs));
    let (reading, writing) = tokio::io::split(Box::new(ours) as Box<dyn herald_rpc::IoStream>);
    let frames = FrameReader::new(reading, MAX_FRAME_BYTES);
    let metrics = NetworkMetrics::from_registry(&Metrics::new());
    let link = Link::start(frames, writing, Purpose::Snapshot, &metrics, &tasks);

    // One snapshot fits in a single chunk. The other has more chunks than may be in flight.
    for bytes in [1_000, 5_000_000] {
        let snapshot = snapshot_of(vec![1_u8; bytes]);
        let start = clock::now();
        let transfer = send::send_snapshot(&link, vote(1), snapshot);
        let sent = tokio::time::timeout(10 * CHUNK_TIMEOUT, transfer).await;

        let error = sent.expect("the send times out").unwrap_err().to_string();
        assert!(error.contains("timed out waiting for a snapshot chunk"), "{error}");
        let elapsed = start.elapsed();
        assert!((CHUNK_TIMEOUT..CHUNK_TIMEOUT + SECOND).contains(&elapsed), "{elapsed:?}");
    }
    assert!(link.is_open(), "the server still answers pings");
}

#[tokio::test(start_paused = true)]
async fn pings_alone_do_not_keep_a_connection_open() {
    let fixture = Fixture::new(Some(CLUSTER), Some(CLUSTER)).await;
    let mut connection = connect_in_memory(&fixture, Purpose::Heartbeats).await;
    let ping = |number| {
        let mut bytes = Vec::new();
        encode_request(&mut bytes, number, Request::Ping);
        bytes
    };

    let start = clock::now();
    // Always send the start of the next ping too, so that the server always holds a partial
    // message. The server must close the connection anyway.
    let mut unsent = ping(1);
    for number in 2_u64.. {
        let next = ping(number);
        // Three bytes are less than the length prefix.
        let (begin, end) = next.split_at(3);
        unsent.extend_from_slice(begin);
        let sent = connection.write_all(&unsent).await;
        if sent.is_err() || start.elapsed() > 100 * SECOND {
            break;
        }
        unsent = end.to_vec();
        tokio::time::sleep(SECOND).await;
    }

    let elapsed = start.elapsed();
    // Pings do not count as the first request, so the 10 s timeout for that request has expired.
    assert!((10 * SECOND..13 * SECOND).contains(&elapsed), "{elapsed:?}");
}
