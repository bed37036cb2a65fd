//! Serves the requests on an accepted connection. They start in order, and each is answered when it
//! completes.
//!
//! **Invariant**: a request is passed to the node before the next is read, so entries arrive in
//! order however many are in flight.
//! **Invariant**: requests in flight are bounded in number and in bytes. Reading pauses at the
//! limit.

use std::io;
use std::pin::Pin;
use std::sync::Arc;
use std::time::Duration;

use futures_util::stream::FuturesUnordered;
use futures_util::{FutureExt, StreamExt};
use tokio::sync::mpsc;
use tokio::time::{Instant, sleep_until, timeout};

use herald_base::clock;
use herald_base::task::Tasks;

use super::check::{check, validate_commands};
use super::counts::Counts;
use super::guest::Guest;
use super::link::{LinkReader, LinkWriter, write_now};
use super::message::{self, Envelope, PARTS_IN_FLIGHT_MAX, Purpose, Request, Response, invalid};
use super::receive::Receiver;
use crate::peer::{Answers, NodeFailure};

/// Maximum requests in flight on one connection.
const IN_FLIGHT_MAX: usize = 512;
/// Maximum bytes of requests in flight, unless a single one is larger.
const OCTETS_MAX: usize = 16 << 20;
/// Capacity of the snapshot queues: a sender's chunks in flight, plus its begin and end messages.
const SNAPSHOT_QUEUE: usize = PARTS_IN_FLIGHT_MAX + 4;
/// Timeout for writing responses.
const WRITE_TIMEOUT: Duration = Duration::from_secs(10);

/// Timeout for the first request. A server connects only when it has one to send.
const FIRST_TIMEOUT: Duration = Duration::from_secs(10);
/// Idle timeout for peers outside the cluster. Members' connections stay open, because closing one
/// just as it is used could lose a client's command.
const IDLE_TIMEOUT: Duration = Duration::from_secs(120);

/// A request in flight. Resolves to the request's size and its numbered response.
type UnderWay = Pin<Box<dyn Future<Output = (usize, Envelope<Response>)> + Send>>;

/// An inbound connection from another server.
pub(super) struct Connection {
    answers: Arc<dyn Answers>,
    counts: Counts,
    guest: Guest,
    under_way: FuturesUnordered<UnderWay>,
    octets: usize,
    /// The number of unanswered snapshot messages.
    parts: usize,
    /// Whether any request other than a ping has arrived.
    asked: bool,
    /// When the connection counts as idle.
    until: Instant,
    snapshots: mpsc::Sender<Envelope<Request>>,
    received: mpsc::Receiver<Envelope<Response>>,
    /// Encoded responses waiting to be written.
    out: Vec<u8>,
}

impl Connection {
    pub(super) fn new(
        guest: Guest,
        answers: &Arc<dyn Answers>,
        counts: &Counts,
        tasks: &Tasks,
    ) -> Self {
        let (snapshots, requests) = mpsc::channel(SNAPSHOT_QUEUE);
        let (responses, received) = mpsc::channel(SNAPSHOT_QUEUE);
        if guest.purpose == Purpose::Snapshot {
            let parts = Receiver {
                answers: Arc::clone(answers),
                from: guest.from,
                joining: guest.joining,
            };
            tasks.spawn(parts.receive(requests, responses));
        }
        Self {
            answers: Arc::clone(answers),
            counts: counts.clone(),
            guest,
            under_way: FuturesUnordered::new(),
            octets: 0,
            parts: 0,
            asked: false,
            until: clock::now() + FIRST_TIMEOUT,
            snapshots,
            received,
            out: Vec::new(),
        }
    }

    /// Serves the connection until it closes.
    ///
    /// # Errors
    /// `InvalidData`: the peer sent an invalid message. `TimedOut`: it was idle, or sent only part
    /// of a message. Any other kind: the connection broke.
    pub(super) async fn serve(
        mut self,
        mut reading: LinkReader,
        mut writing: LinkWriter,
    ) -> io::Result<()> {
        let snapshots = self.guest.purpose == Purpose::Snapshot;
        loop {
            let has_room = self.under_way.len() < IN_FLIGHT_MAX && self.octets < OCTETS_MAX;
            let idle = self.under_way.is_empty() && self.parts == 0 && !reading.is_amid();
            let paused = clock::now();
            tokio::select! {
                frame = reading.next(), if has_room => {
                    let Some(frame) = frame? else {
                        return Ok(());
                    };
                    let Envelope { number, body } = message::read::<Envelope<Request>>(&frame)?;
                    self.counts.received(body.as_str(), frame.len());
                    self.begin(number, body, frame.len())?;
                }
                Some(done) = self.under_way.next(), if !self.under_way.is_empty() => {
                    self.finish(done)?;
                }
                received = self.received.recv(), if snapshots => {
                    let received = received.ok_or(io::ErrorKind::BrokenPipe)?;
                    self.parts = self.parts.saturating_sub(1);
                    message::put(&mut self.out, &received)?;
                }
                () = sleep_until(self.until), if idle => self.idle()?,
            }
            while let Some(Some(done)) = self.under_way.next().now_or_never() {
                self.finish(done)?;
            }
            // Time in which we were not reading must not count against the peer's deadline.
            if !has_room {
                reading.pause(clock::now().saturating_duration_since(paused));
            }
            let paused = clock::now();
            self.write(&mut writing).await?;
            reading.pause(clock::now().saturating_duration_since(paused));
        }
    }

