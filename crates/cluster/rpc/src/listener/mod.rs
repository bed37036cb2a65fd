//! Listens on port 8300 and accepts connections, subject to limits.
//!
//! **Invariant**: a rejected connection is closed and counted. At most its handshake is read.

use std::io;
use std::net::{IpAddr, SocketAddr};
use std::sync::Arc;
use std::sync::atomic::AtomicUsize;
use std::time::Duration;

use tokio::sync::broadcast;

use herald_document::keys;
use herald_runtime::conn_limit::quota::QuotaPool;
use herald_runtime::listen::canonical;
use herald_runtime::log::OncePerAddress;
use herald_runtime::metrics::{GaugeGuard, Metrics};
use herald_runtime::net::{TcpListener, TcpStream};
use herald_runtime::retry::{Backoff, Retry};
use herald_runtime::task::Tasks;
use herald_tls::Tls;

use super::admission::Limits;
use super::codec::MemoryBudget;
use super::connection::Server;
use super::dial::set_socket_options;
use super::drain::Drain;
use super::metrics::{RejectReason, RpcMetrics};
use super::response_memory::response_quota;
use super::serve::CallServer;
use super::{ConnectionHandler, Service, yamux};

/// Delay after a failed accept, which usually means that file descriptors ran out.
const ACCEPT_BACKOFF: Duration = Duration::from_millis(50);
/// Upper bound on the configured handshake timeout.
const MAX_HANDSHAKE_TIMEOUT: Duration = Duration::from_secs(3_600);
/// Maximum connections in total: enough for one per agent in a large datacenter.
const MAX_CONNECTIONS: usize = 16_384;
/// Maximum bytes of requests, across all connections. Blocking queries that have been read count
/// against a separate quota of the same size.
const MAX_REQUEST_MEMORY: usize = 64 << 20;
/// Maximum bytes that one peer address may hold of the quota for requests, and also of the quota
/// for blocking queries.
const MAX_REQUEST_MEMORY_PER_PEER: usize = 16 << 20;
/// Maximum open streams, across all yamux sessions (muxes).
const MAX_STREAMS: usize = 65_536;
/// Maximum open streams per peer address: enough for a blocking query from each HTTP connection of
/// an agent, and for its own calls.
const MAX_STREAMS_PER_PEER: usize = 32_768;
/// Further streams for when a few agents have used up [`MAX_STREAMS`], so that the other agents can
/// still sync. A blocking query that an agent makes for a client of its API may not use them.
const RESERVED_STREAMS: usize = 32_768;
/// Maximum reserved streams per peer address.
const RESERVED_STREAMS_PER_PEER: usize = 128;
/// Maximum unread bytes across the streams of one mux.
const MAX_UNREAD_BYTES: usize = 2 << 20;
/// Idle time after which the server pings an agent. Agents send their own ping after 30 s, so the
/// server normally sends none.
const PING_INTERVAL: Duration = Duration::from_secs(35);

/// How many disconnect events a subscriber may lag behind.
const DISCONNECT_CHANNEL_CAPACITY: usize = 1_024;

keys! {
    /// The listener's address and limits.
    #[derive(Clone, Debug)]
    pub struct Config {
        /// Address to listen on (`bind_addr` and `ports.server`). Port 0 picks a free port.
        bind: SocketAddr = bind,
        /// Maximum number of connections in total.
        max_connections: usize = MAX_CONNECTIONS,
        /// Maximum number of connections to the server port from one address. With 0, only the
        /// limit on the total number of connections applies. Many agents may share an address, for
        /// example the containers on one host.
        max_conns_per_client: usize = 1_000
            => connection_limit("limits.rpc_max_conns_per_client", MAX_CONNECTIONS)
                .reloads().shown("RPCMaxConnsPerClient"),
        /// How long a server waits for a new connection to send its first byte, including the time
        /// for a TLS handshake.
        handshake_timeout: Duration = Duration::from_secs(5)
            => duration_clamped("limits.rpc_handshake_timeout", Duration::from_millis(1)..=Duration::MAX)
                .shown_as("RPCHandshakeTimeout", as_go_duration),
        /// Maximum streams per yamux session. Each blocking query from an agent uses one stream.
        max_streams: usize = MAX_STREAMS_PER_PEER,
        /// Maximum size of a request, in bytes.
        max_request_bytes: usize = 4 * 1_024 * 1_024,
        /// TLS; `None` if no certificate is configured.
        tls: Option<Tls>,
        /// Whether plaintext connections are rejected (`verify_incoming`, `verify_incoming_rpc`).
        tls_only: bool,
    }
    pub fn new(bind: SocketAddr);
}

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

/// The handlers of inbound connections. The first byte of a connection selects one of them.
#[derive(Clone)]
pub struct Handlers {
    /// Handles RPCs, with or without multiplexing, and snapshot requests.
    pub service: Arc<dyn Service>,
    /// Handles Raft between herald servers. If `None`, such connections are closed.
    pub raft: Option<Arc<dyn ConnectionHandler>>,
    /// Handles requests for a certificate, whose callers are not authenticated. If `None`, such
    /// connections are closed.
    pub enrolment: Option<Arc<dyn ConnectionHandler>>,
    /// Handles the subscriptions of Consul's streaming backend. If `None`, such connections are closed.
    pub subscriptions: Option<Arc<dyn ConnectionHandler>>,
}

/// A bound socket that is not yet accepting connections.
#[derive(Debug)]
pub struct Listener {
    config: Config,
    socket: TcpListener,
    address: SocketAddr,
    max_conns_per_client: Arc<AtomicUsize>,
    disconnects: broadcast::Sender<IpAddr>,
}

