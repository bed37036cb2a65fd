//! Opens a connection to a server: connects, starts TLS if configured, and sends the protocol byte.

use std::io;
use std::net::{IpAddr, SocketAddr};
use std::time::Duration;

use socket2::{Socket, TcpKeepalive};
use tokio::io::AsyncWriteExt;

use herald_runtime::log::warn_if_unsupported;
use herald_runtime::net::TcpStream;
use herald_tls::Tls;

use super::{IoStream, protocol};

/// TCP keepalive: the idle time before the first probe, and the interval between probes.
const KEEP_ALIVE: TcpKeepalive =
    TcpKeepalive::new().with_time(Duration::from_secs(30)).with_interval(Duration::from_secs(30));

/// Enables `TCP_NODELAY` and keepalive on `socket`.
pub(super) fn set_socket_options(socket: &Socket) {
    warn_if_unsupported("TCP_NODELAY", socket.set_tcp_nodelay(true));
    warn_if_unsupported("TCP keepalive", socket.set_tcp_keepalive(&KEEP_ALIVE));
}

/// Connects to `server` and sends `protocol_byte`, inside TLS if `tls` is set.
///
/// # Errors
/// Connecting or the TLS handshake failed. The message matches Consul's, because clients recognise
/// that text.
pub async fn dial(
    server: SocketAddr,
    protocol_byte: u8,
    tls: Option<&Tls>,
) -> io::Result<Box<dyn IoStream>> {
    dial_from(None, server, protocol_byte, tls).await
}

/// Like [`dial`], but binds to the local address `source` if it has the same address family (IPv4
/// or IPv6) as `server`.
///
/// # Errors
/// As [`dial`], and also if `source` is not an address of this machine.
pub async fn dial_from(
    source: Option<IpAddr>,
    server: SocketAddr,
    protocol_byte: u8,
    tls: Option<&Tls>,
) -> io::Result<Box<dyn IoStream>> {
    let connected = TcpStream::connect_from(source, server).await;
    let mut socket = connected.map_err(|error| connect_error(server, &error))?;
    socket.set_options(set_socket_options);

    let mut connection: Box<dyn IoStream> = match tls {
        None => Box::new(socket),
        Some(tls) => {
            // The first byte goes in plaintext, so that the server knows which handshake is next.
            let first_byte = match protocol_byte {
                protocol::ENROLMENT => protocol::ENROLMENT,
                _ => protocol::TLS,
            };
            socket.write_u8(first_byte).await?;
            Box::new(tls.connect(socket).await?)
        }
    };

    connection.write_u8(protocol_byte).await?;
    // TLS may buffer the byte, and the server closes a connection that stays silent.
    connection.flush().await?;
    Ok(connection)
}

/// Returns the error for a connection attempt that timed out.
pub(super) fn timeout_error(server: SocketAddr) -> io::Error {
    let message = format!("dial tcp {server}: i/o timeout");
    io::Error::new(io::ErrorKind::TimedOut, message)
}

/// Rewords a connect error as Consul does, without the OS error number.
fn connect_error(server: SocketAddr, error: &io::Error) -> io::Error {
    let reason = match error.kind() {
        io::ErrorKind::ConnectionRefused => "connection refused".to_owned(),
        io::ErrorKind::ConnectionReset => "connection reset by peer".to_owned(),
        io::ErrorKind::HostUnreachable => "no route to host".to_owned(),
        io::ErrorKind::NetworkUnreachable => "network is unreachable".to_owned(),
        io::ErrorKind::TimedOut => "connection timed out".to_owned(),
        _ => error.to_string(),
    };
    let message = format!("dial tcp {server}: connect: {reason}");
    io::Error::new(error.kind(), message)
}
