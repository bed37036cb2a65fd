//! UDP sockets that talk to one peer.

use std::net::{Ipv4Addr, Ipv6Addr, SocketAddr};

use tokio::net::UdpSocket;

/// Opens a UDP socket connected to `peer`, so that it receives only that peer's datagrams and ICMP
/// errors.
///
/// # Errors
/// The socket cannot be bound or connected.
pub async fn connect_udp(peer: SocketAddr) -> std::io::Result<UdpSocket> {
    let socket = match peer {
        SocketAddr::V4(_) => UdpSocket::bind((Ipv4Addr::UNSPECIFIED, 0)).await?,
        SocketAddr::V6(_) => UdpSocket::bind((Ipv6Addr::UNSPECIFIED, 0)).await?,
    };
    socket.connect(peer).await?;
    Ok(socket)
}
