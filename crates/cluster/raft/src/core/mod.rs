//! The running openraft instance, with the state that writes and reads share.

pub(super) mod callers;
pub(super) mod timers;
pub(super) mod vote_guard;

use std::net::SocketAddr;
use std::sync::atomic::AtomicBool;
use std::sync::{Arc, OnceLock};
use std::time::Duration;

use bytes::Bytes;
use futures_util::StreamExt;
use itertools::Itertools as _;
use openraft::async_runtime::watch::WatchReceiver;
use openraft::errors::ClientWriteError;
use openraft::raft::WriteOption;
use parking_lot::Mutex;
use tokio::sync::watch;
use tokio::time::{Instant, timeout};

use herald_runtime::clock;
use herald_store::{Outcome, stored};
use herald_types::Index;

use self::timers::Timers;
use super::lease::Lease;
use super::log_store::LogStatus;
use super::peer::PeerClient;
use super::problem::{Problem, Problems};
use super::state_machine::StateMachine;
use super::state_machine::activity::Activity;
use super::status::Status;
use super::types::{LogId, Proposal, ServerId, Types};

/// The minimum delay before a request that has found no leader is retried, in ms.
const MIN_RETRY_DELAY_MS: u64 = 20;
/// The upper bound of the random time that is added to `MIN_RETRY_DELAY_MS`, in ms.
const RETRY_JITTER_MS: u64 = 80;

/// openraft's node, with herald's state machine.
pub(super) type OpenRaft = openraft::Raft<Types, StateMachine>;

/// A predicate that says whether commands may carry a timestamp, which requires that all servers
/// can decode one.
type TimestampRule = Box<dyn Fn(&Status) -> bool + Send + Sync>;

/// Why a submitted command has no outcome.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum SubmitError {
    /// The server is not the leader. The command was not applied and never will be.
    NotLeader,
    /// The command may or may not be applied.
    Unknown,
    /// This server has stopped. The command was not applied.
    Stopped,
    /// This server is the leader, but its disk is full. The command was not applied.
    DiskFull,
    /// Too many writes are waiting at the leader. The command was not applied.
    Backlog,
}

/// The state of this server that writes and reads need.
#[derive(Clone)]
pub(super) struct Core {
    pub(super) id: ServerId,
    pub(super) openraft: OpenRaft,
    pub(super) peer_client: Arc<dyn PeerClient>,
    pub(super) status: watch::Sender<Arc<Status>>,
    /// The index of the last log entry that has been applied locally.
    pub(super) applied: watch::Sender<Index>,
    pub(super) lease: Arc<Lease>,
    pub(super) timers: Timers,
    /// How long a request may wait for a leader.
    pub(super) hold_timeout: Duration,
    /// How long to wait for the outcome of a command, unless its request has a deadline.
    pub(super) write_timeout: Duration,
    /// Whether this server is about to leave the cluster permanently.
    pub(super) leaving: Arc<AtomicBool>,
    pub(super) timestamp_rule: Arc<OnceLock<TimestampRule>>,
    pub(super) log_status: watch::Receiver<LogStatus>,
    pub(super) problems: Problems,
    /// What the store's `Writer` is doing.
    pub(super) activity: Activity,
    /// Since when the store's `Writer` or the Raft thread has made no progress. This is `None`
    /// unless the stall has lasted long enough to make answers stale (see `node::monitor`).
    pub(super) stuck_since: watch::Sender<Option<Instant>>,
    /// On the leader, tracks which followers are able to call it.
    pub(super) callers: Arc<callers::Callers>,
    pub(super) vote_guard: Arc<vote_guard::VoteGuard>,
    /// When this server last heard from a leader.
    pub(super) last_heard: Arc<Mutex<Option<Instant>>>,
}

/// Where to send a command or a read.
pub(super) enum Destination {
    /// This server is the leader.
    Local,
    /// Another server is the leader.
    Remote(ServerId, SocketAddr),
    /// No leader is known.
    NoLeader,
}

impl Core {
    /// Returns where to send a command or a read, according to the current status.
    pub(super) fn destination(&self) -> Destination {
        let status = self.status.borrow();
        if status.is_leader() {
            return Destination::Local;
        }
        match (status.leader, status.leader_address) {
            // openraft may still name this server as the leader after it has lost its majority.
            (Some(leader), Some(address)) if leader != self.id => {
                Destination::Remote(leader, address)
            }
            _ => Destination::NoLeader,
        }
    }

    pub(super) fn is_voter(&self, id: ServerId) -> bool {
        let receiver = self.openraft.metrics();
        let metrics = receiver.borrow_watched();
        metrics.membership_config.voter_ids().contains(&id)
    }

    /// Returns the last entry of the local log that is known to be committed.
    pub(super) fn local_committed(&self) -> Option<LogId> {
        self.openraft.metrics().borrow_watched().local_committed
    }

