//! Listens on port 8300 and accepts connections, subject to limits.
//!
//! **Invariant**: a rejected connection is closed immediately and counted. Nothing is read from it.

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

/// Length of the kernel's accept queue.
const BACKLOG: i32 = 1_024;
/// Delay after a failed accept, which usually means that file descriptors ran out.
const ACCEPT_PAUSE: Duration = Duration::from_millis(50);
/// Upper bound on the configured handshake timeout.
const HANDSHAKE_TIMEOUT_MAX: Duration = Duration::from_secs(3_600);
/// Maximum bytes of partly read requests, across all connections.
const REQUESTS_OCTETS_MAX: usize = 64 << 20;
/// Maximum bytes of partly read requests per peer address.
const REQUESTS_OF_SOURCE_OCTETS_MAX: usize = 16 << 20;
/// Maximum open streams, across all muxes.
const STREAMS_MAX: usize = 65_536;
/// Maximum open streams per peer address.
const STREAMS_OF_SOURCE_MAX: usize = 16_384;
/// Maximum unread bytes across the streams of one mux.
const UNREAD_OCTETS_MAX: usize = 2 << 20;
/// Idle time after which an agent is pinged. Agents ping after 30 s, so normally only they do.
const PING_INTERVAL: Duration = Duration::from_secs(35);

/// How many disconnect events a subscriber may lag behind.
const ENDED_MAX: usize = 1_024;

keys! {
    /// The listener's address and limits.
    #[derive(Clone, Debug)]
    pub struct Config {
        /// Address to listen on (`bind_addr` and `ports.server`). Port 0 picks a free port.
        bind: SocketAddr = bind,
        /// Maximum number of connections in total.
        connections_max: usize = CONNECTIONS_MAX,
        /// Maximum number of connections to the server port from one address. With 0, only the
        /// limit on all connections applies. Many agents may share an address, as the containers on
        /// a host do.
        connections_of_client_max: usize = 1_000
            => connections("limits.rpc_max_conns_per_client", CONNECTIONS_MAX)
                .reloads().shown("RPCMaxConnsPerClient"),
        /// How long a server waits for the first byte of a connection, including its TLS handshake.
        handshake_timeout: Duration = Duration::from_secs(5)
            => span("limits.rpc_handshake_timeout", Duration::from_millis(1)..=Duration::MAX)
                .shown_as("RPCHandshakeTimeout", time),
        /// Maximum streams per mux. Each blocking query from an agent uses one.
        streams_max: usize = 4_096,
        /// Maximum size of a request, in bytes.
        request_octets_max: usize = 4 * 1_024 * 1_024,
        /// TLS; `None` if no certificate is configured.
        tls: Option<Tls>,
        /// Whether plaintext connections are rejected (`verify_incoming`, `verify_incoming_rpc`).
        tls_only: bool,
    }
    pub fn new(bind: SocketAddr);
}

/// Maximum connections in total: enough for one per agent in a large datacenter.
const CONNECTIONS_MAX: usize = 16_384;

/// Why the listener failed to start. Nothing is left running.
#[derive(Debug, thiserror::Error)]
pub enum StartError {
    /// The port could not be bound. Another program may be using it.
    #[error("cannot listen for servers and agents on {address}: {source}")]
    Listen {
        /// The requested address.
        address: SocketAddr,
        /// The underlying error.
        source: io::Error,
    },
}

/// The handlers that the protocol byte selects between.
#[derive(Clone)]
pub struct Handlers {
    /// Handles RPCs, muxes and snapshots.
    pub service: Arc<dyn Service>,
    /// Handles Raft between herald servers. If `None`, such connections are closed.
    pub raft: Option<Arc<dyn ConnectionHandler>>,
}

/// A bound socket that is not yet accepting connections.
#[derive(Debug)]
pub struct Listener {
    config: Config,
    socket: TcpListener,
    address: SocketAddr,
    of_client_max: Arc<AtomicUsize>,
    ended: broadcast::Sender<IpAddr>,
}

impl Listener {
    /// Binds the port. Must be called inside a Tokio runtime.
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

    /// Subscribes to the addresses of peers whose mux or server connection closes. The agent at
    /// such an address may be down.
    pub fn ended(&self) -> broadcast::Receiver<IpAddr> {
        self.ended.subscribe()
    }

    /// Returns the bound address.
    pub fn address(&self) -> SocketAddr {
        self.address
    }

    /// Returns a handle to the per-address connection limit. A stored value applies to new
    /// connections.
    pub fn connections_of_client_max(&self) -> Arc<AtomicUsize> {
        Arc::clone(&self.of_client_max)
    }

    /// Starts accepting connections.
    pub fn serve(self, handlers: Handlers, metrics: &Metrics, tasks: &Tasks) {
        self.start(handlers, Counts::new(metrics), tasks);
    }

    fn start(self, handlers: Handlers, counts: Counts, tasks: &Tasks) {
        let clients = Clients::new(self.config.connections_max, self.of_client_max);
        let server = server(self.config, handlers, self.ended, counts, tasks);
        tasks.spawn(accept(self.socket, server, clients));
    }
}

/// Builds the server for accepted connections.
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

/// Creates a listening socket whose connections have TCP keepalive enabled.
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
                // Log once per outage, since accept is retried many times a second.
                if !std::mem::replace(&mut told, true) {
                    tracing::warn!("rpc cannot accept connections: {error}");
                }
                tokio::time::sleep(ACCEPT_PAUSE).await;
            }
        }
    }
}

/// Serves a connection in its own task.
///
/// # Errors
/// A connection limit was reached. The connection is closed.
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

/// Logs rejected connections, once a minute per address. Agents that can never connect show up
/// nowhere else.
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
