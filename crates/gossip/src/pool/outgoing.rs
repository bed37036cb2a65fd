//! Opens a stream, sends one message and reads its answer.

use std::io::ErrorKind;
use std::net::SocketAddr;
use std::time::Duration;

use tokio::net::TcpStream;
use tokio::time::timeout;

use super::shared::Shared;
use crate::swim::Input;
use crate::transport::{Content, StreamError, dial};
use crate::wire::{Ping, StreamMessage};

/// Why one target was not joined; nothing was changed. The texts are for people to read.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub enum JoinFailure {
    /// It has no address: the name is not known, or is none.
    #[error("{0}")]
    Lookup(String),
    /// It was not reached, as in `dial tcp 127.0.0.1:1: connect: connection refused`, or one of
    /// both sides refuses.
    #[error("{0}")]
    Join(String),
    /// It closed the stream without an answer, as an agent does that serves as many as it may.
    #[error("{0}")]
    Closed(String),
}

/// Pings `node` over a stream. Returns the input for its ack, or for its host's refusal; `None` if
/// neither comes within `limit`.
pub(super) async fn ping(
    shared: &Shared,
    to: SocketAddr,
    node: &str,
    sequence: u32,
    limit: Duration,
) -> Option<Input<'static>> {
    let ping = StreamMessage::Ping(Ping {
        sequence,
        node,
        source: None,
    });
    let pinged = timeout(limit, async {
        let stream = match dial(to, limit).await {
            Err(error) if error.kind() == ErrorKind::ConnectionRefused => {
                return Some(Input::StreamRefused { sequence });
            }
            dialled => dialled.ok()?,
        };
        let answer = talk(shared, stream, to, &ping.to_octets()).await.ok()?;
        let StreamMessage::Ack(ack) = StreamMessage::decode(&answer).ok()? else {
            return None;
        };
        (ack.sequence == sequence).then_some(Input::StreamAck { sequence })
    });
    pinged.await.ok()?
}

/// Sends `content` to `to` and reads the answer, all within a stream's deadline.
pub(super) async fn round(
    shared: &Shared,
    to: SocketAddr,
    content: &[u8],
) -> Result<Content, JoinFailure> {
    let limit = shared.stream_deadline;
    let exchanged = timeout(limit, async {
        let stream = dial(to, limit).await;
        let stream = stream.map_err(|error| JoinFailure::Join(error.to_string()))?;
        talk(shared, stream, to, content).await
    });
    let answered = exchanged.await;
    answered.unwrap_or_else(|_| Err(JoinFailure::Join(format!("stream with {to}: i/o timeout"))))
}

/// Sends `content` over a stream to `to` and reads the answer.
async fn talk(
    shared: &Shared,
    mut stream: TcpStream,
    to: SocketAddr,
    content: &[u8],
) -> Result<Content, JoinFailure> {
    let failed = |error: StreamError| {
        let reason = format!("stream with {to}: {error}");
        match error {
            StreamError::Io(_) => JoinFailure::Closed(reason),
            _ => JoinFailure::Join(reason),
        }
    };
    let written = shared.streams.write(&mut stream, content).await;
    written.map_err(|error| failed(error.into()))?;
    shared.streams.read(&mut stream).await.map_err(failed)
}
