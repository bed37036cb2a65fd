//! One log of commands, replicated by Raft, that every server applies in the same order.
//!
//! Owns the log and its disk (`log_store`), snapshots, the messages between servers on 8300
//! (`network`), elections, and how a command gets from any server into the log (`proposer`). `store`
//! gives commands their meaning; `leader` chooses the servers.
//!
//! **Invariant**: acknowledged means durable on a majority and applied here.
//! **Invariant**: of the library, only this module names openraft. The bench of the log does too.

mod core;
mod error;
mod log_store;
mod network;
mod node;
mod peer;
mod proposer;
mod recover;
#[cfg(test)]
mod simulated;
mod snapshots;
mod state_machine;
pub mod status;
#[cfg(test)]
mod tests;
pub mod types;

use std::collections::{BTreeMap, BTreeSet};
use std::net::SocketAddr;
use std::path::PathBuf;
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use std::time::Duration;

use tokio::sync::watch;

use herald_base::document::Field;
use herald_base::document::keys;
use herald_base::metrics::Metrics;
use herald_base::task::Tasks;
use herald_base::tls::Tls;
use herald_rpc::ConnectionHandler;
use herald_store::{Command, Outcome, Writer};
use herald_types::{Consistency, Index, NodeId, RequestContext};

pub use error::{ChangeError, FreshError, ProposeError, StartError};
#[cfg(fuzzing)]
pub use log_store::reencode_entry;
// For `benches/raft.rs`.
#[doc(hidden)]
pub use log_store::{LogStore, OpenError};
pub use node::Storage;
pub use proposer::APPLIED_HERE;
pub use proposer::Bounds;
pub use recover::{RecoverError, StoppedServer};
#[cfg(fuzzing)]
pub use snapshots::reencode_header;
pub use status::{Role, Server, Status};
pub use types::{ClusterRelation, Contact, Identity, Peer, ServerId};

keys! {
    /// When the log is made shorter. A snapshot is also made after 64 MiB of commands.
    #[derive(Clone, Copy, Debug, PartialEq, Eq)]
    pub struct Compaction {
        /// Number of log entries after which a server makes the next snapshot; 0 means the default.
        entries: u64 = 65_536 => key_with("raft_snapshot_threshold", entry_count),
        /// Number of entries that stay in the log behind a snapshot, up to 64 MiB; 0 means the
        /// default. A follower that lags by more gets the snapshot.
        kept: u64 = 10_240 => key_with("raft_trailing_logs", entry_count),
    }
}

/// Reads a number of entries. As in Consul, 0 stands for the default.
fn entry_count(field: &mut Field<'_>) -> Option<u64> {
    field.integer(0..=16_777_216).filter(|count| *count > 0)
}

keys! {
    /// How a server takes part.
    #[derive(Clone, Debug)]
    pub struct Config {
        /// The id of this server.
        id: ServerId = id,
        /// Its name and where it takes connections, as others are told at the bootstrap.
        peer: Peer = peer,
        /// Directory of the log and of snapshots; `None` keeps both in memory (`-dev`).
        directory: Option<PathBuf> = directory,
        /// Scales the timers of Raft. 1 to 5 all give a heartbeat of 100 ms and an election after
        /// 400 to 800 ms. 6 to 10 stretch these times; 10 doubles them.
        multiplier: u8 = 5 => integer("performance.raft_multiplier", 1..=10),
        /// When snapshots are made, and how much of the log stays behind them.
        compaction: Compaction => part(),
        /// Longest time that a request waits for the cluster to have a leader. A server that had a
        /// leader fails reads earlier: within 2 s of losing it.
        hold: Duration = Duration::from_secs(7)
            => key("performance.rpc_hold_timeout").shown_as("RPCHoldTimeout", time),
        /// Bounds of the queue of commands.
        bounds: Bounds,
        /// How other servers are called; `None` without TLS.
        tls: Option<Tls>,
    }
    pub fn new(id: ServerId, peer: Peer, directory: Option<PathBuf>);
}

impl Config {
    /// A server on its own with its log in memory, as tests and `-dev` want it.
    pub fn in_memory(id: NodeId, name: &str, address: SocketAddr) -> Self {
        Self {
            id: id.into(),
            peer: Peer {
                name: name.to_owned(),
                address,
            },
            directory: None,
            multiplier: 1,
            compaction: Compaction::default(),
            hold: Duration::from_secs(7),
            bounds: Bounds::default(),
            tls: None,
        }
    }
}

