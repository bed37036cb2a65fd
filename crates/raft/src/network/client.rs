//! Sends openraft's requests to another server.

use std::collections::VecDeque;
use std::future::Future;
use std::sync::Arc;
use std::time::Duration;

use futures_util::{Stream, StreamExt, stream};
use openraft::alias::SnapshotOf;
use openraft::base::{BoxFuture, BoxStream};
use openraft::entry::RaftEntry;
use openraft::errors::{RPCError, ReplicationClosed, StreamingError, Timeout};
use openraft::network::{Backoff, RPCOption, RPCTypes, RaftNetworkV2};
use openraft::raft::{StreamAppendError, StreamAppendResult};
use tokio::time::timeout;

use super::failure::{Failure, broken, unexpected, unreachable};
use super::link::{Answer, Link};
use super::message::{Request, Response};
use super::target::Target;
use super::{send, split};
use crate::snapshots::Image;
use crate::types::{
    AppendRequest, AppendResponse, LogId, SnapshotResponse, TransferRequest, TransferResponse,
    Types, Vote, VoteRequest, VoteResponse,
};

/// Maximum unanswered requests on one append stream.
const STREAM_IN_FLIGHT_MAX: usize = 64;
/// Maximum bytes of unanswered requests, unless a single one is larger.
const STREAM_OCTETS_MAX: usize = 4 << 20;
/// Timeout for a response from a server that still answers pings, such as one with a slow disk.
const ANSWER_TIMEOUT: Duration = Duration::from_secs(30);
/// Initial delays between attempts to reach a server. They are short, so that a returning server is
/// contacted soon.
const PAUSES_MILLISECONDS: [u64; 3] = [50, 100, 200];
/// The delay between all later attempts.
const PAUSE_MAX: Duration = Duration::from_millis(300);

type AppendOutcome = Result<StreamAppendResult<Types>, Failure>;

/// openraft's client for one server.
pub(crate) struct Client {
    /// The connection for entries.
    pub(super) append: Arc<Target>,
    /// The connection for votes and leadership transfers.
    pub(super) signs: Arc<Target>,
    /// The connection for snapshots.
    pub(super) snapshot: Arc<Target>,
}

impl Client {
    /// Requests a vote or a pre-vote.
    async fn ask_vote(
        &self,
        request: VoteRequest,
        before: bool,
        option: &RPCOption,
    ) -> Result<VoteResponse, Failure> {
        let request = Request::Vote { request, before };
        match self.ask(RPCTypes::Vote, request, option).await? {
            Response::Vote(response) => Ok(response),
            other => Err(unexpected(&other)),
        }
    }

    /// Sends a short request on the heartbeat connection, within openraft's timeout.
    async fn ask(
        &self,
        action: RPCTypes,
        request: Request,
        option: &RPCOption,
    ) -> Result<Response, Failure> {
        let limit = option.hard_ttl();
        let asked = async {
            let link = self.signs.link().await.map_err(unreachable)?;
            link.call(&request).await.map_err(broken)
        };
        let late = |_| {
            RPCError::Timeout(Timeout {
                action,
                id: self.signs.dialler.id,
                target: self.signs.id,
                timeout: limit,
            })
        };
        timeout(limit, asked).await.map_err(late)?
    }
}

impl RaftNetworkV2<Types> for Client {
    type SnapshotData = Image;

    async fn append_entries(
        &mut self,
        request: AppendRequest,
        _: RPCOption,
    ) -> Result<AppendResponse, Failure> {
        let link = self.append.link().await.map_err(unreachable)?;
        let mut last = AppendResponse::Success;
        for part in split::split(request) {
            let called = timeout(ANSWER_TIMEOUT, link.call(&Request::Append(part))).await;
            last = match called.map_err(|_| slow())?.map_err(broken)? {
                Response::Append(response) => response,
                other => return Err(unexpected(&other)),
            };
            if last != AppendResponse::Success {
                break;
            }
        }
        Ok(last)
    }

    fn stream_append<'s, S>(
        &'s mut self,
        input: S,
        _: RPCOption,
    ) -> BoxFuture<'s, Result<BoxStream<'s, AppendOutcome>, Failure>>
    where
        S: Stream<Item = AppendRequest> + Send + Unpin + 'static,
    {
        Box::pin(async move {
            let pipe = Pipe {
                input: Some(input),
                target: Arc::clone(&self.append),
                link: None,
                parts: VecDeque::new(),
                in_flight: VecDeque::new(),
                octets: 0,
                over: false,
            };
            let appended: BoxStream<'s, AppendOutcome> = Box::pin(stream::unfold(pipe, Pipe::next));
            Ok(appended)
        })
    }

    async fn vote(
        &mut self,
        request: VoteRequest,
        option: RPCOption,
    ) -> Result<VoteResponse, Failure> {
        self.ask_vote(request, false, &option).await
    }

    async fn pre_vote(
        &mut self,
        request: VoteRequest,
        option: RPCOption,
    ) -> Result<VoteResponse, Failure> {
        self.ask_vote(request, true, &option).await
    }

    async fn full_snapshot(
        &mut self,
        vote: Vote,
        snapshot: SnapshotOf<Types, Image>,
        cancel: impl Future<Output = ReplicationClosed> + Send + 'static,
        _: RPCOption,
    ) -> Result<SnapshotResponse, StreamingError<Types>> {
        let sent = async {
            let link = self.snapshot.link().await.map_err(unreachable)?;
            send::send_over(&link, vote, snapshot).await
        };
        let result = tokio::select! {
            biased;
            closed = cancel => Err(StreamingError::Closed(closed)),
            sent = sent => sent,
        };
        if result.is_err() {
            // Closing the connection makes the receiver discard the partial snapshot.
            self.snapshot.hang_up();
        }
        result
    }

    async fn transfer_leader(
        &mut self,
        request: TransferRequest,
        option: RPCOption,
    ) -> Result<TransferResponse, Failure> {
        let request = Request::Transfer(request);
        match self.ask(RPCTypes::TransferLeader, request, &option).await? {
            Response::Transfer(response) => Ok(response),
            other => Err(unexpected(&other)),
        }
    }

    fn backoff(&self) -> Option<Backoff> {
        let pauses = PAUSES_MILLISECONDS.map(Duration::from_millis).into_iter();
        Some(Backoff::new(pauses.chain(std::iter::repeat(PAUSE_MAX))))
    }
}

