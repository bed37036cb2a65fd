//! One server's part: openraft with its log, its state machine and its thread.
//!
//! Owns the start and the end of all that; `observe` tells others what goes on, `answers` is what
//! other servers get to hear, `reads` finds out how fresh a read must be, `change` says who the
//! servers are.
//!
//! **Invariant**: the library runs on a thread of its own. Elections hang on its heartbeats, and a
//! runtime that is busy with HTTP would send them late; here the scheduler of the system gives it
//! its turn beside any number of busy threads.

mod answers;
mod change;
mod observe;
mod reads;
mod recall;
mod start;
mod storage;
mod timers;

use std::net::SocketAddr;
use std::sync::atomic::AtomicBool;
use std::sync::{Arc, Mutex, PoisonError};
use std::time::Duration;

use bytes::Bytes;
use futures_util::StreamExt;
use openraft::errors::ClientWriteError;
use tokio::sync::watch;
use tokio::time::{Instant, timeout};
use tokio_util::sync::DropGuard;

use crate::clock;
use crate::store::Outcome;
use crate::types::Index;

use super::Config;
use super::log_store::{Condition, LogStore};
use super::peer::Asks;
use super::proposer::ForwardInbox;
use super::snapshots::Kept;
use super::state_machine::StateMachine;
use super::status::Status;
use super::types::{Peer, Proposal, Reply, ServerId, Types};

pub(super) use recall::forget_lack;
pub(super) use start::start;
pub use storage::Storage;
pub(super) use timers::Timers;

/// The library, with this program's state machine.
pub(super) type Library = openraft::Raft<Types, StateMachine>;

/// Why a command that was given to a server has no outcome.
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

/// What commands and reads need of this server.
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
    log: watch::Receiver<Condition>,
    recall: Arc<recall::Recall>,
}

/// One server.
pub(super) struct Node {
    pub(super) core: Core,
    porter: ForwardInbox,
    log: LogStore,
    /// Tells the network of the cluster that this server is in.
    cluster: watch::Sender<Option<u128>>,
    /// The name and address of this server.
    peer: Peer,
    kept: Kept,
    reads: reads::Reads,
    heard: Arc<LastContact>,
    /// The thread of the library.
    runtime: tokio::runtime::Handle,
    /// Held by whoever changes who the servers are.
    changing: Arc<tokio::sync::Mutex<()>>,
    /// Until then this server votes for nobody.
    votes_from: Option<Instant>,
    /// Ends the thread.
    _running: DropGuard,
}

/// When this server last heard from a leader.
#[derive(Debug, Default)]
pub(super) struct LastContact(Mutex<Option<Instant>>);

impl LastContact {
    fn stamp(&self) {
        *self.0.lock().unwrap_or_else(PoisonError::into_inner) = Some(clock::now());
    }

    fn last(&self) -> Option<Instant> {
        *self.0.lock().unwrap_or_else(PoisonError::into_inner)
    }
}

/// Where a command or a read goes.
pub(super) enum Destination {
    /// This server leads.
    Here,
    /// Another one does.
    There(ServerId, SocketAddr),
    /// Nobody does, as far as this server knows.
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

    /// Whether the log waits for room on the disk.
    pub(super) fn is_full(&self) -> bool {
        *self.log.borrow() == Condition::Full
    }

    /// Appends commands to the log, if this server leads, and waits for their outcomes, at most
    /// `deadline`. One result each.
    pub(super) async fn submit(&self, commands: Vec<Bytes>) -> Vec<Result<Outcome, SubmitError>> {
        let count = commands.len();
        if self.is_full() {
            return vec![Err(SubmitError::NoRoom); count];
        }
        let mut results = Vec::with_capacity(count);
        let commands = commands.into_iter().map(Proposal);
        let collect = async {
            let Ok(mut written) = self.library.client_write_many(commands).await else {
                results.resize(count, Err(SubmitError::Stopped));
                return;
            };
            while let Some(result) = written.next().await {
                results.push(match result {
                    Ok(Ok(written)) => outcome(written.response),
                    Ok(Err(ClientWriteError::ForwardToLeader(_))) => Err(SubmitError::NotLeading),
                    Ok(Err(_)) | Err(_) => Err(SubmitError::Unknown),
                });
            }
        };
        // A leader that has lost the others keeps what it has appended until it hears of a new one.
        if timeout(self.deadline, collect).await.is_err() {
            tracing::debug!("no majority has stored commands in {:?}", self.deadline);
        }
        results.resize(count, Err(SubmitError::Unknown));
        results
    }

    /// Waits until `index` is applied here.
    pub(super) async fn wait_applied(&self, index: Index) {
        let mut applied = self.applied.subscribe();
        // The sender is in `self`.
        drop(applied.wait_for(|applied| *applied >= index).await);
    }

    /// Waits until somebody may lead, or for a short random time: everybody who waits does not come
    /// back at once.
    pub(super) async fn wait_for_leader(&self) {
        let mut status = self.status.subscribe();
        let pause = Duration::from_millis(20 + rand::random::<u64>() % 80);
        drop(timeout(pause, status.changed()).await);
    }
}

/// The outcome that the state machine has given for a command.
fn outcome(reply: Reply) -> Result<Outcome, SubmitError> {
    reply.0.ok_or(SubmitError::Unknown)
}
