//! Serves the RPC calls on one yamux stream or plain connection, sequentially.
//!
//! **Invariant**: responses are sent in request order, each with its request's sequence number and
//! method.
//! **Invariant**: memory for requests and responses is bounded, both in total and per peer address.
//! **Invariant**: a blocking query holds no memory that another kind of call needs.
//! **Invariant**: a blocking query waits on a reserved stream (see `StreamPermit`) only if the
//! agent makes the query for its own work, rather than for a client of its API.

use std::io;
use std::net::IpAddr;
use std::sync::Arc;
use std::time::Duration;

use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio_util::task::TaskTracker;

use herald_runtime::conn_limit::quota::{Quota, Reservation};
use herald_runtime::log::in_span;

use super::codec::{
    FrameError, HEADER_OVERHEAD_BYTES, MAX_HEADER_BYTES, MemoryBudget, RequestHeader,
    ResponseHeader, ValueReader,
};
use super::messages::{MAX_AGENT_MESSAGE_BYTES, MessageStream};
use super::metrics::RpcMetrics;
use super::response_memory::{UNMETERED_RESPONSE_BYTES, response_units};
use super::span::{log_served, served_span};
use super::{
    BoxFuture, Call, CallResult, IoStream, PRESENCE, RATE_LIMIT_EXCEEDED, Reply, SUBSCRIBE,
    Service, ServiceError,
};

/// Maximum time from the first byte of a request to its last.
const REQUEST_TIMEOUT: Duration = Duration::from_secs(60);
/// Maximum time to write a response.
const RESPONSE_TIMEOUT: Duration = Duration::from_secs(60);
/// How long a call may keep running after the caller has half-closed the connection. The caller may
/// still be reading, or may be gone.
const HALF_CLOSED_TIMEOUT: Duration = Duration::from_secs(60);
/// Maximum wait for the peer to close a connection that we have shut down.
const LINGER: Duration = Duration::from_secs(1);
/// Bytes discarded at a time during that wait.
const LINGER_BUFFER_BYTES: usize = 512;
/// Responses up to this size are sent in one write with their header.
const MAX_COALESCED_BYTES: usize = 65_536;
/// An empty msgpack map, sent as the body of an error response.
const EMPTY_BODY: &[u8] = &[0x80];

/// Serves the calls that arrive on a stream or a plain connection.
#[derive(Clone)]
pub(super) struct CallServer {
    pub(super) service: Arc<dyn Service>,
    pub(super) metrics: RpcMetrics,
    /// Maximum size of a request, in bytes.
    pub(super) max_request_bytes: usize,
    /// Counts the calls for whose responses a drain waits.
    pub(super) in_flight: TaskTracker,
}

/// A caller's identity and quotas.
#[derive(Clone, Debug)]
pub(super) struct PeerContext {
    pub(super) peer: IpAddr,
    /// Whether the peer presented a certificate signed by a configured CA.
    pub(super) verified: bool,
    /// Quota for requests that are being read, and for the requests of running calls other than
    /// blocking queries.
    pub(super) request_memory: MemoryBudget,
    /// Quota for the requests of blocking queries, in the same unit as `request_memory`.
    pub(super) query_memory: Quota,
    /// Quota for responses being written.
    pub(super) response_memory: Quota,
    /// Quota of open streams, without the reserve.
    pub(super) streams: Quota,
}

impl PeerContext {
    fn call<'a>(&self, method: &'a str, body: &'a [u8]) -> Call<'a> {
        Call { method, body, peer: self.peer, verified: self.verified }
    }
}

/// The kind of channel on which the calls arrive.
#[derive(Debug)]
pub(super) enum CallTransport {
    /// A whole connection. A disconnect can only be detected by reading.
    Connection,
    /// A stream of a yamux session. The task that serves the stream detects a reset.
    Stream(StreamPermit),
}

/// A permit to keep one stream open.
#[derive(Debug)]
pub(super) struct StreamPermit {
    _reservation: Reservation,
    /// Whether the permit comes from the reserve: a second quota, which is used only when the
    /// ordinary quota of streams is exhausted.
    is_reserved: bool,
}

impl StreamPermit {
    /// Takes a permit from `streams`, or else from `reserve`.
    pub(super) fn acquire(streams: &Quota, reserve: &Quota) -> Option<Self> {
        if let Some(permit) = Self::acquire_ordinary(streams) {
            return Some(permit);
        }
        Some(Self { _reservation: reserve.try_reserve(1)?, is_reserved: true })
    }

    /// Takes a permit from `streams`, without falling back to the reserve.
    fn acquire_ordinary(streams: &Quota) -> Option<Self> {
        Some(Self { _reservation: streams.try_reserve(1)?, is_reserved: false })
    }
}

