//! Accepts connections, enforces the connection limits, and passes each request to the router.

pub(crate) mod body;
pub(crate) mod connection;
pub(crate) mod host;
mod https;
pub(crate) mod in_process;
pub(crate) mod local_hostnames;
pub(crate) mod metrics;
pub(crate) mod path;
pub(crate) mod response_budget;
pub(crate) mod unix;

use std::borrow::Cow;
use std::convert::Infallible;
use std::future::poll_fn;
use std::net::{IpAddr, Ipv4Addr, SocketAddr};
use std::sync::Arc;
use std::time::Duration;

use axum::Router;
use axum::body::Body;
use axum::http::header::{CONNECTION, CONTENT_TYPE, LOCATION};
use axum::http::{HeaderValue, Method, Request, Response, StatusCode, Uri, Version};
use axum::response::IntoResponse;
use hyper::body::Incoming;
use hyper::server::conn::http1;
use hyper::service::service_fn;
use hyper_util::rt::TokioIo;
use tokio::io::{AsyncRead, AsyncWrite, AsyncWriteExt};
use tokio::net::{TcpListener, TcpStream, UnixListener};
use tokio::sync::Semaphore;
use tokio_util::sync::CancellationToken;
use tower::ServiceExt;

use herald_base::activation::InheritedSockets;
use herald_base::conn_limit::{ConnectionLimiter, LimitReached};
use herald_base::listen::canonical;
use herald_base::log::OncePerAddress;
use herald_base::metrics::GaugeGuard;
use herald_base::rate_limit::{RequestKind, RequestPort};
use herald_base::task::Tasks;
use herald_base::tls::Tls;

use self::connection::{
    NeverTimer, Phase, RequestBody, ResponseBody, TimeoutStream, Timeouts, linger,
};
use self::host::HostPolicy;
use self::metrics::{HttpMetrics, Limit};
use self::path::{KV_PREFIX, clean, escape_html};
use self::response_budget::{OverBudget, ResponseBudget};
use super::app::SharedApp;
use super::authorize::has_valid_token;
use super::encoded::cached_response;
use super::error::{ApiError, ApiResult};
use super::extract::ClientAddr;
use super::{Config, StartError};

/// Delay after a failed accept, which usually means the process is out of file descriptors.
const ACCEPT_BACKOFF: Duration = Duration::from_millis(50);
/// Maximum number of rejected connections kept open to deliver their error. Further ones are closed
/// immediately.
const MAX_PENDING_REJECTIONS: usize = 256;
/// Smallest buffer that hyper accepts.
const MIN_BUFFER_BYTES: usize = 8_192;
/// hyper's default limit on the fields of a request header.
const HYPER_MAX_HEADER_FIELDS: usize = 100;

/// Binds every address.
///
/// # Errors
/// Fails at the first address that cannot be bound, and releases the others.
pub(crate) fn listen(
    addresses: &[SocketAddr],
    sockets: &InheritedSockets,
) -> Result<Vec<(SocketAddr, TcpListener)>, StartError> {
    let mut listeners = Vec::with_capacity(addresses.len());
    for &address in addresses {
        let listen_error = |source| StartError::Listen { address, source };
        let listener = sockets.listen(address, addresses.iter().map(SocketAddr::ip));
        let listener = listener.and_then(TcpListener::from_std).map_err(listen_error)?;
        // The bound port differs from that of `address` if that is 0.
        let port = listener.local_addr().map_err(listen_error)?.port();
        listeners.push((SocketAddr::new(address.ip(), port), listener));
    }
    Ok(listeners)
}

/// Accepts connections until the tasks stop. Returns the connection limiter, whose limit per client
/// address can be changed at run time.
pub(crate) fn serve(
    config: Config,
    listeners: Vec<(SocketAddr, TcpListener)>,
    (tls_listeners, unix_listeners): (Vec<(SocketAddr, TcpListener)>, Vec<UnixListener>),
    (router, app): (Router, SharedApp),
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
    for (listeners, tls) in [(listeners, None), (tls_listeners, server.config.tls.clone())] {
        for (_, listener) in listeners {
            let (server, tls) = (Arc::clone(&server), tls.clone());
            tasks.spawn(async move { server.accept(&listener, tls.as_ref()).await });
        }
    }
    for listener in unix_listeners {
        tasks.spawn(Arc::clone(&server).accept_unix(listener));
    }
    clients
}

