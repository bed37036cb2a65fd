//! Sends openraft's requests to another server.

use std::collections::VecDeque;
use std::future::Future;
use std::sync::Arc;
use std::time::Duration;

use futures_util::{Stream, StreamExt, stream};
use openraft::base::{BoxFuture, BoxStream};
use openraft::errors::{RPCError, ReplicationClosed, StreamingError, Timeout};
use openraft::network::{Backoff, RPCOption, RPCTypes, RaftNetworkV2};
use tokio::time::{Instant, timeout, timeout_at};

use herald_runtime::{clock, retry};
use herald_types::Index;

use super::failure::{
    RpcFailure, await_response, network_error, unexpected_response, unreachable_error,
};
use super::link::{Link, PendingResponse};
use super::message::{Request, Response};
use super::outcome::{AppendOutcome, AppendRange};
use super::target::Target;
use super::{send, split};
use crate::lease::Lease;
use crate::signals::Signals;
use crate::snapshots::{SnapshotImage, SnapshotWithMeta};
use crate::types::{
    AppendRequest, LogId, SnapshotResponse, TransferRequest, TransferResponse, Types, Vote,
    VoteRequest, VoteResponse,
};

/// Maximum unanswered requests on one append stream.
const MAX_IN_FLIGHT_REQUESTS: usize = 64;
/// Maximum bytes of unanswered requests, unless a single one is larger.
const MAX_IN_FLIGHT_BYTES: usize = 4 << 20;
/// Timeout for a response from a server that still answers pings, such as one with a slow disk.
const RESPONSE_TIMEOUT: Duration = Duration::from_secs(30);
/// The error message when `RESPONSE_TIMEOUT` expires.
const RESPONSE_TIMED_OUT: &str = "the server is connected, but did not respond in time";

/// How long a new commit index is held back, so that it can be sent with the next entries. It is
/// sent at once if a follower is waiting for it. The timer rounds this up to between 1 and 2 ms.
const COMMIT_DELAY: Duration = Duration::from_millis(1);

/// The delays between attempts to reach a server. They grow from 50 to 300 ms. They are short, so
/// that a returning server is contacted soon.
const BACKOFF: retry::Backoff =
    retry::Backoff::new(Duration::from_millis(50), Duration::from_millis(300));

/// openraft's client for one server.
pub(crate) struct Client {
    /// The connection for entries.
    pub(super) append: Arc<Target>,
    /// The connection for heartbeats, which also carries votes and leadership transfers.
    pub(super) heartbeats: Arc<Target>,
    /// The connection for snapshots.
    pub(super) snapshot: Arc<Target>,
    pub(super) signals: Signals,
}

impl Client {
    /// Sends a [`Request::Vote`], and returns the response to it.
    async fn request_vote(
        &self,
        request: Request,
        option: &RPCOption,
    ) -> Result<VoteResponse, RpcFailure> {
        match self.call_with_timeout(RPCTypes::Vote, request, option).await? {
            Response::Vote(response) => Ok(response),
            other => Err(unexpected_response(&other)),
        }
    }

    /// Sends a short request on the heartbeat connection, within openraft's timeout.
    async fn call_with_timeout(
        &self,
        action: RPCTypes,
        request: Request,
        option: &RPCOption,
    ) -> Result<Response, RpcFailure> {
        let limit = option.hard_ttl();
        let call = async {
            let link = self.heartbeats.link().await.map_err(unreachable_error)?;
            link.call(&request).await.map_err(network_error)
        };
        let timed_out = |_| {
            RPCError::Timeout(Timeout {
                action,
                id: self.heartbeats.dialler.id,
                target: self.heartbeats.id,
                timeout: limit,
            })
        };
        timeout(limit, call).await.map_err(timed_out)?
    }
}

impl RaftNetworkV2<Types> for Client {
    type SnapshotData = SnapshotImage;

    async fn append_entries(&mut self, request: AppendRequest, _: RPCOption) -> AppendOutcome {
        // Reads under the lease must cover this commit index before any follower learns of it.
        self.signals.lease.announce(request.leader_commit);
        let link = self.append.link().await.map_err(unreachable_error)?;

        let mut confirmed = None;
        // A request that is too large for one message is sent in several parts.
        for part in split::split(request) {
            let range = AppendRange::of(&part);
            let request = Request::Append(part);
            let call = link.call(&request);
            let response = await_response(call, RESPONSE_TIMEOUT, RESPONSE_TIMED_OUT).await?;
            match append_outcome(range, &response, &self.append, &self.signals)? {
                Ok(last) => confirmed = last,
                // Each part builds on the previous one, so the rest would be rejected too.
                rejected => return Ok(rejected),
            }
        }
        Ok(Ok(confirmed))
    }

