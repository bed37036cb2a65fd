//! Tests of the listener with a small test service. They use real sockets, or in-memory connections
//! if they need to pause time.

mod calls;
mod limits;
mod random;
mod transcripts;

use tokio::io::{AsyncRead, AsyncReadExt, AsyncWriteExt, DuplexStream, duplex};
use tokio::sync::watch;

use super::*;
use crate::BoxFuture;
use crate::codec::{RequestHeader, ResponseHeader};
use crate::{Call, CallResult, ServiceError, protocol};

/// Timeout for things that should happen immediately.
const TIMEOUT: Duration = Duration::from_secs(20);

/// The response to `Status.Leader` that was recorded from a Consul server.
const LEADER: &[u8] = b"\xb0127.0.0.81:27300";

/// How long a call to `Test.Slow` is parked.
const SLOW_CALL_TIME: Duration = Duration::from_secs(2);

/// A service with one method for each way a call can end.
struct TestService {
    /// The number of parked calls, that is, calls to `Test.Park`, which never completes.
    parked: watch::Sender<usize>,
}

/// Decrements the number of parked calls when a parked call is cancelled.
struct ParkGuard<'a>(&'a watch::Sender<usize>);

impl Drop for ParkGuard<'_> {
    fn drop(&mut self) {
        self.0.send_modify(|parked| *parked -= 1);
    }
}

impl crate::connection::Transport for DuplexStream {
    fn socket(&mut self) -> Option<&mut TcpStream> {
        None
    }
}

impl TestService {
    async fn park(&self) -> CallResult {
        self.parked.send_modify(|parked| *parked += 1);
        let _parked = ParkGuard(&self.parked);
        std::future::pending().await
    }
}

impl Service for TestService {
    fn call<'a>(&'a self, call: Call<'a>) -> BoxFuture<'a, CallResult> {
        Box::pin(async move {
            match call.method {
                "Test.Echo" => Ok(call.body.to_vec().into()),
                "Test.Fail" => Err(ServiceError::Method("no such node".to_owned())),
                "Test.Park" => self.park().await,
                "Test.Slow" => {
                    drop(tokio::time::timeout(SLOW_CALL_TIME, self.park()).await);
                    Ok(call.body.to_vec().into())
                }
                "Test.Panic" => panic!("simulated bug in the service"),
                "Test.Large" => Ok(large_value(call.body).into()),
                "Status.Leader" => Ok(LEADER.to_vec().into()),
                method => Err(ServiceError::BadRequest(format!("rpc: can't find method {method}"))),
            }
        })
    }

    fn is_blocking(&self, call: Call<'_>) -> bool {
        call.method == "Test.Park"
    }

    fn snapshot<'a>(
        &'a self,
        call: Call<'a>,
        _: crate::Upload<'a>,
    ) -> BoxFuture<'a, (Vec<u8>, crate::Archive)> {
        // Responds with the msgpack array `[1, request]`, whose last element takes the place of an
        // archive.
        let archive: crate::Archive = Box::new(std::io::Cursor::new(call.body.to_vec()));
        Box::pin(async move { (b"\x92\x01".to_vec(), archive) })
    }
}

/// Returns a msgpack string whose size in MiB is the first byte of `body`.
fn large_value(body: &[u8]) -> Vec<u8> {
    let length = usize::from(body[0]) << 20;
    // The marker of a string and four bytes of length precede the content.
    let mut value = vec![0xdb];
    value.extend(u32::try_from(length).unwrap().to_be_bytes());
    value.resize(5 + length, b'x');
    value
}

fn config() -> Config {
    Config {
        bind: ([127, 0, 0, 1], 0).into(),
        max_connections: 1_000,
        max_conns_per_client: 900,
        handshake_timeout: Duration::from_secs(5),
        max_streams: 100,
        max_request_bytes: 1 << 20,
        tls: None,
        tls_only: false,
    }
}

/// A running listener, with handles for observing it.
struct TestListener {
    address: SocketAddr,
    max_conns_per_client: Arc<AtomicUsize>,
    parked: watch::Receiver<usize>,
    metrics: RpcMetrics,
    /// Serves in-memory connections, which bypass the socket.
    server: Arc<Server>,
    tasks: Tasks,
    drain: Drain,
}

impl TestListener {
    fn start(config: Config) -> Self {
        let (sender, parked) = watch::channel(0);
        let handlers = Handlers {
            subscriptions: None,
            enrolment: None,
            service: Arc::new(TestService { parked: sender }),
            raft: None,
        };
        let tasks = Tasks::new();
        let metrics = RpcMetrics::new(&Metrics::new());
        let listener = Listener::bind(config.clone()).unwrap();
        let address = listener.address();
        let max_conns_per_client = listener.max_conns_per_client();
        let disconnects = listener.disconnects.clone();
        let drain = listener.start(handlers.clone(), metrics.clone(), &tasks);
        Self {
            address,
            max_conns_per_client,
            parked,
            server: build_server(config, handlers, disconnects, metrics.clone(), &tasks),
            metrics,
            tasks,
            drain,
        }
    }

    /// Opens a TCP connection and sends `first`, usually the protocol byte.
    async fn connect(&self, first: &[u8]) -> TcpStream {
        let mut stream = TcpStream::connect(self.address).await.unwrap();
        stream.write_all(first).await.unwrap();
        stream
    }

