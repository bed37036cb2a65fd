//! Serves the calls on one stream, sequentially.
//!
//! **Invariant**: responses are sent in request order, each with its request's sequence number and
//! method.
//! **Invariant**: memory for requests and responses is bounded, both in total and per peer address.

use std::io;
use std::net::IpAddr;
use std::sync::Arc;
use std::time::Duration;

use tokio::io::{AsyncReadExt, AsyncWriteExt};

use herald_base::conn_limit::shares::{Share, Shares};

use super::codec::{
    Budget, FrameError, HEADER_OCTETS_MAX, RequestHeader, ResponseHeader, ValueReader,
};
use super::counts::Counts;
use super::{Call, CallResult, Fault, Octets, Service};

/// Maximum time from the first byte of a request to its last.
const REQUEST_TIMEOUT: Duration = Duration::from_secs(60);
/// Maximum time to write a response.
const ANSWER_TIMEOUT: Duration = Duration::from_secs(60);
/// How long a call may keep running after the caller has half-closed the connection. The caller may
/// still be reading, or may be gone.
const HALF_CLOSED_TIMEOUT: Duration = Duration::from_secs(60);
/// Maximum wait for the peer to close a connection that we have shut down.
const LINGER: Duration = Duration::from_secs(1);
/// Responses up to this size do not count against the quota, since every stream can afford one.
const ANSWER_FREE_OCTETS: usize = 4_096;
/// The unit in which larger responses are counted, in bytes.
const ANSWER_UNIT: usize = 1_024;
/// Maximum bytes of pending responses, across all streams.
const ANSWERS_OCTETS_MAX: usize = 256 << 20;
/// Maximum bytes of pending responses per peer address. A single larger response takes the whole
/// quota.
const ANSWERS_OF_SOURCE_OCTETS_MAX: usize = 64 << 20;
/// Responses up to this size are sent in one write with their header.
const JOINED_OCTETS_MAX: usize = 65_536;
/// An empty msgpack map, sent as the body of an error response.
const EMPTY: &[u8] = &[0x80];

/// Serves streams of calls. Clones share their limits.
#[derive(Clone)]
pub(super) struct Calls {
    pub(super) service: Arc<dyn Service>,
    pub(super) counts: Counts,
    /// Maximum size of a request, in bytes.
    pub(super) request_octets_max: usize,
}

/// A caller's identity and memory quotas.
#[derive(Clone, Debug)]
pub(super) struct Source {
    pub(super) peer: IpAddr,
    /// Whether the peer presented a certificate signed by a configured CA.
    pub(super) verified: bool,
    /// Quota for requests being read.
    pub(super) requests: Budget,
    /// Quota for responses being written.
    pub(super) answers: Share,
}

/// What the calls arrive on.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Carrier {
    /// A whole connection. A disconnect can only be detected by reading.
    Connection,
    /// A stream of a mux. Its task watches for a reset.
    Stream,
}

/// Creates the response memory quota that all streams share.
pub(super) fn answers() -> Shares {
    Shares::new(
        ANSWERS_OCTETS_MAX / ANSWER_UNIT,
        ANSWERS_OF_SOURCE_OCTETS_MAX / ANSWER_UNIT,
    )
}

