//! Binds the DNS sockets and reads the kernel's drop counters for them.
//!
//! This module only sets sockets up. The module `udp` reads the datagrams, and `tcp` serves the
//! connections.
//!
//! **Invariant**: an address's TCP listener is bound before its UDP sockets, and without
//! `SO_REUSEPORT`. The UDP sockets use that option so that the workers can share the port, which
//! would also let a second agent share it unnoticed. Binding the TCP listener first makes the
//! second agent fail.
//!
//! The address `0.0.0.0` also serves IPv6, through separate sockets on `::`. On a socket of both
//! families, an IPv4 query would take about 4% more instructions.
//!
//! Sockets may be inherited from the service manager, which keeps them open while the agent
//! restarts. An inherited UDP socket is read by all workers. Queries still queued in it when the
//! agent stops are not lost, because the next agent inherits them.

use std::io;
use std::net::{IpAddr, Ipv4Addr, Ipv6Addr, SocketAddr, TcpListener, UdpSocket};
use std::sync::Arc;
use std::time::Duration;

use socket2::{Socket, Type};

use herald_runtime::listen::{Endpoint, has_ipv6};
use herald_runtime::log::warn_if_unsupported;

use super::config::Config;

/// Maximum time a worker blocks in the kernel before it checks the stop signal.
pub(crate) const POLL_TIMEOUT: Duration = Duration::from_millis(100);

/// Number of retries if the system picks a port that turns out to be in use.
const MAX_RETRIES: usize = 15;

/// Index of the `inode` column in `/proc/net/udp` (proc(5)).
const INODE_COLUMN: usize = 9;

/// A socket that could not be bound.
#[derive(Debug, thiserror::Error)]
#[error("cannot listen on {address} port {port} ({transport}): {source}", address = .address.ip(), port = .address.port())]
pub struct BindError {
    /// The address that could not be bound.
    pub address: SocketAddr,
    /// `udp` or `tcp`.
    pub transport: &'static str,
    /// The cause. `AddrInUse` means that another program or agent has the port.
    #[source]
    pub source: io::Error,
}

/// The destination address of a datagram, recorded for wildcard sockets.
#[cfg_attr(
    not(target_os = "linux"),
    expect(dead_code, reason = "only Linux reports the destination address")
)]
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum LocalAddress {
    /// An IPv4 address.
    V4(Ipv4Addr),
    /// An IPv6 address and the index of its interface, which is 0 unless the address is link-local.
    V6(Ipv6Addr, u32),
}

/// One worker's UDP socket on one address.
#[derive(Debug)]
pub(crate) struct DnsSocket {
    socket: UdpSocket,
    #[cfg(target_os = "linux")]
    address: SocketAddr,
    /// Identifies the socket in `/proc/net/udp`, where the kernel counts its drops.
    inode: Option<u64>,
}

/// The sockets of one address.
#[derive(Debug)]
pub(crate) struct BoundSockets {
    /// The address, with the port that was picked.
    pub(crate) address: SocketAddr,
    /// The TCP listener, in non-blocking mode.
    pub(crate) listener: TcpListener,
    /// One UDP socket per worker. Workers share sockets if fewer were inherited.
    pub(crate) udp_sockets: Vec<Arc<DnsSocket>>,
}

/// A TCP listener with its actual address.
#[derive(Debug)]
pub(crate) struct BoundListener {
    /// The address, with the port that was picked.
    pub(crate) address: SocketAddr,
    /// The listener, in non-blocking mode.
    pub(crate) socket: TcpListener,
}

/// Binds every address of `config`, with a UDP socket for each of `workers` workers.
pub(crate) fn bind(config: &Config, workers: usize) -> Result<Vec<BoundSockets>, BindError> {
    // A port that the system picks is only known to be free for TCP on the first address. If it is
    // in use for UDP or on another address, let the system pick again.
    let retries = if config.port == 0 { MAX_RETRIES } else { 0 };
    for _ in 0..retries {
        match bind_all(config, workers) {
            Err(error) if error.source.kind() == io::ErrorKind::AddrInUse => {}
            result => return result,
        }
    }
    bind_all(config, workers)
}

