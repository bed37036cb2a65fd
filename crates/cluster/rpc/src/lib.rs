//! The server port (8300): protocol selection by first byte, yamux multiplexing, and Consul's
//! msgpack RPC framing, for both server and client.
//!
//! This crate owns the wire format and the resource limits. The meaning of a call is up to the
//! [`Service`] that the agent registers.
//!
//! # An inbound call
//!
//! 1. `Listener` accepts the connection, within the limits of `admission`.
//! 2. `connection` reads the first byte, after a TLS handshake if the peer requests one. This
//!    protocol byte selects plain RPC, a yamux session (called a mux in this crate), a snapshot
//!    request, Raft, enrolment (an agent's request for a certificate) or subscriptions. The last
//!    three go to a `ConnectionHandler`. Any other connection is closed and counted.
//! 3. For a mux, `yamux::serve` yields streams, each served by its own task.
//! 4. `CallServer` reads a header and a body with `ValueReader`, calls the `Service`, and writes
//!    the response. The memory for both is charged to per-peer quotas (`PeerContext`).
//!
//! # An outbound call
//!
//! 1. `Caller` takes the first server of the `Rotation`, which is the order in which servers are
//!    tried. It retries for up to 7 s while the server reports no leader, and tries the next server
//!    if it cannot connect.
//! 2. `Pool` acquires a concurrency permit and a stream. It keeps one mux per server, and dials if
//!    there is none.
//! 3. The request is sent and the response is read. `CallError` says whether a failed call may have
//!    been executed. `RotatePolicy` says which errors move a server to the back of the rotation.
//! 4. While a blocking query waits, `Pool` pings its server, so that a dead server is noticed long
//!    before the query times out.
//!
//! # Invariants
//!
//! - No stream can block or close another stream.
//! - Connections, streams, requests and waits are bounded, and no memory is allocated for a length
//!   that a peer has only announced.
//! - The calls on a stream are answered in order, one at a time.

mod admission;
mod archive;
mod codec;
mod connection;
mod dial;
mod drain;
mod listener;
mod messages;
mod metrics;
mod pool;
pub mod remote_error;
mod response_memory;
mod retries;
mod rotation;
mod serve;
mod snapshot;
mod span;
#[cfg(test)]
mod test_server;
pub mod yamux;

use std::future::Future;
use std::net::{IpAddr, SocketAddr};
use std::pin::Pin;

use herald_runtime::conn_limit::quota::SharedBytes;

pub use herald_runtime::stream::IoStream;

pub use self::archive::{Archive, Upload};
pub use self::dial::{dial, dial_from};
pub use self::drain::{Drain, DrainTimeouts};
pub use self::listener::{Config, Handlers, Listener, StartError};
pub use self::messages::{MAX_AGENT_MESSAGE_BYTES, MessageReader, MessageStream, MessageWriter};
pub use self::pool::{CallClass, CallError, Pool, PoolConfig, Subscribed};
pub use self::retries::RetryBudget;
pub use self::rotation::{Caller, CallerError, RotatePolicy, Rotation};
pub use self::snapshot::{SnapshotClient, copy};
pub use self::span::served_span;

/// The first byte of a connection, which selects its protocol.
pub mod protocol {
    /// Sequential RPCs, without multiplexing.
    pub const RPC: u8 = 0x00;
    /// Consul's own Raft protocol, which herald does not serve.
    pub const CONSUL_RAFT: u8 = 0x01;
    /// TLS. Another protocol byte follows inside the session.
    pub const TLS: u8 = 0x03;
    /// A yamux session (a mux), whose streams each carry RPCs.
    pub const MUX: u8 = 0x04;
    /// A single snapshot request.
    pub const SNAPSHOT: u8 = 0x05;
    /// A Consul agent's request for a certificate. A TLS handshake without a client certificate
    /// follows. The agent then makes one call of [`AUTO_ENCRYPT_SIGN`](super::AUTO_ENCRYPT_SIGN).
    pub const AUTO_ENCRYPT: u8 = 0x07;
    /// HTTP/2, for the streaming subscriptions of newer Consul agents.
    pub const SUBSCRIBE: u8 = 0x08;
    /// A herald agent's request for a certificate. A TLS handshake without a client certificate
    /// follows. The agent then sends this byte again, inside the TLS session.
    pub const ENROLMENT: u8 = 0x45;
    /// Raft between herald servers.
    pub const RAFT: u8 = 0x48;
}

