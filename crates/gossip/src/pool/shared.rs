//! State and commands that the tasks of a pool share.

use std::net::SocketAddr;
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use std::time::Duration;

use arc_swap::{ArcSwap, ArcSwapOption};
use tokio::sync::oneshot::{self, Sender};
use tokio::sync::{Semaphore, broadcast, mpsc, watch};
use tokio::time::Instant;
use tokio_util::sync::CancellationToken;

use herald_base::clock;
use herald_base::task::Tasks;
use herald_types::{Member, Network};

use super::config::Scope;
use super::counts::Counts;
use crate::actions::Time;
use crate::admission::Admission;
use crate::keyring::Keyring;
use crate::serf::{Input, Outcome, Query, Serf, SerfError, UserEvent};
use crate::swim::{Name, Verdict};
use crate::transport::{Content, Streams};
use crate::wire::{PushPull, StreamMessage};

/// A command for the driver. A `Sender` that is dropped unanswered means that the pool has stopped.
pub(super) enum Command {
    /// Feed an input to the protocol.
    Feed(Input<'static>),
    /// Feed an input to the protocol, and reply with its outcome.
    Apply(Input<'static>, Sender<Result<Outcome, SerfError>>),
    /// Encode this node's side of a push/pull.
    State {
        /// Whether it is for a join.
        join: bool,
        /// Whether it shows anything of this node.
        offer: bool,
        /// The content of a stream.
        reply: Sender<Vec<u8>>,
    },
    /// Take in the answer to a push/pull that this node began, or reply with the reason against it.
    Merge(RemoteState, Sender<Result<(), String>>),
    /// Reply with the answer to a push/pull that a peer began, then take it in.
    Answer(RemoteState, Sender<Vec<u8>>),
    /// Take in a message of the layer above that came over a stream from this address.
    User(SocketAddr, Content),
    /// As [`super::Pool::leave`].
    Leave(Sender<()>),
    /// Ask all members something, and reply once no more answers can come.
    Query(Query, Sender<Result<QueryAnswers, SerfError>>),
}

/// A peer's side of a push/pull, still encoded.
pub(super) struct RemoteState {
    pub(super) from: SocketAddr,
    pub(super) content: Content,
    /// Nodes that it lists as alive, but that do not answer.
    pub(super) absent: Vec<String>,
    /// Whether events from before are of no interest.
    pub(super) ignore_old: bool,
}

impl RemoteState {
    /// Decodes the push/pull, with the absent nodes marked as dead.
    pub(super) fn decode(&self) -> Result<PushPull<'_>, String> {
        let message = StreamMessage::decode(&self.content).map_err(|error| error.to_string())?;
        let StreamMessage::PushPull(mut remote) = message else {
            return Err(format!("{} answered with another message", self.from));
        };
        remote.set_dead(&self.absent);
        Ok(remote)
    }

    /// Makes the input that takes in `remote`, which [`RemoteState::decode`] gave.
    pub(super) fn input<'a>(&self, remote: PushPull<'a>) -> Input<'a> {
        Input::Exchanged {
            from: self.from,
            remote,
            ignore_old: self.ignore_old,
        }
    }
}

/// All answers to a query of this node.
#[derive(Clone, Debug, Default)]
pub(super) struct QueryAnswers {
    /// Members that were asked.
    pub(super) members: usize,
    /// Sender and payload of each answer.
    pub(super) answers: Vec<(Name, Vec<u8>)>,
}

/// State that the tasks of a pool share.
pub(super) struct Shared {
    /// Whether other members were alive when the agent last stopped.
    pub(super) rejoins: bool,
    pub(super) scope: Scope,
    /// Where it listens.
    pub(super) address: SocketAddr,
    /// Name of this node.
    pub(super) name: Name,
    pub(super) admission: Arc<dyn Admission>,
    pub(super) allowed: Vec<Network>,
    /// Time for all I/O of a stream.
    pub(super) stream_deadline: Duration,
    /// As last published.
    pub(super) members: ArcSwap<Arc<[Member]>>,
    pub(super) changed: watch::Sender<u64>,
    pub(super) events: broadcast::Sender<UserEvent>,
    pub(super) verdicts: broadcast::Sender<Verdict>,
    pub(super) streams: Streams,
    pub(super) keyring: Arc<ArcSwapOption<Keyring>>,
    /// Calls of `join` that run at a time; others wait for their turn.
    pub(super) joins: Semaphore,
    /// Streams that the protocol opens at a time; others are not opened.
    pub(super) outgoing: Arc<Semaphore>,
    pub(super) counts: Counts,
    /// Fires once the pool is to answer nothing more.
    pub(super) closing: CancellationToken,
    pub(super) tasks: Tasks,
    pub(super) commands: mpsc::Sender<Command>,
    pub(super) started: Instant,
    pub(super) serf: Mutex<Serf>,
}

impl Shared {
    /// Time since the start: the protocol's clock.
    pub(super) fn now(&self) -> Time {
        clock::now().saturating_duration_since(self.started)
    }

    /// The protocol's state, for an instant. A panic elsewhere does not make it useless.
    pub(super) fn protocol(&self) -> MutexGuard<'_, Serf> {
        self.serf.lock().unwrap_or_else(PoisonError::into_inner)
    }

    /// Has the driver feed an input to the protocol, unless the pool has stopped. Waits while the
    /// driver's queue is full.
    pub(super) async fn feed(&self, input: Input<'static>) {
        let _ = self.commands.send(Command::Feed(input)).await;
    }

    /// Hands the driver a command and waits for its reply; `None` if the pool stops first.
    pub(super) async fn ask<T>(&self, command: impl FnOnce(Sender<T>) -> Command) -> Option<T> {
        let (reply, answer) = oneshot::channel();
        self.commands.send(command(reply)).await.ok()?;
        answer.await.ok()
    }

    /// Runs `future` until it ends or the pool closes.
    pub(super) fn spawn(&self, future: impl Future<Output = ()> + Send + 'static) {
        let closing = self.closing.clone();
        self.tasks.spawn(async move {
            tokio::select! {
                () = closing.cancelled() => {}
                () = future => {}
            }
        });
    }
}