fn bind_all(config: &Config, workers: usize) -> Result<Vec<BoundSockets>, BindError> {
    let mut listed = config.addresses.clone();
    // `0.0.0.0` implies `::`, unless an IPv6 address is configured.
    let is_ipv4_only = listed.iter().all(IpAddr::is_ipv4);
    let has_wildcard = listed.iter().any(IpAddr::is_unspecified);
    if is_ipv4_only && has_wildcard && has_ipv6() {
        listed.push(Ipv6Addr::UNSPECIFIED.into());
    }

    let mut port = config.port;
    let mut all_sockets = Vec::with_capacity(listed.len());
    for ip in &listed {
        match bind_one(SocketAddr::new(*ip, port), &listed, config, workers) {
            Ok(bound) => {
                // All addresses share the port that the first one got.
                port = bound.address.port();
                all_sockets.push(bound);
            }
            // Go on without the implied `::` if binding it is not permitted. A systemd socket unit
            // can provide `0.0.0.0:53` to an agent that lacks the privilege to bind that port.
            Err(error)
                if error.source.kind() == io::ErrorKind::PermissionDenied
                    && !config.addresses.contains(ip) =>
            {
                tracing::warn!("DNS is served over IPv4 only: {error}");
            }
            Err(error) => return Err(error),
        }
    }
    Ok(all_sockets)
}

/// Binds `address`, which is one of the `listed` addresses. The list decides whether a wildcard
/// covers both address families or only its own.
fn bind_one(
    address: SocketAddr,
    listed: &[IpAddr],
    config: &Config,
    workers: usize,
) -> Result<BoundSockets, BindError> {
    // With port 0, this is where the port for the UDP sockets becomes known.
    let BoundListener { address, socket: listener } = bind_tcp(address, listed, config)?;

    let inherited = config.sockets.take_udp(address);
    let udp_result = if inherited.is_empty() {
        share_port(Endpoint::among(address, listed.iter().copied()), config, workers)
    } else {
        adopt_all(inherited, address, config, workers)
    };
    let udp_sockets =
        udp_result.map_err(|source| BindError { address, transport: "udp", source })?;
    Ok(BoundSockets { address, listener, udp_sockets })
}

/// Binds the addresses for DNS over TLS, if there is a certificate.
pub(crate) fn bind_tls(config: &Config) -> Result<Vec<BoundListener>, BindError> {
    if config.tls.is_none() {
        return Ok(Vec::new());
    }
    let listed: Vec<IpAddr> = config.listen_tls.iter().map(SocketAddr::ip).collect();
    config.listen_tls.iter().map(|address| bind_tcp(*address, &listed, config)).collect()
}

/// Inherits or binds a TCP listener.
fn bind_tcp(
    address: SocketAddr,
    listed: &[IpAddr],
    config: &Config,
) -> Result<BoundListener, BindError> {
    let bind_error = |source: io::Error| BindError { address, transport: "tcp", source };
    let socket = config.sockets.listen(address, listed.iter().copied()).map_err(bind_error)?;
    // Answers are written whole, so Nagle's algorithm would only add delay. Connections inherit
    // this option, which saves each a system call.
    socket2::SockRef::from(&socket).set_tcp_nodelay(true).map_err(bind_error)?;
    let actual_address = socket.local_addr().map_err(bind_error)?;
    Ok(BoundListener { address: actual_address, socket })
}

/// Returns one inherited socket for each worker. If there are fewer sockets than workers, the
/// workers share them.
fn adopt_all(
    sockets: Vec<UdpSocket>,
    address: SocketAddr,
    config: &Config,
    workers: usize,
) -> io::Result<Vec<Arc<DnsSocket>>> {
    let adopt = |socket| DnsSocket::adopt(socket, address, config).map(Arc::new);
    let adopted: Vec<_> = sockets.into_iter().map(adopt).collect::<io::Result<_>>()?;
    Ok(adopted.into_iter().cycle().take(workers).collect())
}

/// Binds one UDP socket per worker to the same port. The kernel spreads clients across them.
fn share_port(
    endpoint: Endpoint,
    config: &Config,
    workers: usize,
) -> io::Result<Vec<Arc<DnsSocket>>> {
    // If another program had bound only the UDP port, also with `SO_REUSEPORT`, the two would share
    // it unnoticed. This exclusive bind, which is closed again at once, detects such a program.
    endpoint.socket(Type::DGRAM)?.bind(&endpoint.address().into())?;
    (0..workers).map(|_| DnsSocket::bind(endpoint, config).map(Arc::new)).collect()
}

