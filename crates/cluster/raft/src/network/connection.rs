//! Serves the requests on an accepted connection. Requests are started in the order in which they
//! arrive, and each is answered as soon as it completes.
//!
//! **Invariant**: a request is passed to the local Raft node before the next is read, so log
//! entries reach the node in order however many are in flight.
//! **Invariant**: requests in flight are bounded in number and in bytes. Reading pauses at either
//! limit.

use std::io;
use std::pin::Pin;
use std::sync::Arc;
use std::time::Duration;

use futures_util::stream::FuturesUnordered;
use futures_util::{FutureExt, StreamExt};
use tokio::sync::mpsc;
use tokio::time::{Instant, sleep_until, timeout};

use herald_runtime::clock;
use herald_runtime::task::Tasks;

use super::inbound::InboundPeer;
use super::link::{LinkReader, LinkWriter, write_and_flush};
use super::message::{
    self, Envelope, MAX_CHUNKS_IN_FLIGHT, Purpose, Request, Response, invalid_data,
};
use super::metrics::NetworkMetrics;
use super::receive::SnapshotReceiver;
use super::validate::{Verdict, validate_commands, validate_request};
use crate::peer::{NodeFailure, PeerService};
use crate::types::{AppendResponse, ServerId};

/// Maximum requests in flight on one connection.
const MAX_IN_FLIGHT: usize = 512;
/// Maximum bytes of requests in flight, unless a single one is larger.
const MAX_IN_FLIGHT_BYTES: usize = 16 << 20;
/// Capacity of the snapshot queues: a sender's chunks in flight, plus its begin and end messages,
/// and two spare slots.
const SNAPSHOT_QUEUE_CAPACITY: usize = MAX_CHUNKS_IN_FLIGHT + 4;
/// Timeout for writing responses.
const WRITE_TIMEOUT: Duration = Duration::from_secs(10);

/// Timeout for the first request. A server connects only when it has a request to send.
const FIRST_REQUEST_TIMEOUT: Duration = Duration::from_secs(10);
/// Idle timeout for peers outside the cluster. The connections of cluster members stay open,
/// because closing one just as the member sends a forwarded command could lose that command.
const IDLE_TIMEOUT: Duration = Duration::from_secs(120);

/// A request that the local Raft node is executing.
type InFlightRequest = Pin<Box<dyn Future<Output = FinishedRequest> + Send>>;

/// The result of an [`InFlightRequest`].
struct FinishedRequest {
    /// The encoded size of the request.
    request_bytes: usize,
    response: Envelope<Response>,
}

/// An inbound connection from another server.
pub(super) struct Connection {
    service: Arc<dyn PeerService>,
    metrics: NetworkMetrics,
    peer: InboundPeer,
    in_flight: FuturesUnordered<InFlightRequest>,
    in_flight_bytes: usize,
    /// The number of messages that the [`SnapshotReceiver`] has not answered yet.
    snapshot_in_flight: usize,
    /// Whether any request other than a ping has arrived.
    has_requested: bool,
    /// When the connection counts as idle.
    idle_deadline: Instant,
    /// The queues to and from the [`SnapshotReceiver`]. Only a snapshot connection has a receiver.
    snapshot_requests: mpsc::Sender<Envelope<Request>>,
    snapshot_responses: mpsc::Receiver<Envelope<Response>>,
    /// Encoded responses waiting to be written.
    out: Vec<u8>,
}

