//! Opens a stream, sends one message and reads the response.

use std::io::ErrorKind;
use std::net::SocketAddr;
use std::time::Duration;

use tokio::net::TcpStream;
use tokio::time::timeout;

use super::shared::Shared;
use crate::swim::Input;
use crate::transport::{StreamContent, StreamError, dial};
use crate::wire::{DropReason, MessageError, Ping, StreamMessage};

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
    let exchange = async {
        let stream = match dial(to, limit).await {
            Ok(stream) => stream,
            // A refused connection shows that the host is up but the agent is gone. A server that
            // is checking whether the member has failed (the fast prober) can then decide early.
            Err(error) if error.kind() == ErrorKind::ConnectionRefused => {
                return Some(Input::StreamRefused { sequence });
            }
            Err(_) => return None,
        };
        let response = send_and_receive(shared, stream, to, &ping.to_bytes()).await.ok()?;
        match StreamMessage::decode(&response) {
            Ok(StreamMessage::Ack(ack)) if ack.sequence == sequence => {
                Some(Input::StreamAck { sequence })
            }
            _ => None,
        }
    };
    timeout(limit, exchange).await.ok()?
}

/// Connects to `to`, sends `content` and reads the response, all within the stream timeout.
pub(super) async fn dial_and_exchange(
    shared: &Shared,
    to: SocketAddr,
    content: &[u8],
) -> Result<StreamContent, JoinFailure> {
    let limit = shared.stream_timeout;
    let exchange = async {
        let stream = dial(to, limit).await.map_err(|error| JoinFailure::Join(error.to_string()))?;
        send_and_receive(shared, stream, to, content).await
    };
    match timeout(limit, exchange).await {
        Ok(result) => result,
        Err(_) => Err(JoinFailure::Join(format!("stream with {to}: i/o timeout"))),
    }
}

/// Sends `content` on an open stream and reads the response.
async fn send_and_receive(
    shared: &Shared,
    mut stream: TcpStream,
    to: SocketAddr,
    content: &[u8],
) -> Result<StreamContent, JoinFailure> {
    if let Err(error) = shared.streams.write(&mut stream, content).await {
        return Err(stream_failure(to, &StreamError::Io(error)));
    }
    shared.streams.read(&mut stream).await.map_err(|error| stream_failure(to, &error))
}

/// Describes an error on the stream with `peer` for operators.
fn stream_failure(peer: SocketAddr, error: &StreamError) -> JoinFailure {
    let reason = format!("stream with {peer}: {error}");
    match *error {
        // An agent that has too many open streams just closes the connection. `retry_join` uses a
        // shorter delay after this kind of failure.
        StreamError::Io(_) => JoinFailure::Closed(reason),
        StreamError::Dropped(DropReason::Key | DropReason::Malformed(MessageError::NoKeys)) => {
            JoinFailure::Join(format!(
                "{reason}; the peer has another gossip key: pass -secret with a current join secret \
             (and no -secure), or set encrypt"
            ))
        }
        _ => JoinFailure::Join(reason),
    }
}