impl DnsSocket {
    fn bind(endpoint: Endpoint, config: &Config) -> io::Result<Self> {
        let address = endpoint.address();
        let socket = endpoint.socket(Type::DGRAM)?;
        socket.set_reuse_port(true)?;
        // Set all options before binding, so that no datagram arrives without its control messages.
        system::prepare(&socket, address)?;
        socket.bind(&address.into())?;
        // Give the service manager a copy, so that the socket stays open during a restart.
        config.sockets.store(&socket);
        Self::new(socket.into(), address, config)
    }

    /// Takes over a socket that is already bound.
    fn adopt(socket: UdpSocket, address: SocketAddr, config: &Config) -> io::Result<Self> {
        let socket = Socket::from(socket);
        system::prepare(&socket, address)?;
        // An inherited socket may be non-blocking, but workers block in the receive.
        socket.set_nonblocking(false)?;
        Self::new(socket.into(), address, config)
    }

    #[cfg_attr(
        not(target_os = "linux"),
        expect(unused_variables, reason = "only Linux stores `address`")
    )]
    fn new(socket: UdpSocket, address: SocketAddr, config: &Config) -> io::Result<Self> {
        // The timeouts let a blocked worker notice the stop signal.
        socket.set_read_timeout(Some(POLL_TIMEOUT))?;
        socket.set_write_timeout(Some(POLL_TIMEOUT))?;

        let inode = system::inode(&socket);
        let dns_socket = Self {
            socket,
            #[cfg(target_os = "linux")]
            address,
            inode,
        };
        let resized = dns_socket.set_receive_buffer(config.receive_buffer_bytes);
        warn_if_unsupported("a larger queue for DNS queries", resized);
        Ok(dns_socket)
    }

    /// Returns the underlying socket.
    pub(crate) fn socket(&self) -> &UdpSocket {
        &self.socket
    }

    /// Returns whether the socket is bound to a wildcard address, so that replies must set their
    /// source.
    #[cfg(target_os = "linux")]
    pub(crate) fn is_wildcard(&self) -> bool {
        self.address.ip().is_unspecified()
    }

    /// Returns whether this is an IPv6 socket.
    #[cfg(target_os = "linux")]
    pub(crate) fn is_ipv6(&self) -> bool {
        self.address.is_ipv6()
    }

    /// Sets the size of the kernel's receive buffer, as far as the system allows. Datagrams that
    /// are already queued stay.
    pub(crate) fn set_receive_buffer(&self, bytes: usize) -> io::Result<()> {
        system::set_receive_buffer(&self.socket, bytes)
    }

    /// Sends one datagram to `target`, from `local` on a wildcard socket. Never blocks.
    pub(crate) fn send(
        &self,
        bytes: &[u8],
        target: SocketAddr,
        local: Option<LocalAddress>,
    ) -> io::Result<usize> {
        system::send(&self.socket, bytes, target, local)
    }
}

/// Returns how many datagrams the kernel has dropped from `sockets` because their buffer was full,
/// or 0 if the system does not report it.
pub(crate) fn kernel_drops(sockets: &[Arc<DnsSocket>]) -> u64 {
    let inodes: Vec<u64> = sockets.iter().filter_map(|socket| socket.inode).collect();
    if inodes.is_empty() {
        return 0;
    }
    ["/proc/net/udp", "/proc/net/udp6"]
        .iter()
        .filter_map(|path| std::fs::read_to_string(path).ok())
        .map(|table| sum_drops(&table, &inodes))
        .sum()
}

/// Sums the `drops` column of a `/proc/net/udp` table over the sockets in `inodes`. The procfs
/// crate does not expose that column.
fn sum_drops(table: &str, inodes: &[u64]) -> u64 {
    // The first line has the column names.
    table.lines().skip(1).filter_map(|row| own_drops(row, inodes)).sum()
}

/// Returns the last column of `row`, `drops`, if the row describes one of the sockets in `inodes`.
fn own_drops(row: &str, inodes: &[u64]) -> Option<u64> {
    let mut columns = row.split_ascii_whitespace();
    let inode: u64 = columns.nth(INODE_COLUMN)?.parse().ok()?;
    if !inodes.contains(&inode) {
        return None;
    }
    columns.next_back()?.parse().ok()
}

impl LocalAddress {
    /// Creates the destination address of a received IPv6 packet. The interface is retained only
    /// for a link-local address. For other addresses, the routing table picks the interface of the
    /// reply.
    #[cfg(target_os = "linux")]
    pub(crate) fn v6(address: Ipv6Addr, interface: u32) -> Self {
        let scoped = address.is_unicast_link_local();
        Self::V6(address, if scoped { interface } else { 0 })
    }
}

