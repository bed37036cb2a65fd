//! Socket activation: sockets inherited at startup from a service manager such as systemd, through
//! `LISTEN_FDS`, `LISTEN_PID` and `LISTEN_FDNAMES` of `sd_listen_fds(3)`.
//!
//! The manager keeps the sockets open, so queries that arrive while no agent is running wait for
//! the next agent. The sockets come from a socket unit, or from the previous agent, which handed a
//! copy of each to systemd's file descriptor store (see the submodule `notify`). Before a component
//! binds a socket, it looks here for an inherited socket. If there is none, the component binds a
//! new socket and passes that to `InheritedSockets::store`.

pub mod notify;

use std::collections::BTreeSet;
use std::fmt;
use std::io;
use std::net::{IpAddr, SocketAddr, TcpListener, UdpSocket};
use std::os::fd::AsFd;
use std::sync::Arc;

use listenfd::ListenFd;
use parking_lot::Mutex;

use crate::listen::{Endpoint, has_ipv6};

/// Prefix of the name under which an agent puts its sockets into systemd's file descriptor store.
const STORE_NAME_PREFIX: &str = "herald-stored-";

/// Inherited sockets that no listener has taken yet. Clones share them.
#[derive(Clone, Default)]
pub struct InheritedSockets {
    inherited: Arc<Mutex<Vec<InheritedSocket>>>,
    /// The name under which new sockets are put into systemd's file descriptor store, or `None` if
    /// they are not stored.
    store_name: Option<String>,
}

/// A socket inherited from the service manager.
#[derive(Debug)]
struct InheritedSocket {
    /// The unit's `FileDescriptorName=`, for display.
    name: String,
    socket: Socket,
}

#[derive(Debug)]
enum Socket {
    Udp(SocketAddr, UdpSocket),
    Tcp(SocketAddr, TcpListener),
    /// A descriptor that an agent cannot listen on.
    Other,
}

impl InheritedSockets {
    /// Takes the sockets passed to this process, and unsets `LISTEN_FDS` and `LISTEN_PID` so that
    /// child processes do not claim them. Must be called before the first thread starts.
    pub fn from_environment() -> Self {
        let mut listen_fds = ListenFd::from_env();
        let name_list = std::env::var("LISTEN_FDNAMES").unwrap_or_default();
        let mut names = name_list.split(':');

        let mut sockets = Vec::new();
        for index in 0..listen_fds.len() {
            // `LISTEN_FDNAMES` is optional, so a socket may have no name.
            let name = names.next().unwrap_or_default().to_owned();
            let socket = take_socket(&mut listen_fds, index);
            sockets.push(InheritedSocket { name, socket });
        }
        Self { inherited: Arc::new(Mutex::new(sockets)), store_name: None }
    }

    /// Closes every inherited socket that is not bound to one of these addresses, and chooses the
    /// name under which new sockets are stored. `workers` is the number of threads that read each
    /// UDP address.
    pub fn retain_configured(
        &mut self,
        udp_addresses: &[SocketAddr],
        tcp_addresses: &[SocketAddr],
        workers: usize,
    ) {
        // The layout is everything that decides which sockets the agent binds. Stored sockets can
        // be reused only with the same layout, so their name includes a hash of the layout. Nothing
        // is stored if a port is ephemeral (0), because such a port differs at each start.
        let layout = describe_layout(udp_addresses, tcp_addresses, workers, has_ipv6());
        let layout_hash = crc32c::crc32c(layout.as_bytes());
        let has_fixed_ports = tcp_addresses.iter().all(|address| address.port() != 0);
        self.store_name = has_fixed_ports.then(|| format!("{STORE_NAME_PREFIX}{layout_hash:08x}"));
        // Release outdated sockets first: systemd's copies would keep their ports bound.
        self.release_outdated();

        self.inherited.lock().retain(|inherited| {
            let is_wanted = match &inherited.socket {
                Socket::Udp(address, _) => is_covered(*address, udp_addresses),
                Socket::Tcp(address, _) => is_covered(*address, tcp_addresses),
                Socket::Other => false,
            };
            if !is_wanted {
                tracing::warn!(
                    target: "herald_agent",
                    "closed an inherited socket because nothing is configured to listen on it: {inherited}"
                );
            }
            is_wanted
        });
    }

