//! Binds the two sockets of a pool.

use std::io;
use std::net::{SocketAddr, SocketAddrV6};

use herald_runtime::listen::{Endpoint, canonical};
use herald_runtime::net::{TcpListener, UdpSocket};

/// Number of ephemeral ports to try. The port that the kernel picks for TCP may already be in use
/// for UDP.
const MAX_PORT_ATTEMPTS: usize = 64;

/// The requested UDP receive buffer size: enough for a few thousand members responding at once.
const RECEIVE_BUFFER_BYTES: usize = 2 * 1_024 * 1_024;

/// The sockets of a pool.
#[derive(Debug)]
pub(crate) struct Sockets {
    /// The configured IP address, with the port that both sockets are bound to.
    pub(crate) address: SocketAddr,
    /// The UDP socket.
    pub(crate) datagrams: PacketSocket,
    /// The listener for TCP streams.
    pub(crate) listener: TcpListener,
}

/// The UDP socket of a pool.
#[derive(Debug)]
pub(crate) struct PacketSocket {
    socket: UdpSocket,
    is_ipv6: bool,
}

/// Binds UDP and TCP to `address`. Port 0 picks a port that is free for both.
///
/// # Errors
/// The port is in use, or the address does not belong to this machine.
pub(crate) fn bind(address: SocketAddr) -> io::Result<Sockets> {
    let mut attempts = 0;
    loop {
        attempts += 1;
        let may_retry = address.port() == 0 && attempts < MAX_PORT_ATTEMPTS;
        match bind_both(address) {
            Err(error) if may_retry && error.kind() == io::ErrorKind::AddrInUse => {}
            result => return result,
        }
    }
}

impl PacketSocket {
    /// Waits until the socket may be readable.
    pub(crate) async fn ready(&self) -> io::Result<()> {
        self.socket.readable().await
    }

    /// Receives one datagram into `buffer` without waiting. Returns its length and sender.
    pub(crate) fn receive(&self, buffer: &mut [u8]) -> io::Result<(usize, SocketAddr)> {
        let (bytes, from) = self.socket.try_recv_from(buffer)?;
        Ok((bytes, canonical(from)))
    }

    /// Sends one datagram without waiting. One that the kernel cannot accept immediately is
    /// dropped, as UDP allows.
    pub(crate) fn send(&self, bytes: &[u8], to: SocketAddr) -> io::Result<()> {
        let to = match to {
            // An IPv6 socket reaches IPv4 peers only through mapped addresses.
            SocketAddr::V4(v4) if self.is_ipv6 => {
                let mapped = v4.ip().to_ipv6_mapped();
                SocketAddr::V6(SocketAddrV6::new(mapped, v4.port(), 0, 0))
            }
            to => to,
        };
        self.socket.try_send_to(bytes, to)
    }
}

/// Binds TCP to `address`, then UDP to the same port.
fn bind_both(address: SocketAddr) -> io::Result<Sockets> {
    let listener = TcpListener::bind(address, |_| {})?;

    // Read the address back, so that UDP binds the port that the kernel picked for TCP.
    let bound = listener.local_addr()?;
    let socket = UdpSocket::bind(Endpoint::new(bound), |socket| {
        // The result is ignored: if the system does not allow a buffer of this size, an
        // unprivileged process gets the largest one that it does allow.
        let _ = socket.set_recv_buffer_size(RECEIVE_BUFFER_BYTES);
    })?;
    let datagrams = PacketSocket { socket, is_ipv6: bound.is_ipv6() };

    Ok(Sockets { address: SocketAddr::new(address.ip(), bound.port()), datagrams, listener })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test]
    async fn ephemeral_port_is_shared_by_udp_and_tcp() {
        let sockets = bind("127.0.21.200:0".parse().unwrap()).unwrap();
        assert_ne!(sockets.address.port(), 0);
        let datagrams = sockets.datagrams.socket.local_addr().unwrap();
        assert_eq!(datagrams, sockets.address);
        assert_eq!(sockets.listener.local_addr().unwrap(), sockets.address);
    }

    #[tokio::test]
    async fn bind_fails_if_udp_port_is_taken() {
        let other = std::net::UdpSocket::bind("127.0.21.201:0").unwrap();
        let error = bind(other.local_addr().unwrap()).unwrap_err();
        assert_eq!(error.kind(), io::ErrorKind::AddrInUse);
    }

    #[tokio::test]
    async fn bind_fails_if_another_pool_has_the_port() {
        let first = bind("127.0.21.202:0".parse().unwrap()).unwrap();
        let error = bind(first.address).unwrap_err();
        assert_eq!(error.kind(), io::ErrorKind::AddrInUse);
    }

    #[tokio::test]
    #[ignore = "needs IPv6"]
    async fn ipv6_wildcard_reaches_ipv4_peers() {
        let sockets = bind("[::]:0".parse().unwrap()).unwrap();
        let peer = tokio::net::UdpSocket::bind("127.0.21.203:0").await.unwrap();
        let peer_address = peer.local_addr().unwrap();

        sockets.datagrams.send(b"x", peer_address).unwrap();
        let mut buffer = [0; 8];
        let (bytes, from) = peer.recv_from(&mut buffer).await.unwrap();
        assert_eq!(bytes, 1);
        assert_eq!(from.port(), sockets.address.port());

        let to = SocketAddr::new("127.0.0.1".parse().unwrap(), sockets.address.port());
        peer.send_to(b"yz", to).await.unwrap();
        sockets.datagrams.ready().await.unwrap();
        let received = sockets.datagrams.receive(&mut buffer).unwrap();
        assert_eq!(received, (2, peer_address));
    }
}
