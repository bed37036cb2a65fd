//! Opens a connection to a server: its first octets, and TLS where it is asked for.

use std::io;
use std::net::{IpAddr, SocketAddr};
use std::time::Duration;

use socket2::{Domain, SockRef, Socket, TcpKeepalive, Type};
use tokio::io::AsyncWriteExt;
use tokio::net::{TcpSocket, TcpStream};

use herald_base::log::optional;
use herald_base::tls::Tls;

use super::{Octets, octet};

/// Silence after which the system asks whether a peer is still there, and how often.
const KEEP_ALIVE: TcpKeepalive = TcpKeepalive::new()
    .with_time(Duration::from_secs(30))
    .with_interval(Duration::from_secs(30));

/// Has `socket` send without delay, and notice a peer that is gone.
pub(super) fn tune(socket: &Socket) {
    optional("TCP_NODELAY", socket.set_tcp_nodelay(true));
    optional("TCP keepalive", socket.set_tcp_keepalive(&KEEP_ALIVE));
}

/// Opens a connection whose first octet, inside TLS where there is any, is `first`.
///
/// # Errors
/// No connection came about, or TLS on it failed. The text is the one that clients of the reference
/// know.
pub async fn dial(server: SocketAddr, first: u8, tls: Option<&Tls>) -> io::Result<Box<dyn Octets>> {
    dial_from(None, server, first, tls).await
}

/// Opens a connection like [`dial`], from the address `source` if there is one.
///
/// # Errors
/// As [`dial`]; also where this machine has no such address.
pub(super) async fn dial_from(
    source: Option<IpAddr>,
    server: SocketAddr,
    first: u8,
    tls: Option<&Tls>,
) -> io::Result<Box<dyn Octets>> {
    let connected = connect(source, server).await;
    let mut connection = connected.map_err(|error| refused(server, &error))?;
    tune(&SockRef::from(&connection));
    let mut connection: Box<dyn Octets> = match tls {
        None => Box::new(connection),
        Some(tls) => {
            connection.write_u8(octet::TLS).await?;
            Box::new(tls.connect(connection).await?)
        }
    };
    connection.write_u8(first).await?;
    connection.flush().await?;
    Ok(connection)
}

/// Connects from `source`, where that is of the same family as the server's address.
async fn connect(source: Option<IpAddr>, server: SocketAddr) -> io::Result<TcpStream> {
    let Some(source) = source.filter(|source| source.is_ipv4() == server.is_ipv4()) else {
        return TcpStream::connect(server).await;
    };
    let socket = Socket::new(Domain::for_address(server), Type::STREAM, None)?;
    socket.set_nonblocking(true)?;
    socket.bind(&SocketAddr::new(source, 0).into())?;
    TcpSocket::from_std_stream(socket.into())
        .connect(server)
        .await
}

/// The error of a connection that takes too long.
pub(super) fn late(server: SocketAddr) -> io::Error {
    let text = format!("dial tcp {server}: i/o timeout");
    io::Error::new(io::ErrorKind::TimedOut, text)
}

/// The words of the reference, without the number that the system adds.
fn refused(server: SocketAddr, error: &io::Error) -> io::Error {
    let text = match error.kind() {
        io::ErrorKind::ConnectionRefused => "connection refused".to_owned(),
        io::ErrorKind::ConnectionReset => "connection reset by peer".to_owned(),
        io::ErrorKind::HostUnreachable => "no route to host".to_owned(),
        io::ErrorKind::NetworkUnreachable => "network is unreachable".to_owned(),
        io::ErrorKind::TimedOut => "connection timed out".to_owned(),
        _ => error.to_string(),
    };
    let text = format!("dial tcp {server}: connect: {text}");
    io::Error::new(error.kind(), text)
}