    /// Hands a copy of `socket` to systemd's file descriptor store, for the next agent.
    pub fn store(&self, socket: &impl AsFd) {
        if let Some(name) = &self.store_name {
            notify::store(name, socket.as_fd());
        }
    }

    /// Takes the inherited UDP sockets bound to `address`.
    pub fn take_udp(&self, address: SocketAddr) -> Vec<UdpSocket> {
        let is_match =
            |socket: &Socket| matches!(socket, Socket::Udp(bound, _) if *bound == address);
        let mut sockets = Vec::new();
        while let Some(Socket::Udp(_, socket)) = self.remove(is_match) {
            sockets.push(socket);
        }
        sockets
    }

    /// Takes the inherited TCP listener for `address`, or else binds a new one and hands it to the
    /// service manager. `listed` are all IP addresses that are configured for the same port, which
    /// decide what a wildcard covers (see [`Endpoint::among`]). The listener is non-blocking.
    ///
    /// # Errors
    /// The address cannot be bound.
    pub fn listen(
        &self,
        address: SocketAddr,
        listed: impl IntoIterator<Item = IpAddr>,
    ) -> io::Result<TcpListener> {
        let endpoint = Endpoint::among(address, listed);
        // An inherited listener has kept its accept queue while the agent restarted, so no
        // connection is refused. Look under both addresses, because a wildcard may have been bound
        // as the wildcard of the other family.
        let inherited = self.take_tcp(address).or_else(|| self.take_tcp(endpoint.address()));
        if let Some(listener) = inherited {
            listener.set_nonblocking(true)?;
            return Ok(listener);
        }

        let listener = endpoint.listen()?;
        self.store(&listener);
        Ok(listener)
    }

    /// Takes the inherited TCP listener bound to `address`, if any.
    pub fn take_tcp(&self, address: SocketAddr) -> Option<TcpListener> {
        let is_match =
            |socket: &Socket| matches!(socket, Socket::Tcp(bound, _) if *bound == address);
        match self.remove(is_match)? {
            Socket::Tcp(_, listener) => Some(listener),
            _ => None,
        }
    }

    /// Closes the sockets that no listener has taken, with a warning for each, because their clients
    /// get no response. Call it once every listener has started.
    pub fn close_unused(&self) {
        for inherited in self.inherited.lock().drain(..) {
            tracing::warn!(
                target: "herald_agent",
                "closed an inherited socket because no listener took it; to serve both 0.0.0.0 \
                 and ::, configure both addresses: {inherited}"
            );
        }
    }

    /// Closes the sockets that an earlier agent stored for another layout, both here and in
    /// systemd.
    fn release_outdated(&self) {
        let is_outdated = |inherited: &mut InheritedSocket| {
            inherited.name.starts_with(STORE_NAME_PREFIX)
                && Some(&inherited.name) != self.store_name.as_ref()
        };
        // Many sockets share one name, and each release waits for systemd, so deduplicate.
        let names: BTreeSet<String> = self
            .inherited
            .lock()
            .extract_if(.., is_outdated)
            .map(|inherited| inherited.name)
            .collect();
        for name in names {
            notify::release(&name);
        }
    }

    /// Takes the first inherited socket that `is_match` accepts.
    fn remove(&self, is_match: impl Fn(&Socket) -> bool) -> Option<Socket> {
        let mut sockets = self.inherited.lock();
        let index = sockets.iter().position(|inherited| is_match(&inherited.socket))?;
        let inherited = sockets.remove(index);
        tracing::info!(target: "herald_agent", "listening on an inherited socket: {inherited}");
        Some(inherited.socket)
    }
}

/// Describes the layout, which is everything that decides which sockets an agent binds: the
/// addresses, the number of workers, and the families that a wildcard stands for.
fn describe_layout(
    udp_addresses: &[SocketAddr],
    tcp_addresses: &[SocketAddr],
    workers: usize,
    host_has_ipv6: bool,
) -> String {
    let layout = format!("{udp_addresses:?} {tcp_addresses:?} {workers}");
    let mut addresses = udp_addresses.iter().chain(tcp_addresses);
    if !addresses.any(|address| address.ip().is_unspecified()) {
        return layout;
    }
    let families = if host_has_ipv6 { "IPv4 IPv6" } else { "IPv4" };
    format!("{layout} {families}")
}

