//! An established outbound connection to a server, with many requests in flight.
//!
//! **Invariant**: every request gets its response or learns that the connection is gone. A
//! cancelled caller leaves only its request number behind.
//! **Invariant**: a server that is silent while a response is pending is pinged, and disconnected
//! if it does not respond.

use std::collections::HashMap;
use std::io;
use std::sync::atomic::{AtomicU64, Ordering};
use std::sync::{Arc, Mutex};
use std::time::Duration;

use tokio::io::{AsyncWriteExt, ReadHalf, WriteHalf};
use tokio::sync::{OwnedSemaphorePermit, Semaphore, mpsc, oneshot};
use tokio::time::timeout;
use tokio_util::sync::{CancellationToken, DropGuard};

use herald_base::clock;
use herald_base::metrics::GaugeGuard;
use herald_base::task::Tasks;
use herald_rpc::Octets;

use super::check::{TERMS_AHEAD_MAX, within};
use super::counts::Counts;
use super::frame::FrameReader;
use super::message::{self, Envelope, Purpose, Request, Response};
use crate::lock;
use crate::peer::AskError;

/// Maximum unanswered requests on one connection. Further ones wait.
const IN_FLIGHT_MAX: usize = 512;
/// Maximum requests queued for writing. Further ones wait.
const OUTGOING_MAX: usize = 64;
/// Queued frames are coalesced into writes of about this size.
const WRITE_OCTETS: usize = 256 << 10;
/// Timeout for one write.
const WRITE_TIMEOUT: Duration = Duration::from_secs(10);
/// How often to check for a silent server.
const TICK: Duration = Duration::from_millis(250);
/// The request number of pings, whose responses nobody awaits.
const NOBODY: u64 = 0;

pub(super) type LinkReader = FrameReader<ReadHalf<Box<dyn Octets>>>;
pub(super) type LinkWriter = WriteHalf<Box<dyn Octets>>;

/// An outbound connection. Dropping it closes the connection.
#[derive(Debug)]
pub(super) struct Link {
    shared: Arc<Shared>,
    outgoing: mpsc::Sender<Vec<u8>>,
    counts: Counts,
    _open: GaugeGuard,
    _end: DropGuard,
}

#[derive(Debug)]
struct Shared {
    waiting: Mutex<Option<HashMap<u64, PendingCalls>>>,
    number: AtomicU64,
    places: Arc<Semaphore>,
    closed: CancellationToken,
}

#[derive(Debug)]
struct PendingCalls {
    answer: oneshot::Sender<Response>,
    /// This server's term when it sent the request.
    term: Option<u64>,
    _place: OwnedSemaphorePermit,
}

/// A response that has not arrived yet.
#[derive(Debug)]
pub(super) struct Answer(oneshot::Receiver<Response>);

impl Answer {
    /// Waits for the response. Cancel-safe.
    ///
    /// # Errors
    /// [`AskError::Unknown`].
    pub(super) async fn wait(&mut self) -> Result<Response, AskError> {
        let broke =
            |_| AskError::Unknown("the connection broke before the response arrived".to_owned());
        (&mut self.0).await.map_err(broke)
    }
}

impl Link {
    /// Spawns the reader and writer tasks for a connection that has completed its handshake.
    pub(super) fn start(
        mut reading: LinkReader,
        writing: LinkWriter,
        purpose: Purpose,
        counts: &Counts,
        tasks: &Tasks,
    ) -> Self {
        reading.octets_max = super::frame::FRAME_OCTETS_MAX;
        let (outgoing, frames) = mpsc::channel(OUTGOING_MAX);
        let shared = Arc::new(Shared {
            waiting: Mutex::new(Some(HashMap::new())),
            number: AtomicU64::new(NOBODY + 1),
            places: Arc::new(Semaphore::new(IN_FLIGHT_MAX)),
            closed: CancellationToken::new(),
        });
        let pings = outgoing.downgrade();
        let writer = Arc::clone(&shared);
        tasks.spawn(async move {
            tokio::select! {
                () = writer.closed.cancelled() => {}
                result = write(writing, frames) => drop(result),
            }
            writer.close();
        });
        let (reader, violations) = (Arc::clone(&shared), counts.violations.clone());
        tasks.spawn(async move {
            tokio::select! {
                () = reader.closed.cancelled() => {}
                result = reader.read(reading, &pings, silence(purpose)) => {
                    if let Err(error) = result {
                        if error.kind() == io::ErrorKind::InvalidData {
                            violations.inc();
                        }
                        tracing::debug!("a connection to a server ended: {error}");
                    }
                }
            }
            reader.close();
        });
        Self {
            _open: counts.open(purpose),
            _end: shared.closed.clone().drop_guard(),
            counts: counts.clone(),
            shared,
            outgoing,
        }
    }

    /// Returns whether requests can be sent.
    pub(super) fn is_open(&self) -> bool {
        !self.shared.closed.is_cancelled()
    }

