//! One server's Raft node: openraft with its log, its state machine and its thread.
//!
//! This module starts and stops all of them. The submodule `observe` publishes the status, using
//! `loss` to detect a lost leader. `handlers` serves other servers, `reads` finds the Raft index up
//! to which the log must be applied before a read, and `membership` changes the set of servers.
//! `admission` lets servers without a log take part, `check_in` notices a leader that takes no
//! calls, `repair` replaces a damaged snapshot, and `monitor` looks for problems that last.
//!
//! **Invariant**: openraft runs on its own thread. A runtime that is busy with HTTP would send
//! heartbeats late, which would cause elections. The OS scheduler gives a separate thread its share
//! of the CPU, however many other threads are busy.

mod admission;
mod check_in;
mod handlers;
mod loss;
mod membership;
mod monitor;
mod observe;
mod reads;
mod repair;
mod start;
mod storage;

use std::sync::Arc;

use tokio::sync::watch;
use tokio_util::sync::DropGuard;

use super::core::Core;
use super::log_store::LogStore;
use super::proposer::ForwardInbox;
use super::snapshots::SnapshotStore;
use super::types::Peer;

pub(super) use start::{Transport, start};
pub use storage::Storage;

/// One server's Raft node.
pub(super) struct Node {
    pub(super) core: Core,
    /// The queue for commands that followers forward to this server.
    inbox: ForwardInbox,
    pub(super) log: LogStore,
    /// Publishes this server's cluster id to the network.
    cluster: watch::Sender<Option<u128>>,
    /// The name and address of this server.
    peer: Peer,
    snapshots: SnapshotStore,
    reads: reads::ReadQueues,
    /// The runtime on openraft's thread.
    pub(super) runtime: tokio::runtime::Handle,
    /// Held during a membership change.
    membership_lock: Arc<tokio::sync::Mutex<()>>,
    /// Stops the thread when dropped.
    shutdown_guard: DropGuard,
}