    /// Opens an in-memory connection and sends `first`, usually the protocol byte.
    async fn duplex(&self, first: &[u8]) -> DuplexStream {
        let (mut client_end, server_end) = duplex(1 << 20);
        let server = Arc::clone(&self.server);
        let peer = SocketAddr::from(([127, 0, 0, 9], 9));
        // Each in-memory connection gets limits of its own, so it is always admitted.
        let admission = Limits::new(1, Arc::new(1.into())).admit(peer.ip()).unwrap();
        self.tasks.spawn(async move { server.serve(server_end, peer, admission).await });
        client_end.write_all(first).await.unwrap();
        client_end
    }

    /// Waits until `count` calls are parked.
    async fn wait_for_parked(&mut self, count: usize) {
        let parked = self.parked.wait_for(|parked| *parked == count);
        drop(tokio::time::timeout(TIMEOUT, parked).await.unwrap().unwrap());
    }

    /// Asserts that a call on a new connection succeeds.
    async fn assert_responsive(&self) {
        let mut plain = self.connect(&[protocol::RPC]).await;
        plain.write_all(&request(1, "Test.Echo", b"\x2a")).await.unwrap();
        let expected = response(1, "Test.Echo", "", b"\x2a");
        assert_eq!(read_bytes(&mut plain, expected.len()).await, expected);
    }
}

fn request(sequence: u64, method: &str, body: &[u8]) -> Vec<u8> {
    let mut bytes = Vec::new();
    let header = RequestHeader { method: method.to_owned(), sequence, is_own_query: false };
    header.write(&mut bytes);
    bytes.extend(body);
    bytes
}

fn response(sequence: u64, method: &str, error: &str, body: &[u8]) -> Vec<u8> {
    let mut bytes = Vec::new();
    let header = ResponseHeader { error: error.to_owned(), method: method.to_owned(), sequence };
    header.write(&mut bytes);
    bytes.extend(body);
    bytes
}

/// Reads exactly `count` bytes.
async fn read_bytes(stream: &mut (impl AsyncRead + Unpin), count: usize) -> Vec<u8> {
    let mut bytes = vec![0; count];
    let read = tokio::time::timeout(TIMEOUT, stream.read_exact(&mut bytes));
    read.await.expect("the bytes arrive in time").unwrap();
    bytes
}

/// Reads until the peer closes or resets the connection.
async fn read_until_closed(stream: &mut (impl AsyncRead + Unpin)) -> Vec<u8> {
    let mut bytes = Vec::new();
    let read = tokio::time::timeout(TIMEOUT, stream.read_to_end(&mut bytes));
    // Ignore an error: if the server closes with unread data, the connection is reset.
    let _ = read.await.expect("the connection is closed in time");
    bytes
}

/// Encodes a yamux frame.
fn frame(kind: u8, flags: u16, stream: u32, payload: &[u8]) -> Vec<u8> {
    let version = 0;
    let mut bytes = vec![version, kind];
    bytes.extend(flags.to_be_bytes());
    bytes.extend(stream.to_be_bytes());
    bytes.extend(u32::try_from(payload.len()).unwrap().to_be_bytes());
    bytes.extend(payload);
    bytes
}

// The types of yamux frames: data, a window update, and the end of a session.
const DATA: u8 = 0;
const UPDATE: u8 = 1;
const GO_AWAY: u8 = 3;

// The flags of yamux frames.
const NO_FLAGS: u16 = 0;
const SYN: u16 = 1;
const FIN: u16 = 4;
const RST: u16 = 8;

/// The size of a yamux header: version, type, flags, stream ID and length.
const FRAME_HEADER_BYTES: usize = 12;

/// A received yamux frame.
#[derive(Debug, PartialEq, Eq)]
struct Frame {
    kind: u8,
    flags: u16,
    stream: u32,
    payload: Vec<u8>,
}

impl Frame {
    /// Returns a data frame without flags.
    fn data(stream: u32, payload: Vec<u8>) -> Self {
        Self { kind: DATA, flags: NO_FLAGS, stream, payload }
    }

    /// Returns the frame that closes the sender's half of `stream`.
    fn fin(stream: u32) -> Self {
        Self { kind: UPDATE, flags: FIN, stream, payload: Vec::new() }
    }

    /// Returns the frame that resets `stream`.
    fn reset(stream: u32) -> Self {
        Self { kind: UPDATE, flags: RST, stream, payload: Vec::new() }
    }
}

/// Reads the next yamux frame. Window updates are skipped unless they carry FIN or RST.
async fn next_frame(connection: &mut (impl AsyncRead + Unpin)) -> Frame {
    loop {
        let header = read_bytes(connection, FRAME_HEADER_BYTES).await;
        let kind = header[1];
        let flags = u16::from_be_bytes([header[2], header[3]]);
        let stream = u32::from_be_bytes(header[4..8].try_into().unwrap());
        let length = u32::from_be_bytes(header[8..12].try_into().unwrap());

        let payload_len = if kind == DATA { usize::try_from(length).unwrap() } else { 0 };
        let payload = read_bytes(connection, payload_len).await;
        if kind != UPDATE || flags & (FIN | RST) != 0 {
            return Frame { kind, flags, stream, payload };
        }
    }
}

/// Like `next_frame`, but skips the frames of streams other than `stream`.
async fn next_frame_on(connection: &mut (impl AsyncRead + Unpin), stream: u32) -> Frame {
    loop {
        let frame = next_frame(connection).await;
        if frame.stream == stream {
            return frame;
        }
    }
}
