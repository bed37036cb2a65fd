//! One server's part: openraft with its log, its state machine and its thread.
//!
//! Owns the start and the end of all that; `observe` publishes the status with `loss`, `answers`
//! serves other servers, `reads` finds out how fresh a read must be, `change` changes the servers.
//!
//! **Invariant**: openraft runs on a thread of its own. Elections hang on its heartbeats, and a
//! runtime that is busy with HTTP would send them late; here the scheduler of the system gives it its
//! turn beside any number of busy threads.

mod answers;
mod change;
mod loss;
mod observe;
mod reads;
mod start;
mod storage;

use std::sync::Arc;

use tokio::sync::watch;
use tokio::time::Instant;
use tokio_util::sync::DropGuard;

use super::core::Core;
use super::log_store::LogStore;
use super::proposer::ForwardInbox;
use super::snapshots::Kept;
use super::types::Peer;

pub(super) use start::start;
pub use storage::Storage;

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
    /// The thread of openraft.
    runtime: tokio::runtime::Handle,
    /// Held during a change of the servers.
    changing: Arc<tokio::sync::Mutex<()>>,
    /// Until then this server gives no vote.
    votes_from: Option<Instant>,
    /// Ends the thread.
    running: DropGuard,
}