    /// Queues a request behind earlier ones. Returns its encoded size and its pending response.
    ///
    /// # Errors
    /// [`AskError::NotSent`].
    pub(super) async fn send(&self, body: &Request) -> Result<(usize, Answer), AskError> {
        let not_sent = |why: &str| AskError::NotSent(format!("nothing was sent: {why}"));
        let gone = || not_sent("the connection is gone");
        let place = Arc::clone(&self.shared.places).acquire_owned().await;
        let place = place.map_err(|_| gone())?;
        let number = self.shared.number.fetch_add(1, Ordering::Relaxed);
        let frame = encode(number, body).map_err(|error| not_sent(&error.to_string()))?;
        // Reserve a slot first, so that no await separates registering the call from queuing it.
        let room = self.outgoing.reserve().await.map_err(|_| gone())?;
        let (answer, answered) = oneshot::channel();
        let waiting = PendingCalls {
            answer,
            term: body.term(),
            _place: place,
        };
        match &mut *lock(&self.shared.waiting) {
            Some(all) => all.insert(number, waiting),
            None => return Err(gone()),
        };
        let octets = frame.len();
        self.counts.sent(body.as_str(), octets);
        room.send(frame);
        Ok((octets, Answer(answered)))
    }

    /// Sends a request and waits for its response.
    ///
    /// # Errors
    /// [`AskError`].
    pub(super) async fn call(&self, body: &Request) -> Result<Response, AskError> {
        self.send(body).await?.1.wait().await
    }
}

/// Returns how long a server with a pending response may be silent before the connection is
/// dropped. Heartbeats must resume quickly after a partition heals, so they do not wait for TCP to
/// retransmit.
fn silence(purpose: Purpose) -> Duration {
    match purpose {
        Purpose::Heartbeats => Duration::from_millis(1_500),
        _ => Duration::from_secs(5),
    }
}

fn encode(number: u64, body: &Request) -> io::Result<Vec<u8>> {
    let mut frame = Vec::with_capacity(body.octets());
    message::put(&mut frame, &Envelope { number, body })?;
    Ok(frame)
}

impl Shared {
    async fn read(
        &self,
        mut reading: LinkReader,
        pings: &mpsc::WeakSender<Vec<u8>>,
        silence: Duration,
    ) -> io::Result<()> {
        let mut tick = tokio::time::interval(TICK);
        tick.set_missed_tick_behavior(tokio::time::MissedTickBehavior::Delay);
        let mut heard = clock::now();
        loop {
            tokio::select! {
                frame = reading.next() => {
                    let Some(frame) = frame? else {
                        return Ok(());
                    };
                    heard = clock::now();
                    self.answer(message::read(&frame)?)?;
                }
                _ = tick.tick() => {
                    let now = clock::now();
                    if !self.is_owed() {
                        heard = now;
                    }
                    match now.saturating_duration_since(heard) {
                        silent if silent >= silence => {
                            let text = format!("no response for {silent:?}");
                            return Err(io::Error::new(io::ErrorKind::TimedOut, text));
                        }
                        silent if silent >= silence / 3 => ping(pings),
                        _ => {}
                    }
                }
            }
        }
    }

    /// Delivers a response to its caller.
    ///
    /// # Errors
    /// `InvalidData`: the response has an implausible term, which this server would adopt and
    /// persist.
    fn answer(&self, message: Envelope<Response>) -> io::Result<()> {
        let mut waiting = lock(&self.waiting);
        let waiting = waiting.as_mut().and_then(|it| it.remove(&message.number));
        let Some(waiting) = waiting else {
            return Ok(());
        };
        if let Some(term) = message.body.term() {
            within("term", term, waiting.term.unwrap_or(0), TERMS_AHEAD_MAX)?;
        }
        // The caller may have been cancelled.
        drop(waiting.answer.send(message.body));
        Ok(())
    }

    fn is_owed(&self) -> bool {
        lock(&self.waiting)
            .as_ref()
            .is_some_and(|all| !all.is_empty())
    }

    /// Fails all waiting callers.
    fn close(&self) {
        self.closed.cancel();
        self.places.close();
        drop(lock(&self.waiting).take());
    }
}

/// Sends a ping, unless the queue is full. A queued request then serves the same purpose.
fn ping(outgoing: &mpsc::WeakSender<Vec<u8>>) {
    if let (Some(outgoing), Ok(frame)) = (outgoing.upgrade(), encode(NOBODY, &Request::Ping)) {
        drop(outgoing.try_send(frame));
    }
}

async fn write(mut writing: LinkWriter, mut frames: mpsc::Receiver<Vec<u8>>) -> io::Result<()> {
    while let Some(mut octets) = frames.recv().await {
        while octets.len() < WRITE_OCTETS
            && let Ok(more) = frames.try_recv()
        {
            octets.extend_from_slice(&more);
        }
        timeout(WRITE_TIMEOUT, write_now(&mut writing, &octets)).await??;
    }
    writing.shutdown().await
}

/// Writes `octets` and flushes them.
pub(super) async fn write_now(writing: &mut LinkWriter, octets: &[u8]) -> io::Result<()> {
    writing.write_all(octets).await?;
    writing.flush().await
}
