//! Accepts connections, enforces the connection limits, and passes each request to the router.

pub(crate) mod body;
pub(crate) mod body_budget;
pub(crate) mod connection;
pub(crate) mod host;
mod https;
pub(crate) mod in_process;
pub(crate) mod local_hostnames;
pub(crate) mod metrics;
pub(crate) mod path;
mod requests;
pub(crate) mod response_budget;
mod span;
pub(crate) mod unix;

use std::io;
use std::net::{IpAddr, Ipv4Addr, SocketAddr};
use std::sync::Arc;
use std::time::Duration;

use axum::Router;
use tokio::io::AsyncWriteExt;
use tokio::net::{TcpListener, TcpStream, UnixListener};
use tokio::sync::Semaphore;

use herald_runtime::activation::InheritedSockets;
use herald_runtime::conn_limit::{ConnectionLimiter, LimitReached};
use herald_runtime::listen::canonical;
use herald_runtime::log::OncePerAddress;
use herald_runtime::metrics::GaugeGuard;
use herald_runtime::task::Tasks;
use herald_tls::Tls;

use self::connection::linger;
use self::host::HostPolicy;
use self::metrics::{HttpMetrics, Limit};
use self::requests::{Server, serve_http1};
use self::response_budget::ResponseBudget;
use super::app::SharedApp;
use super::{Config, StartError};

pub(crate) use self::requests::moved_permanently;

/// Delay after a failed accept, which usually means the process is out of file descriptors.
const ACCEPT_BACKOFF: Duration = Duration::from_millis(50);
/// Maximum number of rejected connections kept open to deliver their error. Further ones are closed
/// immediately.
const MAX_PENDING_REJECTIONS: usize = 256;

/// The sockets on which the server accepts connections.
pub(crate) struct Listeners {
    pub(crate) http: Vec<BoundListener>,
    pub(crate) https: Vec<BoundListener>,
    unix: Vec<UnixListener>,
}

/// A TCP listener and its address.
#[derive(Debug)]
pub(crate) struct BoundListener {
    /// The configured address, with the port that was actually bound.
    pub(crate) address: SocketAddr,
    listener: TcpListener,
}

impl Listeners {
    /// Binds every address and Unix socket in `config`. The HTTPS addresses are bound only if there
    /// is a certificate.
    ///
    /// # Errors
    /// Fails at the first socket that cannot be bound, and releases the others.
    pub(crate) async fn bind(config: &Config) -> Result<Self, StartError> {
        let mut listeners = Self {
            http: listen(&config.listen, &config.sockets)?,
            https: Vec::new(),
            unix: Vec::new(),
        };
        if config.tls.is_some() {
            listeners.https = listen(&config.listen_tls, &config.sockets)?;
        }
        for path in &config.listen_unix {
            let listener = unix::listen(path, &config.unix_sockets)
                .await
                .map_err(|source| StartError::ListenUnix { path: path.clone(), source })?;
            listeners.unix.push(listener);
        }
        Ok(listeners)
    }
}

/// Binds every address.
///
/// # Errors
/// Fails at the first address that cannot be bound, and releases the others.
fn listen(
    addresses: &[SocketAddr],
    sockets: &InheritedSockets,
) -> Result<Vec<BoundListener>, StartError> {
    let mut listeners = Vec::with_capacity(addresses.len());
    for &address in addresses {
        let listen_error = |source| StartError::Listen { address, source };
        // The other addresses decide whether a wildcard address covers both IPv4 and IPv6.
        let listener = sockets
            .listen(address, addresses.iter().map(SocketAddr::ip))
            .and_then(TcpListener::from_std)
            .map_err(listen_error)?;
        // If the configured port is 0, the operating system has picked another.
        let port = listener.local_addr().map_err(listen_error)?.port();
        listeners.push(BoundListener { address: SocketAddr::new(address.ip(), port), listener });
    }
    Ok(listeners)
}

/// Accepts connections until the tasks stop. Returns the connection limiter, whose limit per client
/// address can be changed at run time.
pub(crate) fn serve(
    config: Config,
    listeners: Listeners,
    router: Router,
    app: SharedApp,
    metrics: HttpMetrics,
    tasks: &Tasks,
) -> Arc<ConnectionLimiter> {
    let clients = ConnectionLimiter::new(config.max_connections, Arc::default());
    clients.set_limit(config.max_connections_per_client);
    // Rejected connections hold file descriptors too, so the number that stay open to receive their
    // error is kept to a fraction of the connection limit.
    let max_rejections = (config.max_connections / 4).clamp(1, MAX_PENDING_REJECTIONS);
    let server = Arc::new(Server {
        clients: Arc::clone(&clients),
        http2_requests: https::request_limiter(),
        rejection_permits: Arc::new(Semaphore::new(max_rejections)),
        rejection_log: OncePerAddress::default(),
        response_budget: ResponseBudget::new(config.max_response_bytes),
        router,
        app,
        metrics,
        tasks: tasks.clone(),
        stopping: tasks.stopping(),
        host_policy: HostPolicy::new(config.allowed_hosts.clone()),
        config,
    });

    for bound in listeners.http {
        tasks.spawn_named("http-accept", Arc::clone(&server).accept(bound.listener, None));
    }
    for bound in listeners.https {
        let tls = server.config.tls.clone();
        tasks.spawn_named("http-accept", Arc::clone(&server).accept(bound.listener, tls));
    }
    for listener in listeners.unix {
        tasks.spawn_named("http-accept", Arc::clone(&server).accept_unix(listener));
    }
    clients
}

