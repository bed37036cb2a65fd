//! A TCP connection with idle, header and write timeouts. The body timeout is in [`super::body`].

use std::io;
use std::pin::Pin;
use std::sync::Arc;
use std::sync::atomic::{AtomicU8, Ordering};
use std::task::{Context, Poll};
use std::time::Duration;

use axum::body::{Body, Bytes, HttpBody};
use parking_lot::Mutex;
use tokio::io::{AsyncRead, AsyncReadExt, AsyncWrite, AsyncWriteExt, ReadBuf};
use tokio::time::{Instant, Sleep};

use herald_runtime::clock;

use super::metrics::{HttpMetrics, Limit};

/// Maximum number of bytes to read and discard before closing a connection.
const MAX_LINGER_BYTES: u64 = 16 * 1024 * 1024;
/// Maximum time to spend discarding them.
const LINGER_TIMEOUT: Duration = Duration::from_millis(500);

/// How long to keep serving a request after EOF from the client. The client may only have
/// half-closed (`shutdown`) and still need the result of its write, or it may be gone.
const HALF_CLOSE_TIMEOUT: Duration = Duration::from_secs(5);

/// The response to a client whose header timed out (RFC 9110 §15.5.9).
const HEADER_TIMEOUT_RESPONSE: &[u8] =
    b"HTTP/1.1 408 Request Timeout\r\nContent-Type: text/plain; charset=utf-8\r\n\
    Connection: close\r\nContent-Length: 37\r\n\r\nrequest header did not arrive in time";

/// The phase of a connection: idle, reading a header, receiving a body or serving a request.
#[derive(Debug)]
pub(crate) struct Phase(AtomicU8);

/// Between two requests.
const IDLE: u8 = 0;
/// Waiting for a request's header to be complete.
const HEADER: u8 = 1;
/// The header is complete, and the body may still be arriving.
const RECEIVING: u8 = 2;
/// The whole request has arrived, and its response has not been sent yet.
const SERVING: u8 = 3;

impl Phase {
    /// Starts in the header phase, so a new connection is subject to the header timeout.
    pub(crate) fn new() -> Self {
        Self(AtomicU8::new(HEADER))
    }

    /// Returns a phase without a read timeout, for HTTP/2, whose requests overlap.
    pub(crate) fn multiplexed() -> Self {
        // In this phase, reads have no timeout and EOF is reported at once.
        Self(AtomicU8::new(RECEIVING))
    }

    /// Marks a request as in flight until the returned guard is dropped. The server moves the guard
    /// into the response body. The request body may still be arriving; see [`RequestBody`].
    pub(crate) fn start_request(self: &Arc<Self>) -> RequestGuard {
        self.set(RECEIVING);
        RequestGuard(Arc::clone(self))
    }

    /// Records that the whole request has arrived.
    fn mark_received(&self) {
        // A late poll of the body must not move an idle connection back to serving.
        if self.get() == RECEIVING {
            self.set(SERVING);
        }
    }

    fn get(&self) -> u8 {
        // Only this connection's task accesses the phase.
        self.0.load(Ordering::Relaxed)
    }

    fn set(&self, phase: u8) {
        self.0.store(phase, Ordering::Relaxed);
    }
}

/// Held while a request is in flight. Returns the connection to idle when dropped.
#[derive(Debug)]
pub(crate) struct RequestGuard(Arc<Phase>);

impl Drop for RequestGuard {
    fn drop(&mut self) {
        self.0.set(IDLE);
    }
}

/// A request body that records when it has fully arrived. EOF before that point means the client
/// aborted; EOF after it may be just a half-close.
#[derive(Debug)]
pub(crate) struct RequestBody<B> {
    /// The two handles of [`RequestBody::share`] own the body together. The lock is never
    /// contended: the handler reads the body first, and the connection reads the rest afterwards.
    body: Arc<Mutex<B>>,
    phase: Arc<Phase>,
}

impl<B: HttpBody> RequestBody<B> {
    /// Wraps `body` and reports its completion to `phase`.
    pub(crate) fn new(body: B, phase: Arc<Phase>) -> Self {
        // A request without a body is never polled, so it is complete already.
        if body.is_end_stream() {
            phase.mark_received();
        }
        Self { body: Arc::new(Mutex::new(body)), phase }
    }

