//! An established outbound connection to a server, with many requests in flight.
//!
//! **Invariant**: every request gets its response or learns that the connection is gone. If a
//! caller is cancelled, only its entry in the table of pending calls remains.
//! **Invariant**: a server that is silent while a response is pending is pinged, and disconnected
//! if it does not respond.

use std::collections::HashMap;
use std::io;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;

use parking_lot::Mutex;
use tokio::io::{AsyncWriteExt, ReadHalf, WriteHalf};
use tokio::sync::{OwnedSemaphorePermit, Semaphore, mpsc, oneshot};
use tokio::time::timeout;
use tokio_util::sync::{CancellationToken, DropGuard};

use herald_rpc::IoStream;
use herald_runtime::clock;
use herald_runtime::metrics::GaugeGuard;
use herald_runtime::task::Tasks;

use super::frame::FrameReader;
use super::message::{self, Envelope, Purpose, Request, Response};
use super::metrics::NetworkMetrics;
use super::validate::{MAX_TERMS_AHEAD, check_plausible};
use crate::peer::PeerError;

/// Maximum unanswered requests on one connection. Further ones wait.
const MAX_IN_FLIGHT: usize = 512;
/// Maximum requests queued for writing. Further ones wait.
const MAX_OUTGOING: usize = 64;
/// Queued frames are coalesced into writes of about this size.
const WRITE_BATCH_BYTES: usize = 256 << 10;
/// Timeout for one write.
const WRITE_TIMEOUT: Duration = Duration::from_secs(10);
/// How often to check for a silent server.
const LIVENESS_INTERVAL: Duration = Duration::from_millis(250);
/// How long a server may be silent while a response is pending, before it is disconnected.
const SILENCE_TIMEOUT: Duration = Duration::from_secs(5);
/// Like `SILENCE_TIMEOUT`, but on the connection for heartbeats. Heartbeats must resume quickly
/// after a partition heals, so this connection is replaced early instead of waiting for TCP to
/// retransmit.
const HEARTBEAT_SILENCE_TIMEOUT: Duration = Duration::from_millis(1_500);
/// The request number of pings, whose responses nobody awaits.
const PING_NUMBER: u64 = 0;

pub(super) type LinkReader = FrameReader<ReadHalf<Box<dyn IoStream>>>;
pub(super) type LinkWriter = WriteHalf<Box<dyn IoStream>>;

/// An outbound connection. Dropping it closes the connection.
#[derive(Debug)]
pub(super) struct Link {
    shared: Arc<Shared>,
    outgoing: mpsc::Sender<Vec<u8>>,
    metrics: NetworkMetrics,
    _open: GaugeGuard,
    _close_on_drop: DropGuard,
}

/// The state that a [`Link`] shares with its reader and writer tasks.
#[derive(Debug)]
struct Shared {
    /// The calls that await a response, by request number. `None` once the connection has closed.
    pending: Mutex<Option<HashMap<u64, PendingCall>>>,
    next_number: AtomicU64,
    /// One permit for each request that may be in flight. See `MAX_IN_FLIGHT`.
    permits: Arc<Semaphore>,
    closed: CancellationToken,
}

#[derive(Debug)]
struct PendingCall {
    response: oneshot::Sender<Response>,
    /// This server's Raft term when it sent the request; `None` if the request carries no term.
    term: Option<u64>,
    _permit: OwnedSemaphorePermit,
}

/// A response that has not arrived yet.
#[derive(Debug)]
pub(super) struct PendingResponse {
    receiver: oneshot::Receiver<Response>,
    /// The encoded size of the request.
    pub(super) request_bytes: usize,
}

impl PendingResponse {
    /// Waits for the response. Cancel-safe.
    ///
    /// # Errors
    /// [`PeerError::Unknown`].
    pub(super) async fn wait(&mut self) -> Result<Response, PeerError> {
        let broken =
            |_| PeerError::Unknown("the connection broke before the response arrived".to_owned());
        (&mut self.receiver).await.map_err(broken)
    }
}