/// A request whose header is valid.
struct Request {
    header: RequestHeader,
    /// The body, or why it was rejected. That error is sent as the response to this request.
    body: Result<Vec<u8>, FrameError>,
}

/// Why the server closed a stream before the peer did.
#[derive(Debug, thiserror::Error)]
pub(super) enum ServeError {
    /// The header of a request could not be read, or the stream failed.
    #[error(transparent)]
    Frame(#[from] FrameError),
    /// Reading a request or writing a response timed out.
    #[error("timed out")]
    Timeout(#[from] tokio::time::error::Elapsed),
    /// The call was invalid. The peer was notified.
    #[error("invalid call")]
    BadRequest,
}

impl From<io::Error> for ServeError {
    fn from(error: io::Error) -> Self {
        Self::Frame(error.into())
    }
}

/// Why a blocking query was refused. It was not started, so a retry is safe.
#[derive(Debug, thiserror::Error)]
enum QueryRefused {
    #[error("{RATE_LIMIT_EXCEEDED}: too many large blocking queries are open at this server")]
    Memory,
    #[error("{RATE_LIMIT_EXCEEDED}: too many blocking queries are open at this server")]
    Streams,
}

impl CallServer {
    /// Serves `stream` until the peer closes it or it fails.
    pub(super) async fn serve(
        &self,
        stream: impl IoStream,
        context: &PeerContext,
        transport: &mut CallTransport,
    ) {
        let mut reader = ValueReader::new(stream, context.request_memory.clone());
        let result = self.serve_calls(&mut reader, context, transport).await;

        // If the shutdown fails, the peer is gone.
        let shutdown = reader.stream().shutdown();
        drop(tokio::time::timeout(RESPONSE_TIMEOUT, shutdown).await);

        if let Err(error) = result {
            tracing::debug!("stopped serving calls from {}: {error}", context.peer);
            // Closing a TCP connection with unread data resets it. A yamux stream does not have
            // that problem.
            if matches!(transport, CallTransport::Connection) {
                linger(reader.stream()).await;
            }
        }
    }

    /// Serves a single call on `stream`. A call of any method other than `method` is rejected.
    pub(super) async fn serve_only(
        &self,
        method: &str,
        stream: impl IoStream,
        context: &PeerContext,
    ) -> Result<(), ServeError> {
        let mut reader = ValueReader::new(stream, context.request_memory.clone());
        let Request { header, body } = self.receive(&mut reader).await?;
        let outcome = match body {
            Ok(body) if header.method == method => self.call(context.call(method, &body)).await,
            Ok(_) => {
                Err(ServiceError::BadRequest(format!("rpc: this connection serves only {method}")))
            }
            Err(error) => Err(ServiceError::BadRequest(error.to_string())),
        };
        self.send(reader.stream(), header, outcome, &context.response_memory).await?;
        Ok(reader.stream().shutdown().await?)
    }

    async fn serve_calls(
        &self,
        reader: &mut ValueReader<impl IoStream>,
        context: &PeerContext,
        transport: &mut CallTransport,
    ) -> Result<(), ServeError> {
        // An idle stream has no timeout; the request timeout starts at the first byte.
        while reader.wait_for_data().await? {
            let receiving = self.receive(reader);
            let Request { header, body } =
                tokio::time::timeout(REQUEST_TIMEOUT, receiving).await??;
            let is_blocking = body
                .as_ref()
                .is_ok_and(|body| self.service.is_blocking(context.call(&header.method, body)));
            // A drain waits until this token is dropped. A blocking query gets none: it may last
            // for minutes, and the agent can retry it at another server.
            let _in_flight = (body.is_ok() && !is_blocking).then(|| self.in_flight.token());
            let mut subscription = None;
            let outcome = match body {
                Ok(body) => {
                    let outcome = self
                        .handle(reader, &header, &body, is_blocking, context, transport)
                        .await?;
                    if matches!(&*header.method, SUBSCRIBE | PRESENCE) && outcome.is_ok() {
                        subscription = Some((header.method.clone(), body));
                    }
                    outcome
                }
                // The header was valid, so the error can still be sent to the caller.
                Err(error) => Err(ServiceError::BadRequest(error.to_string())),
            };

            // After an invalid body, the start of the next request cannot be found.
            let must_close = matches!(outcome, Err(ServiceError::BadRequest(_)));
            let sending = self.send(reader.stream(), header, outcome, &context.response_memory);
            // Boxed, so that the future for sending takes no memory while the call is still
            // waiting.
            Box::pin(tokio::time::timeout(RESPONSE_TIMEOUT, sending)).await??;
            if must_close {
                return Err(ServeError::BadRequest);
            }
            if let Some((method, request)) = subscription {
                self.subscription(context.call(&method, &request), reader.stream(), context).await;
                break;
            }
        }
        Ok(())
    }

    /// Hands the stream of a subscription to the service.
    fn subscription<'a>(
        &'a self,
        call: Call<'a>,
        stream: &'a mut impl IoStream,
        context: &PeerContext,
    ) -> BoxFuture<'a, ()> {
        let mut messages = MessageStream::new(Box::new(stream), MAX_AGENT_MESSAGE_BYTES);
        messages.writer.quota = Some(context.response_memory.clone());
        self.service.subscription(call, messages)
    }

