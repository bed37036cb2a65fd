//! DNS over TCP: any number of length-prefixed messages per connection (RFC 7766). DNS over
//! TLS (RFC 7858) is the same after a handshake, and shares the connection limits.
//!
//! This module handles framing, timeouts and connection limits. Answers come from the same
//! [`Handler`] as for UDP, or from the slow path, whose tasks may wait for other servers. Later
//! answers may overtake one that is waiting for a recursor (RFC 7766 §6.2.1.1).
//!
//! **Invariants**: a connection buffers at most one incomplete query as input, and at most
//! [`FLUSH_BYTES`] plus one answer as output. A peer that stalls in either direction is
//! disconnected after the timeouts in [`TcpLimits`].

use std::io;
use std::net::SocketAddr;
use std::sync::Arc;
use std::sync::atomic::AtomicUsize;
use std::time::Duration;

use futures_util::StreamExt as _;
use futures_util::future::{BoxFuture, FutureExt as _};
use futures_util::stream::FuturesUnordered;
use tokio::io::{AsyncRead, AsyncReadExt, AsyncWrite, AsyncWriteExt};
use tokio::sync::oneshot;
use tokio::time::{Instant, timeout, timeout_at};
use tokio_util::sync::CancellationToken;

use herald_runtime::clock;
use herald_runtime::conn_limit::ConnectionLimiter;
use herald_runtime::listen::canonical;
use herald_runtime::log::OncePerAddress;
use herald_runtime::metrics::GaugeGuard;
use herald_runtime::net::{TcpListener, TcpStream};
use herald_runtime::task::Tasks;
use herald_tls::Tls;

use super::config::TcpLimits;
use super::handler_pool::HandlerPool;
use super::metrics::{DnsMetrics, ShardCounter};
use super::slow_path::{ReplyTarget, SlowPath};
use crate::handler::{Action, Handler, MAX_MESSAGE_BYTES, ReceivedQuery, Transport};
use crate::wire::encode::rtype;
use crate::wire::framing::{PREFIX_BYTES, first_message, frame, missing_bytes};
use crate::wire::padding;
use crate::wire::question::HEADER_BYTES;

/// Buffered answers are flushed when they reach this size, or when no further query has arrived.
const FLUSH_BYTES: usize = 16 * 1024;

/// Bytes to read at a time, enough for many typical queries.
const READ_BYTES: usize = 2 * 1024;

/// Maximum time for which a query on the slow path holds up the later queries of its connection.
/// The query itself can take longer, for example if a CNAME in a zone file leads to a recursor.
const IN_ORDER_WAIT: Duration = Duration::from_millis(250);

/// Delay after a failed accept, which gives the rest of the process time to free file descriptors.
const ACCEPT_BACKOFF: Duration = Duration::from_millis(100);

/// The state shared by all connections.
pub(crate) struct Server<H> {
    handlers: Arc<HandlerPool<H>>,
    limits: TcpLimits,
    clients: Arc<ConnectionLimiter>,
    rejection_log: OncePerAddress,
    slow_path: SlowPath,
    metrics: Arc<DnsMetrics>,
    stopping: CancellationToken,
}

/// One connection.
struct Connection<H, S> {
    server: Arc<Server<H>>,
    stream: S,
    peer: SocketAddr,
    padding: Padding,
    incoming: Vec<u8>,
    outgoing: Vec<u8>,
    /// Answers that may be waiting for a recursor. The slow path bounds their number.
    pending: FuturesUnordered<BoxFuture<'static, DeferredAnswer>>,
}

/// An answer from the slow path that later answers may have overtaken.
struct DeferredAnswer {
    /// `None` if the slow path dropped the query.
    message: Option<Vec<u8>>,
    /// When the query arrived.
    start: Instant,
}

/// Whether a connection pads its answers, to hide their length from observers (RFC 7830).
#[derive(Clone, Copy, PartialEq, Eq)]
enum Padding {
    /// The connection is not encrypted, so padding would hide nothing.
    Useless,
    /// The connection is encrypted, but no query has been padded so far.
    NotRequested,
    /// A query was padded, so all answers with an OPT record are padded too.
    Requested,
}

/// What the connection does after the handler has seen a query.
enum NextStep {
    /// The message was not a query.
    Nothing,
    /// The answer has been added to the output buffer.
    Answered,
    /// Wait for the slow path before handling the next query, for at most [`IN_ORDER_WAIT`].
    Wait(oneshot::Receiver<Vec<u8>>),
    /// The slow path answers, and the answers to later queries may be sent first.
    Defer(oneshot::Receiver<Vec<u8>>),
    /// The query asks for the zone or its serial. The zone transfer code answers it, with any
    /// number of messages.
    Transfer(Vec<u8>),
}

