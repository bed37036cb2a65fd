//! Serves the requests of an accepted connection, with the state that all connections share.

use std::borrow::Cow;
use std::convert::Infallible;
use std::future::poll_fn;
use std::net::{IpAddr, SocketAddr};
use std::sync::Arc;

use axum::Router;
use axum::body::Body;
use axum::http::header::{CONNECTION, CONTENT_TYPE, LOCATION};
use axum::http::{HeaderValue, Method, Request, Response, StatusCode, Uri, Version};
use axum::response::IntoResponse;
use hyper::body::Incoming;
use hyper::server::conn::http1;
use hyper::service::service_fn;
use hyper_util::rt::TokioIo;
use tokio::io::{AsyncRead, AsyncWrite};
use tokio::sync::Semaphore;
use tokio_util::sync::CancellationToken;
use tower::ServiceExt;

use herald_runtime::conn_limit::ConnectionLimiter;
use herald_runtime::log::{OncePerAddress, in_span};
use herald_runtime::rate_limit::{RequestKind, RequestPort};
use herald_runtime::task::Tasks;

use super::connection::{
    NeverTimer, Phase, RequestBody, ResponseBody, TimeoutStream, Timeouts, linger,
};
use super::host::{AcceptedHosts, HostPolicy};
use super::metrics::{HttpMetrics, Limit};
use super::path::{KV_PREFIX, clean};
use super::response_budget::{OverBudget, ResponseBudget};
use super::span::{log_response, request_span};
use super::{body, metrics};
use crate::Config;
use crate::app::SharedApp;
use crate::authorize::has_valid_token;
use crate::error::{ApiError, ApiResult};
use crate::extensions::ClientAddr;
use crate::html::escape_html;
use crate::shortcut::cached_response;

/// Smallest buffer that hyper accepts.
const MIN_BUFFER_BYTES: usize = 8_192;
/// hyper's default limit on the fields of a request header.
const HYPER_MAX_HEADER_FIELDS: usize = 100;

/// The state that all connections share.
pub(super) struct Server {
    pub(super) config: Config,
    pub(super) host_policy: HostPolicy,
    pub(super) router: Router,
    pub(super) app: SharedApp,
    pub(super) metrics: HttpMetrics,
    /// Limits the connections, in total and per client address.
    pub(super) clients: Arc<ConnectionLimiter>,
    /// Limits the HTTP/2 requests in flight. HTTP/1.1 needs no such limiter, because it has only
    /// one request in flight on each connection.
    pub(super) http2_requests: Arc<ConnectionLimiter>,
    /// Limits how many rejected connections stay open to receive their error.
    pub(super) rejection_permits: Arc<Semaphore>,
    /// Rate-limits the warnings about rejected connections, per client address.
    pub(super) rejection_log: OncePerAddress,
    pub(super) response_budget: ResponseBudget,
    pub(super) tasks: Tasks,
    pub(super) stopping: CancellationToken,
}

impl Server {
    /// Applies the client's rate limit to `request`, and validates its host and origin. `local` is
    /// the address on which it arrived.
    async fn check_request(
        &self,
        request: &Request<RequestBody<Incoming>>,
        client: IpAddr,
        local: IpAddr,
    ) -> ApiResult<()> {
        // Limit the rate first, because the Host check may have to resolve a token.
        self.check_rate(client, request.method().is_safe())?;
        if self.host_policy.check(request, local, AcceptedHosts::Trusted).is_ok() {
            return Ok(());
        }

        // The check failed, but a request with a valid token may use any host name, because a web
        // page that uses DNS rebinding has no token. So look for a token and check again.
        let has_token = has_valid_token(&self.app.api, request.uri(), request.headers()).await;
        let accepted = if has_token { AcceptedHosts::Any } else { AcceptedHosts::Trusted };
        self.host_policy.check(request, local, accepted)
    }

    /// Counts a request against the rate limit of `client`, and returns 429 if the limit is
    /// exceeded.
    fn check_rate(&self, client: IpAddr, is_read: bool) -> ApiResult<()> {
        let Some(limiter) = &self.config.request_limiter else {
            return Ok(());
        };
        let kind = if is_read { RequestKind::Read } else { RequestKind::Write };
        let is_exempt = || false;
        let checked = limiter.check(client, RequestPort::Http, kind, is_exempt);
        checked.map_err(|exceeded| {
            let text = format!("rate limit exceeded: {exceeded}");
            let error = ApiError::new(StatusCode::TOO_MANY_REQUESTS, text).with_retry_after();
            if is_read { error.with_index_headers() } else { error }
        })
    }