    fn stream_append<'s, S>(
        &'s mut self,
        input: S,
        _: RPCOption,
    ) -> BoxFuture<'s, Result<BoxStream<'s, AppendOutcome>, RpcFailure>>
    where
        S: Stream<Item = AppendRequest> + Send + Unpin + 'static,
    {
        Box::pin(async move {
            let pipeline = AppendPipeline {
                input: Some(input),
                target: Arc::clone(&self.append),
                signals: self.signals.clone(),
                sent: None,
                held: None,
                link: None,
                parts: VecDeque::new(),
                in_flight: VecDeque::new(),
                in_flight_bytes: 0,
                finished: false,
            };
            let outcomes: BoxStream<'s, AppendOutcome> =
                Box::pin(stream::unfold(pipeline, AppendPipeline::next));
            Ok(outcomes)
        })
    }

    async fn vote(
        &mut self,
        request: VoteRequest,
        option: RPCOption,
    ) -> Result<VoteResponse, RpcFailure> {
        self.request_vote(Request::Vote { request, pre_vote: false }, &option).await
    }

    async fn pre_vote(
        &mut self,
        request: VoteRequest,
        option: RPCOption,
    ) -> Result<VoteResponse, RpcFailure> {
        self.request_vote(Request::Vote { request, pre_vote: true }, &option).await
    }

    async fn full_snapshot(
        &mut self,
        vote: Vote,
        snapshot: SnapshotWithMeta,
        cancel: impl Future<Output = ReplicationClosed> + Send + 'static,
        _: RPCOption,
    ) -> Result<SnapshotResponse, StreamingError<Types>> {
        let transfer = async {
            let link = self.snapshot.link().await.map_err(unreachable_error)?;
            let sent = send::send_snapshot(&link, vote, snapshot).await;
            if sent.is_err() {
                // The snapshot file may be damaged, so have `node::repair` check it.
                self.signals.snapshot_failed.notify_one();
            }
            sent
        };
        let result = tokio::select! {
            biased;
            closed = cancel => Err(StreamingError::Closed(closed)),
            sent = transfer => sent,
        };
        if result.is_err() {
            // Closing the connection makes the receiver discard the partial snapshot.
            self.snapshot.disconnect();
        }
        result
    }

    async fn transfer_leader(
        &mut self,
        request: TransferRequest,
        option: RPCOption,
    ) -> Result<TransferResponse, RpcFailure> {
        // The transfer lets another server be elected at once, so the lease must end first.
        self.signals.lease.revoke();
        let request = Request::Transfer(request);
        match self.call_with_timeout(RPCTypes::TransferLeader, request, &option).await? {
            Response::Transfer(response) => Ok(response),
            other => Err(unexpected_response(&other)),
        }
    }

    fn backoff(&self) -> Option<Backoff> {
        let mut backoff = BACKOFF;
        Some(Backoff::new(std::iter::repeat_with(move || backoff.next_delay())))
    }
}

/// Pipelined append requests, whose responses are processed in the order sent.
struct AppendPipeline<S> {
    /// openraft's requests; `None` once that stream has ended.
    input: Option<S>,
    target: Arc<Target>,
    signals: Signals,
    /// `None` until the first request is sent.
    sent: Option<SentPosition>,
    held: Option<HeldRequest>,
    /// The connection, which is opened only when the first request arrives. If the server was
    /// unreachable, openraft applies its backoff only before it yields that request, so connecting
    /// any earlier would bypass the backoff.
    link: Option<Arc<Link>>,
    /// Unsent parts of a request that was split.
    parts: VecDeque<AppendRequest>,
    in_flight: VecDeque<SentAppend>,
    /// The total size of the requests in `in_flight`.
    in_flight_bytes: usize,
    /// Whether a failure or a rejection has ended the stream.
    finished: bool,
}

/// The last entry and the commit index of a request that has been sent.
#[derive(Clone, Copy)]
struct SentPosition {
    last_entry: Option<LogId>,
    committed: Index,
}

/// A delayed request that carries only a new commit index. If new entries come before `due_at`,
/// their request carries that index too, which saves a message and its response.
struct HeldRequest {
    request: AppendRequest,
    /// When to send the request at the latest.
    due_at: Instant,
}

/// A request that awaits its response.
struct SentAppend {
    range: AppendRange,
    response: PendingResponse,
}

impl<S: Stream<Item = AppendRequest> + Send + Unpin> AppendPipeline<S> {
    /// Returns the next outcome together with the pipeline, as `stream::unfold` requires.
    async fn next(mut self) -> Option<(AppendOutcome, Self)> {
        if self.finished {
            return None;
        }
        let outcome = self.advance().await?;
        Some((outcome, self))
    }

