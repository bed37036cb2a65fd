//! Tests of a mux (a yamux session), observed through its connection and its streams. Time is
//! paused, and advances whenever all tasks are idle.

mod handles;
mod random;
mod time;
mod traffic;
mod transcripts;
mod violations;

use std::sync::Arc;
use std::time::Duration;

use prometheus_client::metrics::counter::Counter;
use tokio::io::{AsyncReadExt, AsyncWriteExt, DuplexStream, duplex};
use tokio::sync::{mpsc, oneshot};

use herald_runtime::task::Tasks;

use super::driver::Driver;
use super::shared::Shared;
use super::state::{MuxState, Side};
use super::{CloseReason, Opener, Settings, Stream};

// The types of frames.
const DATA: u8 = 0;
/// The frame type of a window update.
const UPDATE: u8 = 1;
const PING: u8 = 2;
const GO_AWAY: u8 = 3;

// The flags of frames.
const NO_FLAGS: u16 = 0;
const SYN: u16 = 1;
const ACK: u16 = 2;
const FIN: u16 = 4;
const RST: u16 = 8;

/// The stream ID of frames that concern the whole mux.
const MUX_ID: u32 = 0;
/// The reason code of a go-away after a protocol error. It is sent in the length field.
const PROTOCOL_ERROR: u32 = 1;
/// The size of a frame header: version, type, flags, stream ID and length.
const HEADER_BYTES: usize = 12;

fn settings() -> Settings {
    Settings {
        max_streams: 100,
        max_unread_bytes: 64 << 20,
        overflows: Counter::default(),
        ping_interval: Duration::from_secs(30),
        peer_timeout: Duration::from_secs(10),
    }
}

/// Encodes a yamux frame header.
fn header(kind: u8, flags: u16, stream: u32, length: u32) -> Vec<u8> {
    let version = 0;
    let mut bytes = vec![version, kind];
    bytes.extend(flags.to_be_bytes());
    bytes.extend(stream.to_be_bytes());
    bytes.extend(length.to_be_bytes());
    bytes
}

/// Encodes a data frame.
fn data(flags: u16, stream: u32, payload: &[u8]) -> Vec<u8> {
    let length = u32::try_from(payload.len()).unwrap();
    let mut bytes = header(DATA, flags, stream, length);
    bytes.extend(payload);
    bytes
}

/// A received frame.
#[derive(Clone, Debug, PartialEq, Eq)]
struct Frame {
    kind: u8,
    flags: u16,
    stream: u32,
    length: u32,
    payload: Vec<u8>,
}

impl Frame {
    /// Creates a frame without a payload.
    fn bare(kind: u8, flags: u16, stream: u32, length: u32) -> Self {
        Self { kind, flags, stream, length, payload: Vec::new() }
    }

    /// Creates a data frame.
    fn data(flags: u16, stream: u32, payload: &[u8]) -> Self {
        Self {
            payload: payload.to_vec(),
            ..Self::bare(DATA, flags, stream, u32::try_from(payload.len()).unwrap())
        }
    }
}

/// Parses a sequence of complete frames.
fn parse_frames(mut bytes: &[u8]) -> Vec<Frame> {
    let mut frames = Vec::new();
    while !bytes.is_empty() {
        let (header, rest) = bytes.split_at(HEADER_BYTES);
        let kind = header[1];
        let flags = u16::from_be_bytes([header[2], header[3]]);
        let stream = u32::from_be_bytes(header[4..8].try_into().unwrap());
        let length = u32::from_be_bytes(header[8..12].try_into().unwrap());

        let payload_len = if kind == DATA { usize::try_from(length).unwrap() } else { 0 };
        let payload = rest[..payload_len].to_vec();
        frames.push(Frame { kind, flags, stream, length, payload });
        bytes = &rest[payload_len..];
    }
    frames
}

/// Returns the total size of the payloads of `frames`, in bytes.
fn payload_bytes(frames: &[Frame]) -> usize {
    frames.iter().map(|frame| frame.payload.len()).sum()
}

/// The bytes that a peer has read, and whether the connection was closed after them.
#[derive(Default)]
struct Received {
    bytes: Vec<u8>,
    closed: bool,
}

