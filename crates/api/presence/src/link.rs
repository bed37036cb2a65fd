//! An agent's stream to one server.

use std::convert::Infallible;
use std::io;
use std::net::SocketAddr;
use std::time::Duration;

use tokio::time::{sleep, timeout};

use herald_api::{MethodError, Servers};
use herald_rpc::{CallError, MessageStream, MessageWriter, PRESENCE, Subscribed};
use herald_wire::{DecodeError, decode, encode};

use crate::protocol::{HEARTBEAT_INTERVAL, Heartbeat, Hello, Notice, SILENCE_TIMEOUT, Status};

/// How long an agent waits for a server to confirm the end of a stream.
const CLOSE_TIMEOUT: Duration = Duration::from_secs(1);

/// Why a stream has ended, or was not opened. A retry is safe.
#[derive(Debug, thiserror::Error)]
pub(crate) enum LinkError {
    #[error(transparent)]
    Call(CallError),
    #[error("{0}; acl.tokens.agent needs write permission for this node")]
    Denied(MethodError),
    #[error("it runs Consul or an earlier release of herald, whose agents need gossip")]
    Unsupported,
    #[error(transparent)]
    Io(#[from] io::Error),
    #[error("invalid message: {0}")]
    Decode(#[from] DecodeError),
    #[error("it has sent no status")]
    NoStatus,
}

/// A stream that a server has entered in its roster.
pub(crate) struct Link {
    pub(crate) server: SocketAddr,
    /// The status with which the server has started the stream.
    pub(crate) first_status: Status,
    subscribed: Subscribed,
}

impl Link {
    pub(crate) async fn open(
        servers: &Servers,
        server: SocketAddr,
        hello: &Hello,
    ) -> Result<Self, LinkError> {
        let mut subscribed = servers.open_stream(server, PRESENCE, &encode(hello)).await?;
        let MessageStream { reader, writer } = &mut subscribed.stream;
        send(writer, &Heartbeat::default()).await?;
        let received = timeout(SILENCE_TIMEOUT, reader.receive()).await;
        let bytes = received.map_err(|_| LinkError::NoStatus)??;
        let first_status = decode::<Notice<'_>>(&bytes)?.status.ok_or(LinkError::NoStatus)?;
        Ok(Self { server, first_status, subscribed })
    }

    /// Sends heartbeats and receives notices until the stream fails. The keepalive of the connection
    /// detects a silent server.
    pub(crate) async fn run(
        &mut self,
        on_notice: impl Fn(Notice<'_>),
    ) -> Result<Infallible, LinkError> {
        let MessageStream { reader, writer } = &mut self.subscribed.stream;
        let sending = async {
            loop {
                // The first of these tells the server that the agent has chosen this stream.
                send(writer, &Heartbeat::default()).await?;
                sleep(HEARTBEAT_INTERVAL).await;
            }
        };
        let receiving = async {
            loop {
                on_notice(decode(&reader.receive().await?)?);
            }
        };
        tokio::select! {
            result = sending => result,
            result = receiving => result,
        }
    }

    /// Ends the stream so that the server does not take that for a failure.
    pub(crate) async fn close(mut self, on_notice: impl Fn(Notice<'_>)) {
        let closing = async {
            send(&mut self.subscribed.stream.writer, &Heartbeat { is_moving: true }).await?;
            // Wait for the server's end, because a drop resets the stream with its unread data.
            self.run(on_notice).await
        };
        drop(timeout(CLOSE_TIMEOUT, closing).await);
    }
}

impl LinkError {
    /// Returns whether nothing listens at the server's address.
    pub(crate) fn is_refusal(&self) -> bool {
        let Self::Call(CallError::Connect { source, .. }) = self else {
            return false;
        };
        source.kind() == io::ErrorKind::ConnectionRefused
    }
}

impl From<CallError> for LinkError {
    fn from(error: CallError) -> Self {
        let CallError::Remote(message) = &error else {
            return Self::Call(error);
        };
        match MethodError::from_server(message) {
            remote if remote.is_denied() => Self::Denied(remote),
            remote if remote.is_unknown_method() => Self::Unsupported,
            _ => Self::Call(error),
        }
    }
}

async fn send(writer: &mut MessageWriter<'_>, heartbeat: &Heartbeat) -> io::Result<()> {
    writer.send(&encode(heartbeat), None).await?;
    writer.flush().await
}
