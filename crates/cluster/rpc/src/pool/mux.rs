//! A yamux session (a mux) in the pool: keeps its idle streams, and sends calls over them.

use std::io;
use std::pin::pin;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::task::{Context, Waker};
use std::time::Duration;

use parking_lot::Mutex;
use tokio::io::AsyncWriteExt;
use tokio::sync::{OwnedSemaphorePermit, Semaphore};
use tokio::time::Instant;

use herald_runtime::clock;
use herald_runtime::metrics::GaugeGuard;
use herald_runtime::simulation::rare_branch;

use super::{CallClass, CallError};
use crate::codec::{
    FrameError, HEADER_OVERHEAD_BYTES, MAX_HEADER_BYTES, MemoryBudget, RequestHeader,
    ResponseHeader, ValueReader,
};
use crate::yamux::{Opener, Stream};

/// Maximum size of the error message in a response header, in bytes.
const MAX_ERROR_BYTES: usize = 64 << 10;
/// Maximum number of new streams that the server has yet to accept. The limit applies twice: to the
/// agent's own calls, and to the calls for its clients (see `CallClass`). Together they stay within
/// 256, the number of waiting streams beyond which Consul's servers reset new ones.
pub(super) const MAX_OPENING_STREAMS: usize = 128;

/// A mux to one server. It closes once it and all its streams are dropped.
#[derive(Debug)]
pub(super) struct Mux {
    opener: Opener,
    /// Sequence number of the last call.
    sequence: AtomicU64,
    state: Mutex<State>,
    /// Limits the streams that are being opened for the agent's clients.
    opening: Arc<Semaphore>,
    /// Limits the streams that are being opened for the agent's own calls.
    own_opening: Arc<Semaphore>,
    _gauge: GaugeGuard,
}

/// The stream for one call.
pub(super) struct CallStream {
    pub(super) reader: ValueReader<Stream>,
    /// The permit under `MAX_OPENING_STREAMS`, which a new stream holds until the server has
    /// accepted it. `None` for a reused stream.
    opening_permit: Option<OwnedSemaphorePermit>,
}

#[derive(Debug)]
struct State {
    /// Streams available for reuse, with the most recently used one last.
    idle: Vec<ValueReader<Stream>>,
    /// The number of calls in flight.
    in_flight: usize,
    /// When the last call ended.
    idle_since: Instant,
}

impl Mux {
    /// Creates a mux with no streams.
    pub(super) fn new(opener: Opener, gauge: GaugeGuard) -> Self {
        Self {
            opener,
            sequence: AtomicU64::new(0),
            state: Mutex::new(State { idle: Vec::new(), in_flight: 0, idle_since: clock::now() }),
            opening: Arc::new(Semaphore::new(MAX_OPENING_STREAMS)),
            own_opening: Arc::new(Semaphore::new(MAX_OPENING_STREAMS)),
            _gauge: gauge,
        }
    }

    /// Returns whether new calls can start.
    pub(super) fn is_open(&self) -> bool {
        !self.opener.is_closed()
    }

    /// Returns the most recently used idle stream, or opens a new one.
    ///
    /// # Errors
    /// The mux has closed or accepts no more streams. Nothing was sent.
    pub(super) async fn take_stream(
        &self,
        class: CallClass,
        budget: &MemoryBudget,
    ) -> io::Result<CallStream> {
        if let Some(reader) = self.take_idle_stream() {
            return Ok(CallStream { reader, opening_permit: None });
        }

        let opening = if class.is_own() { &self.own_opening } else { &self.opening };
        let permit = Arc::clone(opening).acquire_owned().await.map_err(io::Error::other)?;
        let reader = ValueReader::new(self.opener.open()?, budget.clone());
        Ok(CallStream { reader, opening_permit: Some(permit) })
    }

    fn take_idle_stream(&self) -> Option<ValueReader<Stream>> {
        loop {
            // The lock is released before the stream is polled.
            let mut stream = self.state.lock().idle.pop()?;
            // The server may have closed the stream while it was idle.
            if is_reusable(&mut stream) {
                return Some(stream);
            }
        }
    }

    /// Retains a stream for reuse after a successful call, unless too many are idle already.
    pub(super) fn recycle(&self, mut stream: ValueReader<Stream>, max_idle: usize) {
        // Besides checking the stream, `is_reusable` releases the memory that the response
        // reserved.
        if !is_reusable(&mut stream) {
            return;
        }
        let mut state = self.state.lock();
        if state.idle.len() < max_idle {
            state.idle.push(stream);
        }
    }