/// Where gossip has the servers: a hint for the search of one that is not where the log has it.
pub trait Peers: Send + Sync + 'static {
    /// Where the server is said to take connections; `None` if gossip does not know it.
    fn address(&self, id: ServerId) -> Option<SocketAddr>;
}

/// No hints: only the addresses in the log count.
impl Peers for () {
    fn address(&self, _: ServerId) -> Option<SocketAddr> {
        None
    }
}

/// A change of the cluster's servers. Only the leader carries it out.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Change {
    /// A server that learns, without a vote (yet).
    AddLearner(ServerId, Peer),
    /// Learners get votes, all at once.
    Promote(BTreeSet<ServerId>),
    /// Servers go, all at once: either voters or learners.
    Remove(BTreeSet<ServerId>),
    /// A server is known by another name or address from now on.
    Update(ServerId, Peer),
    /// Finishes a change that was left half done: see [`Status::unsettled`].
    Settle,
}

/// This server's part in the cluster. Clones lead to the same; with the last one, it ends.
#[derive(Clone, derive_more::Debug)]
#[debug("Raft {{ .. }}")]
pub struct Raft {
    node: Arc<node::Node>,
    proposer: proposer::Proposer,
    status: watch::Receiver<Arc<Status>>,
    handler: Arc<dyn ConnectionHandler>,
}

/// Starts Raft around the catalog's one writer, on what the server has kept. Once this returns, the
/// log is applied up to where it was known to be committed.
///
/// # Errors
/// [`StartError`].
pub async fn start(
    storage: Storage,
    writer: Writer,
    peers: Arc<dyn Peers>,
    metrics: &Metrics,
    tasks: &Tasks,
) -> Result<Raft, StartError> {
    let (cluster, known) = watch::channel(None);
    let (id, tls) = (storage.config.id, storage.config.tls.clone());
    let network = network::Network::new(id, known, peers, tls, metrics, tasks);
    let asks: Arc<dyn peer::Asks> = Arc::new(network.ask());
    let wires = (network, asks, cluster);
    node::start(storage, writer, wires, metrics, tasks).await
}

/// A cluster of one server with its log in memory, which leads once this returns.
///
/// # Panics
/// The system refuses a thread.
pub async fn alone(writer: Writer, metrics: &Metrics, tasks: &Tasks) -> Raft {
    let address = SocketAddr::from(([127, 0, 0, 1], 8300));
    alone_at(address, writer, metrics, tasks).await
}

/// Starts a cluster of one server as [`alone`] does, known by `address`.
///
/// # Panics
/// The system refuses a thread.
pub async fn alone_at(
    address: SocketAddr,
    writer: Writer,
    metrics: &Metrics,
    tasks: &Tasks,
) -> Raft {
    let config = Config::in_memory(NodeId::random(), "alone", address);
    let servers = BTreeMap::from([(config.id, config.peer.clone())]);
    let storage = Storage::open(config, tasks).await;
    let storage = storage.expect("a log in memory opens");
    let raft = start(storage, writer, Arc::new(()), metrics, tasks).await;
    let raft = raft.expect("the system has threads");
    raft.bootstrap(servers)
        .await
        .expect("nobody is there before");
    raft
}

impl Raft {
    /// The id of this server.
    pub fn id(&self) -> ServerId {
        self.node.core.id
    }

    /// What this server knows of the cluster now.
    pub fn status(&self) -> Arc<Status> {
        Arc::clone(&self.status.borrow())
    }

    /// Changes whenever that does (but for contact and positions in the log alone; the first one
    /// that is applied counts).
    pub fn status_changed(&self) -> watch::Receiver<Arc<Status>> {
        self.status.clone()
    }

    /// Puts `command` into the log, by way of the leader if that is another server, and waits until
    /// it is applied here. While there is no leader it waits for one, at most `hold`.
    ///
    /// # Errors
    /// [`ProposeError`]; only after `Deadline` may the command have changed state.
    pub async fn propose(
        &self,
        context: &RequestContext,
        command: Command,
    ) -> Result<Outcome, ProposeError> {
        self.propose_with(context, command, ()).await
    }