    /// Returns a second handle to the body, for discarding what a handler leaves unread.
    pub(crate) fn share(&self) -> Self {
        Self { body: Arc::clone(&self.body), phase: Arc::clone(&self.phase) }
    }
}

impl<B: HttpBody + Unpin> HttpBody for RequestBody<B> {
    type Data = B::Data;
    type Error = B::Error;

    fn poll_frame(
        self: Pin<&mut Self>,
        context: &mut Context<'_>,
    ) -> Poll<Option<Result<hyper::body::Frame<B::Data>, B::Error>>> {
        let mut body = self.body.lock();
        let frame = std::task::ready!(Pin::new(&mut *body).poll_frame(context));
        if frame.is_none() || body.is_end_stream() {
            self.phase.mark_received();
        }
        Poll::Ready(frame)
    }
    fn is_end_stream(&self) -> bool {
        self.body.lock().is_end_stream()
    }
    fn size_hint(&self) -> hyper::body::SizeHint {
        self.body.lock().size_hint()
    }
}

/// A response body that keeps its request in flight until it has been sent.
#[derive(Debug)]
pub(crate) struct ResponseBody<G> {
    body: Body,
    _guard: G,
}

impl<G> ResponseBody<G> {
    /// Wraps `body` so that the guard is dropped with it.
    pub(crate) fn new(body: Body, guard: G) -> Self {
        Self { body, _guard: guard }
    }
}

impl<G: Unpin> HttpBody for ResponseBody<G> {
    type Data = Bytes;
    type Error = axum::Error;

    fn poll_frame(
        self: Pin<&mut Self>,
        context: &mut Context<'_>,
    ) -> Poll<Option<Result<hyper::body::Frame<Bytes>, axum::Error>>> {
        Pin::new(&mut self.get_mut().body).poll_frame(context)
    }
    fn is_end_stream(&self) -> bool {
        self.body.is_end_stream()
    }
    fn size_hint(&self) -> hyper::body::SizeHint {
        self.body.size_hint()
    }
}

/// A timer for hyper that never fires. hyper needs a timer for its header timeout, but
/// [`TimeoutStream`] enforces the timeouts instead.
#[derive(Clone, Copy, Debug)]
pub(crate) struct NeverTimer;

impl hyper::rt::Timer for NeverTimer {
    fn sleep(&self, _: Duration) -> Pin<Box<dyn hyper::rt::Sleep>> {
        Box::pin(Self)
    }
    fn sleep_until(&self, _: std::time::Instant) -> Pin<Box<dyn hyper::rt::Sleep>> {
        Box::pin(Self)
    }
}

impl hyper::rt::Sleep for NeverTimer {}

impl Future for NeverTimer {
    type Output = ();

    fn poll(self: Pin<&mut Self>, _: &mut Context<'_>) -> Poll<()> {
        Poll::Pending
    }
}

/// The timeouts of a client connection.
#[derive(Clone, Copy, Debug)]
pub(crate) struct Timeouts {
    /// Time allowed between requests.
    pub(crate) idle: Duration,
    /// Time allowed for a whole header to arrive.
    pub(crate) header: Duration,
    /// Time allowed for the client to accept the next part of a response.
    pub(crate) write: Duration,
}

/// A stream that fails with `TimedOut` when one of its timeouts expires.
#[derive(Debug)]
pub(crate) struct TimeoutStream<S> {
    stream: S,
    phase: Arc<Phase>,
    timeouts: Timeouts,
    metrics: HttpMetrics,
    /// The deadline of a pending read, with the phase in which it was set.
    read_deadline: Option<(u8, Instant)>,
    /// Fires at or before `read_deadline`. When the deadline moves later, the timer is not reset
    /// until it has fired, because resetting it for each request would lock the runtime's timers
    /// twice per request.
    read_timer: Option<Pin<Box<Sleep>>>,
    /// The timer of a pending write.
    write_timer: Option<Pin<Box<Sleep>>>,
    /// Set when the client half-closes during a request. EOF is hidden from the HTTP server until
    /// this timer fires.
    half_closed: Option<Pin<Box<Sleep>>>,
    /// The timeout that has expired, if any.
    expired: Option<Limit>,
}