    /// Sends requests while there is capacity, until the oldest one gets its response. Returns
    /// `None` once the input has ended and no request is held or in flight.
    async fn advance(&mut self) -> Option<AppendOutcome> {
        loop {
            while self.has_capacity()
                && let Some(part) = self.parts.pop_front()
            {
                if let Err(error) = self.send(part).await {
                    self.finished = true;
                    return Some(Err(error));
                }
            }

            // Taking input only with free capacity passes backpressure on to openraft.
            let wants_input = self.has_capacity() && self.parts.is_empty() && self.input.is_some();
            let input = self.input.as_mut();
            let due_at = self.held.as_ref().map(|held| held.due_at);
            let sent_commit = self.sent.map(|sent| sent.committed);
            let commit_due = wait_until_commit_is_due(&self.signals.lease, sent_commit, due_at);
            tokio::select! {
                biased;
                response = oldest_response(&mut self.in_flight), if !self.in_flight.is_empty() => {
                    return Some(self.handle_response(response));
                }
                request = async { input?.next().await }, if wants_input => match request {
                    Some(request) => self.accept(request),
                    None => self.input = None,
                },
                () = commit_due, if self.held.is_some() => {
                    if let Some(held) = self.held.take() {
                        self.parts.push_back(held.request);
                    }
                }
                else => return None,
            }
        }
    }

    /// Queues a request from openraft, or holds it back if it has nothing new but the commit index.
    fn accept(&mut self, request: AppendRequest) {
        // The new request replaces a held one. The held request needs no response, because openraft
        // matches responses to requests by log ID.
        let superseded = self.held.take();
        let has_only_commit_index = request.entries.is_empty()
            && self.sent.is_some_and(|sent| sent.last_entry == request.prev_log_id);
        if has_only_commit_index {
            // Keep the earlier deadline, so that new commit indexes cannot postpone the send
            // forever.
            let due_at = match superseded {
                Some(held) => held.due_at,
                None => clock::now() + COMMIT_DELAY,
            };
            self.held = Some(HeldRequest { request, due_at });
        } else {
            self.parts.extend(split::split(request));
        }
    }

    fn has_capacity(&self) -> bool {
        self.in_flight.len() < MAX_IN_FLIGHT_REQUESTS && self.in_flight_bytes < MAX_IN_FLIGHT_BYTES
    }

    async fn send(&mut self, request: AppendRequest) -> Result<(), RpcFailure> {
        // The whole stream uses one connection, since reconnecting could reorder its requests.
        let link = if let Some(link) = &self.link {
            link
        } else {
            let link = self.target.link().await.map_err(unreachable_error)?;
            self.link.insert(link)
        };

        let range = AppendRange::of(&request);
        // Reads under the lease must cover this commit index before any follower learns of it.
        self.signals.lease.announce(request.leader_commit);
        let committed = Index(request.leader_commit.map_or(0, |id| id.index));
        self.sent = Some(SentPosition { last_entry: range.last, committed });

        let response = link.send(&Request::Append(request)).await.map_err(network_error)?;
        self.in_flight_bytes += response.request_bytes;
        self.in_flight.push_back(SentAppend { range, response });
        Ok(())
    }

    /// Interprets the response to the oldest request. Anything but a success ends the stream.
    fn handle_response(&mut self, response: Result<Response, RpcFailure>) -> AppendOutcome {
        // Mark the stream as finished first, so that every early return below stops it.
        self.finished = true;
        let Some(sent) = self.in_flight.pop_front() else {
            return Err(network_error("a response without a request"));
        };
        self.in_flight_bytes -= sent.response.request_bytes;
        let result = append_outcome(sent.range, &response?, &self.target, &self.signals)?;
        self.finished = result.is_err();
        Ok(result)
    }
}

/// Waits until a follower needs a later commit index than `sent_commit`, but no longer than until
/// `due_at`. `sent_commit` is `None` before the first request. `due_at` is `None` if no request is
/// held, and the caller then does not poll this future.
async fn wait_until_commit_is_due(
    lease: &Lease,
    sent_commit: Option<Index>,
    due_at: Option<Instant>,
) {
    let mut awaited = lease.awaited.subscribe();
    let commit_needed = awaited.wait_for(|index| Some(*index) > sent_commit);
    drop(timeout_at(due_at.unwrap_or_else(clock::now), commit_needed).await);
}

fn append_outcome(
    range: AppendRange,
    response: &Response,
    from: &Target,
    signals: &Signals,
) -> AppendOutcome {
    match response {
        Response::Append(response) => range.outcome(from.id, *response, signals),
        other => Err(unexpected_response(other)),
    }
}

/// Waits for the response to the oldest request. Never completes if no request is in flight.
async fn oldest_response(in_flight: &mut VecDeque<SentAppend>) -> Result<Response, RpcFailure> {
    let Some(sent) = in_flight.front_mut() else {
        return std::future::pending().await;
    };
    await_response(sent.response.wait(), RESPONSE_TIMEOUT, RESPONSE_TIMED_OUT).await
}