    /// As [`Raft::propose`]. Drops `held` once the command has its outcome, also where the caller has
    /// gone before.
    ///
    /// # Errors
    /// As [`Raft::propose`].
    pub async fn propose_with(
        &self,
        context: &RequestContext,
        command: Command,
        held: impl Send + 'static,
    ) -> Result<Outcome, ProposeError> {
        let proposer = self.proposer.clone();
        let limit = context.deadline.unwrap_or(self.node.core.deadline);
        let context = context.clone();
        let begun = Arc::new(AtomicBool::new(false));
        let begins = Arc::clone(&begun);
        let outcome = async move {
            begins.store(true, Ordering::Relaxed);
            let outcome = proposer.propose(&context, command).await;
            drop(held);
            outcome
        };
        let outcome = self.node.on_thread(outcome).await;
        outcome.unwrap_or_else(|| {
            // What was dropped half-way may be in the log already.
            Err(if begun.load(Ordering::Relaxed) {
                ProposeError::Deadline { limit }
            } else {
                ProposeError::NoLeader
            })
        })
    }

    /// Has this server, as the leader, put the time into commands whenever `rule` allows it. Only the
    /// first rule counts; without one, commands get no time.
    pub fn stamp_commands_if(&self, rule: impl Fn(&Status) -> bool + Send + Sync + 'static) {
        self.node.core.stamp_rule.get_or_init(|| Box::new(rule));
    }

    /// Whether the rule of [`Raft::stamp_commands_if`] allows a time now.
    pub fn stamps_commands(&self) -> bool {
        self.node.core.stamps()
    }

    /// Waits until what is applied here is as fresh as `consistency` asks for: stale reads at once;
    /// default ones as fresh as the leader is under its lease; consistent ones as fresh as the
    /// leader is after it has heard from a majority. Returns a position that is applied here.
    ///
    /// # Errors
    /// [`FreshError`].
    pub async fn fresh(&self, consistency: Consistency) -> Result<Index, FreshError> {
        if let Some(index) = self.node.fresh_at_once(consistency).await {
            return Ok(index);
        }
        let node = Arc::clone(&self.node);
        let fresh = async move { node.fresh(consistency).await };
        let fresh = self.node.on_thread(fresh).await;
        fresh.unwrap_or(Err(FreshError::NoLeader))
    }

    /// Waits until [`Status::leader_lost`] holds.
    pub async fn leader_lost(&self) {
        self.node.core.leader_lost().await;
    }

    /// Founds the cluster with these servers as voters. A server that has a log refuses.
    ///
    /// # Errors
    /// [`ChangeError::Failed`].
    pub async fn bootstrap(&self, servers: BTreeMap<ServerId, Peer>) -> Result<(), ChangeError> {
        let node = Arc::clone(&self.node);
        let found = async move { node.found(servers).await };
        self.node.change_on_thread(found).await
    }

    /// Whether the server at `address` is in a cluster already.
    ///
    /// # Errors
    /// It cannot be reached, or does not answer.
    pub async fn is_in_cluster(&self, address: SocketAddr) -> std::io::Result<bool> {
        self.node.core.asks.is_in_cluster(address).await
    }

    /// Asks the server at `address` for its identity, without telling it of this server's cluster.
    ///
    /// # Errors
    /// It cannot be reached, does not answer, or another server is there.
    pub async fn identify(&self, id: ServerId, address: SocketAddr) -> std::io::Result<Identity> {
        self.node.core.asks.identify(id, address).await
    }

    /// Changes the cluster's servers; returns once that is committed. A learner that is added need not
    /// have caught up yet.
    ///
    /// # Errors
    /// [`ChangeError`].
    pub async fn change(&self, change: Change) -> Result<(), ChangeError> {
        self.node.change(change).await
    }

    /// How the other servers of the cluster have answered this one, if it leads; empty elsewhere.
    pub fn contacts(&self) -> BTreeMap<ServerId, Contact> {
        self.node.core.contacts()
    }

    /// From now on this server says, when the leader calls it, that it is about to leave for good.
    pub fn announce_leave(&self) {
        self.node.core.leaving.store(true, Ordering::Relaxed);
    }

    /// If this server leads, makes another voter lead, and waits for that, at most a few seconds.
    /// Whether this server does not lead any more.
    pub async fn step_down(&self) -> bool {
        let core = self.node.core.clone();
        let moved = self.node.on_thread(async move { core.step_down().await });
        // A server that has stopped does not lead.
        moved.await.unwrap_or(true)
    }

    /// Serves other servers' connections (first octet 0x48).
    pub fn handler(&self) -> Arc<dyn ConnectionHandler> {
        Arc::clone(&self.handler)
    }
}

/// Locks a mutex even if it is poisoned: no change in this module is left half made by a panic.
fn lock<T>(mutex: &Mutex<T>) -> MutexGuard<'_, T> {
    mutex.lock().unwrap_or_else(PoisonError::into_inner)
}
