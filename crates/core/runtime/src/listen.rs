//! What a listen address covers. As in Go, `0.0.0.0` and `::` both stand for all addresses of both
//! families, or for all IPv4 addresses on a host without IPv6.
//!
//! **Invariant**: `IPV6_V6ONLY` is always set explicitly, so the sysctl `bindv6only` has no effect.

use std::io;
use std::net::{IpAddr, Ipv4Addr, Ipv6Addr, SocketAddr, TcpListener, UdpSocket};

use socket2::{Domain, Socket, Type};

/// Number of connections that the kernel queues before they are accepted.
const BACKLOG: i32 = 1_024;

/// How to bind a socket, so that it covers what a configured address stands for.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Endpoint {
    address: SocketAddr,
    is_dual_stack: bool,
}

impl Endpoint {
    /// Creates the endpoint for `address`, if no other address is configured for its port.
    pub fn new(address: SocketAddr) -> Self {
        Self::among(address, [])
    }

    /// Creates the endpoint for `address` alone: a wildcard covers only its own family.
    pub fn exact(address: SocketAddr) -> Self {
        Self { address, is_dual_stack: false }
    }

    /// Creates the endpoint for `address`. `listed` are all IP addresses that are configured for
    /// its port. If an address of the other family is listed, a wildcard covers only its own
    /// family, since two sockets cannot cover the same address.
    pub fn among(mut address: SocketAddr, listed: impl IntoIterator<Item = IpAddr>) -> Self {
        let is_same_family = |ip: IpAddr| ip.is_ipv4() == address.is_ipv4();
        let covers_both_families =
            address.ip().is_unspecified() && listed.into_iter().all(is_same_family);
        let is_dual_stack = covers_both_families && has_ipv6();
        if is_dual_stack {
            address.set_ip(Ipv6Addr::UNSPECIFIED.into());
        } else if covers_both_families {
            address.set_ip(Ipv4Addr::UNSPECIFIED.into());
        }
        Self { address, is_dual_stack }
    }

    /// Returns the address to bind. If a wildcard is configured, this may be the wildcard of the
    /// other family.
    pub fn address(&self) -> SocketAddr {
        self.address
    }

    /// Creates a socket that is ready to be bound to [`Self::address`].
    ///
    /// # Errors
    /// The host lacks the address family, or the process is out of file descriptors.
    pub fn socket(&self, kind: Type) -> io::Result<Socket> {
        let socket = Socket::new(Domain::for_address(self.address), kind, None)?;
        if self.address.is_ipv6() {
            socket.set_only_v6(!self.is_dual_stack)?;
        }
        Ok(socket)
    }

    /// Creates a non-blocking TCP listener. Pass the addresses of its peers through [`canonical`].
    ///
    /// # Errors
    /// The port is in use or not permitted, or the address does not belong to this machine.
    pub fn listen(&self) -> io::Result<TcpListener> {
        self.listen_with(|_| {})
    }

    /// Like [`Self::listen`], but calls `set_options` before the first connection can arrive.
    pub(crate) fn listen_with(&self, set_options: impl FnOnce(&Socket)) -> io::Result<TcpListener> {
        let socket = self.socket(Type::STREAM)?;
        set_options(&socket);
        // This option lets a restarted agent bind while old connections linger in TIME_WAIT. It does
        // not let two listeners share the port.
        socket.set_reuse_address(true)?;
        socket.bind(&self.address.into())?;
        socket.listen(BACKLOG)?;
        socket.set_nonblocking(true)?;
        Ok(socket.into())
    }
}

/// Returns whether this process can bind IPv6 sockets.
pub fn has_ipv6() -> bool {
    UdpSocket::bind((Ipv6Addr::UNSPECIFIED, 0)).is_ok()
}

/// Converts an IPv4-mapped IPv6 address to IPv4. A dual-stack socket reports its IPv4 peers with
/// such addresses.
pub fn canonical(address: SocketAddr) -> SocketAddr {
    SocketAddr::new(address.ip().to_canonical(), address.port())
}

#[cfg(test)]
mod tests {
    use std::net::TcpStream;

    use super::*;

    /// Connects to `listener` at `ip`, and returns the client's address as the listener sees it.
    fn peer(listener: &TcpListener, ip: IpAddr) -> IpAddr {
        let _client = TcpStream::connect((ip, listener.local_addr().unwrap().port())).unwrap();
        listener.set_nonblocking(false).unwrap();
        let (_stream, client_address) = listener.accept().unwrap();
        canonical(client_address).ip()
    }

    fn assert_both_wildcards_accept(ip: IpAddr) {
        for wildcard in ["0.0.0.0:0", "[::]:0"] {
            let listener = Endpoint::new(wildcard.parse().unwrap()).listen().unwrap();
            assert_eq!(peer(&listener, ip), ip, "{wildcard}");
        }
    }

    #[test]
    fn either_wildcard_accepts_ipv4() {
        assert_both_wildcards_accept(Ipv4Addr::LOCALHOST.into());
    }

    #[test]
    #[ignore = "needs IPv6"]
    fn either_wildcard_accepts_ipv6() {
        assert_both_wildcards_accept(Ipv6Addr::LOCALHOST.into());
    }

    #[test]
    fn wildcard_leaves_a_listed_family_alone() {
        let listed: [IpAddr; 2] = [Ipv4Addr::UNSPECIFIED.into(), Ipv6Addr::UNSPECIFIED.into()];
        for ip in listed {
            let endpoint = Endpoint::among(SocketAddr::new(ip, 53), listed);
            assert_eq!(endpoint.address().ip(), ip);
            assert!(!endpoint.is_dual_stack);
        }
    }
}
