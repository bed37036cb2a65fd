//! Sockets that another program opened for this agent and hands over at its start, as systemd does:
//! `LISTEN_FDS`, `LISTEN_PID` and `LISTEN_FDNAMES` of `sd_listen_fds(3)`.
//!
//! That program keeps them open, so what arrives while no agent runs waits in them for the next one.
//! Owns finding them, and closing those that no part listens on; a part that listens on an address
//! asks here before it binds.

use std::fmt;
use std::net::{SocketAddr, TcpListener, UdpSocket};
use std::sync::{Arc, Mutex, MutexGuard};

use listenfd::ListenFd;

/// Sockets that no listener has taken yet. Clones share them.
#[derive(Clone, Default)]
pub struct Sockets(Arc<Mutex<Vec<InheritedSocket>>>);

/// One of them.
#[derive(Debug)]
struct InheritedSocket {
    /// `FileDescriptorName=` of the unit, for people.
    name: String,
    socket: Socket,
}

#[derive(Debug)]
enum Socket {
    Datagrams(SocketAddr, UdpSocket),
    Listener(SocketAddr, TcpListener),
    /// Nothing that an agent listens on.
    Other,
}

impl Sockets {
    /// Takes the sockets that are meant for this process, and removes `LISTEN_FDS` and `LISTEN_PID`,
    /// so that no program it starts takes them for its own. To be called before the first thread is
    /// started.
    pub fn from_environment() -> Self {
        let mut found = ListenFd::from_env();
        let names = std::env::var("LISTEN_FDNAMES").unwrap_or_default();
        let names = names.split(':').map(str::to_owned);
        let sockets = (0..found.len()).zip(names.chain(std::iter::repeat_with(String::new)));
        let sockets = sockets.map(|(index, name)| InheritedSocket {
            name,
            socket: take(&mut found, index),
        });
        Self(Arc::new(Mutex::new(sockets.collect())))
    }

    /// Closes every socket that is not at one of these addresses, and says so: the process that handed it
    /// over has another address in mind than the configuration.
    pub fn keep(&self, datagrams: &[SocketAddr], listeners: &[SocketAddr]) {
        self.lock().retain(|handed| {
            let is_wanted = match &handed.socket {
                Socket::Datagrams(address, _) => datagrams.contains(address),
                Socket::Listener(address, _) => listeners.contains(address),
                Socket::Other => false,
            };
            if !is_wanted {
                tracing::warn!(
                    target: "herald::agent",
                    "closed a socket that was handed over, since nothing is configured to listen there: {handed}"
                );
            }
            is_wanted
        });
    }

    /// The UDP socket at `address`, if one was handed over.
    pub fn datagrams(&self, address: SocketAddr) -> Option<UdpSocket> {
        let is_it = |handed: &InheritedSocket| matches!(handed.socket, Socket::Datagrams(at, _) if at == address);
        match self.remove(is_it)? {
            Socket::Datagrams(_, socket) => Some(socket),
            _ => None,
        }
    }

    /// The TCP listener at `address`, if one was handed over.
    pub fn listener(&self, address: SocketAddr) -> Option<TcpListener> {
        let is_it = |handed: &InheritedSocket| matches!(handed.socket, Socket::Listener(at, _) if at == address);
        match self.remove(is_it)? {
            Socket::Listener(_, listener) => Some(listener),
            _ => None,
        }
    }

    fn remove(&self, is_it: impl Fn(&InheritedSocket) -> bool) -> Option<Socket> {
        let mut sockets = self.lock();
        let index = sockets.iter().position(is_it)?;
        let handed = sockets.remove(index);
        tracing::info!(target: "herald::agent", "listening on a socket that was handed over: {handed}");
        Some(handed.socket)
    }

    fn lock(&self) -> MutexGuard<'_, Vec<InheritedSocket>> {
        self.0.lock().expect("no holder of this lock panics")
    }
}

/// The descriptor at `index`. What is no socket of an address is closed.
fn take(found: &mut ListenFd, index: usize) -> Socket {
    if let Ok(Some(socket)) = found.take_udp_socket(index)
        && let Ok(address) = socket.local_addr()
    {
        return Socket::Datagrams(address, socket);
    }
    if let Ok(Some(listener)) = found.take_tcp_listener(index)
        && let Ok(address) = listener.local_addr()
    {
        return Socket::Listener(address, listener);
    }
    if let Ok(Some(descriptor)) = found.take_raw_fd(index) {
        // One that is not open is closed already.
        let _ = nix::unistd::close(descriptor);
    }
    Socket::Other
}

impl fmt::Display for InheritedSocket {
    fn fmt(&self, formatter: &mut fmt::Formatter<'_>) -> fmt::Result {
        match &self.socket {
            Socket::Datagrams(address, _) => write!(formatter, "{address} (udp)")?,
            Socket::Listener(address, _) => write!(formatter, "{address} (tcp)")?,
            Socket::Other => formatter.write_str("neither UDP nor TCP")?,
        }
        if self.name.is_empty() {
            return Ok(());
        }
        write!(formatter, ", named {:?}", self.name)
    }
}

impl fmt::Debug for Sockets {
    fn fmt(&self, formatter: &mut fmt::Formatter<'_>) -> fmt::Result {
        let sockets = self.lock();
        let texts = sockets.iter().map(ToString::to_string);
        formatter.debug_list().entries(texts).finish()
    }
}