impl<S> TimeoutStream<S> {
    /// Wraps `stream`. The HTTP server reports its progress through `phase`.
    pub(crate) fn new(
        stream: S,
        phase: Arc<Phase>,
        timeouts: Timeouts,
        metrics: HttpMetrics,
    ) -> Self {
        Self {
            stream,
            phase,
            timeouts,
            metrics,
            read_deadline: None,
            read_timer: None,
            write_timer: None,
            half_closed: None,
            expired: None,
        }
    }

    /// Sends a best-effort 408 response if the header timed out.
    pub(crate) async fn send_timeout_response(&mut self)
    where
        S: AsyncWrite + Unpin,
    {
        if self.expired == Some(Limit::HeaderTime) {
            let sent = async {
                self.stream.write_all(HEADER_TIMEOUT_RESPONSE).await?;
                // TLS buffers what is written.
                self.stream.flush().await
            };
            // Best effort: the client may not be reading.
            drop(tokio::time::timeout(LINGER_TIMEOUT, sent).await);
        }
    }

    /// Fails with `TimedOut`. The timeout is counted only once, however often the stream is polled.
    fn expire<T>(&mut self, limit: Limit) -> Poll<io::Result<T>> {
        if self.expired.replace(limit).is_none() {
            self.metrics.record_limit_hit(limit);
        }
        Poll::Ready(Err(io::ErrorKind::TimedOut.into()))
    }

    /// Starts or polls the current phase's timer. Called while a read is pending.
    fn check_read(&mut self, context: &mut Context<'_>) -> Poll<io::Result<()>> {
        let phase = self.phase.get();
        let (duration, limit) = match phase {
            IDLE => (self.timeouts.idle, Limit::IdleTime),
            HEADER => (self.timeouts.header, Limit::HeaderTime),
            // No read timeout during a request: a blocking query may take minutes.
            _ => {
                self.read_deadline = None;
                return Poll::Pending;
            }
        };
        // Restart only when the phase changes, so that a trickling client cannot extend its time.
        let deadline = match self.read_deadline {
            Some((deadline_phase, deadline)) if deadline_phase == phase => deadline,
            _ => clock::now() + duration,
        };
        self.read_deadline = Some((phase, deadline));

        let timer =
            self.read_timer.get_or_insert_with(|| Box::pin(tokio::time::sleep_until(deadline)));
        if timer.deadline() > deadline {
            timer.as_mut().reset(deadline);
        }
        loop {
            std::task::ready!(timer.as_mut().poll(context));
            if timer.deadline() == deadline {
                return self.expire(limit);
            }
            // The timer was still set for an earlier deadline.
            timer.as_mut().reset(deadline);
        }
    }

    /// Reports the client's EOF if no request is being served, or once the half-close timeout has
    /// expired.
    fn check_half_closed(&mut self, context: &mut Context<'_>) -> Poll<io::Result<()>> {
        match &mut self.half_closed {
            Some(timer) if self.phase.get() == SERVING => timer.as_mut().poll(context).map(Ok),
            _ => Poll::Ready(Ok(())),
        }
    }

    /// Turns a pending write into an error once it has been pending for too long.
    fn check_write<T>(
        &mut self,
        context: &mut Context<'_>,
        result: Poll<io::Result<T>>,
    ) -> Poll<io::Result<T>> {
        // Any progress resets the timer, so a slow reader may take as long as it needs.
        if result.is_ready() {
            self.write_timer = None;
            return result;
        }
        let duration = self.timeouts.write;
        let timer = self.write_timer.get_or_insert_with(|| sleep(duration));
        std::task::ready!(timer.as_mut().poll(context));
        self.expire(Limit::WriteTime)
    }
}

fn sleep(duration: Duration) -> Pin<Box<Sleep>> {
    Box::pin(tokio::time::sleep_until(clock::now() + duration))
}