    /// Reads one request. An invalid body does not make this function fail: its error is returned
    /// in `Request::body`.
    async fn receive(
        &self,
        reader: &mut ValueReader<impl IoStream>,
    ) -> Result<Request, FrameError> {
        let eof = || io::Error::from(io::ErrorKind::UnexpectedEof);
        let bytes = reader.next_value(MAX_HEADER_BYTES).await?.ok_or_else(eof)?;
        let header = RequestHeader::read(&bytes)?;
        let body = match reader.next_value(self.max_request_bytes).await {
            Ok(body) => Ok(body.ok_or_else(eof)?),
            // On a failed connection there is nobody to respond to.
            Err(FrameError::Io(error)) => return Err(error.into()),
            Err(error) => Err(error),
        };
        Ok(Request { header, body })
    }

    /// Runs a call that has been read, unless it exceeds a limit on blocking queries. `Ok` holds
    /// the response to send, which may be an error. `Err` means that the connection is lost, so no
    /// response is sent.
    async fn handle(
        &self,
        reader: &mut ValueReader<impl IoStream>,
        header: &RequestHeader,
        body: &[u8],
        is_blocking: bool,
        context: &PeerContext,
        transport: &mut CallTransport,
    ) -> Result<CallResult, ServeError> {
        let call = context.call(&header.method, body);

        // A blocking query that the agent makes for a client of its API must not occupy a reserved
        // stream.
        if let CallTransport::Stream(permit) = transport
            && permit.is_reserved
            && !header.is_own_query
            && is_blocking
        {
            // Try to swap the reserved permit for an ordinary one. Streams are reused, so an
            // ordinary permit may have become free since this stream was opened.
            let Some(ordinary) = StreamPermit::acquire_ordinary(&context.streams) else {
                return Ok(Err(self.refuse(&QueryRefused::Streams)));
            };
            *permit = ordinary;
        }

        // The guard keeps the request charged until the call ends.
        let _memory = match Self::charge_request(is_blocking, reader.take_reservation(), context) {
            Ok(memory) => memory,
            Err(refused) => return Ok(Err(self.refuse(&refused))),
        };
        match transport {
            CallTransport::Stream(_) => Ok(self.call(call).await),
            CallTransport::Connection => await_unless_disconnected(reader, self.call(call)).await,
        }
    }

    /// Returns the reservation that a call holds while it runs, or `None` if its request is too
    /// small to be charged. `reserved` is the memory that was reserved for reading the request. A
    /// blocking query releases that memory, and takes the same amount from the quota for queries.
    fn charge_request(
        is_blocking: bool,
        reserved: Option<Reservation>,
        context: &PeerContext,
    ) -> Result<Option<Reservation>, QueryRefused> {
        let Some(reserved) = reserved else {
            return Ok(None);
        };
        if !is_blocking {
            return Ok(Some(reserved));
        }
        let query_memory =
            context.query_memory.try_reserve(reserved.units()).ok_or(QueryRefused::Memory)?;
        Ok(Some(query_memory))
    }

    /// Counts a refused query as a failed call, and returns its error.
    fn refuse(&self, refused: &QueryRefused) -> ServiceError {
        self.metrics.calls.inc();
        self.metrics.failures.inc();
        ServiceError::Method(refused.to_string())
    }

    async fn call(&self, call: Call<'_>) -> CallResult {
        // This future is dropped if the caller disconnects, so a drop guard counts abandoned calls.
        let mut abandon_guard = AbandonGuard(Some(&self.metrics));
        let outcome = self.call_in_span(call).await;
        // The call has completed, so disarm the guard.
        abandon_guard.0 = None;
        self.metrics.calls.inc();
        if outcome.is_err() {
            self.metrics.failures.inc();
        }
        outcome
    }

    fn call_in_span<'a>(&'a self, call: Call<'a>) -> BoxFuture<'a, CallResult> {
        let span = served_span(call.method, call.peer);
        // With or without a span, the future is a `BoxFuture`, so `into_inner` can unwrap it.
        in_span(span, self.service.call(call), log_served).into_inner()
    }