/// Pipelined append requests, whose responses are processed in the order sent.
struct Pipe<S> {
    input: Option<S>,
    target: Arc<Target>,
    /// Opened at the first request. After a server was unreachable, openraft backs off before it
    /// yields that request, and nowhere else.
    link: Option<Arc<Link>>,
    /// Unsent parts of a request that was split.
    parts: VecDeque<AppendRequest>,
    in_flight: VecDeque<SentAppend>,
    octets: usize,
    over: bool,
}

struct SentAppend {
    previous: Option<LogId>,
    last: Option<LogId>,
    octets: usize,
    answer: Answer,
}

impl<S: Stream<Item = AppendRequest> + Send + Unpin> Pipe<S> {
    async fn next(mut self) -> Option<(AppendOutcome, Self)> {
        if self.over {
            return None;
        }
        let appended = self.advance().await?;
        Some((appended, self))
    }

    /// Sends requests while there is capacity, until the oldest one gets its response.
    async fn advance(&mut self) -> Option<AppendOutcome> {
        loop {
            while self.has_room()
                && let Some(part) = self.parts.pop_front()
            {
                if let Err(error) = self.send(part).await {
                    self.over = true;
                    return Some(Err(error));
                }
            }
            let takes = self.has_room() && self.parts.is_empty() && self.input.is_some();
            let input = self.input.as_mut().filter(|_| takes);
            tokio::select! {
                biased;
                answer = first(&mut self.in_flight), if !self.in_flight.is_empty() => {
                    return Some(self.conclude(answer));
                }
                request = async { input?.next().await }, if takes => match request {
                    Some(request) => self.parts.extend(split::split(request)),
                    None => self.input = None,
                },
                else => return None,
            }
        }
    }

    fn has_room(&self) -> bool {
        self.in_flight.len() < STREAM_IN_FLIGHT_MAX && self.octets < STREAM_OCTETS_MAX
    }

    async fn send(&mut self, request: AppendRequest) -> Result<(), Failure> {
        let link = if let Some(link) = &self.link {
            link
        } else {
            let link = self.target.link().await.map_err(unreachable)?;
            self.link.insert(link)
        };
        let previous = request.prev_log_id;
        let last = request.entries.last().map(RaftEntry::log_id).or(previous);
        let sent = link.send(&Request::Append(request)).await;
        let (octets, answer) = sent.map_err(broken)?;
        self.octets += octets;
        self.in_flight.push_back(SentAppend {
            previous,
            last,
            octets,
            answer,
        });
        Ok(())
    }

    /// Interprets the response to the oldest request. Anything but a full success ends the stream.
    fn conclude(&mut self, answer: Result<Response, Failure>) -> AppendOutcome {
        self.over = true;
        let Some(sent) = self.in_flight.pop_front() else {
            return Err(broken("a response without a request"));
        };
        self.octets -= sent.octets;
        match answer? {
            Response::Append(AppendResponse::Success) => {
                self.over = false;
                Ok(Ok(sent.last))
            }
            Response::Append(AppendResponse::PartialSuccess(until)) => {
                self.over = until != sent.last;
                if until > sent.last {
                    return Err(broken(
                        "the server acknowledged more entries than were sent",
                    ));
                }
                Ok(Ok(until))
            }
            Response::Append(AppendResponse::Conflict) => match sent.previous {
                Some(previous) => Ok(Err(StreamAppendError::Conflict(previous))),
                None => Err(broken("a conflict for a request without a previous entry")),
            },
            Response::Append(AppendResponse::HigherVote(vote)) => {
                Ok(Err(StreamAppendError::HigherVote(vote)))
            }
            other => Err(unexpected(&other)),
        }
    }
}

async fn first(in_flight: &mut VecDeque<SentAppend>) -> Result<Response, Failure> {
    match in_flight.front_mut() {
        Some(sent) => {
            let answer = timeout(ANSWER_TIMEOUT, sent.answer.wait()).await;
            answer.map_err(|_| slow())?.map_err(broken)
        }
        None => std::future::pending().await,
    }
}

fn slow() -> Failure {
    broken("the server is connected, but did not respond in time")
}