impl<S: AsyncRead + Unpin> AsyncRead for TimeoutStream<S> {
    fn poll_read(
        mut self: Pin<&mut Self>,
        context: &mut Context<'_>,
        buffer: &mut ReadBuf<'_>,
    ) -> Poll<io::Result<()>> {
        // The socket is already at EOF. What remains is to decide when to report that to the HTTP
        // server.
        if self.half_closed.is_some() {
            return self.check_half_closed(context);
        }
        let filled_before = buffer.filled().len();
        match Pin::new(&mut self.stream).poll_read(context, buffer) {
            Poll::Pending => self.check_read(context),
            // A read that adds no bytes although the buffer has room is EOF. After a complete
            // request, EOF may be a half-close, so hold it back.
            Poll::Ready(Ok(()))
                if self.phase.get() == SERVING
                    && buffer.filled().len() == filled_before
                    && buffer.remaining() > 0 =>
            {
                self.half_closed = Some(sleep(HALF_CLOSE_TIMEOUT));
                self.check_half_closed(context)
            }
            ready @ Poll::Ready(_) => {
                // The first byte of the next request starts the header timeout.
                if self.phase.get() == IDLE && !buffer.filled().is_empty() {
                    self.phase.set(HEADER);
                    self.read_deadline = None;
                }
                ready
            }
        }
    }
}

impl<S: AsyncWrite + Unpin> AsyncWrite for TimeoutStream<S> {
    fn poll_write(
        mut self: Pin<&mut Self>,
        context: &mut Context<'_>,
        bytes: &[u8],
    ) -> Poll<io::Result<usize>> {
        let result = Pin::new(&mut self.stream).poll_write(context, bytes);
        self.check_write(context, result)
    }
    fn poll_write_vectored(
        mut self: Pin<&mut Self>,
        context: &mut Context<'_>,
        parts: &[io::IoSlice<'_>],
    ) -> Poll<io::Result<usize>> {
        let result = Pin::new(&mut self.stream).poll_write_vectored(context, parts);
        self.check_write(context, result)
    }
    fn is_write_vectored(&self) -> bool {
        self.stream.is_write_vectored()
    }
    fn poll_flush(mut self: Pin<&mut Self>, context: &mut Context<'_>) -> Poll<io::Result<()>> {
        let result = Pin::new(&mut self.stream).poll_flush(context);
        self.check_write(context, result)
    }
    fn poll_shutdown(mut self: Pin<&mut Self>, context: &mut Context<'_>) -> Poll<io::Result<()>> {
        Pin::new(&mut self.stream).poll_shutdown(context)
    }
}

/// Closes a connection so that the client can still read the last response. Closing with unread
/// input would make the kernel reset the connection, so input is first read and discarded, up to
/// `LINGER_TIMEOUT` and `MAX_LINGER_BYTES`.
pub(crate) async fn linger(mut stream: impl AsyncRead + AsyncWrite + Unpin) {
    let drain_input = async {
        // Send FIN first, so that the client sees the end of the response and closes its side.
        stream.shutdown().await?;
        let mut rest = stream.take(MAX_LINGER_BYTES);
        tokio::io::copy(&mut rest, &mut tokio::io::sink()).await
    };
    // There is no way to know whether the client read the response, so ignore the result.
    drop(tokio::time::timeout(LINGER_TIMEOUT, drain_input).await);
}

#[cfg(test)]
mod tests {
    use tokio::io::{DuplexStream, duplex};

    use herald_runtime::metrics::Metrics;

    use super::*;

    const TIMEOUTS: Timeouts = Timeouts {
        idle: Duration::from_secs(100),
        header: Duration::from_secs(10),
        write: Duration::from_secs(30),
    };

    /// The two ends of an in-memory connection, and its phase.
    struct Connection {
        server: TimeoutStream<DuplexStream>,
        client: DuplexStream,
        phase: Arc<Phase>,
    }

    /// Opens a connection with a 64-byte buffer.
    fn connect() -> Connection {
        let (stream, client) = duplex(64);
        let phase = Arc::new(Phase::new());
        let metrics = HttpMetrics::new(&Metrics::new());
        let server = TimeoutStream::new(stream, Arc::clone(&phase), TIMEOUTS, metrics);
        Connection { server, client, phase }
    }

