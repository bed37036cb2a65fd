//! The running openraft instance, with the state that writes and reads share.

pub(super) mod recall;
pub(super) mod timers;

use std::net::SocketAddr;
use std::sync::atomic::AtomicBool;
use std::sync::{Arc, Mutex, OnceLock};
use std::time::Duration;

use bytes::Bytes;
use futures_util::StreamExt;
use itertools::Itertools as _;
use openraft::async_runtime::watch::WatchReceiver;
use openraft::errors::ClientWriteError;
use tokio::sync::watch;
use tokio::time::{Instant, timeout};

use herald_base::clock;
use herald_store::{Outcome, stored};
use herald_types::Index;

use self::timers::Timers;
use super::log_store::Condition;
use super::peer::Asks;
use super::state_machine::StateMachine;
use super::status::Status;
use super::types::{Proposal, ServerId, Types};

/// openraft, with this program's state machine.
pub(super) type Library = openraft::Raft<Types, StateMachine>;

/// Says whether all servers of a cluster can read the time in a command.
type StampRule = Box<dyn Fn(&Status) -> bool + Send + Sync>;

/// The reason why a submitted command has no outcome.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum SubmitError {
    /// That server does not lead: nothing was done, and nothing will be.
    NotLeading,
    /// It may be applied or not.
    Unknown,
    /// This server has stopped: nothing was done.
    Stopped,
    /// This server leads, but its disk is full: nothing was done.
    NoRoom,
}

/// The parts of this server that commands and reads need.
#[derive(Clone)]
pub(super) struct Core {
    pub(super) id: ServerId,
    pub(super) library: Library,
    pub(super) asks: Arc<dyn Asks>,
    pub(super) status: watch::Sender<Arc<Status>>,
    pub(super) applied: watch::Sender<Index>,
    pub(super) timers: Timers,
    pub(super) hold: Duration,
    pub(super) deadline: Duration,
    /// Whether this server is about to leave the cluster for good.
    pub(super) leaving: Arc<AtomicBool>,
    pub(super) stamp_rule: Arc<OnceLock<StampRule>>,
    pub(super) log: watch::Receiver<Condition>,
    pub(super) recall: Arc<recall::Recall>,
    /// When this server last heard from a leader.
    pub(super) heard: Arc<Mutex<Option<Instant>>>,
}

/// Where a command or a read goes.
pub(super) enum Destination {
    /// This server leads.
    Here,
    /// Another one does.
    There(ServerId, SocketAddr),
    /// This server knows no leader.
    Nowhere,
}

impl Core {
    pub(super) fn way(&self) -> Destination {
        let status = self.status.borrow();
        if status.leads() {
            return Destination::Here;
        }
        match (status.leader, status.leader_address) {
            (Some(leader), Some(address)) if leader != self.id => {
                Destination::There(leader, address)
            }
            _ => Destination::Nowhere,
        }
    }

    pub(super) fn is_voter(&self, id: ServerId) -> bool {
        let metrics = self.library.metrics();
        let metrics = metrics.borrow_watched();
        metrics.membership_config.voter_ids().contains(&id)
    }

    /// Whether the log waits for room on the disk.
    pub(super) fn is_full(&self) -> bool {
        *self.log.borrow() == Condition::Full
    }

    /// Appends commands to the log, if this server leads, and waits for their outcomes, at most
    /// `deadline`. One result each. `reservation` is dropped once openraft has let go of the commands.
    pub(super) async fn submit(
        &self,
        commands: Vec<Bytes>,
        reservation: impl Send + 'static,
    ) -> Vec<Result<Outcome, SubmitError>> {
        let count = commands.len();
        if self.is_full() {
            return vec![Err(SubmitError::NoRoom); count];
        }
        let time = self.stamps().then(clock::timestamp);
        let commands = commands.into_iter().map(move |command| match time {
            Some(time) => Proposal(stored::stamp(command, time)),
            None => Proposal(command),
        });
        let library = self.library.clone();
        let mut collect = Box::pin(async move {
            let _reservation = reservation;
            let Ok(mut written) = library.client_write_many(commands).await else {
                return vec![Err(SubmitError::Stopped); count];
            };
            let mut results = Vec::with_capacity(count);
            while let Some(result) = written.next().await {
                results.push(match result {
                    Ok(Ok(written)) => written.response.0.ok_or(SubmitError::Unknown),
                    Ok(Err(ClientWriteError::ForwardToLeader(_))) => Err(SubmitError::NotLeading),
                    Ok(Err(_)) | Err(_) => Err(SubmitError::Unknown),
                });
            }
            results
        });
        // A leader that has lost the others, or whose disk stalls, keeps what it has appended.
        let Ok(mut results) = timeout(self.deadline, &mut collect).await else {
            tracing::debug!("no majority has stored commands in {:?}", self.deadline);
            drop(tokio::runtime::Handle::current().spawn(collect));
            return vec![Err(SubmitError::Unknown); count];
        };
        results.resize(count, Err(SubmitError::Unknown));
        results
    }

    /// Whether commands get their time here.
    pub(super) fn stamps(&self) -> bool {
        let status = Arc::clone(&self.status.borrow());
        self.stamp_rule.get().is_some_and(|rule| rule(&status))
    }

    /// Waits until `index` is applied here.
    pub(super) async fn wait_applied(&self, index: Index) {
        let mut applied = self.applied.subscribe();
        // The sender is in `self`.
        drop(applied.wait_for(|applied| *applied >= index).await);
    }

    /// Waits until [`Status::leader_lost`] holds.
    pub(super) async fn leader_lost(&self) {
        let mut status = self.status.subscribe();
        // The sender is in `self`.
        drop(status.wait_for(|status| status.leader_lost).await);
    }

    /// Waits until the status changes, or for a short random time, so that callers do not all retry at
    /// once.
    pub(super) async fn wait_for_leader(&self) {
        let mut status = self.status.subscribe();
        let pause = Duration::from_millis(20 + rand::random::<u64>() % 80);
        drop(timeout(pause, status.changed()).await);
    }
}
