//! The HTTPS port: the TLS handshake, and HTTP/2 (RFC 9113) for clients that select it.

use std::convert::Infallible;
use std::io;
use std::net::{IpAddr, SocketAddr};
use std::pin::pin;
use std::sync::Arc;
use std::time::Duration;

use axum::http::{Request, StatusCode};
use axum::response::IntoResponse as _;
use hyper::body::Incoming;
use hyper::server::conn::http2;
use hyper::service::service_fn;
use hyper_util::rt::{TokioIo, TokioTimer};
use tokio::io::{AsyncRead, AsyncWrite, AsyncWriteExt as _};
use tokio::net::TcpStream;
use tokio::sync::watch;
use tokio::time::timeout;

use herald_runtime::conn_limit::ConnectionLimiter;
use herald_runtime::task::Tasks;
use herald_tls::Tls;

use super::connection::{Phase, RequestBody, ResponseBody, linger};
use super::metrics::Limit;
use super::requests::{Server, handle_request, serve_http1};
use crate::error::ApiError;

/// Maximum concurrent requests on one connection. Clients open another connection for more.
const MAX_STREAMS: u32 = 250;
/// Maximum HTTP/2 requests in flight, in total.
const MAX_REQUESTS: usize = 16_384;
/// Maximum HTTP/2 requests in flight from one client address.
const MAX_REQUESTS_PER_CLIENT: usize = 4_096;
/// Maximum bytes of request bodies that a connection buffers before its handlers read them.
const RECEIVE_WINDOW_BYTES: u32 = 128 * 1024;
/// Maximum bytes of a streamed response that are buffered until the client reads them.
const SEND_BUFFER_BYTES: usize = 16 * 1024;

/// The response to a client that does not use TLS. The text is the same as Go's, because users
/// search for it.
const PLAIN_HTTP_RESPONSE: &[u8] =
    b"HTTP/1.1 400 Bad Request\r\nContent-Type: text/plain; charset=utf-8\r\n\
    Connection: close\r\nContent-Length: 48\r\n\r\nClient sent an HTTP request to an HTTPS server.\n";

/// Creates the limiter for HTTP/2 requests in flight.
pub(super) fn request_limiter() -> Arc<ConnectionLimiter> {
    ConnectionLimiter::new(MAX_REQUESTS, Arc::new(MAX_REQUESTS_PER_CLIENT.into()))
}

/// Serves one connection until it closes or the agent stops. `local` is the address on which it
/// arrived.
pub(super) async fn serve(
    server: &Arc<Server>,
    tls: &Tls,
    mut stream: TcpStream,
    client: SocketAddr,
    local: IpAddr,
) {
    // This yields the TLS stream, or `None` if the client closed without sending anything.
    let handshake = async {
        let mut first_byte = [0];
        // TCP health checks and port scanners close without sending anything. That is no error.
        if stream.peek(&mut first_byte).await.unwrap_or(0) == 0 {
            return Ok(None);
        }
        // An HTTP request starts with its method, and a TLS handshake never starts with a letter.
        if first_byte[0].is_ascii_uppercase() {
            stream.write_all(PLAIN_HTTP_RESPONSE).await?;
            linger(stream).await;
            return Err(io::Error::other("the client sent plain HTTP"));
        }
        tls.accept(stream).await.map(Some)
    };
    let timed_handshake = timeout(server.config.handshake_timeout, handshake);
    let Some(result) = server.stopping.run_until_cancelled(timed_handshake).await else {
        return;
    };

    match result.unwrap_or_else(|elapsed| Err(elapsed.into())) {
        Ok(Some(stream)) => {
            let (_, session) = stream.get_ref();
            let is_http2 = session.alpn_protocol() == Some(b"h2");
            if is_http2 {
                Box::pin(serve_http2(server, stream, client, local)).await;
            } else {
                Box::pin(serve_http1(server, stream, client, local)).await;
            }
        }
        Ok(None) => {}
        Err(error) => {
            server.metrics.failed_handshakes.inc();
            if server.rejection_log.should_log(client.ip()) {
                tracing::warn!(client = %client.ip(), "an HTTPS handshake failed: {error}");
            }
        }
    }
}