    #[tokio::test(start_paused = true)]
    async fn trickled_header_times_out() {
        let Connection { mut server, mut client, .. } = connect();
        let start = clock::now();
        let trickle = async {
            while client.write_all(b"a").await.is_ok() {
                tokio::time::sleep(Duration::from_secs(3)).await;
            }
        };
        let read = async {
            let mut bytes = Vec::new();
            server.read_to_end(&mut bytes).await
        };

        let result = tokio::select! { result = read => result, () = trickle => Ok(0) };

        assert_eq!(result.unwrap_err().kind(), io::ErrorKind::TimedOut);
        assert_eq!(start.elapsed().as_secs(), TIMEOUTS.header.as_secs());
    }

    #[tokio::test(start_paused = true)]
    async fn read_times_out_when_idle_but_not_while_serving() {
        let Connection { mut server, client: _client, phase } = connect();
        // While a request is in flight, the read outlasts all the timeouts.
        let guard = phase.start_request();
        let mut byte = [0];
        let waiting = tokio::time::timeout(Duration::from_secs(900), server.read(&mut byte));
        assert!(waiting.await.is_err());

        // Once the request has ended, the idle timeout applies.
        drop(guard);
        let start = clock::now();
        let error = server.read(&mut byte).await.unwrap_err();
        assert_eq!(error.kind(), io::ErrorKind::TimedOut);
        assert_eq!(start.elapsed().as_secs(), TIMEOUTS.idle.as_secs());
    }

    #[tokio::test(start_paused = true)]
    async fn half_closed_client_is_served_until_timeout() {
        let mut byte = [0];
        let Connection { mut server, mut client, phase } = connect();
        let receiving = phase.start_request();
        client.shutdown().await.unwrap();
        // A client that closes in the middle of its request gets no grace period.
        assert_eq!(server.read(&mut byte).await.unwrap(), 0);
        drop(receiving);

        // If the request is complete, the EOF is reported only after the response.
        let Connection { mut server, mut client, phase } = connect();
        let guard = phase.start_request();
        phase.mark_received();
        client.shutdown().await.unwrap();
        // Four seconds are within `HALF_CLOSE_TIMEOUT`.
        let early = tokio::time::timeout(Duration::from_secs(4), server.read(&mut byte)).await;
        assert!(early.is_err(), "EOF is held back while a request is being served");
        server.write_all(b"answer").await.unwrap();
        drop(guard);
        assert_eq!(server.read(&mut byte).await.unwrap(), 0);

        // If serving takes too long, the EOF is reported after `HALF_CLOSE_TIMEOUT`.
        let Connection { mut server, mut client, phase } = connect();
        let _serving = phase.start_request();
        phase.mark_received();
        client.shutdown().await.unwrap();
        let start = clock::now();
        assert_eq!(server.read(&mut byte).await.unwrap(), 0);
        assert_eq!(start.elapsed().as_secs(), 5);
    }

    #[tokio::test(start_paused = true)]
    async fn header_timeout_sends_408() {
        let Connection { mut server, mut client, .. } = connect();
        // The client sends nothing, so this read ends with the header timeout.
        assert!(server.read(&mut [0]).await.is_err());

        let mut text = String::new();
        let read = async { client.read_to_string(&mut text).await };
        let send = async {
            server.send_timeout_response().await;
            drop(server);
        };
        let (read_result, ()) = tokio::join!(read, send);

        read_result.unwrap();
        let (head, body) = text.split_once("\r\n\r\n").unwrap();
        assert!(head.starts_with("HTTP/1.1 408 "), "{head}");
        assert!(head.ends_with(&format!("Content-Length: {}", body.len())), "{text}");
    }

    #[tokio::test(start_paused = true)]
    async fn write_times_out_when_client_does_not_read() {
        let Connection { mut server, client: _client, .. } = connect();
        // This is more than the connection's buffer holds.
        let error = server.write_all(&[0; 1000]).await.unwrap_err();
        assert_eq!(error.kind(), io::ErrorKind::TimedOut);
    }
}
