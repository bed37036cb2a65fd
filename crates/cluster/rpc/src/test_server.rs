//! A server for testing RPC clients. It serves multiplexed (yamux) connections on a real socket,
//! has one method for each way a call can end, and records what it observes.

use std::net::SocketAddr;
use std::time::Duration;

use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::net::{TcpListener, TcpStream};
use tokio::sync::watch;
use tokio::time::Instant;
use tokio_util::sync::CancellationToken;

use herald_runtime::clock;
use herald_runtime::task::Tasks;

use super::codec::{MemoryBudget, RequestHeader, ResponseHeader, ValueReader};
use super::protocol;
use super::yamux::{self, Settings, Stream};

/// Timeout for things that should happen immediately.
pub(super) const TIMEOUT: Duration = Duration::from_secs(20);

/// An empty request: a msgpack map without entries.
pub(super) const EMPTY_REQUEST: &[u8] = &[0x80];

/// Maximum size of a request's body, and the memory budget of each stream.
const MAX_BODY_BYTES: usize = 1 << 24;

/// Returns a deadline that no test reaches unless time is paused.
pub(super) fn far_deadline() -> Instant {
    clock::now() + Duration::from_secs(60)
}

/// What the server has observed so far.
#[derive(Clone, Debug, Default)]
pub(super) struct ServerStats {
    pub(super) connections: usize,
    /// Connections that have closed.
    pub(super) closed: usize,
    pub(super) streams: usize,
    /// Streams that the client closed cleanly.
    pub(super) finished: usize,
    /// Streams that were reset, or lost with their connection.
    pub(super) reset: usize,
    /// The methods called, in order.
    pub(super) calls: Vec<String>,
}

impl ServerStats {
    /// Returns how often `method` was called.
    pub(super) fn count(&self, method: &str) -> usize {
        self.calls.iter().filter(|called| *called == method).count()
    }
}

/// A running server.
pub(super) struct TestServer {
    pub(super) address: SocketAddr,
    stats: watch::Sender<ServerStats>,
    tasks: Tasks,
    /// Closes all connections and stops accepting new ones.
    shutdown: CancellationToken,
}

impl TestServer {
    /// Starts a server on a free port.
    pub(super) async fn start() -> Self {
        Self::start_at("127.0.0.1:0".parse().unwrap()).await
    }

    /// Starts a server on `address`.
    pub(super) async fn start_at(address: SocketAddr) -> Self {
        let listener = TcpListener::bind(address).await.unwrap();
        let server = Self {
            address: listener.local_addr().unwrap(),
            stats: watch::Sender::default(),
            tasks: Tasks::new(),
            shutdown: CancellationToken::new(),
        };
        server.tasks.spawn(accept_connections(
            listener,
            server.stats.clone(),
            server.tasks.clone(),
            server.shutdown.clone(),
        ));
        server
    }

    /// Drops all connections, like a killed process. Returns the server's address.
    pub(super) async fn kill(self) -> SocketAddr {
        self.shutdown.cancel();
        assert!(self.tasks.stop(TIMEOUT).await);
        self.address
    }

    /// Waits until the server's statistics satisfy the predicate.
    pub(super) async fn wait_for(
        &self,
        predicate: impl FnMut(&ServerStats) -> bool,
    ) -> ServerStats {
        let mut stats = self.stats.subscribe();
        let waited = tokio::time::timeout(TIMEOUT, stats.wait_for(predicate)).await;
        let matched = waited.map(|matched| matched.unwrap().clone());
        matched.unwrap_or_else(|_| panic!("the server has seen {:?}", self.stats.borrow()))
    }

    /// Returns what the server has observed so far.
    pub(super) fn stats(&self) -> ServerStats {
        self.stats.borrow().clone()
    }
}

/// Serves each connection in its own task, until `shutdown` is cancelled.
async fn accept_connections(
    listener: TcpListener,
    stats: watch::Sender<ServerStats>,
    tasks: Tasks,
    shutdown: CancellationToken,
) {
    while let Some(Ok((connection, _))) = shutdown.run_until_cancelled(listener.accept()).await {
        stats.send_modify(|stats| stats.connections += 1);
        let stats = stats.clone();
        let stream_tasks = tasks.clone();
        let shutdown = shutdown.clone();
        tasks.spawn(async move {
            serve(connection, &stats, &stream_tasks, &shutdown).await;
            stats.send_modify(|stats| stats.closed += 1);
        });
    }
}