    /// Sends the response. A large one is charged to `quota`, and replaced by an error if the quota
    /// is exhausted.
    async fn send(
        &self,
        stream: &mut impl IoStream,
        header: RequestHeader,
        outcome: CallResult,
        quota: &Quota,
    ) -> io::Result<()> {
        let reservation = match &outcome {
            Ok(reply) => {
                // Fail rather than wait: the response is already in memory, and waiting would keep
                // it there.
                let Some(reservation) = reserve_response_memory(reply, quota) else {
                    self.metrics.responses_rejected.inc();
                    let message = "rpc: too many large responses are waiting to be sent, try again";
                    let error = ServiceError::Method(message.to_owned());
                    return write_response(stream, header, Err(error)).await;
                };
                Some(reservation)
            }
            Err(_) => None,
        };

        write_response(stream, header, outcome).await?;
        // The reservation can end before the flush, because the stream has its own limit on the
        // bytes that it buffers.
        drop(reservation);
        stream.flush().await
    }
}

/// Charges `reply` to `quota` until the returned guard is dropped. Returns `None` if the quota is
/// exhausted.
fn reserve_response_memory(reply: &Reply, quota: &Quota) -> Option<impl Send + use<>> {
    let shared_reservation = match &reply.shared {
        Some((_, shared)) => Some(shared.try_reserve(quota, response_units(shared.bytes.len()))?),
        None => None,
    };
    let own_reservation = quota.try_reserve(response_units(reply.own.len()))?;
    Some((own_reservation, shared_reservation))
}

/// Awaits `call`, unless the connection fails first.
async fn await_unless_disconnected(
    reader: &mut ValueReader<impl IoStream>,
    call: impl Future<Output = CallResult>,
) -> Result<CallResult, ServeError> {
    tokio::pin!(call);
    tokio::select! {
        outcome = &mut call => return Ok(outcome),
        result = reader.wait_for_eof() => result?,
    }
    // EOF may be only a half-close, so the caller gets more time to receive its response.
    Ok(tokio::time::timeout(HALF_CLOSED_TIMEOUT, call).await?)
}

/// Reads and discards what the peer still sends, for at most `LINGER`. Closing a connection with
/// unread data would reset it, and the peer could lose the last response.
pub(super) async fn linger(stream: &mut impl IoStream) {
    let mut bytes = [0; LINGER_BUFFER_BYTES];
    let drain = async { while stream.read(&mut bytes).await.is_ok_and(|count| count > 0) {} };
    // A timeout is harmless: the data is discarded anyway.
    let _ = tokio::time::timeout(LINGER, drain).await;
}

/// Counts a call as abandoned when dropped, unless the call has completed and the field was set to
/// `None`.
struct AbandonGuard<'a>(Option<&'a RpcMetrics>);

impl Drop for AbandonGuard<'_> {
    fn drop(&mut self) {
        if let Some(metrics) = self.0 {
            metrics.abandoned.inc();
        }
    }
}

/// Writes a response. The header and the body go in a single write, unless the body is large.
async fn write_response(
    stream: &mut impl IoStream,
    header: RequestHeader,
    outcome: CallResult,
) -> io::Result<()> {
    let (error, body) = match outcome {
        Ok(body) => (String::new(), body),
        Err(ServiceError::Method(message) | ServiceError::BadRequest(message)) => {
            // The caller reads a body after every header, even after an error.
            (message, EMPTY_BODY.to_vec().into())
        }
    };

    let body_len = body.parts().iter().map(|part| part.len()).sum::<usize>();
    // Coalescing copies the body. The quota counts shared bytes only once for all responses, so a
    // copy of them would be charged to no quota and must be small.
    let max_coalesced_len =
        if body.shared.is_some() { UNMETERED_RESPONSE_BYTES } else { MAX_COALESCED_BYTES };
    let coalesce = body_len <= max_coalesced_len;

    let header_capacity = HEADER_OVERHEAD_BYTES + error.len() + header.method.len();
    let capacity = if coalesce { header_capacity + body_len } else { header_capacity };
    let mut buffer = Vec::with_capacity(capacity);
    let header = ResponseHeader { error, method: header.method, sequence: header.sequence };
    header.write(&mut buffer);

    if coalesce {
        for part in body.parts() {
            buffer.extend_from_slice(part);
        }
        // Free the copied body now, since the write may wait for a slow peer.
        drop(body);
        return stream.write_all(&buffer).await;
    }

    stream.write_all(&buffer).await?;
    for part in body.parts() {
        stream.write_all(part).await?;
    }
    Ok(())
}
