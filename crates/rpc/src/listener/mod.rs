//! Listens on 8300 and takes connections in, within bounds.
//!
//! **Invariant**: a refused connection is closed at once and counted; nothing is read of it.

use std::io;
use std::net::{IpAddr, SocketAddr};
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicUsize};
use std::time::Duration;

use socket2::{Domain, Socket, Type};
use tokio::net::{TcpListener, TcpStream};
use tokio::sync::broadcast;

use herald_base::conn_limit::shares::Shares;
use herald_base::conn_limit::{Clients, Full};
use herald_base::document::keys;
use herald_base::log::OncePerAddress;
use herald_base::metrics::{GaugeGuard, Metrics};
use herald_base::task::Tasks;
use herald_base::tls::Tls;

use super::codec::Budget;
use super::connection::Server;
use super::counts::{Counts, Refusal};
use super::dial::tune;
use super::serve::Calls;
use super::{ConnectionHandler, Service, serve, yamux};

/// Connections that may wait to be accepted.
const BACKLOG: i32 = 1_024;
/// Pause after a connection could not be accepted, mostly for want of file descriptors.
const ACCEPT_PAUSE: Duration = Duration::from_millis(50);
/// Bound of the wait for the first octet, whatever is configured.
const HANDSHAKE_TIMEOUT_MAX: Duration = Duration::from_secs(3_600);
/// Octets of requests that are being read, over all connections.
const REQUESTS_OCTETS_MAX: usize = 64 << 20;
/// Of which one address may have so many.
const REQUESTS_OF_SOURCE_OCTETS_MAX: usize = 16 << 20;
/// Streams over all muxes.
const STREAMS_MAX: usize = 65_536;
/// Of which one address may have so many.
const STREAMS_OF_SOURCE_MAX: usize = 16_384;
/// Unread octets of all streams of a mux.
const UNREAD_OCTETS_MAX: usize = 2 << 20;
/// Silence after which an agent is pinged. Agents ping after 30 s, so only one side does.
const PING_INTERVAL: Duration = Duration::from_secs(35);

/// Ends of connections by which a subscriber may lag.
const ENDED_MAX: usize = 1_024;

keys! {
    /// Where it listens, and its bounds.
    #[derive(Clone, Debug)]
    pub struct Config {
        /// Address to listen on (`bind_addr` and `ports.server`); port 0 takes a free one.
        bind: SocketAddr = bind,
        /// Connections in all.
        connections_max: usize = CONNECTIONS_MAX,
        /// Most connections that one address may have to the server port; 0 leaves only the limit
        /// on all connections. Many agents may share an address, as the containers of a host do.
        connections_of_client_max: usize = 1_000
            => connections("limits.rpc_max_conns_per_client", CONNECTIONS_MAX)
                .reloads().shown("RPCMaxConnsPerClient"),
        /// Longest time that a server waits for the first octet of a connection, and for its TLS
        /// handshake.
        handshake_timeout: Duration = Duration::from_secs(5)
            => span("limits.rpc_handshake_timeout", Duration::from_millis(1)..=Duration::MAX)
                .shown_as("RPCHandshakeTimeout", time),
        /// Streams of one mux. Each long poll of an agent takes one.
        streams_max: usize = 4_096,
        /// Longest request, in octets.
        request_octets_max: usize = 4 * 1_024 * 1_024,
        /// TLS; `None` if no certificate is configured.
        tls: Option<Tls>,
        /// Whether connections without TLS are refused (`verify_incoming`, `verify_incoming_rpc`).
        tls_only: bool,
    }
    pub fn new(bind: SocketAddr);
}

/// Connections in all: one for each agent of a large datacenter.
const CONNECTIONS_MAX: usize = 16_384;

/// Why it does not listen. Nothing is left running.
#[derive(Debug, thiserror::Error)]
pub enum StartError {
    /// Another program may have the port.
    #[error("cannot listen for servers and agents on {address}: {source}")]
    Listen {
        /// Address asked for.
        address: SocketAddr,
        /// Why not.
        source: io::Error,
    },
}

/// The handlers that a first octet selects.
#[derive(Clone)]
pub struct Handlers {
    /// Calls, muxes and snapshots.
    pub service: Arc<dyn Service>,
    /// Raft between herald servers; without it such connections are closed.
    pub raft: Option<Arc<dyn ConnectionHandler>>,
}

/// A bound socket that accepts no connections yet.
#[derive(Debug)]
pub struct Listener {
    config: Config,
    socket: TcpListener,
    address: SocketAddr,
    of_client_max: Arc<AtomicUsize>,
    ended: broadcast::Sender<IpAddr>,
}

impl Listener {
    /// Takes the port. Must be called inside a runtime.
    ///
    /// # Errors
    /// [`StartError`].
    pub fn bind(config: Config) -> Result<Self, StartError> {
        let address = config.bind;
        let bound = listen(address).and_then(|socket| Ok((socket.local_addr()?, socket)));
        let (address, socket) = bound.map_err(|source| StartError::Listen { address, source })?;
        Ok(Self {
            of_client_max: Arc::new(AtomicUsize::new(config.connections_of_client_max)),
            config,
            socket,
            address,
            ended: broadcast::Sender::new(ENDED_MAX),
        })
    }