/// Serves one connection.
async fn serve(
    mut connection: TcpStream,
    stats: &watch::Sender<ServerStats>,
    tasks: &Tasks,
    shutdown: &CancellationToken,
) {
    assert_eq!(connection.read_u8().await.unwrap(), protocol::MUX);
    let disconnect = shutdown.child_token();
    let accept = |stream: Stream| {
        stats.send_modify(|stats| stats.streams += 1);
        let stats = stats.clone();
        let disconnect = disconnect.clone();
        tasks.spawn(async move {
            let is_finished = serve_calls(stream, &stats, &disconnect).await;
            stats.send_modify(|stats| {
                if is_finished {
                    stats.finished += 1;
                } else {
                    stats.reset += 1;
                }
            });
        });
    };
    let mux = yamux::serve(connection, Settings::default(), accept);
    drop(disconnect.run_until_cancelled(mux).await);
}

/// Serves the calls on one stream. Returns whether the client closed it cleanly.
async fn serve_calls(
    stream: Stream,
    stats: &watch::Sender<ServerStats>,
    disconnect: &CancellationToken,
) -> bool {
    let mut incoming = ValueReader::new(stream, MemoryBudget::new(MAX_BODY_BYTES));
    loop {
        let header = match incoming.next_value(1_024).await {
            Ok(Some(header)) => RequestHeader::read(&header).unwrap(),
            Ok(None) => return true,
            Err(_) => return false,
        };
        let Ok(Some(body)) = incoming.next_value(MAX_BODY_BYTES).await else {
            return false;
        };

        stats.send_modify(|stats| stats.calls.push(header.method.clone()));
        let reply = match header.method.as_str() {
            // This method never responds.
            "Test.Park" => {
                incoming.stream().broken().await;
                return false;
            }
            // This method closes the whole connection instead of responding.
            "Test.Cut" => {
                disconnect.cancel();
                incoming.stream().broken().await;
                return false;
            }
            // Returning drops the stream, which resets it.
            "Test.Reset" => return false,
            // This method simulates an election: the first two calls find no leader.
            "Test.Elects" if stats.borrow().count("Test.Elects") < 3 => {
                response_for("Test.NoLeader", header.sequence, &body)
            }
            method => response_for(method, header.sequence, &body),
        };

        if incoming.stream().write_all(&reply).await.is_err() {
            return false;
        }
        if header.method == "Test.Half" {
            // Only part of the response was sent. End the stream, so that the client sees the
            // truncation and closes its side too.
            incoming.stream().shutdown().await.unwrap();
        }
    }
}

/// Returns the bytes with which `method` responds.
fn response_for(method: &str, sequence: u64, body: &[u8]) -> Vec<u8> {
    let success = || response(sequence, method, "", body);
    match method {
        // 0xc0 is msgpack's nil.
        "Test.Fail" => response(sequence, method, "no such node", &[0xc0]),
        "Test.DiskLow" => {
            response(sequence, method, "free some space (limits.disk_reserve_bytes)", &[0xc0])
        }
        "Test.NoLeader" => response(sequence, method, "No cluster leader", &[0xc0]),
        "Test.Twice" => [success(), success()].concat(),
        // This method responds with the wrong sequence number.
        "Test.Other" => response(sequence + 1, method, "", body),
        // This method's response ends inside its header.
        "Test.Half" => success()[..10].to_vec(),
        "Test.Huge" => {
            // A msgpack string of 65 MiB: the marker 0xdb, four bytes of length, and the content.
            let mut text = vec![0; 5 + (65 << 20)];
            text[..5].copy_from_slice(&[0xdb, 0x04, 0x10, 0, 0]);
            response(sequence, method, "", &text)
        }
        // No msgpack value starts with 0xc1.
        "Test.Garbage" => vec![0xc1; 20],
        _ => success(),
    }
}

fn response(sequence: u64, method: &str, error: &str, body: &[u8]) -> Vec<u8> {
    let mut bytes = Vec::new();
    let header = ResponseHeader { error: error.to_owned(), method: method.to_owned(), sequence };
    header.write(&mut bytes);
    bytes.extend(body);
    bytes
}
