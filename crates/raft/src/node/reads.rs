//! Obtains from the leader the index that a read must see.
//!
//! **Invariant**: a round serves only the reads that arrived before it started. Later ones share
//! the next round.

use std::time::Duration;

use openraft::ReadPolicy;
use openraft::errors::{LinearizableReadError, RaftError};
use tokio::sync::{mpsc, oneshot};
use tokio::time::timeout;

use herald_base::clock;
use herald_types::{Consistency, Index};

use super::Node;
use crate::FreshError;
use crate::core::{Core, Destination};

/// Maximum reads waiting for a round.
const WAITING_MAX: usize = 8_192;

type PendingRead = oneshot::Sender<Result<Index, FreshError>>;

/// The queues of reads waiting for a round, by consistency mode.
#[derive(Debug)]
pub(super) struct Reads {
    leased: mpsc::Sender<PendingRead>,
    confirmed: mpsc::Sender<PendingRead>,
}

impl Reads {
    /// Spawns one task per queue on openraft's thread, with which they end.
    pub(super) fn start(core: &Core) -> Self {
        let start = |consistency| {
            let (queue, waiting) = mpsc::channel(WAITING_MAX);
            let handle = tokio::runtime::Handle::current();
            drop(handle.spawn(serve(core.clone(), consistency, waiting)));
            queue
        };
        Self {
            leased: start(Consistency::Default),
            confirmed: start(Consistency::Consistent),
        }
    }
}

async fn serve(core: Core, consistency: Consistency, mut queue: mpsc::Receiver<PendingRead>) {
    let mut waiting = Vec::new();
    while queue.recv_many(&mut waiting, WAITING_MAX).await > 0 {
        let index = core.round(consistency).await;
        for caller in waiting.drain(..) {
            // The caller may have been cancelled.
            drop(caller.send(index.clone()));
        }
    }
}

impl Core {
    /// Requests the read index from the leader, once.
    async fn round(&self, consistency: Consistency) -> Result<Index, FreshError> {
        match self.way() {
            Destination::Here => self.read_index(consistency).await,
            Destination::There(leader, address) => {
                let asked = self.asks.read_index(leader, address, consistency);
                let limit = self.timers.silence + Duration::from_secs(1);
                match timeout(limit, asked).await {
                    Ok(Ok(answer)) => answer,
                    Ok(Err(error)) => {
                        tracing::debug!("cannot get a read index from the leader: {error}");
                        Err(FreshError::NoLeader)
                    }
                    Err(_) => Err(FreshError::NotReady),
                }
            }
            Destination::Nowhere => Err(FreshError::NoLeader),
        }
    }

    /// Returns the index that a read must see, if this server is the leader: under its lease, or
    /// after a majority has confirmed it.
    pub(super) async fn read_index(&self, consistency: Consistency) -> Result<Index, FreshError> {
        if !self.status.borrow().leads() {
            return Err(FreshError::NoLeader);
        }
        let policy = match consistency {
            Consistency::Consistent => ReadPolicy::ReadIndex,
            Consistency::Default | Consistency::Stale => ReadPolicy::LeaseRead,
        };
        let asked = self.library.get_read_linearizer(policy);
        match timeout(self.timers.silence, asked).await {
            Ok(Ok(found)) => Ok(Index(found.read_log_id().index())),
            Ok(Err(RaftError::APIError(LinearizableReadError::ForwardToLeader(_)))) => {
                Err(FreshError::NoLeader)
            }
            Ok(Err(RaftError::Fatal(_))) => Err(FreshError::NoLeader),
            Ok(Err(RaftError::APIError(LinearizableReadError::QuorumNotEnough(_)))) | Err(_) => {
                Err(FreshError::NotReady)
            }
        }
    }
}

impl Node {
    /// The fast path for most reads: joins one round under this server's own lease, without a task
    /// or a timer. Returns `None` if the read must wait or retry.
    pub(crate) async fn fresh_at_once(&self, consistency: Consistency) -> Option<Index> {
        if consistency != Consistency::Default || !self.core.status.borrow().leads() {
            return None;
        }
        let (caller, answer) = oneshot::channel();
        self.reads.leased.try_send(caller).ok()?;
        let index = answer.await.ok()?.ok()?;
        (index <= *self.core.applied.borrow()).then_some(index)
    }

    /// See [`super::super::Raft::fresh`].
    pub(crate) async fn fresh(&self, consistency: Consistency) -> Result<Index, FreshError> {
        let queue = match consistency {
            Consistency::Stale => return Ok(*self.core.applied.borrow()),
            Consistency::Default => &self.reads.leased,
            Consistency::Consistent => &self.reads.confirmed,
        };
        let until = clock::now() + self.core.hold;
        loop {
            let (caller, answer) = oneshot::channel();
            queue.try_send(caller).map_err(|error| match error {
                mpsc::error::TrySendError::Full(_) => FreshError::NotReady,
                mpsc::error::TrySendError::Closed(_) => FreshError::NoLeader,
            })?;
            let round = async {
                let index = answer.await.unwrap_or(Err(FreshError::NoLeader))?;
                self.core.wait_applied(index).await;
                Ok(index)
            };
            let round = tokio::select! {
                biased;
                // The hold timeout is for elections. If this server is partitioned, the others keep
                // writing, and the caller must find out in time to ask them or to give up its lock.
                () = self.core.leader_lost() => return Err(FreshError::NoLeader),
                round = tokio::time::timeout_at(until, round) => round,
            };
            let error = match round {
                Ok(Ok(index)) => return Ok(index),
                Ok(Err(error)) => error,
                Err(_) if matches!(self.core.way(), Destination::Nowhere) => FreshError::NoLeader,
                Err(_) => FreshError::NotReady,
            };
            if self.core.is_full() || clock::now() >= until {
                return Err(error);
            }
            self.core.wait_for_leader().await;
        }
    }
}