    fn begin(&mut self, number: u64, request: Request, octets: usize) -> io::Result<()> {
        if let Request::Ping = request {
            // Pings do not count as activity, so a peer that only pings is still idle.
            if clock::now() >= self.until && self.under_way.is_empty() && self.parts == 0 {
                self.idle()?;
            }
            let body = Response::Pong;
            return message::put(&mut self.out, &Envelope { number, body });
        }
        (self.asked, self.until) = (true, clock::now() + IDLE_TIMEOUT);
        let Guest { purpose, from, .. } = self.guest;
        check(purpose, from, &*self.answers, &request)?;
        if let Err(text) = self.permit(&request)? {
            let body = Response::Failed(text);
            return message::put(&mut self.out, &Envelope { number, body });
        }
        if self.guest.purpose == Purpose::Snapshot {
            let body = request;
            self.parts += 1;
            let queued = self.snapshots.try_send(Envelope { number, body });
            return queued
                .map_err(|_| invalid("more parts of a snapshot than may be on their way"));
        }
        let (answers, joining) = (Arc::clone(&self.answers), self.guest.joining);
        let mut under_way: UnderWay = Box::pin(async move {
            let mut body = answer(&*answers, request)
                .await
                .unwrap_or_else(|NodeFailure(text)| Response::Failed(text));
            if let Some(cluster) = joining.filter(|_| is_taken(&body))
                && answers.is_initialized()
                && let Err(NodeFailure(text)) = answers.enter(cluster).await
            {
                body = Response::Failed(text);
            }
            (octets, Envelope { number, body })
        });
        self.octets += octets;
        // Poll once now to pass it to the node, since `FuturesUnordered` does not poll in order.
        match (&mut under_way).now_or_never() {
            Some(done) => self.finish(done)?,
            None => self.under_way.push(under_way),
        }
        Ok(())
    }

    /// Checks whether a valid request may be executed. The inner error is the reason for rejecting
    /// it.
    ///
    /// # Errors
    /// `InvalidData`: the sender is now in a different cluster, or sent an undecodable command.
    fn permit(&mut self, request: &Request) -> io::Result<Result<(), String>> {
        if let Request::Propose(commands) = request {
            return validate_commands(commands);
        }
        let Some(theirs) = self.guest.joining else {
            return Ok(Ok(()));
        };
        match self.answers.cluster() {
            Some(ours) if ours == theirs => self.guest.joining = None,
            Some(_) => return Err(invalid("this server has entered another cluster")),
            None => {}
        }
        let votes = matches!(request, Request::Vote { before: false, .. });
        if votes && self.guest.joining.is_some() && !self.guest.courted.court(theirs) {
            return Ok(Err(
                "this server has just voted in another cluster".to_owned()
            ));
        }
        Ok(Ok(()))
    }

    /// Handles the idle deadline: extends it for a cluster member, and fails for any other peer.
    fn idle(&mut self) -> io::Result<()> {
        if self.asked && self.answers.is_member(self.guest.address) {
            self.until = clock::now() + IDLE_TIMEOUT;
            return Ok(());
        }
        let text = if self.asked {
            format!("no request within {IDLE_TIMEOUT:?}")
        } else {
            format!("no request followed the handshake within {FIRST_TIMEOUT:?}")
        };
        Err(io::Error::new(io::ErrorKind::TimedOut, text))
    }

    fn finish(&mut self, (octets, response): (usize, Envelope<Response>)) -> io::Result<()> {
        self.octets = self.octets.saturating_sub(octets);
        message::put(&mut self.out, &response)
    }

    async fn write(&mut self, writing: &mut LinkWriter) -> io::Result<()> {
        if self.out.is_empty() {
            return Ok(());
        }
        timeout(WRITE_TIMEOUT, write_now(writing, &self.out)).await??;
        self.out.clear();
        Ok(())
    }
}

/// Returns whether entries were accepted, which shows that their sender is the leader.
fn is_taken(response: &Response) -> bool {
    use openraft::raft::AppendEntriesResponse::{PartialSuccess, Success};
    matches!(response, Response::Append(Success | PartialSuccess(_)))
}

async fn answer(answers: &dyn Answers, request: Request) -> Result<Response, NodeFailure> {
    Ok(match request {
        Request::Append(request) => Response::Append(answers.append(request).await?),
        Request::Vote { request, before } => Response::Vote(answers.vote(request, before).await?),
        Request::Transfer(request) => Response::Transfer(answers.transfer(request).await?),
        Request::Propose(commands) => {
            let commands = commands.into_iter().map(|command| command.0).collect();
            let results = answers.propose(commands).await.into_iter();
            Response::Propose(results.map(|result| result.map(Into::into)).collect())
        }
        Request::ReadIndex(consistency) => {
            Response::ReadIndex(answers.read_index(consistency).await.map(|index| index.0))
        }
        Request::Ping => Response::Pong,
        Request::SnapshotBegin | Request::SnapshotPart(_) | Request::SnapshotEnd { .. } => {
            Response::Failed("snapshots have connections of their own".to_owned())
        }
    })
}
