//! Opens a stream, sends one message and reads the response.

use std::io::ErrorKind;
use std::net::SocketAddr;
use std::time::Duration;

use tokio::time::timeout;

use herald_runtime::net::TcpStream;

use super::error::JoinFailure;
use super::shared::Shared;
use crate::swim::Input;
use crate::transport::{StreamContent, StreamError, dial};
use crate::wire::{DropReason, MessageError, Ping, StreamMessage};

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
            // A refused connection shows that the host is up but the agent is gone. Report that, so
            // that a server which checks whether the member has failed (the fast prober) can decide
            // without waiting for its timeout.
            Err(error) if error.cause.kind() == ErrorKind::ConnectionRefused => {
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
        let stream = dial(to, limit).await?;
        send_and_receive(shared, stream, to, content).await
    };
    match timeout(limit, exchange).await {
        Ok(result) => result,
        Err(_) => Err(JoinFailure::Timeout(to)),
    }
}

/// Sends `content` on an open stream and reads the response.
async fn send_and_receive(
    shared: &Shared,
    mut stream: TcpStream,
    to: SocketAddr,
    content: &[u8],
) -> Result<StreamContent, JoinFailure> {
    if let Err(error) = shared.stream_codec.write(&mut stream, content).await {
        return Err(stream_failure(to, StreamError::Io(error)));
    }
    shared.stream_codec.read(&mut stream).await.map_err(|error| stream_failure(to, error))
}

/// Classifies an error on the stream with `peer`.
fn stream_failure(peer: SocketAddr, error: StreamError) -> JoinFailure {
    match error {
        // An agent that has too many open streams just closes the connection. `retry_join` uses a
        // shorter delay after this kind of failure.
        StreamError::Io(_) => JoinFailure::Closed(peer, error),
        StreamError::Dropped(
            reason @ (DropReason::Key | DropReason::Malformed(MessageError::NoKeys)),
        ) => JoinFailure::WrongKey(peer, reason),
        _ => JoinFailure::Stream(peer, error),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn stream_errors_are_classified() {
        let classify = |error| stream_failure(([127, 0, 0, 1], 8301).into(), error);
        let closed = classify(StreamError::Io(ErrorKind::UnexpectedEof.into()));
        assert!(matches!(closed, JoinFailure::Closed(..)), "{closed:?}");

        for reason in [DropReason::Key, DropReason::Malformed(MessageError::NoKeys)] {
            let failure = classify(StreamError::Dropped(reason));
            assert!(matches!(failure, JoinFailure::WrongKey(..)), "{failure:?}");
        }

        let other = classify(StreamError::Dropped(DropReason::Label));
        assert_eq!(other.to_string(), "stream with 127.0.0.1:8301: label does not match");
    }
}
