//! A server for testing RPC clients. It serves muxes on a real socket, has one method for each way
//! a call can end, and records what it observes.

use std::net::SocketAddr;
use std::time::Duration;

use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::net::{TcpListener, TcpStream};
use tokio::sync::watch;
use tokio::time::Instant;
use tokio_util::sync::CancellationToken;

use herald_base::clock;
use herald_base::task::Tasks;

use super::codec::{Budget, RequestHeader, ResponseHeader, ValueReader};
use super::octet;
use super::yamux::{self, Settings, Stream};

/// Timeout for things that should happen immediately.
pub(super) const PATIENCE: Duration = Duration::from_secs(20);

/// An empty request.
pub(super) const NOTHING: &[u8] = &[0x80];

/// Returns a deadline that no test reaches unless time is paused.
pub(super) fn later() -> Instant {
    clock::now() + Duration::from_secs(60)
}

/// What the server has observed so far.
#[derive(Clone, Debug, Default)]
pub(super) struct Seen {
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

impl Seen {
    /// Returns how often `method` was called.
    pub(super) fn count(&self, method: &str) -> usize {
        self.calls.iter().filter(|it| *it == method).count()
    }
}

/// A running server.
pub(super) struct TestServer {
    pub(super) address: SocketAddr,
    seen: watch::Sender<Seen>,
    tasks: Tasks,
    /// Closes all connections and stops accepting new ones.
    down: CancellationToken,
}

impl TestServer {
    /// Starts a server on a free port.
    pub(super) async fn start() -> Self {
        Self::at("127.0.0.1:0".parse().unwrap()).await
    }

    /// Starts a server on `address`.
    pub(super) async fn at(address: SocketAddr) -> Self {
        let listener = TcpListener::bind(address).await.unwrap();
        let server = Self {
            address: listener.local_addr().unwrap(),
            seen: watch::Sender::default(),
            tasks: Tasks::new(),
            down: CancellationToken::new(),
        };
        let (seen, tasks, down) = (
            server.seen.clone(),
            server.tasks.clone(),
            server.down.clone(),
        );
        server.tasks.spawn(async move {
            while let Some(Ok((connection, _))) = down.run_until_cancelled(listener.accept()).await
            {
                seen.send_modify(|seen| seen.connections += 1);
                let (seen, spawner, down) = (seen.clone(), tasks.clone(), down.clone());
                tasks.spawn(async move {
                    serve(connection, &seen, &spawner, &down).await;
                    seen.send_modify(|seen| seen.closed += 1);
                });
            }
        });
        server
    }

    /// Drops all connections, like a killed process. Returns the server's address.
    pub(super) async fn kill(self) -> SocketAddr {
        self.down.cancel();
        assert!(self.tasks.stop(PATIENCE).await);
        self.address
    }

    /// Waits until the server's statistics satisfy the predicate.
    pub(super) async fn sees(&self, what: impl FnMut(&Seen) -> bool) -> Seen {
        let mut seen = self.seen.subscribe();
        let waited = tokio::time::timeout(PATIENCE, seen.wait_for(what)).await;
        let found = waited.map(|found| found.unwrap().clone());
        found.unwrap_or_else(|_| panic!("the server has seen {:?}", self.seen.borrow()))
    }

    /// Returns what the server has observed so far.
    pub(super) fn seen(&self) -> Seen {
        self.seen.borrow().clone()
    }
}

/// Serves one connection.
async fn serve(
    mut connection: TcpStream,
    seen: &watch::Sender<Seen>,
    tasks: &Tasks,
    down: &CancellationToken,
) {
    assert_eq!(connection.read_u8().await.unwrap(), octet::MUX);
    let cut = down.child_token();
    let accept = |stream: Stream| {
        seen.send_modify(|seen| seen.streams += 1);
        let (seen, cut) = (seen.clone(), cut.clone());
        tasks.spawn(async move {
            let is_finished = answer_all(stream, &seen, &cut).await;
            seen.send_modify(|seen| {
                if is_finished {
                    seen.finished += 1;
                } else {
                    seen.reset += 1;
                }
            });
        });
    };
    let mux = yamux::serve(connection, Settings::default(), accept);
    drop(cut.run_until_cancelled(mux).await);
}

/// Serves the calls on one stream. Returns whether the client closed it cleanly.
async fn answer_all(stream: Stream, seen: &watch::Sender<Seen>, cut: &CancellationToken) -> bool {
    let mut incoming = ValueReader::new(stream, Budget::new(1 << 24));
    loop {
        let header = match incoming.value(1_024).await {
            Ok(Some(header)) => RequestHeader::read(&header).unwrap(),
            Ok(None) => return true,
            Err(_) => return false,
        };
        let Ok(Some(body)) = incoming.value(1 << 24).await else {
            return false;
        };
        seen.send_modify(|seen| seen.calls.push(header.method.clone()));
        let answer = match header.method.as_str() {
            "Test.Park" => {
                incoming.stream().broken().await;
                return false;
            }
            "Test.Cut" => {
                cut.cancel();
                incoming.stream().broken().await;
                return false;
            }
            "Test.Reset" => return false,
            "Test.Elects" if seen.borrow().count("Test.Elects") < 3 => {
                answer("Test.NoLeader", header.sequence, &body)
            }
            method => answer(method, header.sequence, &body),
        };
        if incoming.stream().write_all(&answer).await.is_err() {
            return false;
        }
        if header.method == "Test.Half" {
            // The client closes its side once it sees this.
            incoming.stream().shutdown().await.unwrap();
        }
    }
}

/// Returns the bytes with which `method` responds.
fn answer(method: &str, sequence: u64, body: &[u8]) -> Vec<u8> {
    let good = || response(sequence, method, "", body);
    match method {
        "Test.Fail" => response(sequence, method, "no such node", &[0xc0]),
        "Test.NoLeader" => response(sequence, method, "No cluster leader", &[0xc0]),
        "Test.Twice" => [good(), good()].concat(),
        "Test.Other" => response(sequence + 1, method, "", body),
        "Test.Half" => good()[..10].to_vec(),
        "Test.Huge" => {
            // A 65 MiB string.
            let mut text = vec![0; 5 + (65 << 20)];
            text[..5].copy_from_slice(&[0xdb, 0x04, 0x10, 0, 0]);
            response(sequence, method, "", &text)
        }
        "Test.Garbage" => vec![0xc1; 20],
        _ => good(),
    }
}

fn response(sequence: u64, method: &str, error: &str, body: &[u8]) -> Vec<u8> {
    let mut octets = Vec::new();
    let header = ResponseHeader {
        error: error.to_owned(),
        method: method.to_owned(),
        sequence,
    };
    header.write(&mut octets);
    octets.extend(body);
    octets
}