/// The remote end of a connection, on which a test sends and reads raw frames.
struct Peer(DuplexStream);

impl Peer {
    async fn send(&mut self, bytes: &[u8]) {
        self.0.write_all(bytes).await.unwrap();
    }

    /// Reads until the connection is idle or closed.
    async fn read_until_idle(&mut self) -> Received {
        let mut bytes = Vec::new();
        let mut part = [0; 4_096];
        loop {
            // With paused time, this expires as soon as all other tasks are idle.
            let quiet = Duration::from_millis(1);
            match tokio::time::timeout(quiet, self.0.read(&mut part)).await {
                Err(_) => return Received { bytes, closed: false },
                Ok(read) => match read.unwrap() {
                    0 => return Received { bytes, closed: true },
                    length => bytes.extend(&part[..length]),
                },
            }
        }
    }

    /// Reads frames until the connection is idle, and asserts that it is still open.
    async fn frames(&mut self) -> Vec<Frame> {
        let Received { bytes, closed } = self.read_until_idle().await;
        assert!(!closed, "the session has ended");
        parse_frames(&bytes)
    }

    /// Reads the remaining frames, and asserts that the connection was closed.
    async fn last_frames(&mut self) -> Vec<Frame> {
        let Received { bytes, closed } = self.read_until_idle().await;
        assert!(closed, "the session is still open");
        parse_frames(&bytes)
    }
}

/// A mux that accepts streams (the server side), and the peer that it is connected to.
struct AcceptingMux {
    peer: Peer,
    shared: Arc<Shared>,
    /// Receives the streams that the peer opens.
    opened: mpsc::Receiver<Stream>,
    /// Receives the reason when the mux closes.
    end: oneshot::Receiver<CloseReason>,
    _tasks: Tasks,
}

impl AcceptingMux {
    fn start(settings: Settings) -> Self {
        Self::start_with_buffer(settings, 1 << 20)
    }

    /// Starts a mux on a connection that buffers the given number of bytes in each direction.
    fn start_with_buffer(settings: Settings, connection_bytes: usize) -> Self {
        let (mux_end, peer_end) = duplex(connection_bytes);
        let (sender, opened) = mpsc::channel(10_000);
        let (ended, end) = oneshot::channel();
        let max_streams = settings.max_streams;
        let state = settings.apply_to(MuxState::new(Side::Accepting { max_streams }));
        let shared = Arc::new(Shared::new(state));
        let mut driver = Driver::new(mux_end, settings, Arc::clone(&shared));

        let tasks = Tasks::new();
        tasks.spawn(async move {
            let accept = |stream| {
                // Without a receiver the stream is dropped.
                let _ = sender.try_send(stream);
            };
            let _ = ended.send(driver.run(accept).await);
        });
        Self { peer: Peer(peer_end), shared, opened, end, _tasks: tasks }
    }

    async fn accept(&mut self) -> Stream {
        self.opened.recv().await.unwrap()
    }

    /// Makes the peer open stream `number` as Consul agents do, with SYN on an empty window update.
    /// Returns the accepted stream.
    async fn open(&mut self, number: u32) -> Stream {
        self.peer.send(&header(UPDATE, SYN, number, 0)).await;
        let stream = self.accept().await;
        assert_eq!(self.peer.frames().await, [Frame::bare(UPDATE, ACK, number, 0)]);
        stream
    }

    /// Returns the number of streams for which the mux holds state.
    fn streams(&self) -> usize {
        self.shared.with(|state| state.streams())
    }

    /// Returns the memory that the mux's state uses, in bytes.
    fn memory(&self) -> usize {
        self.shared.with(|state| state.memory())
    }
}

/// A mux that opens streams (the client side), and the peer that it is connected to.
struct OpeningMux {
    peer: Peer,
    opener: Opener,
    _tasks: Tasks,
}

impl OpeningMux {
    fn start() -> Self {
        let (mux_end, peer_end) = duplex(1 << 20);
        let tasks = Tasks::new();
        Self {
            peer: Peer(peer_end),
            opener: Opener::start(mux_end, settings(), &tasks),
            _tasks: tasks,
        }
    }
}