    /// Sends one request and reads its response, up to the given size limit.
    ///
    /// # Errors
    /// Any [`CallError`] except `Connect`. The stream is unusable afterwards.
    pub(super) async fn exchange(
        &self,
        stream: &mut CallStream,
        class: CallClass,
        method: &str,
        body: &[u8],
        max_bytes: usize,
    ) -> Result<Vec<u8>, CallError> {
        let request = RequestHeader {
            method: method.to_owned(),
            sequence: self.sequence.fetch_add(1, Ordering::Relaxed) + 1,
            is_own_query: class == CallClass::OwnBlocking,
        };
        let response = round_trip(stream, &request, body, max_bytes).await;
        let (header, response_body) =
            response.map_err(|error| CallError::Broken(to_consul_error(error)))?;

        // Calls on a stream are sequential, so a mismatch means the stream is out of sync.
        if header.sequence != request.sequence {
            let message = "the response has the wrong sequence number";
            let mismatch = io::Error::new(io::ErrorKind::InvalidData, message);
            return Err(CallError::Broken(mismatch));
        }
        if header.error.is_empty() {
            return Ok(response_body);
        }
        Err(CallError::Remote(header.error))
    }

    /// Returns when the mux will have been idle for `timeout`, counting from now if a call is in
    /// flight.
    pub(super) fn idle_deadline(&self, timeout: Duration) -> Instant {
        let state = self.state.lock();
        let since = match state.in_flight {
            0 => state.idle_since,
            _ => clock::now(),
        };
        since + timeout
    }
}

/// Counts a call as in flight until this guard is dropped.
pub(super) struct InFlightGuard(Arc<Mux>);

impl InFlightGuard {
    /// Records the start of a call.
    pub(super) fn new(mux: &Arc<Mux>) -> Self {
        mux.state.lock().in_flight += 1;
        Self(Arc::clone(mux))
    }
}

impl Drop for InFlightGuard {
    fn drop(&mut self) {
        let mut state = self.0.state.lock();
        state.in_flight -= 1;
        state.idle_since = clock::now();
    }
}

/// Sends a request in a single write and reads the response.
async fn round_trip(
    stream: &mut CallStream,
    header: &RequestHeader,
    body: &[u8],
    max_bytes: usize,
) -> Result<(ResponseHeader, Vec<u8>), FrameError> {
    let mut request = Vec::with_capacity(HEADER_OVERHEAD_BYTES + header.method.len() + body.len());
    header.write(&mut request);
    request.extend_from_slice(body);
    let reader = &mut stream.reader;
    reader.stream().write_all(&request).await?;
    // Free the copy before what may be a long blocking query.
    drop(request);

    // A new stream counts against `MAX_OPENING_STREAMS` until the server has accepted it.
    if let Some(_permit) = stream.opening_permit.take() {
        reader.stream().accepted().await;
    }

    let eof = || io::Error::from(io::ErrorKind::UnexpectedEof);
    let max_header_bytes = MAX_HEADER_BYTES + MAX_ERROR_BYTES;
    let header_bytes = reader.next_value(max_header_bytes).await?.ok_or_else(eof)?;
    if rare_branch("an RPC response is lost") {
        return Err(eof().into());
    }
    let header = ResponseHeader::read(&header_bytes)?;
    // An error response has a body too, so it is always read.
    let response_body = reader.next_value(max_bytes).await?.ok_or_else(eof)?;
    Ok((header, response_body))
}

/// Returns whether an idle stream has neither unexpected data nor EOF pending.
fn is_reusable(stream: &mut ValueReader<Stream>) -> bool {
    // Poll once. A read that would have to wait shows that nothing has arrived.
    let mut readable = pin!(stream.wait_for_data());
    let mut context = Context::from_waker(Waker::noop());
    readable.as_mut().poll(&mut context).is_pending()
}

/// Converts an error to Consul's wording, which clients recognise.
fn to_consul_error(error: FrameError) -> io::Error {
    match error {
        FrameError::Io(error) => match error.kind() {
            kind @ io::ErrorKind::ConnectionReset => io::Error::new(kind, "connection reset"),
            kind @ (io::ErrorKind::UnexpectedEof
            | io::ErrorKind::NotConnected
            | io::ErrorKind::BrokenPipe
            | io::ErrorKind::ConnectionAborted) => io::Error::new(kind, "EOF"),
            _ => error,
        },
        FrameError::Value(_) => io::Error::new(io::ErrorKind::InvalidData, error.to_string()),
        FrameError::Memory => io::Error::new(io::ErrorKind::OutOfMemory, error.to_string()),
    }
}