/// Serves the requests of an HTTP/2 connection, each in a task of its own.
async fn serve_http2(
    server: &Arc<Server>,
    stream: impl AsyncRead + AsyncWrite + Unpin,
    client: SocketAddr,
    local: IpAddr,
) {
    let config = &server.config;
    let phase = Arc::new(Phase::multiplexed());
    let stream = TokioIo::new(server.with_timeouts(stream, &phase));

    // This channel lets `wait_until_idle` observe the requests. Each request sends on the channel
    // when it starts, and holds a receiver while it is in flight.
    let activity = watch::Sender::new(());
    let service = service_fn(|request: Request<Incoming>| {
        activity.send_replace(());
        let server = Arc::clone(server);
        let in_flight = activity.subscribe();
        async move {
            let permit = server.http2_requests.try_acquire(client.ip()).ok();
            let response = if permit.is_some() {
                // The progress of one request must not change the timeouts of the connection, so
                // the body reports to a separate `Phase` that no timeout uses.
                let request = request.map(|body| RequestBody::new(body, Arc::new(Phase::new())));
                handle_request(&server, request, client, local).await
            } else {
                server.metrics.record_limit_hit(Limit::Requests);
                let error =
                    ApiError::new(StatusCode::TOO_MANY_REQUESTS, "too many requests at once");
                error.with_retry_after().into_response()
            };
            // The response body owns the guards, so the request is in flight until that is sent.
            let guards = (permit, in_flight);
            Ok::<_, Infallible>(response.map(|body| ResponseBody::new(body, guards)))
        }
    });

    let connection = http2::Builder::new(Executor(server.tasks.clone()))
        .timer(TokioTimer::new())
        .max_concurrent_streams(MAX_STREAMS)
        .max_header_list_size(config.max_header_bytes.try_into().unwrap_or(u32::MAX))
        .initial_connection_window_size(RECEIVE_WINDOW_BYTES)
        .max_send_buf_size(SEND_BUFFER_BYTES)
        // Pings find a client that has vanished while its requests are waiting.
        .keep_alive_interval(config.idle_timeout)
        .keep_alive_timeout(config.write_timeout)
        .serve_connection(stream, service);
    let mut connection = pin!(connection);

    let grace_period = tokio::select! {
        _ = connection.as_mut() => return,
        () = server.stopping.cancelled() => config.drain_timeout,
        () = wait_until_idle(&activity, config.idle_timeout) => {
            server.metrics.record_limit_hit(Limit::IdleTime);
            config.write_timeout
        }
    };

    // GOAWAY tells the client which of its requests it can safely send again.
    connection.as_mut().graceful_shutdown();
    let closed = timeout(grace_period, connection);
    // An idle connection has a long grace period. If the agent stops during that period, wait only
    // for the drain timeout.
    let stopped = async {
        server.stopping.cancelled().await;
        tokio::time::sleep(config.drain_timeout).await;
    };
    tokio::select! {
        _ = closed => {}
        () = stopped => {}
    }
}

/// Waits until no request has been in flight for `idle_timeout`.
async fn wait_until_idle(activity: &watch::Sender<()>, idle_timeout: Duration) {
    loop {
        // The channel is closed while no request holds a receiver.
        activity.closed().await;
        let mut started = activity.subscribe();
        if timeout(idle_timeout, started.changed()).await.is_err() {
            return;
        }
    }
}

/// Spawns hyper's tasks as tasks of the agent, so that shutdown waits for the requests in flight.
#[derive(Clone)]
struct Executor(Tasks);

impl<F: Future<Output = ()> + Send + 'static> hyper::rt::Executor<F> for Executor {
    fn execute(&self, future: F) {
        self.0.spawn_draining(future);
    }
}