#[cfg(target_os = "linux")]
pub(crate) mod system {
    //! Linux-specific socket features.

    use std::io::{self, IoSlice};
    use std::net::{SocketAddr, UdpSocket};
    use std::os::fd::AsRawFd;

    use nix::libc;
    use nix::sys::socket::{
        ControlMessage, MsgFlags, SockaddrStorage, sendmsg, setsockopt, sockopt,
    };
    use nix::sys::stat::fstat;
    use socket2::Socket;

    use super::LocalAddress;

    /// The control message that sets a datagram's source address.
    #[derive(Clone, Copy, Debug)]
    pub(crate) enum PacketInfo {
        /// ip(7), `IP_PKTINFO`.
        V4(libc::in_pktinfo),
        /// ipv6(7), `IPV6_PKTINFO`.
        V6(libc::in6_pktinfo),
    }

    impl PacketInfo {
        /// Converts to nix's representation.
        pub(crate) fn control_message(&self) -> ControlMessage<'_> {
            match self {
                Self::V4(info) => ControlMessage::Ipv4PacketInfo(info),
                Self::V6(info) => ControlMessage::Ipv6PacketInfo(info),
            }
        }
    }

    impl From<LocalAddress> for PacketInfo {
        fn from(local: LocalAddress) -> Self {
            match local {
                LocalAddress::V4(address) => Self::V4(libc::in_pktinfo {
                    // `ipi_spec_dst` is the source address. The interface 0 leaves the choice of
                    // interface to the routing table.
                    ipi_ifindex: 0,
                    ipi_spec_dst: libc::in_addr { s_addr: u32::from_ne_bytes(address.octets()) },
                    ipi_addr: libc::in_addr { s_addr: 0 },
                }),
                LocalAddress::V6(address, interface) => Self::V6(libc::in6_pktinfo {
                    ipi6_addr: libc::in6_addr { s6_addr: address.octets() },
                    ipi6_ifindex: interface,
                }),
            }
        }
    }

    /// Asks the kernel for receive timestamps and, on a wildcard socket, destination addresses.
    pub(super) fn prepare(socket: &Socket, address: SocketAddr) -> io::Result<()> {
        let stamps = setsockopt(socket, sockopt::ReceiveTimestampns, &true);
        let feature = "receive timestamps, which DNS needs for load shedding";
        super::warn_if_unsupported(feature, stamps);
        // A wildcard socket must learn each query's destination, to reply from that address.
        if address.ip().is_unspecified() {
            if address.is_ipv6() {
                setsockopt(socket, sockopt::Ipv6RecvPacketInfo, &true)?;
            } else {
                setsockopt(socket, sockopt::Ipv4PacketInfo, &true)?;
            }
        }
        Ok(())
    }

    /// Sets the size of the receive buffer. Only a privileged process may exceed the system's
    /// limit; otherwise the kernel caps the size.
    pub(super) fn set_receive_buffer(socket: &UdpSocket, bytes: usize) -> io::Result<()> {
        if setsockopt(socket, sockopt::RcvBufForce, &bytes).is_err() {
            setsockopt(socket, sockopt::RcvBuf, &bytes)?;
        }
        Ok(())
    }

    /// Returns the inode that identifies the socket in `/proc/net/udp`.
    pub(super) fn inode(socket: &UdpSocket) -> Option<u64> {
        fstat(socket).ok().map(|stat| stat.st_ino)
    }

    pub(super) fn send(
        socket: &UdpSocket,
        bytes: &[u8],
        target: SocketAddr,
        local: Option<LocalAddress>,
    ) -> io::Result<usize> {
        let slices = [IoSlice::new(bytes)];
        let target = SockaddrStorage::from(target);
        let packet_info = local.map(PacketInfo::from);
        let control = packet_info.as_ref().map(PacketInfo::control_message);
        let flags = MsgFlags::MSG_DONTWAIT;
        Ok(sendmsg(socket.as_raw_fd(), &slices, control.as_slice(), flags, Some(&target))?)
    }
}

#[cfg(not(target_os = "linux"))]
mod system {
    //! Portable sockets: there are no timestamps, and the route picks the source address of
    //! replies.

    use std::io;
    use std::net::{SocketAddr, UdpSocket};

    use socket2::{SockRef, Socket};

    use super::LocalAddress;