impl Link {
    /// Spawns the reader and writer tasks for a connection that has completed its handshake.
    pub(super) fn start(
        mut frame_reader: LinkReader,
        write_half: LinkWriter,
        purpose: Purpose,
        metrics: &NetworkMetrics,
        tasks: &Tasks,
    ) -> Self {
        // The handshake is over, so its small size limit no longer applies.
        frame_reader.max_bytes = super::frame::MAX_FRAME_BYTES;
        let (outgoing, frames) = mpsc::channel(MAX_OUTGOING);
        let shared = Arc::new(Shared {
            pending: Mutex::new(Some(HashMap::new())),
            next_number: AtomicU64::new(PING_NUMBER + 1),
            permits: Arc::new(Semaphore::new(MAX_IN_FLIGHT)),
            closed: CancellationToken::new(),
        });
        // The sender for pings is weak, so that the reader task does not keep the writer's queue
        // open.
        let pings = outgoing.downgrade();

        let writer_shared = Arc::clone(&shared);
        tasks.spawn_named("raft-link-writer", async move {
            tokio::select! {
                () = writer_shared.closed.cancelled() => {}
                result = write_loop(write_half, frames) => drop(result),
            }
            // Whichever task ends first stops the other and fails the pending calls.
            writer_shared.close();
        });

        let reader_shared = Arc::clone(&shared);
        let violations = metrics.violations.clone();
        let max_silence = silence_timeout(purpose);
        tasks.spawn_named("raft-link-reader", async move {
            let result = tokio::select! {
                () = reader_shared.closed.cancelled() => Ok(()),
                result = reader_shared.read_loop(frame_reader, &pings, max_silence) => result,
            };
            if let Err(error) = result {
                if error.kind() == io::ErrorKind::InvalidData {
                    violations.inc();
                }
                tracing::debug!("a connection to a server ended: {error}");
            }
            reader_shared.close();
        });

        Self {
            _open: metrics.track_open(purpose),
            _close_on_drop: shared.closed.clone().drop_guard(),
            metrics: metrics.clone(),
            shared,
            outgoing,
        }
    }

    /// Returns whether requests can be sent.
    pub(super) fn is_open(&self) -> bool {
        !self.shared.closed.is_cancelled()
    }

    /// Queues a request behind earlier ones.
    ///
    /// # Errors
    /// [`PeerError::NotSent`].
    pub(super) async fn send(&self, body: &Request) -> Result<PendingResponse, PeerError> {
        let not_sent = |reason: &str| PeerError::NotSent(format!("nothing was sent: {reason}"));
        let closed = || not_sent("the connection is gone");

        let permits = Arc::clone(&self.shared.permits);
        let permit = permits.acquire_owned().await.map_err(|_| closed())?;
        let number = self.shared.next_number.fetch_add(1, Ordering::Relaxed);
        let frame = encode(number, body).map_err(|error| not_sent(&error.to_string()))?;

        // Reserve a slot first, so that no await separates registering the call from queuing it.
        let slot = self.outgoing.reserve().await.map_err(|_| closed())?;
        let (sender, receiver) = oneshot::channel();
        let pending = PendingCall { response: sender, term: body.term(), _permit: permit };
        // `None` means that the connection has closed. A call registered after that would wait
        // forever.
        match &mut *self.shared.pending.lock() {
            Some(calls) => calls.insert(number, pending),
            None => return Err(closed()),
        };

        let request_bytes = frame.len();
        self.metrics.record_sent(body.as_str(), request_bytes);
        slot.send(frame);
        Ok(PendingResponse { receiver, request_bytes })
    }

    /// Sends a request and waits for its response.
    ///
    /// # Errors
    /// [`PeerError`].
    pub(super) async fn call(&self, body: &Request) -> Result<Response, PeerError> {
        let mut response = self.send(body).await?;
        response.wait().await
    }
}

fn silence_timeout(purpose: Purpose) -> Duration {
    match purpose {
        Purpose::Heartbeats => HEARTBEAT_SILENCE_TIMEOUT,
        _ => SILENCE_TIMEOUT,
    }
}