/// Why a connection is closed. The peer is not notified.
#[derive(Debug, thiserror::Error)]
enum CloseReason {
    #[error("the connection was closed or failed: {0}")]
    Peer(#[from] io::Error),
    #[error("the peer stalled")]
    Stalled,
    #[error("a message of {0} bytes is too short for a query")]
    TooShort(usize),
    #[error("the agent is stopping")]
    Stopping,
}

impl<H: Handler> Server<H> {
    /// Creates a server that answers with `handlers`.
    pub(crate) fn new(
        limits: &TcpLimits,
        handlers: Arc<HandlerPool<H>>,
        slow_path: SlowPath,
        metrics: &Arc<DnsMetrics>,
        tasks: &Tasks,
    ) -> Arc<Self> {
        let max_per_client = AtomicUsize::new(limits.max_client_connections);
        Arc::new(Self {
            handlers,
            clients: ConnectionLimiter::new(limits.max_connections, Arc::new(max_per_client)),
            rejection_log: OncePerAddress::default(),
            limits: limits.clone(),
            slow_path,
            metrics: Arc::clone(metrics),
            stopping: tasks.stopping(),
        })
    }

    /// Appends the answer to a query that arrived at `start`, and records it.
    fn push(
        &self,
        outgoing: &mut Vec<u8>,
        answer: &[u8],
        peer: SocketAddr,
        padding: Padding,
        start: Instant,
    ) {
        if padding == Padding::Requested
            && let Some(padded) = padding::pad(answer)
        {
            frame(outgoing, &padded);
        } else {
            frame(outgoing, answer);
        }

        let latency = clock::now() - start;
        self.metrics.tcp.record_answer(answer, latency, ShardCounter::add_atomic);
        self.slow_path.sources().tap.record(answer, peer, Transport::Tcp, latency);
    }

    /// Passes `query` to a handler, and to the slow path if necessary. Calls `send` if there is an
    /// answer at once.
    fn handle(&self, query: &[u8], received: &ReceivedQuery, send: impl FnOnce(&[u8])) -> NextStep {
        let shard = &self.metrics.tcp;
        self.handlers.with_handler(query, |handler, buffer| {
            let handler_action = handler.handle(received, buffer);
            let action = self.slow_path.sources().skip_if_cached(handler_action, received, buffer);
            let summary = handler.summary();
            shard.record_query(summary, ShardCounter::add_atomic);

            let length = match action {
                Action::Send(length) => length,
                Action::Drop => {
                    shard.dropped.add_atomic(1);
                    return NextStep::Nothing;
                }
                Action::Transfer => return NextStep::Transfer(query.to_vec()),
                Action::SlowPath | Action::FailOver | Action::Forward | Action::Alias { .. } => {
                    shard.slow.add_atomic(1);
                    let (sender, answer) = oneshot::channel();
                    let reply_to = || ReplyTarget::Connection(sender);
                    // Keep answers in order unless a recursor may delay them. That includes PTR
                    // queries: a client agent learns only on the slow path that an address is
                    // unknown, and may then forward the query.
                    let should_wait =
                        action == Action::SlowPath && summary.qtype != Some(rtype::PTR);
                    match self.slow_path.submit(action, received, buffer, reply_to) {
                        Some(servfail_length) => servfail_length,
                        None if should_wait => return NextStep::Wait(answer),
                        None => return NextStep::Defer(answer),
                    }
                }
            };
            send(buffer.get(..length).unwrap_or_default());
            NextStep::Answered
        })
    }

    /// Accepts connections until the agent stops.
    pub(crate) async fn accept(
        self: Arc<Self>,
        listener: TcpListener,
        tls: Option<Tls>,
        tasks: Tasks,
    ) {
        loop {
            match listener.accept().await {
                Ok((stream, peer)) => self.admit(stream, canonical(peer), tls.as_ref(), &tasks),
                Err(error) => {
                    self.metrics.engine.accept_errors.inc();
                    tracing::warn!(%error, "cannot accept DNS connections");
                    tokio::time::sleep(ACCEPT_BACKOFF).await;
                }
            }
        }
    }