    #[expect(clippy::unnecessary_wraps, reason = "matches the signature of the Linux version")]
    pub(super) fn prepare(_: &Socket, _: SocketAddr) -> io::Result<()> {
        Ok(())
    }

    pub(super) fn set_receive_buffer(socket: &UdpSocket, bytes: usize) -> io::Result<()> {
        SockRef::from(socket).set_recv_buffer_size(bytes)
    }

    pub(super) fn inode(_: &UdpSocket) -> Option<u64> {
        None
    }

    pub(super) fn send(
        socket: &UdpSocket,
        bytes: &[u8],
        target: SocketAddr,
        _: Option<LocalAddress>,
    ) -> io::Result<usize> {
        socket.send_to(bytes, target)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn config(addresses: &[&str], port: u16) -> Config {
        Config {
            addresses: addresses.iter().map(|text| text.parse().unwrap()).collect(),
            port,
            ..Config::default()
        }
    }

    #[test]
    fn picked_port_is_shared_by_all_addresses_and_transports() {
        assert_one_port(&["127.0.0.1", "127.0.0.2"]);
    }

    #[test]
    #[ignore = "needs IPv6"]
    fn picked_port_is_shared_by_both_address_families() {
        assert_one_port(&["127.0.0.1", "127.0.0.2", "::1"]);
    }

    /// Binds `addresses` to port 0 for two workers, and asserts that all sockets get the same port.
    fn assert_one_port(addresses: &[&str]) {
        let bound = bind(&config(addresses, 0), 2).unwrap();
        let port = bound[0].address.port();
        assert_ne!(port, 0);
        for address in &bound {
            assert_eq!(address.listener.local_addr().unwrap().port(), port);
            assert_eq!(address.udp_sockets.len(), 2);
            for socket in &address.udp_sockets {
                assert_eq!(socket.socket().local_addr().unwrap(), address.address);
            }
        }
    }

    #[test]
    fn second_agent_gets_an_error_with_address_and_port() {
        let first = bind(&config(&["127.0.0.1"], 0), 1).unwrap();
        let port = first[0].address.port();
        let error = bind(&config(&["127.0.0.1"], port), 1).unwrap_err();
        let text = error.to_string();
        assert!(text.contains(&format!("127.0.0.1 port {port} (tcp)")), "{text}");
        assert_eq!(error.source.kind(), io::ErrorKind::AddrInUse);
    }

    #[test]
    fn detects_program_that_holds_only_the_udp_port() {
        // Use a dedicated address: on 127.0.0.1 an unrelated TCP connection may have the same port.
        let other = UdpSocket::bind("127.0.0.97:0").unwrap();
        let port = other.local_addr().unwrap().port();
        let error = bind(&config(&["127.0.0.97"], port), 1).unwrap_err();
        assert!(error.to_string().contains("(udp)"), "{error}");
    }

    #[test]
    fn drops_are_summed_for_own_sockets_only() {
        let table = "  sl  local_address rem_address   st tx_queue rx_queue tr tm->when retrnsmt   uid  timeout inode ref pointer drops\n\
            1: 0100007F:2198 00000000:0000 07 00000000:00000000 00:00000000 00000000     0        0 41 2 0000000000000000 7\n\
            2: 0100007F:2198 00000000:0000 07 00000000:00000000 00:00000000 00000000     0        0 42 2 0000000000000000 5\n\
            3: 0100007F:2199 00000000:0000 07 00000000:00000000 00:00000000 00000000     0        0 43 2 0000000000000000 100\n";
        // Inodes 41 and 42 have 7 and 5 drops. Inode 43 is another program's socket.
        assert_eq!(sum_drops(table, &[41, 42]), 12);
    }

    #[cfg(target_os = "linux")]
    #[test]
    fn full_queue_shows_as_kernel_drops() {
        let bound = bind(&config(&["127.0.0.1"], 0), 1).unwrap();
        let udp_sockets = &bound[0].udp_sockets;
        udp_sockets[0].set_receive_buffer(4_096).unwrap();
        let client = UdpSocket::bind("127.0.0.1:0").unwrap();
        for _ in 0..200 {
            client.send_to(&[0; 100], bound[0].address).unwrap();
        }

        let mut bytes = [0; 200];
        let mut queued = 0;
        udp_sockets[0].socket().set_nonblocking(true).unwrap();
        while udp_sockets[0].socket().recv(&mut bytes).is_ok() {
            queued += 1;
        }

        assert!(queued < 200);
        assert_eq!(kernel_drops(udp_sockets), 200 - queued);
    }
}
