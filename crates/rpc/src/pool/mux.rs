//! A pooled mux: its idle streams, and the exchange of one call.

use std::io;
use std::pin::pin;
use std::sync::atomic::{AtomicU64, Ordering};
use std::sync::{Mutex, MutexGuard, PoisonError};
use std::task::{Context, Waker};
use std::time::Duration;

use tokio::io::AsyncWriteExt;
use tokio::time::Instant;

use herald_base::clock;
use herald_base::metrics::GaugeGuard;

use super::CallError;
use crate::codec::{
    Budget, FrameError, HEADER_OCTETS_MAX, RequestHeader, ResponseHeader, ValueReader,
};
use crate::yamux::{Opener, Stream};

/// Maximum size of the error message in a response header, in bytes.
const ERROR_OCTETS_MAX: usize = 64 << 10;

/// A mux to one server. It closes once it and all its streams are dropped.
#[derive(Debug)]
pub(super) struct Mux {
    opener: Opener,
    /// Sequence number of the last call.
    sequence: AtomicU64,
    state: Mutex<State>,
    _counted: GaugeGuard,
}

#[derive(Debug)]
struct State {
    /// Streams available for reuse, with the most recently used one last.
    idle: Vec<ValueReader<Stream>>,
    /// The number of calls in flight.
    calls: usize,
    /// When the last call ended.
    since: Instant,
}

impl Mux {
    /// Creates a mux with no streams.
    pub(super) fn new(opener: Opener, counted: GaugeGuard) -> Self {
        Self {
            opener,
            sequence: AtomicU64::new(0),
            state: Mutex::new(State {
                idle: Vec::new(),
                calls: 0,
                since: clock::now(),
            }),
            _counted: counted,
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
    pub(super) fn stream(&self, budget: &Budget) -> io::Result<ValueReader<Stream>> {
        loop {
            // Release the lock before polling the stream.
            let kept = self.lock().idle.pop();
            let Some(mut stream) = kept else {
                let stream = self.opener.open()?;
                return Ok(ValueReader::new(stream, budget.clone()));
            };
            if is_quiet(&mut stream) {
                return Ok(stream);
            }
        }
    }

    /// Retains a stream for reuse after a successful call, unless too many are idle already.
    pub(super) fn keep(&self, mut stream: ValueReader<Stream>, streams_max: usize) {
        // Polling also releases the memory that the response reserved.
        if !is_quiet(&mut stream) {
            return;
        }
        let mut state = self.lock();
        if state.idle.len() < streams_max {
            state.idle.push(stream);
        }
    }

    /// Sends one request and reads its response, up to the given size limit.
    ///
    /// # Errors
    /// Any [`CallError`] except `Connect`. The stream is unusable afterwards.
    pub(super) async fn exchange(
        &self,
        incoming: &mut ValueReader<Stream>,
        method: &str,
        body: &[u8],
        octets_max: usize,
    ) -> Result<Vec<u8>, CallError> {
        let request = RequestHeader {
            method: method.to_owned(),
            sequence: self.sequence.fetch_add(1, Ordering::Relaxed) + 1,
        };
        let answered = answer(incoming, &request, body, octets_max).await;
        let (header, result) = answered.map_err(|error| CallError::Broken(told(error)))?;
        if header.sequence != request.sequence {
            let text = "the response has the wrong sequence number";
            let other = io::Error::new(io::ErrorKind::InvalidData, text);
            return Err(CallError::Broken(other));
        }
        if header.error.is_empty() {
            return Ok(result);
        }
        Err(CallError::Remote(header.error))
    }

    /// Returns when the mux will have been idle for `timeout`, counting from now if a call is in
    /// flight.
    pub(super) fn idle_until(&self, timeout: Duration) -> Instant {
        let state = self.lock();
        let since = match state.calls {
            0 => state.since,
            _ => clock::now(),
        };
        since + timeout
    }

    /// Locks the state, ignoring poisoning.
    fn lock(&self) -> MutexGuard<'_, State> {
        self.state.lock().unwrap_or_else(PoisonError::into_inner)
    }
}

/// Counts a call as in flight until it is dropped.
pub(super) struct UnderWay<'a>(&'a Mux);

impl<'a> UnderWay<'a> {
    /// Records the start of a call.
    pub(super) fn begin(mux: &'a Mux) -> Self {
        mux.lock().calls += 1;
        Self(mux)
    }
}

impl Drop for UnderWay<'_> {
    fn drop(&mut self) {
        let mut state = self.0.lock();
        state.calls -= 1;
        state.since = clock::now();
    }
}

/// Sends a request in a single write and reads the response.
async fn answer(
    incoming: &mut ValueReader<Stream>,
    header: &RequestHeader,
    body: &[u8],
    octets_max: usize,
) -> Result<(ResponseHeader, Vec<u8>), FrameError> {
    let mut request = Vec::with_capacity(64 + header.method.len() + body.len());
    header.write(&mut request);
    request.extend_from_slice(body);
    incoming.stream().write_all(&request).await?;
    drop(request);
    let end = || io::Error::from(io::ErrorKind::UnexpectedEof);
    let header = incoming.value(HEADER_OCTETS_MAX + ERROR_OCTETS_MAX).await?;
    let header = ResponseHeader::read(&header.ok_or_else(end)?)?;
    let result = incoming.value(octets_max).await?.ok_or_else(end)?;
    Ok((header, result))
}

/// Returns whether an idle stream has neither unexpected data nor EOF pending.
fn is_quiet(stream: &mut ValueReader<Stream>) -> bool {
    let mut begun = pin!(stream.begin());
    let mut context = Context::from_waker(Waker::noop());
    begun.as_mut().poll(&mut context).is_pending()
}

/// Converts an error to the wording that Consul clients know.
fn told(error: FrameError) -> io::Error {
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
