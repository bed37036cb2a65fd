//! Opens a stream, sends one message and reads the response.

use std::io::ErrorKind;
use std::net::SocketAddr;
use std::time::Duration;

use tokio::net::TcpStream;
use tokio::time::timeout;

use super::shared::Shared;
use crate::swim::Input;
use crate::transport::{StreamContent, StreamError, dial};
use crate::wire::{DropReason, NO_KEYS, Ping, StreamMessage};

/// Why a target could not be joined. The messages are meant for operators.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub enum JoinFailure {
    /// The target is invalid or its name does not resolve.
    #[error("{0}")]
    Lookup(String),
    /// The target is unreachable (`dial tcp 127.0.0.1:1: connect: connection refused`), or either
    /// side rejected the join.
    #[error("{0}")]
    Join(String),
    /// The target closed the stream without responding, as an agent does when it has too many open
    /// streams.
    #[error("{0}")]
    Closed(String),
}

/// Pings `node` over TCP. Returns the input that reports an ack or a refused connection to the SWIM
/// protocol, or `None` if neither happens within the time `limit`.
pub(super) async fn ping(
    shared: &Shared,
    to: SocketAddr,
    node: &str,
    sequence: u32,
    limit: Duration,
) -> Option<Input<'static>> {
    let ping = StreamMessage::Ping(Ping { sequence, node, source: None });
    let exchange = timeout(limit, async {
        let stream = match dial(to, limit).await {
            // A refused connection shows that the host is up but the agent is gone. A server that
            // is checking whether the member has failed (the fast prober) can then decide early.
            Err(error) if error.kind() == ErrorKind::ConnectionRefused => {
                return Some(Input::StreamRefused { sequence });
            }
            dialled => dialled.ok()?,
        };
        let response = send_and_receive(shared, stream, to, &ping.to_bytes()).await.ok()?;
        let StreamMessage::Ack(ack) = StreamMessage::decode(&response).ok()? else {
            return None;
        };
        (ack.sequence == sequence).then_some(Input::StreamAck { sequence })
    });
    exchange.await.ok()?
}

/// Connects to `to`, sends `content` and reads the response, all within the stream timeout.
pub(super) async fn dial_and_exchange(
    shared: &Shared,
    to: SocketAddr,
    content: &[u8],
) -> Result<StreamContent, JoinFailure> {
    let limit = shared.stream_timeout;
    let exchanged = timeout(limit, async {
        let stream = dial(to, limit).await;
        let stream = stream.map_err(|error| JoinFailure::Join(error.to_string()))?;
        send_and_receive(shared, stream, to, content).await
    });
    let result = exchanged.await;
    result.unwrap_or_else(|_| Err(JoinFailure::Join(format!("stream with {to}: i/o timeout"))))
}

/// Sends `content` on an open stream and reads the response.
async fn send_and_receive(
    shared: &Shared,
    mut stream: TcpStream,
    to: SocketAddr,
    content: &[u8],
) -> Result<StreamContent, JoinFailure> {
    let to_failure = |error: StreamError| {
        let reason = format!("stream with {to}: {error}");
        match error {
            // An agent that has too many open streams just closes the connection. `retry_join` uses
            // a shorter delay after this kind of failure.
            StreamError::Io(_) => JoinFailure::Closed(reason),
            StreamError::Dropped(DropReason::Key | NO_KEYS) => JoinFailure::Join(format!(
                "{reason}; the peer has another gossip key: pass -secret with a current join secret \
                 (and no -secure), or set encrypt"
            )),
            _ => JoinFailure::Join(reason),
        }
    };
    let written = shared.streams.write(&mut stream, content).await;
    written.map_err(|error| to_failure(error.into()))?;
    shared.streams.read(&mut stream).await.map_err(to_failure)
}