    pub(super) fn with_timeouts<S>(&self, stream: S, phase: &Arc<Phase>) -> TimeoutStream<S> {
        let timeouts = Timeouts {
            idle: self.config.idle_timeout,
            header: self.config.header_timeout,
            write: self.config.write_timeout,
        };
        TimeoutStream::new(stream, Arc::clone(phase), timeouts, self.metrics.clone())
    }

    /// Returns hyper's settings for an HTTP/1.1 connection.
    pub(super) fn builder(&self) -> http1::Builder {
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
        // Set the limit only if it differs from hyper's default. With any explicit limit, hyper
        // allocates and clears that many fields for each request.
        if self.config.max_header_fields != HYPER_MAX_HEADER_FIELDS {
            builder.max_headers(self.config.max_header_fields);
        }
        builder
    }
}

/// Serves the HTTP/1.1 requests of one connection until it closes or the agent stops. `local` is the
/// address on which the connection arrived.
pub(super) async fn serve_http1(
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

    // Each poll locks the cancellation token. A child token for each connection keeps the
    // connections from contending for one lock.
    let stopping = server.stopping.child_token();
    // Poll the connection without letting hyper shut down the stream, so that the stream can be
    // taken back to send a 408 or to close it with `linger`.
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
        // The connection ended normally, or the request was malformed.
        _ => {}
    }
    linger(connection.into_parts().io.into_inner()).await;
}

/// Handles one request in its span. `local` is the address on which it arrived.
pub(super) fn handle_request(
    server: &Server,
    request: Request<RequestBody<Incoming>>,
    client: SocketAddr,
    local: IpAddr,
) -> impl Future<Output = Response<Body>> {
    let span = request_span(&request, client);
    in_span(span, respond(server, request, client, local), log_response)
}

async fn respond(
    server: &Server,
    mut request: Request<RequestBody<Incoming>>,
    client: SocketAddr,
    local: IpAddr,
) -> Response<Body> {
    let console_path = &server.config.console.path;
    let timer = metrics::RequestTimer::start(request.method(), request.uri(), console_path);
    // Take a second handle to the body now, because the router consumes the request.
    let unread_body = request.body().share();
    let is_read = request.method().is_safe();
    let version = request.version();

    let checked = server.check_request(&request, client.ip(), local).await;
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
        response = match reserved {
            Ok(response) => response,
            Err(error) => {
                server.metrics.record_limit_hit(Limit::ResponseMemory);
                error.into_response()
            }
        };
    }

    for (name, value) in &server.config.response_headers {
        response.headers_mut().insert(name, value.clone());
    }
    let status = response.status().as_u16();
    server.metrics.record_response(timer, status);

    // An HTTP/1.1 connection can be reused only if the rest of the request body is consumed.
    // The server sets `Connection` only to close the connection.
    let is_reused = version < Version::HTTP_2 && !response.headers().contains_key(CONNECTION);
    if is_reused && !body::discard(unread_body).await {
        let close = HeaderValue::from_static("close");
        response.headers_mut().insert(CONNECTION, close);
    }
    response
}

/// Returns a 301 to the normalised path if the path has empty, `.` or `..` segments. Returns a 400
/// instead for a KV write to such a path, or if the request target has no path. Returns `None` if
/// the request can be routed as it is.
fn redirect(method: &Method, uri: &Uri) -> Option<Response<Body>> {
    let path = uri.path();
    if !path.starts_with('/') {
        let text = "request target has no path";
        return Some(ApiError::bad_request(text).into_response());
    }
    // `clean` returns `Owned` only if it had to change the path.
    let mut target = match clean(path) {
        // `/v1/kv` redirects to `/v1/kv/`.
        _ if Some(path) == KV_PREFIX.strip_suffix('/') => KV_PREFIX.to_owned(),
        // A KV write is not redirected. A client that followed the redirect would overwrite a
        // different key, or turn its write into a GET.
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
    let status = StatusCode::MOVED_PERMANENTLY;
    let location_header = [(LOCATION, location)];
    if *method != Method::GET {
        return (status, location_header).into_response();
    }

    // The same body as Go's `http.Redirect`.
    let target = escape_html(target);
    let link = format!("<a href=\"{target}\">Moved Permanently</a>.\n\n");
    let content_type = [(CONTENT_TYPE, "text/html; charset=utf-8")];
    (status, location_header, content_type, Body::from(link)).into_response()
}