/// The only method that a caller without a certificate can reach on a port that requires one.
pub const AUTO_ENCRYPT_SIGN: &str = "AutoEncrypt.Sign";

/// The method with which a herald agent starts its subscription. After a successful response, the
/// stream is a [`MessageStream`], on which the agent sends first.
pub const SUBSCRIBE: &str = "Status.Subscribe";

/// The method with which an agent without gossip shows that it is alive. Its stream continues like
/// that of [`SUBSCRIBE`].
pub const PRESENCE: &str = "Status.Presence";

/// The start of the error for a call that exceeds a rate limit. Consul's agents respond with HTTP
/// status 429 to an error that contains these words.
pub const RATE_LIMIT_EXCEEDED: &str = "RPC rate limit exceeded";

/// An incoming RPC.
#[derive(Clone, Copy, Debug)]
pub struct Call<'a> {
    /// `Service.Method`.
    pub method: &'a str,
    /// The request, as one msgpack value.
    pub body: &'a [u8],
    /// The caller's address.
    pub peer: IpAddr,
    /// Whether the caller presented a certificate signed by a configured CA.
    pub verified: bool,
}

/// The error of a failed RPC. Its message is sent to the caller verbatim.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub enum ServiceError {
    /// The method returned an error. The stream stays open.
    #[error("{0}")]
    Method(String),
    /// The method is unknown or the request is malformed. The stream is closed after the response,
    /// as clients expect.
    #[error("{0}")]
    BadRequest(String),
}

/// The response to an RPC: one msgpack value.
#[derive(Clone, Debug, Default)]
pub struct Reply {
    /// The bytes that belong to this response alone.
    pub own: Vec<u8>,
    /// Bytes that other responses send too, and the offset in `own` at which they are inserted.
    pub shared: Option<(usize, SharedBytes)>,
}

impl Reply {
    /// Returns the parts of the value, in order.
    pub fn parts(&self) -> [&[u8]; 3] {
        match &self.shared {
            Some((offset, shared)) => {
                let (before, after) = self.own.split_at(*offset);
                [before, &shared.bytes, after]
            }
            None => [&self.own, &[], &[]],
        }
    }
}

impl From<Vec<u8>> for Reply {
    fn from(own: Vec<u8>) -> Self {
        Self { own, shared: None }
    }
}

/// The result of an RPC.
pub type CallResult = Result<Reply, ServiceError>;

/// A boxed future, as returned by trait objects.
pub type BoxFuture<'a, T> = Pin<Box<dyn Future<Output = T> + Send + 'a>>;

/// Handles RPCs.
pub trait Service: Send + Sync + 'static {
    /// Handles one call. The future is dropped if its stream or connection closes.
    fn call<'a>(&'a self, call: Call<'a>) -> BoxFuture<'a, CallResult>;

    /// Returns whether `call` is a blocking query, which may wait for minutes. Such calls have limits
    /// of their own.
    fn is_blocking(&self, _: Call<'_>) -> bool {
        false
    }

    /// Called with the peer's address when an agent opens a mux or a connection for subscriptions.
    /// Nothing on that connection is served until the future completes.
    fn agent_connected(&self, _: IpAddr) -> BoxFuture<'_, ()> {
        Box::pin(async {})
    }

    /// Serves the stream on which a call of [`SUBSCRIBE`] or [`PRESENCE`] has succeeded. The stream
    /// is closed when the future completes.
    fn subscription<'a>(&'a self, _: Call<'a>, _: MessageStream<'a>) -> BoxFuture<'a, ()> {
        Box::pin(async {})
    }

    /// Handles the request on a snapshot connection. Returns one msgpack value and the archive that
    /// follows it. By default, the connection is closed without a response.
    fn snapshot<'a>(&'a self, _: Call<'a>, _: Upload<'a>) -> BoxFuture<'a, (Vec<u8>, Archive)> {
        Box::pin(async { (Vec::new(), Box::new(tokio::io::empty()) as Archive) })
    }
}

/// Takes over the connections of a protocol that this crate does not implement, such as Raft.
pub trait ConnectionHandler: Send + Sync + 'static {
    /// Serves one plaintext or TLS connection until it closes. Its protocol byte has been consumed.
    fn serve(&self, connection: Box<dyn IoStream>, peer: SocketAddr) -> BoxFuture<'_, ()>;

    /// Returns the runtime on which connections are served, if that is not the listener's.
    fn runtime(&self) -> Option<tokio::runtime::Handle> {
        None
    }
}