impl Listener {
    /// Binds the port. Must be called inside a Tokio runtime.
    ///
    /// # Errors
    /// [`StartError`].
    pub fn bind(config: Config) -> Result<Self, StartError> {
        let requested = config.bind;
        let listen_error = |source: io::Error| StartError::Listen { address: requested, source };
        // Accepted connections inherit `TCP_NODELAY` and the keepalive settings from this socket.
        let socket = TcpListener::bind(requested, set_socket_options).map_err(listen_error)?;
        // The kernel picks the port if the requested one is 0.
        let port = socket.local_addr().map_err(listen_error)?.port();
        let address = SocketAddr::new(requested.ip(), port);

        Ok(Self {
            max_conns_per_client: Arc::new(AtomicUsize::new(config.max_conns_per_client)),
            config,
            socket,
            address,
            disconnects: broadcast::Sender::new(DISCONNECT_CHANNEL_CAPACITY),
        })
    }

    /// Subscribes to disconnects. The receiver gets the peer's address whenever a yamux session or
    /// a Raft connection closes, which suggests that the agent at that address is down.
    pub fn subscribe_disconnects(&self) -> broadcast::Receiver<IpAddr> {
        self.disconnects.subscribe()
    }

    /// Returns the bound address.
    pub fn address(&self) -> SocketAddr {
        self.address
    }

    /// Returns a handle to the per-address connection limit. Storing a value in it changes the
    /// limit for new connections.
    pub fn max_conns_per_client(&self) -> Arc<AtomicUsize> {
        Arc::clone(&self.max_conns_per_client)
    }

    /// Starts accepting connections, until `tasks` stop or [`Drain::run`] is called on the result.
    pub fn serve(self, handlers: Handlers, metrics: &Metrics, tasks: &Tasks) -> Drain {
        self.start(handlers, RpcMetrics::new(metrics), tasks)
    }

    fn start(self, handlers: Handlers, rpc_metrics: RpcMetrics, tasks: &Tasks) -> Drain {
        let limits = Limits::new(self.config.max_connections, self.max_conns_per_client);
        let server = build_server(self.config, handlers, self.disconnects, rpc_metrics, tasks);
        let drain = server.drain.clone();

        // A drain drops the loop, which closes the socket.
        let Drain { started, port_closed, .. } = drain.clone();
        let accepting = accept_loop(self.socket, server, limits);
        tasks.spawn_named("rpc-accept", async move {
            started.run_until_cancelled(accepting).await;
            port_closed.cancel();
        });
        drain
    }
}

/// Builds the server for accepted connections.
fn build_server(
    config: Config,
    handlers: Handlers,
    disconnects: broadcast::Sender<IpAddr>,
    rpc_metrics: RpcMetrics,
    tasks: &Tasks,
) -> Arc<Server> {
    let drain = Drain::default();
    Arc::new(Server {
        mux: yamux::Settings {
            max_streams: config.max_streams,
            max_unread_bytes: MAX_UNREAD_BYTES,
            overflows: rpc_metrics.streams_overflowed.clone(),
            ping_interval: PING_INTERVAL,
            ..yamux::Settings::default()
        },
        calls: CallServer {
            service: handlers.service,
            metrics: rpc_metrics.clone(),
            max_request_bytes: config.max_request_bytes,
            in_flight: drain.calls.clone(),
        },
        raft: handlers.raft,
        enrolment: handlers.enrolment,
        subscriptions: handlers.subscriptions,
        disconnects,
        metrics: rpc_metrics,
        tls: config.tls,
        tls_only: config.tls_only,
        rejection_log: OncePerAddress::default(),
        handshake_timeout: config.handshake_timeout.min(MAX_HANDSHAKE_TIMEOUT),
        request_memory: MemoryBudget::per_peer(MAX_REQUEST_MEMORY, MAX_REQUEST_MEMORY_PER_PEER),
        query_memory: MemoryBudget::per_peer(MAX_REQUEST_MEMORY, MAX_REQUEST_MEMORY_PER_PEER),
        response_memory: response_quota(),
        streams: QuotaPool::new(MAX_STREAMS, MAX_STREAMS_PER_PEER),
        reserved_streams: QuotaPool::new(RESERVED_STREAMS, RESERVED_STREAMS_PER_PEER),
        tasks: tasks.clone(),
        drain,
    })
}

async fn accept_loop(socket: TcpListener, server: Arc<Server>, limits: Arc<Limits>) {
    let mut retry = Retry::new(Backoff::constant(ACCEPT_BACKOFF));
    loop {
        match socket.accept().await {
            Ok((connection, peer)) => {
                retry.succeeded(|| tracing::info!("rpc accepts connections again"));
                admit(connection, canonical(peer), &server, &limits);
                // Accept a burst only as fast as its handshakes run. Otherwise they would delay the
                // open connections, and displace each other before any had finished.
                tokio::task::yield_now().await;
            }
            Err(error) => {
                server.metrics.accept_failures.inc();
                retry.failed(|| tracing::warn!("rpc cannot accept connections: {error}")).await;
            }
        }
    }
}

/// Serves a connection in its own task, or closes it if its address has too many connections.
fn admit(connection: TcpStream, peer: SocketAddr, server: &Arc<Server>, limits: &Arc<Limits>) {
    let Some(admission) = limits.admit(peer.ip()) else {
        server.metrics.rejected.with([RejectReason::ClientConnections.into()]).inc();
        let reason = "the per-address limit is reached (limits.rpc_max_conns_per_client, lower if \
                      ulimit -n is low); agents there cannot reach this server";
        server.warn_rejected(peer, reason);
        return;
    };
    let task_server = Arc::clone(server);
    server.tasks.spawn(async move {
        let _open = GaugeGuard::new(&task_server.metrics.open);
        task_server.serve(connection, peer, admission).await;
    });
}

#[cfg(test)]
mod tests;