    /// Starts serving a new connection, or closes it if too many are open.
    fn admit(
        self: &Arc<Self>,
        stream: TcpStream,
        peer: SocketAddr,
        tls: Option<&Tls>,
        tasks: &Tasks,
    ) {
        let Ok(permit) = self.clients.try_acquire(peer.ip()) else {
            self.metrics.engine.tcp_rejected.inc();
            // Log once per address, so that a connection flood cannot flood the log.
            if self.rejection_log.should_log(peer.ip()) {
                tracing::warn!(client = %peer.ip(), "rejected a DNS connection: too many are open");
            }
            return;
        };

        // Both count the connection as open until its task ends.
        let guards = (GaugeGuard::new(&self.metrics.engine.connections), permit);
        let server = Arc::clone(self);
        // The connection watches the stop signal itself, and finishes the answers in flight.
        match tls.cloned() {
            None => tasks.spawn_draining(async move {
                Connection::new(server, stream, peer, Padding::Useless).run().await;
                drop(guards);
            }),
            Some(tls) => tasks.spawn_draining(async move {
                server.serve_tls(&tls, stream, peer).await;
                drop(guards);
            }),
        }
    }

    /// Completes the TLS handshake, and then serves the connection.
    async fn serve_tls(self: Arc<Self>, tls: &Tls, stream: TcpStream, peer: SocketAddr) {
        let handshake = timeout(self.limits.handshake_timeout, tls.accept(stream));
        let Some(result) = self.stopping.run_until_cancelled(handshake).await else {
            return;
        };
        match result.unwrap_or_else(|elapsed| Err(elapsed.into())) {
            Ok(mut stream) => {
                let write_timeout = self.limits.write_timeout;
                Connection::new(self, &mut stream, peer, Padding::NotRequested).run().await;
                // Send `close_notify`, or the client could not tell the close from a truncation
                // attack.
                drop(timeout(write_timeout, stream.shutdown()).await);
            }
            Err(error) => {
                self.metrics.engine.failed_handshakes.inc();
                // If a resolver rejects the certificate, its own clients see only timeouts, so this
                // log line may be the only trace of the cause.
                if self.rejection_log.should_log(peer.ip()) {
                    tracing::warn!(client = %peer.ip(), "a DNS over TLS handshake failed: {error}");
                }
            }
        }
    }
}

impl<H: Handler, S: AsyncRead + AsyncWrite + Unpin> Connection<H, S> {
    fn new(server: Arc<Server<H>>, stream: S, peer: SocketAddr, padding: Padding) -> Self {
        Self {
            server,
            stream,
            peer,
            padding,
            incoming: Vec::new(),
            outgoing: Vec::new(),
            pending: FuturesUnordered::new(),
        }
    }

    async fn run(&mut self) {
        let Err(closed) = self.serve().await;
        // A client that has only closed its sending side still expects its answers. But if
        // `outgoing` is not empty, a write has failed. The stream may then end in the middle of a
        // message, so nothing more is sent.
        while self.outgoing.is_empty()
            && let Some(deferred) = self.pending.next().await
        {
            self.push(deferred.message.as_deref(), deferred.start);
            if self.flush().await.is_err() {
                break;
            }
        }
        tracing::trace!(peer = %self.peer, %closed, "DNS connection closed");
    }

    /// Reads and answers queries until there is a reason to close the connection.
    async fn serve(&mut self) -> Result<std::convert::Infallible, CloseReason> {
        let limits = self.server.limits.clone();
        let mut idle_deadline = clock::now() + limits.first_byte_timeout;
        loop {
            self.read(idle_deadline).await?;

            let mut message_deadline = clock::now() + limits.message_timeout;
            // A partial message must be completed by `message_deadline`.
            while !self.incoming.is_empty() {
                let buffered_before = self.incoming.len();
                // Only a real query extends the idle timeout, so other messages cannot hold the
                // connection open.
                let has_answered = self.answer_buffered().await?;
                if has_answered {
                    idle_deadline = clock::now() + limits.idle_timeout;
                }
                if self.incoming.len() < buffered_before {
                    // The remainder belongs to a later message, which gets its own deadline.
                    message_deadline = clock::now() + limits.message_timeout;
                }
                if self.incoming.is_empty() {
                    break;
                }
                self.read(message_deadline).await?;
            }

            // An idle connection holds no buffer.
            self.incoming = Vec::new();
        }
    }

    /// Reads some bytes, and meanwhile sends any pending answers that complete.
    async fn read(&mut self, deadline: Instant) -> Result<(), CloseReason> {
        // Reserve the whole message at once if its length is already known.
        let missing = missing_bytes(&self.incoming);
        self.incoming.reserve(missing.clamp(READ_BYTES, MAX_MESSAGE_BYTES));
        loop {
            let read = timeout_at(deadline, self.stream.read_buf(&mut self.incoming));
            let deferred = tokio::select! {
                biased;
                () = self.server.stopping.cancelled() => return Err(CloseReason::Stopping),
                Some(deferred) = self.pending.next() => deferred,
                result = read => return match result {
                    // The outer result is the timeout's. A read of 0 bytes means end of file.
                    Ok(Ok(0)) => Err(CloseReason::Peer(io::ErrorKind::UnexpectedEof.into())),
                    Ok(Ok(_)) => Ok(()),
                    Ok(Err(error)) => Err(error.into()),
                    Err(_) => Err(CloseReason::Stalled),
                },
            };
            self.push(deferred.message.as_deref(), deferred.start);
            self.flush().await?;
        }
    }