impl Connection {
    pub(super) fn new(
        peer: InboundPeer,
        service: &Arc<dyn PeerService>,
        metrics: &NetworkMetrics,
        tasks: &Tasks,
    ) -> Self {
        let (snapshot_requests, requests) = mpsc::channel(SNAPSHOT_QUEUE_CAPACITY);
        let (responses, snapshot_responses) = mpsc::channel(SNAPSHOT_QUEUE_CAPACITY);
        if peer.purpose == Purpose::Snapshot {
            let receiver = SnapshotReceiver {
                service: Arc::clone(service),
                from: peer.from,
                joining: peer.joining,
            };
            tasks.spawn_named("raft-snapshot-receiver", receiver.run(requests, responses));
        }
        Self {
            service: Arc::clone(service),
            metrics: metrics.clone(),
            peer,
            in_flight: FuturesUnordered::new(),
            in_flight_bytes: 0,
            snapshot_in_flight: 0,
            has_requested: false,
            idle_deadline: clock::now() + FIRST_REQUEST_TIMEOUT,
            snapshot_requests,
            snapshot_responses,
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
        mut reader: LinkReader,
        mut writer: LinkWriter,
    ) -> io::Result<()> {
        let carries_snapshots = self.peer.purpose == Purpose::Snapshot;
        loop {
            let has_capacity =
                self.in_flight.len() < MAX_IN_FLIGHT && self.in_flight_bytes < MAX_IN_FLIGHT_BYTES;
            // A partly received message has its own deadline, so the idle timeout does not apply to
            // it.
            let is_idle = self.has_answered_all() && !reader.has_partial_frame();
            let wait_started = clock::now();
            tokio::select! {
                frame = reader.next_frame(), if has_capacity => {
                    let Some(frame) = frame? else {
                        return Ok(());
                    };
                    let Envelope { number, body } = message::decode::<Envelope<Request>>(&frame)?;
                    self.metrics.record_received(body.as_str(), frame.len());
                    self.start_request(number, body, frame.len())?;
                }
                Some(done) = self.in_flight.next(), if !self.in_flight.is_empty() => {
                    self.finish_request(done)?;
                }
                received = self.snapshot_responses.recv(), if carries_snapshots => {
                    let received = received.ok_or(io::ErrorKind::BrokenPipe)?;
                    self.snapshot_in_flight = self.snapshot_in_flight.saturating_sub(1);
                    message::encode_into(&mut self.out, &received)?;
                }
                () = sleep_until(self.idle_deadline), if is_idle => self.on_idle()?,
            }

            // Collect everything that is ready, so that the responses share one write.
            while let Some(Some(done)) = self.in_flight.next().now_or_never() {
                self.finish_request(done)?;
            }

            // Time in which we were not reading must not count against the peer's deadline for
            // finishing a message.
            if !has_capacity {
                reader.extend_deadline(clock::now().saturating_duration_since(wait_started));
            }
            let flush_started = clock::now();
            self.flush_responses(&mut writer).await?;
            reader.extend_deadline(clock::now().saturating_duration_since(flush_started));
        }
    }

    /// Returns whether every request so far has its response.
    fn has_answered_all(&self) -> bool {
        self.in_flight.is_empty() && self.snapshot_in_flight == 0
    }

    /// Answers a ping, or validates any other request and starts it. `bytes` is its encoded size.
    fn start_request(&mut self, number: u64, request: Request, bytes: usize) -> io::Result<()> {
        if let Request::Ping = request {
            // Pings do not count as activity, so a peer that only pings is still idle. Check the
            // deadline here too, because `serve` skips its check while a message is partly
            // received.
            if clock::now() >= self.idle_deadline && self.has_answered_all() {
                self.on_idle()?;
            }
            // The ping is answered here rather than by the Raft node, so that a slow disk does not
            // look like a dead peer.
            return self.buffer_response(number, Response::Pong);
        }
        self.has_requested = true;
        self.idle_deadline = clock::now() + IDLE_TIMEOUT;

        let InboundPeer { purpose, from, .. } = self.peer;
        validate_request(purpose, from, &*self.service, &request)?;
        if let Verdict::Refuse(reason) = self.check_permitted(&request)? {
            return self.buffer_response(number, Response::Failed(reason));
        }

        if purpose == Purpose::Snapshot {
            self.snapshot_in_flight += 1;
            // A correct sender waits for acknowledgements, so a full queue is a protocol violation.
            let queued = self.snapshot_requests.try_send(Envelope { number, body: request });
            return queued.map_err(|_| invalid_data("too many snapshot chunks in flight"));
        }

        let service = Arc::clone(&self.service);
        let joining = self.peer.joining;
        let mut in_flight: InFlightRequest = Box::pin(async move {
            let mut body = dispatch(&*service, from, request)
                .await
                .unwrap_or_else(|failure| Response::Failed(failure.to_string()));
            // A server without a cluster joins the sender's cluster only once it has accepted the
            // sender's entries, and before it acknowledges them. A heartbeat succeeds too, so
            // `is_initialized` checks that the log has entries.
            if let Some(cluster) = joining
                && body == Response::Append(AppendResponse::Success)
                && service.is_initialized()
            {
                let joined = service.join_cluster(cluster).await;
                if let Err(failure) = joined {
                    body = Response::Failed(failure.to_string());
                }
            }
            FinishedRequest { request_bytes: bytes, response: Envelope { number, body } }
        });
        self.in_flight_bytes += bytes;

        // Poll the request once now, which passes it to the node. `FuturesUnordered` would not poll
        // the requests in order.
        match (&mut in_flight).now_or_never() {
            Some(done) => self.finish_request(done)?,
            None => self.in_flight.push(in_flight),
        }
        Ok(())
    }

    /// Checks whether a valid request may be executed. For a vote request to a server without a
    /// cluster, this also binds the server to the candidate's cluster.
    ///
    /// # Errors
    /// `InvalidData`: the sender is now in a different cluster, or sent an undecodable command.
    fn check_permitted(&mut self, request: &Request) -> io::Result<Verdict> {
        if let Request::Propose(commands) = request {
            return validate_commands(commands);
        }

        // `joining` is the sender's cluster id, if this server was in no cluster at the handshake.
        let Some(sender_cluster) = self.peer.joining else {
            return Ok(Verdict::Execute);
        };
        // This server may have joined a cluster since the handshake.
        match self.service.cluster_id() {
            Some(ours) if ours == sender_cluster => self.peer.joining = None,
            Some(_) => return Err(invalid_data("this server has joined another cluster")),
            None => {}
        }

        // A vote temporarily binds a server without a cluster to the candidate's cluster, so that
        // it cannot help to bootstrap two clusters. A pre-vote promises nothing, so it does not
        // bind the server.
        let is_real_vote = matches!(request, Request::Vote { pre_vote, .. } if !pre_vote);
        if is_real_vote && self.peer.joining.is_some() {
            let may_vote = self.peer.voted_cluster.try_bind(sender_cluster);
            if !may_vote {
                let reason = "this server has just voted in another cluster";
                return Ok(Verdict::Refuse(reason.to_owned()));
            }
        }
        Ok(Verdict::Execute)
    }

    /// Handles the idle deadline. Extends it for a cluster member that has sent a request, and
    /// fails for any other peer.
    fn on_idle(&mut self) -> io::Result<()> {
        if self.has_requested && self.service.is_member(self.peer.address) {
            self.idle_deadline = clock::now() + IDLE_TIMEOUT;
            return Ok(());
        }
        let reason = if self.has_requested {
            format!("no request within {IDLE_TIMEOUT:?}")
        } else {
            format!("no request followed the handshake within {FIRST_REQUEST_TIMEOUT:?}")
        };
        Err(io::Error::new(io::ErrorKind::TimedOut, reason))
    }

    /// Releases the request's bytes from the in-flight total, and buffers its response.
    fn finish_request(&mut self, finished: FinishedRequest) -> io::Result<()> {
        let FinishedRequest { request_bytes, response } = finished;
        self.in_flight_bytes = self.in_flight_bytes.saturating_sub(request_bytes);
        message::encode_into(&mut self.out, &response)
    }

    fn buffer_response(&mut self, number: u64, body: Response) -> io::Result<()> {
        message::encode_into(&mut self.out, &Envelope { number, body })
    }

    async fn flush_responses(&mut self, writer: &mut LinkWriter) -> io::Result<()> {
        if self.out.is_empty() {
            return Ok(());
        }
        timeout(WRITE_TIMEOUT, write_and_flush(writer, &self.out)).await??;
        self.out.clear();
        Ok(())
    }
}

/// Passes a request to the local Raft node.
async fn dispatch(
    service: &dyn PeerService,
    from: ServerId,
    request: Request,
) -> Result<Response, NodeFailure> {
    Ok(match request {
        Request::Append(request) => Response::Append(service.append(request).await?),
        Request::Vote { request, pre_vote } => {
            Response::Vote(service.vote(request, pre_vote).await?)
        }
        Request::Transfer(request) => {
            Response::Transfer(service.transfer_leadership(request).await?)
        }
        Request::Propose(commands) => {
            let commands = commands.into_iter().map(|command| command.0).collect();
            Response::Propose(service.propose(commands).await)
        }
        Request::ReadIndex(consistency) => {
            Response::ReadIndex(service.read_index(consistency).await.map(|index| index.0))
        }
        Request::Admit(admission) => {
            service.admit(admission).await?;
            Response::Done
        }
        Request::CheckIn => {
            service.check_in(from);
            Response::Done
        }
        // `Connection::start_request` handles pings and snapshot messages before they get here.
        Request::Ping => Response::Pong,
        Request::SnapshotBegin | Request::SnapshotChunk(_) | Request::SnapshotEnd { .. } => {
            Response::Failed("snapshots require a separate connection".to_owned())
        }
    })
}