/// Returns whether a socket bound to `bound` can serve one of the `configured` addresses. Either
/// wildcard is bound as `::` on a host with IPv6, and as `0.0.0.0` on one without.
fn is_covered(bound: SocketAddr, configured: &[SocketAddr]) -> bool {
    let is_wildcard_on_port =
        |address: &SocketAddr| address.ip().is_unspecified() && address.port() == bound.port();
    configured.contains(&bound)
        || (bound.ip().is_unspecified() && configured.iter().any(is_wildcard_on_port))
}

/// Takes the descriptor at `index`. Closes it unless it is a bound UDP or TCP socket.
fn take_socket(listen_fds: &mut ListenFd, index: usize) -> Socket {
    // A failed attempt leaves the descriptor in place, so each type can be tried in turn.
    if let Ok(Some(socket)) = listen_fds.take_udp_socket(index)
        && let Ok(address) = socket.local_addr()
    {
        return Socket::Udp(address, socket);
    }
    if let Ok(Some(listener)) = listen_fds.take_tcp_listener(index)
        && let Ok(address) = listener.local_addr()
    {
        return Socket::Tcp(address, listener);
    }
    if let Ok(Some(descriptor)) = listen_fds.take_raw_fd(index) {
        // This fails only if the descriptor is already closed.
        let _ = nix::unistd::close(descriptor);
    }
    Socket::Other
}

impl fmt::Display for InheritedSocket {
    fn fmt(&self, formatter: &mut fmt::Formatter<'_>) -> fmt::Result {
        match &self.socket {
            Socket::Udp(address, _) => write!(formatter, "{address} (udp)")?,
            Socket::Tcp(address, _) => write!(formatter, "{address} (tcp)")?,
            Socket::Other => formatter.write_str("neither UDP nor TCP")?,
        }
        if self.name.is_empty() {
            return Ok(());
        }
        write!(formatter, ", named {:?}", self.name)
    }
}

impl fmt::Debug for InheritedSockets {
    fn fmt(&self, formatter: &mut fmt::Formatter<'_>) -> fmt::Result {
        let sockets = self.inherited.lock();
        let texts = sockets.iter().map(ToString::to_string);
        formatter.debug_list().entries(texts).finish()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn address(text: &str) -> SocketAddr {
        text.parse().unwrap()
    }

    #[test]
    fn either_wildcard_covers_the_other_on_its_port() {
        let covers = |configured, bound| is_covered(address(bound), &[address(configured)]);
        assert!(covers("[::]:53", "0.0.0.0:53"));
        assert!(covers("0.0.0.0:53", "[::]:53"));
        assert!(!covers("[::]:53", "0.0.0.0:54"));
        assert!(!covers("[::]:53", "127.0.0.1:53"));
        assert!(!covers("127.0.0.1:53", "0.0.0.0:53"));
    }

    #[test]
    fn families_are_part_of_the_layout_of_a_wildcard() {
        let workers = 2;
        let layout =
            |text, host_has_ipv6| describe_layout(&[], &[address(text)], workers, host_has_ipv6);
        assert_eq!(layout("0.0.0.0:53", true), "[] [0.0.0.0:53] 2 IPv4 IPv6");
        assert_eq!(layout("[::]:53", false), "[] [[::]:53] 2 IPv4");
        assert_eq!(layout("127.0.0.1:53", true), "[] [127.0.0.1:53] 2");
    }

    #[test]
    fn socket_that_no_listener_takes_is_closed() {
        let sockets = InheritedSockets::default();
        let wildcard = address("0.0.0.0:8500");
        for bound in [wildcard, address("[::]:8500")] {
            // Only the recorded address is compared, so any listener can stand in.
            let listener = TcpListener::bind("127.0.0.1:0").unwrap();
            sockets.inherited.lock().push(InheritedSocket {
                name: String::new(),
                socket: Socket::Tcp(bound, listener),
            });
        }

        sockets.listen(wildcard, [wildcard.ip()]).unwrap();
        assert_eq!(format!("{sockets:?}"), r#"["[::]:8500 (tcp)"]"#);

        sockets.close_unused();
        assert_eq!(format!("{sockets:?}"), "[]");
    }
}