    /// Answers every complete message in the buffer and retains the rest. Returns whether any was
    /// answered.
    async fn answer_buffered(&mut self) -> Result<bool, CloseReason> {
        let mut has_answered = false;
        let mut offset = 0;
        let outcome = loop {
            let rest = self.incoming.get(offset..).unwrap_or_default();
            let Some(query) = first_message(rest) else {
                break Ok(());
            };
            let length = query.len();
            if length < HEADER_BYTES {
                break Err(CloseReason::TooShort(length));
            }

            let query_start = offset + PREFIX_BYTES;
            offset = query_start + length;
            has_answered |= self.answer(query_start..offset).await?;
            // Flush early, so that a client that pipelines without reading cannot grow the buffer.
            if self.outgoing.len() >= FLUSH_BYTES {
                self.flush().await?;
            }
        };

        // Send the answers so far, even if a bad message closes the connection.
        self.incoming.drain(..offset);
        self.flush().await?;
        outcome.map(|()| has_answered)
    }

    /// Answers the query at `range` of `incoming`. Returns whether it has or will get an answer.
    async fn answer(&mut self, range: std::ops::Range<usize>) -> Result<bool, CloseReason> {
        let start = clock::now();
        self.server.metrics.tcp.received.add_atomic(1);
        let query = self.incoming.get(range).unwrap_or_default();
        if self.padding == Padding::NotRequested && padding::is_padded(query) {
            self.padding = Padding::Requested;
        }

        let received =
            ReceivedQuery { length: query.len(), transport: Transport::Tcp, source: self.peer };
        let next_step = self.server.handle(query, &received, |answer| {
            self.server.push(&mut self.outgoing, answer, self.peer, self.padding, start);
        });
        match next_step {
            NextStep::Nothing => return Ok(false),
            // Box the large future, or every connection would have to allocate and copy it.
            NextStep::Transfer(query) => Box::pin(self.transfer(&query, &received, start)).await?,
            NextStep::Answered => {}
            NextStep::Wait(mut answer) => match timeout(IN_ORDER_WAIT, &mut answer).await {
                Ok(answer) => self.push(answer.ok().as_deref(), start),
                // Do not let one slow query block the rest of the pipeline.
                Err(_) => self.defer(answer, start),
            },
            NextStep::Defer(answer) => self.defer(answer, start),
        }
        Ok(true)
    }

    /// Arranges for an answer to be sent whenever it arrives (RFC 7766 §7).
    fn defer(&mut self, answer: oneshot::Receiver<Vec<u8>>, start: Instant) {
        let deferred = answer.map(move |result| DeferredAnswer { message: result.ok(), start });
        self.pending.push(deferred.boxed());
    }

    /// Sends the messages of a zone transfer as fast as the peer reads them. They count as one
    /// answer.
    async fn transfer(
        &mut self,
        query: &[u8],
        received: &ReceivedQuery,
        start: Instant,
    ) -> Result<(), CloseReason> {
        let server = Arc::clone(&self.server);
        let send = async {
            let mut messages = server.slow_path.sources().transfer(query, received).await;
            self.push(messages.recv().await.as_deref(), start);
            self.flush().await?;
            // Unlike `push`, `frame` records no answer in the metrics.
            while let Some(message) = messages.recv().await {
                frame(&mut self.outgoing, &message);
                self.flush().await?;
            }
            Ok(())
        };
        let result = server.stopping.run_until_cancelled(send).await;
        result.unwrap_or(Err(CloseReason::Stopping))
    }

    /// Appends the slow path's answer to a query that arrived at `start`. `answer` is `None` if the
    /// slow path dropped the query.
    fn push(&mut self, answer: Option<&[u8]>, start: Instant) {
        if let Some(answer) = answer {
            self.server.push(&mut self.outgoing, answer, self.peer, self.padding, start);
        }
    }

    async fn flush(&mut self) -> Result<(), CloseReason> {
        if self.outgoing.is_empty() {
            return Ok(());
        }
        let write = async {
            self.stream.write_all(&self.outgoing).await?;
            // TLS buffers what is written.
            self.stream.flush().await
        };
        let Ok(written) = timeout(self.server.limits.write_timeout, write).await else {
            return Err(CloseReason::Stalled);
        };
        written?;

        // Free the buffer, so that an idle connection holds no memory. After a failed write the
        // buffer stays filled, which is how `run` detects the failure.
        self.outgoing = Vec::new();
        Ok(())
    }
}
