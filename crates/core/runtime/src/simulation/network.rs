//! The sockets of a simulated machine. The methods mean the same as those of [`crate::net`].

#![expect(clippy::missing_errors_doc, reason = "`net` documents the errors")]

use std::io;
use std::net::SocketAddr;
use std::task::{Context, Poll};

use futures_util::future::BoxFuture;

use crate::stream::IoStream;

/// A TCP connection.
pub type Stream = Box<dyn IoStream + Sync>;

/// Opens sockets.
pub trait Network {
    /// Opens a TCP connection.
    fn connect(&self, peer: SocketAddr) -> BoxFuture<'static, io::Result<Stream>>;

    /// Listens for TCP connections.
    fn listen(&self, address: SocketAddr) -> io::Result<Box<dyn Listener>>;

    /// Binds a UDP socket.
    fn bind_udp(&self, address: SocketAddr) -> io::Result<Box<dyn Datagrams>>;
}

/// A listening TCP socket.
pub trait Listener: Send + Sync {
    /// Returns the bound address.
    fn local_addr(&self) -> io::Result<SocketAddr>;

    /// Takes the next connection, and returns it with its peer's address.
    fn poll_accept(&self, context: &mut Context<'_>) -> Poll<io::Result<(Stream, SocketAddr)>>;
}

/// A UDP socket.
pub trait Datagrams: Send + Sync {
    /// Returns the bound address.
    fn local_addr(&self) -> io::Result<SocketAddr>;

    /// Waits until a datagram has arrived.
    fn poll_readable(&self, context: &mut Context<'_>) -> Poll<io::Result<()>>;

    /// Receives a datagram without waiting.
    fn try_recv_from(&self, buffer: &mut [u8]) -> io::Result<(usize, SocketAddr)>;

    /// Sends a datagram without waiting.
    fn try_send_to(&self, datagram: &[u8], to: SocketAddr) -> io::Result<()>;
}