fn encode(number: u64, body: &Request) -> io::Result<Vec<u8>> {
    let mut frame = Vec::with_capacity(body.approximate_size());
    message::encode_into(&mut frame, &Envelope { number, body })?;
    Ok(frame)
}

impl Shared {
    /// Delivers responses until the connection closes. Pings a server that is silent while a
    /// response is pending, and fails once the silence has lasted `max_silence`.
    async fn read_loop(
        &self,
        mut frame_reader: LinkReader,
        pings: &mpsc::WeakSender<Vec<u8>>,
        max_silence: Duration,
    ) -> io::Result<()> {
        let mut tick = tokio::time::interval(LIVENESS_INTERVAL);
        // After a stall, one check is enough; a burst of ticks would send a burst of pings.
        tick.set_missed_tick_behavior(tokio::time::MissedTickBehavior::Delay);

        let mut last_heard = clock::now();
        loop {
            tokio::select! {
                frame = frame_reader.next_frame() => {
                    let Some(frame) = frame? else {
                        return Ok(());
                    };
                    last_heard = clock::now();
                    self.deliver(message::decode(&frame)?)?;
                }
                _ = tick.tick() => {
                    let now = clock::now();
                    // Silence counts only while a response is pending.
                    if !self.has_pending() {
                        last_heard = now;
                    }
                    let silence = now.saturating_duration_since(last_heard);
                    if silence >= max_silence {
                        let text = format!("no response for {silence:?}");
                        return Err(io::Error::new(io::ErrorKind::TimedOut, text));
                    }
                    // Start to ping early, so that a live server has time to answer.
                    if silence >= max_silence / 3 {
                        ping(pings);
                    }
                }
            }
        }
    }

    /// Delivers a response to its caller.
    ///
    /// # Errors
    /// `InvalidData`: the response has an implausibly high Raft term, which this server would
    /// otherwise adopt and persist.
    fn deliver(&self, message: Envelope<Response>) -> io::Result<()> {
        let mut pending = self.pending.lock();
        let Some(calls) = pending.as_mut() else {
            return Ok(());
        };
        // A pong has no pending call. Its arrival has already shown that the server is alive.
        let Some(call) = calls.remove(&message.number) else {
            return Ok(());
        };
        if let Some(term) = message.body.term() {
            check_plausible("term", term, call.term.unwrap_or(0), MAX_TERMS_AHEAD)?;
        }
        // The caller may have been cancelled.
        drop(call.response.send(message.body));
        Ok(())
    }

    fn has_pending(&self) -> bool {
        let pending = self.pending.lock();
        pending.as_ref().is_some_and(|calls| !calls.is_empty())
    }

    /// Fails all waiting callers.
    fn close(&self) {
        self.closed.cancel();
        self.permits.close();
        // Dropping the senders wakes every waiting caller with an error.
        drop(self.pending.lock().take());
    }
}

/// Sends a ping, unless the queue is full. With a full queue, the response to a queued request
/// shows just as well that the server is alive.
fn ping(outgoing: &mpsc::WeakSender<Vec<u8>>) {
    if let Some(queue) = outgoing.upgrade()
        && let Ok(frame) = encode(PING_NUMBER, &Request::Ping)
    {
        drop(queue.try_send(frame));
    }
}

async fn write_loop(
    mut write_half: LinkWriter,
    mut frames: mpsc::Receiver<Vec<u8>>,
) -> io::Result<()> {
    while let Some(mut bytes) = frames.recv().await {
        while bytes.len() < WRITE_BATCH_BYTES
            && let Ok(next_frame) = frames.try_recv()
        {
            bytes.extend_from_slice(&next_frame);
        }
        timeout(WRITE_TIMEOUT, write_and_flush(&mut write_half, &bytes)).await??;
    }
    write_half.shutdown().await
}

/// Writes `bytes` and flushes them.
pub(super) async fn write_and_flush(write_half: &mut LinkWriter, bytes: &[u8]) -> io::Result<()> {
    write_half.write_all(bytes).await?;
    write_half.flush().await
}