struct Server {
    config: Config,
    host_policy: HostPolicy,
    router: Router,
    app: SharedApp,
    metrics: HttpMetrics,
    clients: Arc<ConnectionLimiter>,
    /// Limits the HTTP/2 requests in flight, as `clients` does for HTTP/1.1.
    http2_requests: Arc<ConnectionLimiter>,
    /// Limits how many rejected connections stay open to receive their error.
    rejection_permits: Arc<Semaphore>,
    /// Rate-limits the warnings about rejected connections, per client address.
    rejection_log: OncePerAddress,
    response_budget: ResponseBudget,
    tasks: Tasks,
    stopping: CancellationToken,
}

impl Server {
    async fn accept(self: &Arc<Self>, listener: &TcpListener, tls: Option<&Tls>) {
        loop {
            match listener.accept().await {
                Ok((stream, client)) => self.admit(stream, canonical(client), tls),
                Err(error) => {
                    tracing::warn!("http cannot accept a connection: {error}");
                    // The error is likely to persist, and retrying immediately would spin.
                    tokio::time::sleep(ACCEPT_BACKOFF).await;
                }
            }
        }
    }

    /// Accepts the connections of a Unix socket. For the limits, they come from the loopback address.
    async fn accept_unix(self: Arc<Self>, listener: UnixListener) {
        let client = SocketAddr::from((Ipv4Addr::LOCALHOST, 0));
        loop {
            let Ok((stream, _)) = listener.accept().await else {
                tokio::time::sleep(ACCEPT_BACKOFF).await;
                continue;
            };
            self.metrics.record_accepted();
            let Ok(permit) = self.clients.try_acquire(client.ip()) else {
                self.reject(None, client.ip(), Limit::ClientConnections);
                continue;
            };
            let (server, guards) =
                (Arc::clone(&self), (GaugeGuard::new(&self.metrics.open_connections), permit));
            self.tasks.spawn_draining(async move {
                // No web page can reach the socket, so the `Host` header is not restricted as on loopback.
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
                let limit = match reached {
                    LimitReached::All => Limit::Connections,
                    LimitReached::Client => Limit::ClientConnections,
                };
                // An HTTPS client could read the error only after a handshake, which is too
                // expensive for a connection that is over the limit.
                return self.reject(tls.is_none().then_some(stream), client.ip(), limit);
            }
        };
        let Ok(local) = stream.local_addr() else {
            return; // The client is gone.
        };
        // Disable Nagle's algorithm, so that a response does not wait for the client to acknowledge
        // the previous one.
        drop(stream.set_nodelay(true));
        let guards = (GaugeGuard::new(&self.metrics.open_connections), permit);
        let (server, local) = (Arc::clone(self), local.ip().to_canonical());
        // The connection handles shutdown itself, so that a response in flight is still sent. There
        // are two kinds of task, so that a plain connection does not pay for the size of TLS state.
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

    /// Counts and logs a connection that is over `limit`, and sends an error on `stream`, if given.
    fn reject(&self, stream: Option<TcpStream>, client: IpAddr, limit: Limit) {
        self.metrics.record_limit_hit(limit);
        let (status, text, hint) = match limit {
            Limit::ClientConnections => (
                "429 Too Many Requests",
                "too many connections from this address",
                "raise limits.http_max_conns_per_client, and ulimit -n if that is low",
            ),
            _ => (
                "503 Service Unavailable",
                "too many connections",
                "the limit is lower where ulimit -n is low",
            ),
        };
        if self.rejection_log.should_log(client) {
            tracing::warn!(%client, "rejected an HTTP connection: {text}; {hint}");
        }
        // During a flood, close without a response rather than run out of file descriptors.
        let permit = Arc::clone(&self.rejection_permits).try_acquire_owned();
        let (Ok(permit), Some(mut stream)) = (permit, stream) else {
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

    /// Counts a request against the rate limit of `client`, and returns 429 if it exceeds that.
    fn check_rate(&self, client: IpAddr, is_read: bool) -> ApiResult<()> {
        let Some(limiter) = &self.config.request_limiter else {
            return Ok(());
        };
        let kind = if is_read { RequestKind::Read } else { RequestKind::Write };
        let checked = limiter.check(client, RequestPort::Http, kind, || false);
        checked.map_err(|exceeded| {
            let text = format!("rate limit exceeded: {exceeded}");
            let error = ApiError::new(StatusCode::TOO_MANY_REQUESTS, text).with_retry_after();
            if is_read { error.with_index_headers() } else { error }
        })
    }

    fn with_timeouts<S>(&self, stream: S, phase: &Arc<Phase>) -> TimeoutStream<S> {
        let timeouts = Timeouts {
            idle: self.config.idle_timeout,
            header: self.config.header_timeout,
            write: self.config.write_timeout,
        };
        TimeoutStream::new(stream, Arc::clone(phase), timeouts, self.metrics.clone())
    }

    fn builder(&self) -> http1::Builder {
        let mut builder = http1::Builder::new();
        builder
            .timer(NeverTimer)
            // `TimeoutStream` enforces the real timeouts. hyper's own timeout is set only because
            // it makes hyper read again after a response, and that read starts the stream's idle
            // timer.
            .header_read_timeout(self.config.idle_timeout + self.config.header_timeout)
            .max_header_size(self.config.max_header_bytes)
            .max_buf_size(self.config.max_header_bytes.max(MIN_BUFFER_BYTES))
            // Like Go, send `X-Consul-Index` rather than `x-consul-index`.
            .title_case_headers(true);
        // With any explicit limit, hyper allocates and clears that many fields for each request.
        if self.config.max_header_fields != HYPER_MAX_HEADER_FIELDS {
            builder.max_headers(self.config.max_header_fields);
        }
        builder
    }
}

/// Serves the HTTP/1.1 requests of one connection until it closes or the agent stops. `local` is the
/// address on which the connection arrived.
async fn serve_http1(
    server: &Server,
    stream: impl AsyncRead + AsyncWrite + Unpin,
    client: SocketAddr,
    local: IpAddr,
) {
    let phase = Arc::new(Phase::new());
    let timed_stream = server.with_timeouts(stream, &phase);
    let service = service_fn(|request: Request<Incoming>| {
        // The guard moves into the response body, so that the idle timeout starts only after
        // the response has been sent.
        let guard = phase.start_request();
        let request = request.map(|body| RequestBody::new(body, Arc::clone(&phase)));
        Box::pin(async move {
            let response = handle_request(server, request, client, local).await;
            Ok::<_, Infallible>(response.map(|body| ResponseBody::new(body, guard)))
        })
    });
    let mut connection = server.builder().serve_connection(TokioIo::new(timed_stream), service);
    // Poll the connection without letting hyper shut down the stream, so that the stream can be
    // taken back to send a 408 or to close it with `linger`.
    // Each poll locks the token, so a connection has one of its own.
    let stopping = server.stopping.child_token();
    let result = tokio::select! {
        result = poll_fn(|context| connection.poll_without_shutdown(context)) => result,
        () = stopping.cancelled() => {
            // The agent is stopping: give the request in flight a grace period.
            Pin::new(&mut connection).graceful_shutdown();
            let in_flight = poll_fn(|context| connection.poll_without_shutdown(context));
            match tokio::time::timeout(server.config.drain_timeout, in_flight).await {
                Ok(result) => result,
                Err(_) => return,
            }
        }
    };
    match result {
        // hyper has already sent the 431.
        Err(error) if error.is_parse_too_large() => {
            server.metrics.record_limit_hit(Limit::Header);
        }
        // An I/O error or a timeout. Only a header timeout gets a response.
        Err(error) if !error.is_parse() => {
            let mut timed_stream = connection.into_parts().io.into_inner();
            timed_stream.send_timeout_response().await;
            return;
        }
        _ => {}
    }
    linger(connection.into_parts().io.into_inner()).await;
}

/// Handles one request. `local` is the address on which it arrived.
async fn handle_request(
    server: &Server,
    mut request: Request<RequestBody<Incoming>>,
    client: SocketAddr,
    local: IpAddr,
) -> Response<Body> {
    let timer = metrics::RequestTimer::start(request.method(), request.uri());
    // Take a second handle to the body now, because the router consumes the request.
    let (unread_body, is_read) = (request.body().share(), request.method().is_safe());
    let version = request.version();
    // Limit the rate first, because the Host check may have to resolve a token.
    let mut checked = server.check_rate(client.ip(), is_read);
    if checked.is_ok() && server.host_policy.check(&request, local, false).is_err() {
        // A web page that rebinds its name has no token, so a request with one may use any name.
        let has_token = has_valid_token(&server.app.api, request.uri(), request.headers()).await;
        checked = server.host_policy.check(&request, local, has_token);
    }
    let mut response = if let Err(error) = checked {
        error.into_response()
    } else if let Some(response) = cached_response(&server.app, &request) {
        response
    } else if let Some(response) = redirect(request.method(), request.uri()) {
        response
    } else {
        request.extensions_mut().insert(ClientAddr(client));
        let Ok(response) = server.router.clone().oneshot(request).await;
        response
    };
    // A response to a read is charged to the memory budget for unsent responses. A response to a
    // write normally is not, because the write has already been applied and must not appear to have
    // failed. A handler can opt in with an `OverBudget` extension.
    if is_read || response.extensions().get::<OverBudget>().is_some() {
        let reserved = server.response_budget.reserve(response, client.ip(), version).await;
        response = reserved.unwrap_or_else(|error| {
            server.metrics.record_limit_hit(Limit::ResponseMemory);
            error.into_response()
        });
    }
    for (name, value) in &server.config.response_headers {
        response.headers_mut().insert(name, value.clone());
    }
    let status = response.status().as_u16();
    server.metrics.record_response(timer, status);
    // An HTTP/1.1 connection can be reused only if the rest of the request body is consumed.
    let is_reused = version < Version::HTTP_2 && !response.headers().contains_key(CONNECTION);
    if is_reused && !body::discard(unread_body).await {
        let close = HeaderValue::from_static("close");
        response.headers_mut().insert(CONNECTION, close);
    }
    response
}

/// Returns a 301 to the normalised path if the path has empty, `.` or `..` segments. Returns a 400
/// instead for a KV write to such a path, or if the request target has no path.
fn redirect(method: &Method, uri: &Uri) -> Option<Response<Body>> {
    let path = uri.path();
    if !path.starts_with('/') {
        let text = "request target has no path";
        return Some(ApiError::bad_request(text).into_response());
    }
    let mut target = match clean(path) {
        // `/v1/kv` redirects to `/v1/kv/`.
        _ if Some(path) == KV_PREFIX.strip_suffix('/') => KV_PREFIX.to_owned(),
        // A client that followed the redirect would overwrite a different key, or turn its write
        // into a GET.
        Cow::Owned(_) if path.starts_with(KV_PREFIX) && !method.is_safe() => {
            let text = "Invalid key: its path has an empty segment, . or ..; to use such a key, \
                        write its slashes as %2F";
            return Some(ApiError::bad_request(text).into_response());
        }
        Cow::Owned(target) => target,
        Cow::Borrowed(_) => return None,
    };
    // Preserve the query, or the redirected request would mean something else.
    if let Some(query) = uri.query() {
        target.push('?');
        target.push_str(query);
    }
    Some(moved_permanently(method, &target))
}

/// Builds a 301 response to `target`, with a link in the body for GET.
pub(crate) fn moved_permanently(method: &Method, target: &str) -> Response<Body> {
    let Ok(location) = HeaderValue::from_str(target) else {
        return ApiError::bad_request("request target is not a valid URL").into_response();
    };
    let (status, location) = (StatusCode::MOVED_PERMANENTLY, [(LOCATION, location)]);
    if *method != Method::GET {
        return (status, location).into_response();
    }
    // The same body as Go's `http.Redirect`.
    let target = escape_html(target);
    let link = format!("<a href=\"{target}\">Moved Permanently</a>.\n\n");
    let html = [(CONTENT_TYPE, "text/html; charset=utf-8")];
    (status, location, html, Body::from(link)).into_response()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test]
    async fn listen_error_includes_the_address_that_is_in_use() {
        let free = SocketAddr::from(([127, 0, 0, 1], 0));
        let taken = listen(&[free], &InheritedSockets::default()).unwrap();
        let address = taken.first().unwrap().0;
        let error = listen(&[address], &InheritedSockets::default()).unwrap_err().to_string();
        assert!(error.contains(&address.to_string()), "{error}");
        assert!(error.contains("Address already in use"), "{error}");
    }
}