    /// Addresses whose muxes, or connections of servers, have ended from now on: an agent there may
    /// be gone.
    pub fn ended(&self) -> broadcast::Receiver<IpAddr> {
        self.ended.subscribe()
    }

    /// The address that it has.
    pub fn address(&self) -> SocketAddr {
        self.address
    }

    /// Connections of one address, at most: what is stored here counts from then on, for connections
    /// that come.
    pub fn connections_of_client_max(&self) -> Arc<AtomicUsize> {
        Arc::clone(&self.of_client_max)
    }

    /// Begins to take connections in.
    pub fn serve(self, handlers: Handlers, metrics: &Metrics, tasks: &Tasks) {
        self.start(handlers, Counts::new(metrics), tasks);
    }

    fn start(self, handlers: Handlers, counts: Counts, tasks: &Tasks) {
        let clients = Clients::new(self.config.connections_max, self.of_client_max);
        let server = server(self.config, handlers, self.ended, counts, tasks);
        tasks.spawn(accept(self.socket, server, clients));
    }
}

/// Makes the server for accepted connections.
fn server(
    config: Config,
    handlers: Handlers,
    ended: broadcast::Sender<IpAddr>,
    counts: Counts,
    tasks: &Tasks,
) -> Arc<Server> {
    Arc::new(Server {
        mux: yamux::Settings {
            streams_max: config.streams_max,
            unread_octets_max: UNREAD_OCTETS_MAX,
            overflows: counts.streams_overflowed.clone(),
            ping_interval: PING_INTERVAL,
            ..yamux::Settings::default()
        },
        calls: Calls {
            service: handlers.service,
            counts: counts.clone(),
            request_octets_max: config.request_octets_max,
        },
        raft: handlers.raft,
        ended,
        counts,
        tls: config.tls,
        tls_only: config.tls_only,
        handshake_timeout: config.handshake_timeout.min(HANDSHAKE_TIMEOUT_MAX),
        requests: Budget::shares(REQUESTS_OCTETS_MAX, REQUESTS_OF_SOURCE_OCTETS_MAX),
        answers: serve::answers(),
        streams: Shares::new(STREAMS_MAX, STREAMS_OF_SOURCE_MAX),
        tasks: tasks.clone(),
        told: AtomicBool::new(false),
    })
}

/// A listening socket whose connections notice that their peer is gone.
fn listen(address: SocketAddr) -> io::Result<TcpListener> {
    let socket = Socket::new(Domain::for_address(address), Type::STREAM, None)?;
    socket.set_nonblocking(true)?;
    socket.set_reuse_address(true)?;
    // Connections inherit the options.
    tune(&socket);
    socket.bind(&address.into())?;
    socket.listen(BACKLOG)?;
    TcpListener::from_std(socket.into())
}

async fn accept(socket: TcpListener, server: Arc<Server>, clients: Arc<Clients>) {
    let mut told = false;
    let refusals = Refusals::default();
    loop {
        match socket.accept().await {
            Ok((connection, peer)) => {
                told = false;
                if let Err(full) = admit(connection, peer, &server, &clients) {
                    refusals.tell(full, peer.ip());
                }
            }
            Err(error) => {
                server.counts.accept_failures.inc();
                // Once until it works again: it is tried many times a second.
                if !std::mem::replace(&mut told, true) {
                    tracing::warn!("rpc cannot accept connections: {error}");
                }
                tokio::time::sleep(ACCEPT_PAUSE).await;
            }
        }
    }
}

/// Serves a connection in a task of its own.
///
/// # Errors
/// There are too many; it is closed.
fn admit(
    connection: TcpStream,
    peer: SocketAddr,
    server: &Arc<Server>,
    clients: &Arc<Clients>,
) -> Result<(), Full> {
    let place = clients.enter(peer.ip()).inspect_err(|full| {
        let refusal = match full {
            Full::All => Refusal::Connections,
            Full::Client => Refusal::ClientConnections,
        };
        server.counts.refused.with([refusal.into()]).inc();
    })?;
    let serving = Arc::clone(server);
    server.tasks.spawn(async move {
        let _open = (GaugeGuard::new(&serving.counts.open), place);
        serving.serve(connection, peer).await;
    });
    Ok(())
}

/// Tells operators whose connections are refused, once a minute for each address: agents that never
/// get in show nowhere else.
#[derive(Debug, Default)]
struct Refusals(OncePerAddress);

impl Refusals {
    fn tell(&self, full: Full, address: IpAddr) {
        let address = address.to_canonical();
        if !self.0.is_due(address) {
            return;
        }
        match full {
            Full::Client => tracing::warn!(
                "refused a connection of {address}: it has as many as one address may have \
                 (limits.rpc_max_conns_per_client, fewer where ulimit -n is low); agents there cannot \
                 reach this server"
            ),
            Full::All => tracing::warn!(
                "refused a connection of {address}: this server has as many as it takes (a quarter \
                 of ulimit -n, at most 16,384; LimitNOFILE in its systemd unit raises that)"
            ),
        }
    }
}

#[cfg(test)]
mod tests;
