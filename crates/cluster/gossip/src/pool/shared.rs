//! State and commands that the tasks of a pool share.

use std::net::SocketAddr;
use std::sync::Arc;
use std::time::Duration;

use arc_swap::{ArcSwap, ArcSwapOption};
use parking_lot::{Mutex, MutexGuard};
use tokio::sync::oneshot::{self, Sender};
use tokio::sync::{Semaphore, broadcast, mpsc, watch};
use tokio::time::Instant;
use tokio_util::sync::CancellationToken;

use herald_runtime::clock;
use herald_runtime::task::Tasks;
use herald_types::{Member, Network};

use super::config::Scope;
use super::error::JoinFailure;
use super::metrics::GossipMetrics;
use crate::actions::Time;
use crate::admission::Admission;
use crate::keyring::Keyring;
use crate::serf::{Input, Outcome, Query, Serf, SerfError, UserEvent};
use crate::swim::{Name, Reachability};
use crate::transport::{StreamCodec, StreamContent};
use crate::wire::{PushPull, StreamMessage};

/// A command for the driver, the only task that changes the protocol state. If a reply `Sender` is
/// dropped without a value, the pool has stopped.
pub(super) enum Command {
    /// Feed an input to the serf protocol, without a reply.
    Feed(Input<'static>),
    /// Feed an input to the protocol, and reply with its outcome.
    Apply(Input<'static>, Sender<Result<Outcome, SerfError>>),
    /// Encode this node's side of a push/pull, an exchange of the full state with one peer.
    LocalState {
        /// Whether the push/pull is part of a join.
        join: bool,
        /// Whether to include this node's state. False for an inspection, in which this node only
        /// fetches a peer's members, for example to check whether it may join them.
        offer: bool,
        /// Receives the encoded stream content.
        reply: Sender<Vec<u8>>,
    },
    /// Merge the response to a push/pull that this node started, or reply with the reason for
    /// rejecting it.
    Merge(RemoteState, Sender<Result<(), JoinFailure>>),
    /// Reply with the response to a peer's push/pull, then merge the peer's state.
    Respond(RemoteState, Sender<Vec<u8>>),
    /// Handle a serf message that arrived over a stream from the given address.
    SerfMessage(SocketAddr, StreamContent),
    /// Leave the pool, and reply once the leave has propagated.
    Leave(Sender<()>),
    /// Query all members, and reply once no more responses can arrive.
    Query(Query, Sender<Result<QueryResponses, SerfError>>),
}

/// A peer's side of a push/pull, still encoded.
pub(super) struct RemoteState {
    pub(super) from: SocketAddr,
    pub(super) content: StreamContent,
    /// Names of the nodes that the peer lists as alive but that did not respond to a ping.
    pub(super) unresponsive: Vec<String>,
    /// Whether to skip user events from before the join.
    pub(super) ignore_old: bool,
}

impl RemoteState {
    /// Decodes the push/pull and marks the unresponsive nodes as dead.
    pub(super) fn decode(&self) -> Result<PushPull<'_>, JoinFailure> {
        let message = StreamMessage::decode(&self.content)
            .map_err(|error| JoinFailure::Malformed(self.from, error))?;
        let StreamMessage::PushPull(mut remote) = message else {
            return Err(JoinFailure::UnexpectedType(self.from));
        };
        remote.mark_dead(&self.unresponsive);
        Ok(remote)
    }

    /// Builds the input that merges `remote`, the result of [`RemoteState::decode`].
    pub(super) fn merge_input<'a>(&self, remote: PushPull<'a>) -> Input<'a> {
        Input::PushPull { from: self.from, remote, ignore_old: self.ignore_old }
    }
}

/// The responses to a query sent by this node.
#[derive(Clone, Debug, Default)]
pub(super) struct QueryResponses {
    /// Number of members queried.
    pub(super) members: usize,
    /// The sender and payload of each response.
    pub(super) responses: Vec<(Name, Vec<u8>)>,
}

/// State that the tasks of a pool share.
pub(super) struct Shared {
    /// Whether the pool rejoins its former members by itself. It does if other members were alive
    /// when the agent last stopped.
    pub(super) rejoins: bool,
    pub(super) scope: Scope,
    /// The bound address.
    pub(super) address: SocketAddr,
    /// Name of this node.
    pub(super) name: Name,
    pub(super) admission: Arc<dyn Admission>,
    pub(super) allowed_networks: Vec<Network>,
    /// Timeout for all I/O on one stream.
    pub(super) stream_timeout: Duration,
    /// The last published member list.
    pub(super) members: ArcSwap<Arc<[Member]>>,
    /// Counts how often `members` has been published. Each increment wakes the tasks that watch the
    /// member list.
    pub(super) changed: watch::Sender<u64>,
    pub(super) events: broadcast::Sender<UserEvent>,
    pub(super) reachability: broadcast::Sender<Reachability>,
    pub(super) stream_codec: StreamCodec,
    pub(super) keyring: Arc<ArcSwapOption<Keyring>>,
    /// Limits concurrent calls of `join`. Further calls wait.
    pub(super) join_permits: Semaphore,
    /// Limits the streams that the protocol opens. Further requests are dropped.
    pub(super) outbound_permits: Arc<Semaphore>,
    pub(super) metrics: GossipMetrics,
    /// Cancelled when the pool must stop responding.
    pub(super) closing: CancellationToken,
    pub(super) tasks: Tasks,
    pub(super) commands: mpsc::Sender<Command>,
    /// When the pool started. The protocol's clock counts from this instant.
    pub(super) started: Instant,
    /// The protocol state: the serf layer, which contains the SWIM layer. In this module, "the
    /// protocol" means both layers together.
    pub(super) serf: Mutex<Serf>,
}

impl Shared {
    /// Returns the time since the pool started, which is the protocol's clock.
    pub(super) fn now(&self) -> Time {
        clock::now().saturating_duration_since(self.started)
    }

    /// Locks the protocol state. Hold the guard only briefly.
    pub(super) fn protocol(&self) -> MutexGuard<'_, Serf> {
        self.serf.lock()
    }

    /// Sends an input to the protocol through the driver, unless the pool has stopped. Waits while
    /// the driver's queue is full.
    pub(super) async fn feed(&self, input: Input<'static>) {
        let _ = self.commands.send(Command::Feed(input)).await;
    }

    /// Sends a command to the driver and waits for the reply. `command` builds the command around
    /// the sender for that reply. Returns `None` if the pool stops first.
    pub(super) async fn call<T>(&self, command: impl FnOnce(Sender<T>) -> Command) -> Option<T> {
        let (reply, response) = oneshot::channel();
        self.commands.send(command(reply)).await.ok()?;
        response.await.ok()
    }

    /// Returns this node's encoded side of a push/pull, or `None` if the pool has stopped. `join`
    /// says whether the push/pull is part of a join.
    pub(super) async fn local_state(&self, join: bool) -> Option<Vec<u8>> {
        self.call(|reply| Command::LocalState { join, offer: true, reply }).await
    }

    /// Returns the encoded request for an inspection: a push/pull that asks for a peer's state
    /// without revealing this node. Returns `None` if the pool has stopped.
    pub(super) async fn inspection_request(&self) -> Option<Vec<u8>> {
        self.call(|reply| Command::LocalState { join: false, offer: false, reply }).await
    }

    /// Spawns a task that runs `future` until it completes or the pool closes.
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