    /// Returns whether the log is waiting for disk space.
    pub(super) fn is_disk_full(&self) -> bool {
        *self.log_status.borrow() == LogStatus::DiskFull
    }

    /// Appends commands to the log if this server is the leader, and waits for their outcomes up to
    /// the write timeout. Returns one result per command. `reservation` accounts for the commands'
    /// memory, and is dropped once openraft has released them.
    pub(super) async fn submit(
        &self,
        commands: Vec<Bytes>,
        reservation: impl Send + 'static,
    ) -> Vec<Result<Outcome, SubmitError>> {
        let count = commands.len();
        // Reject before appending, so that the caller knows that nothing was applied.
        if self.is_disk_full() {
            return vec![Err(SubmitError::DiskFull); count];
        }

        // The leader puts the time into the command, because every server must get the same result
        // from applying it, and so must not read its own clock.
        let time = self.timestamps_enabled().then(clock::timestamp);
        let proposals = commands.into_iter().map(move |command| match time {
            Some(time) => Proposal(stored::stamp(command, time)),
            None => Proposal(command),
        });

        let raft = self.openraft.clone();
        let mut write = Box::pin(async move {
            // Move the reservation into this future, which may outlive the call (see below).
            let _reservation = reservation;
            let Ok(mut responses) = raft.client_write_many(proposals, WriteOption::default()).await
            else {
                return vec![Err(SubmitError::Stopped); count];
            };
            let mut results = Vec::with_capacity(count);
            while let Some(result) = responses.next().await {
                results.push(match result {
                    // Only an entry that is not a command is applied without an outcome.
                    Ok(Ok(written)) => written.response.0.ok_or(SubmitError::Unknown),
                    Ok(Err(ClientWriteError::ForwardToLeader(_))) => Err(SubmitError::NotLeader),
                    Ok(Err(_)) | Err(_) => Err(SubmitError::Unknown),
                });
            }
            results
        });

        // A leader that has lost its quorum, or whose disk stalls, keeps the appended commands in
        // memory. So after a timeout, `write` continues in the background and holds the reservation
        // for that memory.
        let limit = self.write_timeout;
        let Ok(mut results) = timeout(limit, &mut write).await else {
            tracing::debug!("commands were not committed within {limit:?}");
            drop(tokio::runtime::Handle::current().spawn(write));
            return vec![Err(SubmitError::Unknown); count];
        };
        // If openraft stopped part-way, the remaining commands have an unknown outcome.
        results.resize(count, Err(SubmitError::Unknown));
        results
    }

    /// Returns whether this server adds timestamps to commands.
    pub(super) fn timestamps_enabled(&self) -> bool {
        // Clone the status, so that `timestamp_rule` does not run under the channel's lock.
        let status = Arc::clone(&self.status.borrow());
        self.timestamp_rule.get().is_some_and(|rule| rule(&status))
    }

    /// Waits until `index` is applied locally.
    pub(super) async fn wait_applied(&self, index: Index) {
        let mut applied = self.applied.subscribe();
        // The wait cannot fail, because `self` owns the sender.
        drop(applied.wait_for(|applied| *applied >= index).await);
    }

    /// Waits until [`Status::leader_lost`] is true.
    pub(super) async fn leader_lost(&self) {
        let mut status = self.status.subscribe();
        // The wait cannot fail, because `self` owns the sender.
        drop(status.wait_for(|status| status.leader_lost).await);
    }

    /// Stops openraft, because a recovery has left this server out.
    pub(super) async fn stand_down(&self) {
        self.stop(Problem::LeftOut).await;
    }

    /// Stops openraft because of `problem`.
    pub(super) async fn stop(&self, problem: Problem) {
        self.lease.revoke();
        self.problems.report(problem);
        // An error means that it has stopped already.
        drop(self.openraft.shutdown().await);
    }

    /// Awaits `work`, which needs the Raft thread. Returns `None` as soon as `stuck_since` shows
    /// that this server is stuck.
    pub(super) async fn unless_stuck<T>(&self, work: impl Future<Output = T>) -> Option<T> {
        let mut stuck_since = self.stuck_since.subscribe();
        tokio::select! {
            biased;
            _ = stuck_since.wait_for(Option::is_some) => None,
            result = work => Some(result),
        }
    }

    /// Pauses before the retry of a request that has found no leader. The pause ends when the
    /// status changes, or after a short time, so there may still be no leader. That time is random,
    /// so that callers do not all retry at once.
    pub(super) async fn wait_for_leader(&self) {
        let mut status = self.status.subscribe();
        let jitter_ms = rand::random::<u64>() % RETRY_JITTER_MS;
        let delay = Duration::from_millis(MIN_RETRY_DELAY_MS + jitter_ms);
        drop(timeout(delay, status.changed()).await);
    }
}