impl Server {
    /// Accepts the connections of a TCP listener. With `tls`, they are served as HTTPS.
    async fn accept(self: Arc<Self>, listener: TcpListener, tls: Option<Tls>) {
        loop {
            match listener.accept().await {
                Ok((stream, client)) => self.admit(stream, canonical(client), tls.as_ref()),
                Err(error) => back_off(error).await,
            }
        }
    }

    /// Accepts the connections of a Unix socket. They count against the limits of the loopback
    /// address.
    async fn accept_unix(self: Arc<Self>, listener: UnixListener) {
        let client = SocketAddr::from((Ipv4Addr::LOCALHOST, 0));
        loop {
            let stream = match listener.accept().await {
                Ok((stream, _)) => stream,
                Err(error) => {
                    back_off(error).await;
                    continue;
                }
            };
            self.metrics.record_accepted();
            let permit = match self.clients.try_acquire(client.ip()) {
                Ok(permit) => permit,
                Err(reached) => {
                    // The connection is closed without a response.
                    self.reject(None, client.ip(), reached);
                    continue;
                }
            };

            let server = Arc::clone(&self);
            let guards = (GaugeGuard::new(&self.metrics.open_connections), permit);
            self.tasks.spawn_draining(async move {
                // No web page can reach the socket, so `Host` need not be restricted. `Host` is
                // restricted only if the local address is a loopback address, so pass the
                // unspecified address.
                serve_http1(&server, stream, client, Ipv4Addr::UNSPECIFIED.into()).await;
                drop(guards);
            });
        }
    }

    /// Serves a new connection if the connection limits allow it, and otherwise rejects it.
    fn admit(self: &Arc<Self>, stream: TcpStream, client: SocketAddr, tls: Option<&Tls>) {
        self.metrics.record_accepted();
        let permit = match self.clients.try_acquire(client.ip()) {
            Ok(permit) => permit,
            Err(reached) => {
                // An HTTPS client could read the error only after a handshake, which is too
                // expensive for a connection that is over the limit.
                let plain_stream = if tls.is_some() { None } else { Some(stream) };
                self.reject(plain_stream, client.ip(), reached);
                return;
            }
        };

        let Ok(local_address) = stream.local_addr() else {
            return; // The client is gone.
        };
        // Disable Nagle's algorithm, so that a response does not wait for the client to acknowledge
        // the previous one.
        drop(stream.set_nodelay(true));

        let guards = (GaugeGuard::new(&self.metrics.open_connections), permit);
        let server = Arc::clone(self);
        let local = local_address.ip().to_canonical();
        // `spawn_draining` leaves shutdown to the connection, so that a response in flight is still
        // sent. Each arm spawns its own future, so that the task of a plain connection does not
        // reserve memory for TLS state.
        match tls.cloned() {
            None => self.tasks.spawn_draining(async move {
                serve_http1(&server, stream, client, local).await;
                drop(guards);
            }),
            Some(tls) => self.tasks.spawn_draining(async move {
                https::serve(&server, &tls, stream, client, local).await;
                drop(guards);
            }),
        }
    }

    /// Counts and logs a connection that is over a limit, and sends an error on `stream`, if given.
    fn reject(&self, stream: Option<TcpStream>, client: IpAddr, reached: LimitReached) {
        let limit = match reached {
            LimitReached::All => Limit::Connections,
            LimitReached::Client => Limit::ClientConnections,
        };
        self.metrics.record_limit_hit(limit);
        let Rejection { status, text, hint } = Rejection::for_limit(limit);
        if self.rejection_log.should_log(client) {
            tracing::warn!(%client, "rejected an HTTP connection: {text}; {hint}");
        }

        let Some(mut stream) = stream else {
            return;
        };
        // During a flood, close without a response rather than run out of file descriptors.
        let Ok(permit) = Arc::clone(&self.rejection_permits).try_acquire_owned() else {
            return;
        };

        // The response is formatted by hand, because this connection is never passed to hyper and
        // its request is never parsed.
        let raw_response = format!(
            "HTTP/1.1 {status}\r\nContent-Type: text/plain; charset=utf-8\r\nRetry-After: 1\r\n\
             Connection: close\r\nContent-Length: {}\r\n\r\n{text}",
            text.len()
        );
        self.tasks.spawn(async move {
            if stream.write_all(raw_response.as_bytes()).await.is_ok() {
                linger(stream).await;
            }
            drop(permit);
        });
    }
}

/// Logs a failed accept and waits. The error is likely to persist, and retrying immediately would
/// spin.
async fn back_off(error: io::Error) {
    tracing::warn!("http cannot accept a connection: {error}");
    tokio::time::sleep(ACCEPT_BACKOFF).await;
}

/// The wording with which a connection over a limit is rejected.
struct Rejection {
    /// The status code and its reason phrase.
    status: &'static str,
    /// The body of the response, which is also logged.
    text: &'static str,
    /// Advice for the operator, which is only logged.
    hint: &'static str,
}

impl Rejection {
    fn for_limit(limit: Limit) -> Self {
        match limit {
            Limit::ClientConnections => Self {
                status: "429 Too Many Requests",
                text: "too many connections from this address",
                hint: "raise limits.http_max_conns_per_client, and ulimit -n if that is low",
            },
            // The only other limit on connections is `Limit::Connections`.
            _ => Self {
                status: "503 Service Unavailable",
                text: "too many connections",
                hint: "the limit is lower where ulimit -n is low",
            },
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test]
    async fn listen_error_includes_the_address_that_is_in_use() {
        let free = SocketAddr::from(([127, 0, 0, 1], 0));
        let taken = listen(&[free], &InheritedSockets::default()).unwrap();
        let address = taken[0].address;

        let error = listen(&[address], &InheritedSockets::default()).unwrap_err().to_string();

        assert!(error.contains(&address.to_string()), "{error}");
        assert!(error.contains("Address already in use"), "{error}");
    }
}