/// Why the server closed a stream before the peer did.
#[derive(Debug, thiserror::Error)]
pub(super) enum StreamEnd {
    /// The input could not be decoded. The peer was notified.
    #[error(transparent)]
    Frame(#[from] FrameError),
    /// Reading a request or writing a response timed out.
    #[error("timed out")]
    Slow(#[from] tokio::time::error::Elapsed),
    /// The call was invalid. The peer was notified.
    #[error("invalid call")]
    Call,
}

impl From<io::Error> for StreamEnd {
    fn from(error: io::Error) -> Self {
        Self::Frame(error.into())
    }
}

impl Calls {
    /// Serves `stream` until the peer closes it or it fails.
    pub(super) async fn serve(&self, stream: impl Octets, source: &Source, carrier: Carrier) {
        let mut incoming = ValueReader::new(stream, source.requests.clone());
        let ended = self.answer_all(&mut incoming, source, carrier).await;
        // If the shutdown fails, the peer is gone.
        let goodbye = incoming.stream().shutdown();
        drop(tokio::time::timeout(ANSWER_TIMEOUT, goodbye).await);
        if let Err(error) = ended {
            tracing::debug!("stopped serving calls from {}: {error}", source.peer);
            if carrier == Carrier::Connection {
                linger(incoming.stream()).await;
            }
        }
    }

    async fn answer_all(
        &self,
        incoming: &mut ValueReader<impl Octets>,
        source: &Source,
        carrier: Carrier,
    ) -> Result<(), StreamEnd> {
        // An idle stream has no timeout; the request timeout starts at the first byte.
        while incoming.begin().await? {
            let request = self.receive(incoming);
            let (header, body) = tokio::time::timeout(REQUEST_TIMEOUT, request).await??;
            let answered = match body {
                Ok(body) => {
                    let call = self.call(&header.method, &body, source);
                    match carrier {
                        Carrier::Stream => call.await,
                        Carrier::Connection => watched(incoming, call).await?,
                    }
                }
                Err(error) => Err(Fault::Call(error.to_string())),
            };
            let ends = matches!(answered, Err(Fault::Call(_)));
            let answer = self.send(incoming.stream(), header, answered, &source.answers);
            tokio::time::timeout(ANSWER_TIMEOUT, answer).await??;
            if ends {
                return Err(StreamEnd::Call);
            }
        }
        Ok(())
    }

    /// Reads one request. An invalid body is returned as an inner error, so that it can be reported
    /// under the request's header.
    async fn receive(
        &self,
        incoming: &mut ValueReader<impl Octets>,
    ) -> Result<(RequestHeader, Result<Vec<u8>, FrameError>), FrameError> {
        let cut = || io::Error::from(io::ErrorKind::UnexpectedEof);
        let octets = incoming.value(HEADER_OCTETS_MAX).await?.ok_or_else(cut)?;
        let header = RequestHeader::read(&octets)?;
        let body = match incoming.value(self.request_octets_max).await {
            Ok(body) => Ok(body.ok_or_else(cut)?),
            Err(FrameError::Io(error)) => return Err(error.into()),
            Err(error) => Err(error),
        };
        Ok((header, body))
    }

    async fn call(&self, method: &str, body: &[u8], source: &Source) -> CallResult {
        let mut abandoned = AbandonGuard(Some(&self.counts));
        let call = Call {
            method,
            body,
            peer: source.peer,
            verified: source.verified,
        };
        let answered = self.service.call(call).await;
        abandoned.0 = None;
        self.counts.calls.inc();
        if answered.is_err() {
            self.counts.failures.inc();
        }
        answered
    }

    async fn send(
        &self,
        stream: &mut impl Octets,
        header: RequestHeader,
        answered: CallResult,
        room: &Share,
    ) -> io::Result<()> {
        let units = match &answered {
            Ok(body) if body.len() > ANSWER_FREE_OCTETS => body.len().div_ceil(ANSWER_UNIT),
            _ => 0,
        };
        // Cap the charge, or a response larger than the quota could never be sent.
        let units = units.min(ANSWERS_OF_SOURCE_OCTETS_MAX / ANSWER_UNIT);
        let Some(held) = room.try_hold(units) else {
            self.counts.answers_refused.inc();
            let text = "rpc: too many large answers wait to be taken, try again";
            return write(stream, header, Err(Fault::Answer(text.to_owned()))).await;
        };
        write(stream, header, answered).await?;
        // The stream bounds whatever it still has buffered.
        drop(held);
        stream.flush().await
    }
}

/// Awaits `call`, unless the connection fails first.
async fn watched(
    incoming: &mut ValueReader<impl Octets>,
    call: impl Future<Output = CallResult>,
) -> Result<CallResult, StreamEnd> {
    tokio::pin!(call);
    tokio::select! {
        answered = &mut call => return Ok(answered),
        ended = incoming.end() => ended?,
    }
    Ok(tokio::time::timeout(HALF_CLOSED_TIMEOUT, call).await?)
}

/// Discards what the peer still sends. Closing a connection with unread data resets it, and the
/// peer could lose the last response.
pub(super) async fn linger(stream: &mut impl Octets) {
    let mut octets = [0; 512];
    let drain = async { while stream.read(&mut octets).await.is_ok_and(|count| count > 0) {} };
    // A timeout is harmless: the data is discarded anyway.
    let _ = tokio::time::timeout(LINGER, drain).await;
}

/// Counts a call as abandoned if it is dropped before it completes.
struct AbandonGuard<'a>(Option<&'a Counts>);

impl Drop for AbandonGuard<'_> {
    fn drop(&mut self) {
        if let Some(counts) = self.0 {
            counts.abandoned.inc();
        }
    }
}

/// Writes a response, in a single write unless it is large enough to be split anyway.
async fn write(
    stream: &mut impl Octets,
    header: RequestHeader,
    answered: CallResult,
) -> io::Result<()> {
    let (error, body) = match answered {
        Ok(body) => (String::new(), body),
        Err(Fault::Answer(text) | Fault::Call(text)) => (text, EMPTY.to_vec()),
    };
    let joined = body.len() <= JOINED_OCTETS_MAX;
    let texts = error.len() + header.method.len();
    let mut head = Vec::with_capacity(64 + texts + if joined { body.len() } else { 0 });
    let header = ResponseHeader {
        error,
        method: header.method,
        sequence: header.sequence,
    };
    header.write(&mut head);
    if joined {
        head.extend_from_slice(&body);
        drop(body);
        return stream.write_all(&head).await;
    }
    stream.write_all(&head).await?;
    stream.write_all(&body).await
}
