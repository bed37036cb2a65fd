//! Executes calls on a server: ensures read consistency, waits for changes and commits commands.

use std::any::{Any, TypeId};
use std::collections::HashMap;
use std::sync::Arc;
use std::sync::atomic::{AtomicU16, Ordering};
use std::task::Poll;
use std::time::Duration;

use parking_lot::Mutex;
use rand::RngExt;

use herald_gossip::membership::Membership;
use herald_gossip::pool::Pool;
use herald_raft::{FreshnessError, Raft};
use herald_runtime::clock;
use herald_store::capacity::Capacity;
use herald_store::cluster::BASE_FORMAT;
use herald_store::{
    Command, Operation, Outcome, Phase, Reader, Reply, Scope, State, Watcher, failover,
};
use herald_types::{Consistency, Datacenter, Index, RequestContext};

use super::config::Config;
use super::datacenters::{WanRouter, sorted_by_distance};
use super::error::{MethodError, RemoteError};
use super::forward::Forwarder;
pub(super) use crate::encoding::ReadMeta;

/// Maximum wait of a blocking query whose Raft index is ahead of the latest index that this server
/// has applied.
pub const FUTURE_INDEX_WAIT: Duration = Duration::from_secs(1);

/// Maximum wait of a stale read on a server without a leader; jitter can double it. The wait is
/// short so that the caller can retry on a server that still sees changes.
const LEADERLESS_WAIT: Duration = Duration::from_secs(10);

/// Timeout for a call to the leader, the same as for a Raft command.
const LEADER_TIMEOUT: Duration = Duration::from_secs(10);

/// How long a call waits for the state of a new cluster to be complete.
const NOT_READY_WAIT: Duration = Duration::from_secs(5);

/// How often a call checks the state during `NOT_READY_WAIT`.
const NOT_READY_INTERVAL: Duration = Duration::from_millis(20);

/// The server components that methods use.
#[derive(Clone, Debug)]
pub struct Server {
    pub(super) config: Arc<Config>,
    /// The replicated state. Its rows are not filtered by any token.
    pub reader: Reader,
    pub(super) raft: Raft,
    /// `None` if the API runs without gossip.
    pub(super) membership: Option<Membership>,
    /// The other servers, or `None` if the API runs without the agent RPC.
    pub(super) peers: Option<Forwarder>,
    /// Routes to remote datacenters, or `None` if this server is not in the WAN pool.
    pub(super) wan_router: Option<Arc<WanRouter>>,
    pub(super) capacity: Arc<Capacity>,
    /// The newest kind of Raft operation that all servers can apply. Kinds are numbered in the
    /// order in which they were introduced.
    pub(super) newest_kind: Arc<AtomicU16>,
    /// State that is not replicated, with one value per type. See [`Server::unreplicated_state`].
    pub(super) unreplicated_state: Arc<Mutex<HashMap<TypeId, Arc<dyn Any + Send + Sync>>>>,
}

impl Server {
    /// Returns this server's single instance of `T`, creating it on first use. Methods use this for
    /// state that is not replicated, such as writes that are waiting to be batched.
    #[expect(clippy::missing_panics_doc, reason = "the key is the value's type")]
    pub fn unreplicated_state<T: Any + Default + Send + Sync>(&self) -> Arc<T> {
        let mut instances = self.unreplicated_state.lock();
        let entry = instances.entry(TypeId::of::<T>());
        let value = Arc::clone(&*entry.or_insert_with(|| Arc::<T>::default()));
        value.downcast().expect("values are keyed by their type")
    }

    /// Returns the WAN pool, if this server is in one.
    pub(super) fn wan(&self) -> Option<&Pool> {
        self.membership.as_ref()?.wan.as_ref()
    }

    /// Returns the forwarder to a remote datacenter's servers.
    pub(super) fn remote(&self, datacenter: &Datacenter) -> Result<Arc<Forwarder>, MethodError> {
        match &self.wan_router {
            Some(router) => router.remote(datacenter),
            None => Err(MethodError::NoPathToDatacenter),
        }
    }

    /// Lists the known datacenters. The local one comes first. The others are ordered by the median
    /// round-trip time to their servers, and by name if those times are similar. Failed servers are
    /// taken into account; servers that have left are not.
    pub(super) fn datacenters(&self) -> Vec<Datacenter> {
        let local = self.config.datacenter.clone();
        let Some(pool) = self.wan() else {
            return vec![local];
        };
        sorted_by_distance(local, &pool.members(), |name| pool.round_trip(name))
    }

    /// Returns the state once `scopes` (the parts of the state that the read depends on) have
    /// changed at a Raft index above `context.index`, or the wait times out.
    ///
    /// If `context.index` is ahead of the latest applied index, the client obtained it before the
    /// state was reset. Such a query returns at the next change or after a second, so that the
    /// client starts over.
    ///
    /// # Errors
    /// [`FreshnessError::NoLeader`] within 2 s of this server losing the leader. Safe to retry. A stale
    /// read instead returns at that point and reports no known leader.
    pub(super) async fn blocking_query(
        &self,
        context: &RequestContext,
        scopes: &[Scope],
    ) -> Result<(Arc<State>, ReadMeta), FreshnessError> {
        let mut meta = self.ensure_consistency(context.consistency).await?;
        let start = clock::now();
        let mut wait = self.config.jittered_wait(context);
        if !meta.known_leader {
            wait = wait.min(LEADERLESS_WAIT.mul_f64(rand::rng().random_range(1.0..2.0)));
        }

        // Index 0 means that the caller does not want to block.
        let mut min_index = context.index.filter(|index| *index > Index::ZERO);
        loop {
            // Subscribe before loading the state, or a change between the two would be missed.
            let mut watchers: Vec<Watcher> = match min_index {
                Some(_) => scopes.iter().map(|scope| self.reader.watch(scope)).collect(),
                None => Vec::new(),
            };
            let state = self.reader.state();
            let index = state.read_index(scopes);
            let seen_index = match min_index {
                Some(seen_index) if index <= seen_index => seen_index,
                _ => return Ok((state, ReadMeta { index, ..meta })),
            };
            // Release the state while waiting, or the query would pin an old version in memory.
            drop(state);

            // A read of an empty state reports the index 1, so that index is never ahead.
            let is_ahead = || seen_index > self.reader.peek(State::latest_index).max(Index(1));
            let was_ahead = is_ahead();
            let max_wait = if was_ahead { wait.min(FUTURE_INDEX_WAIT) } else { wait };
            // Measure from the original start, so that wake-ups do not extend the wait.
            let deadline = start + max_wait;
            let is_wait_over = tokio::select! {
                biased;
                changed = tokio::time::timeout_at(deadline, any_changed(&mut watchers)) => {
                    // If the caller's index was ahead, this server may merely have been lagging. If
                    // it has caught up by now, the query keeps waiting.
                    if was_ahead { is_ahead() } else { changed.is_err() }
                }
                // A partitioned server sees no more writes. Lock holders rely on this read to learn
                // that their lock is gone, so it must end rather than wait.
                () = self.raft.leader_lost(), if meta.known_leader => true,
            };
            if is_wait_over {
                // A response after a long wait must be as consistent as an immediate one.
                meta = self.ensure_consistency(context.consistency).await?;
                // Without a minimum index, the next iteration returns the current state.
                min_index = None;
            }
        }
    }

    /// Applies `operations` atomically. When this returns, they are visible in this server's DNS
    /// and HTTP API.
    pub(super) async fn commit(
        &self,
        context: &RequestContext,
        operations: Vec<impl Into<Operation>>,
    ) -> Result<(Index, Vec<Reply>), MethodError> {
        let newest_kind = self.newest_kind.load(Ordering::Relaxed);
        let request_id = rand::rng().random();
        let requested = Command::new(request_id, operations);
        if requested.kind() > BASE_FORMAT {
            self.wait_for_format().await?;
        }
        // Add the operations that store the DNS failover policies declared in the registered
        // services' metadata. Then downgrade the command to what the oldest server version
        // supports, because every server must be able to apply every log entry. The cluster's data
        // format, also given as a kind of operation, is a further limit. It lets servers go back to
        // the previous release.
        let format = self.reader.peek(|state| state.cluster.format_kind());
        let extended = failover::with_policies(requested).with_author(context.author.clone());
        let mut command = match extended.downgrade_to(newest_kind.min(format)) {
            Err(_) if format < newest_kind => return Err(MethodError::FormatPending(format)),
            downgraded => downgraded?,
        };

        let permits = self.capacity.admit(&self.reader, &mut command.operations)?;
        // The proposal owns the permits, so the bytes stay reserved even if the caller gives up.
        let proposal = self.raft.propose_with_guard(context, command, permits);
        match proposal.await? {
            Outcome::Applied { index, replies } => Ok((index, replies)),
            Outcome::Refused(error) => Err(error.into()),
        }
    }

    /// Waits until the cluster has a format. A new one accepts writes a moment before that.
    pub(super) async fn wait_for_format(&self) -> Result<(), MethodError> {
        match Box::pin(self.initialize_format()).await {
            // This server cannot choose the format, but the leader may know more servers.
            Err(MethodError::FormatPending(_)) => {
                Box::pin(wait_until(|| self.has_stored_format())).await;
                Ok(())
            }
            result => result,
        }
    }

    /// Like [`Server::commit`], but only while this server is the leader: the command is never
    /// forwarded.
    pub(super) async fn commit_as_leader(
        &self,
        context: &RequestContext,
        operations: Vec<Operation>,
    ) -> Result<(Index, Vec<Reply>), MethodError> {
        let context = RequestContext { leader_only: true, ..context.clone() };
        self.commit(&context, operations).await
    }

    /// Forwards a call that needs the leader's in-memory state, and returns the reply. Returns
    /// `None` if this server is the leader; the caller then executes the call itself.
    ///
    /// # Errors
    /// Fails if there is no leader or the leader returns an error. If the connection broke, the
    /// leader may have executed the call.
    pub async fn call_leader(
        &self,
        context: &RequestContext,
        method: &str,
        request: impl FnOnce() -> Vec<u8>,
    ) -> Result<Option<Vec<u8>>, MethodError> {
        // This waits for a running election to end, and detects whether this server has lost its
        // leadership.
        self.raft.wait_until_fresh(Consistency::Default).await?;
        let status = self.raft.status();
        if status.is_leader() {
            return Ok(None);
        }

        let peers = self.peers.as_ref().ok_or(FreshnessError::NoLeader)?;
        let leader = status.leader_address.ok_or(FreshnessError::NoLeader)?;
        let context = RequestContext {
            deadline: context.deadline.or(Some(LEADER_TIMEOUT)),
            ..context.clone()
        };
        let response = peers.read_at(leader, &context, method, &request()).await;
        match response {
            Ok(reply) => Ok(Some(reply)),
            // A limit error, such as for too many sessions on a node, is `TooMany` on the leader
            // but arrives here as `Full`. Convert it back, so that the HTTP status does not depend
            // on which server received the request.
            Err(MethodError::Remote(RemoteError::Full(text))) => Err(MethodError::TooMany(text)),
            Err(error) => Err(error),
        }
    }

    /// Waits until this server's state is as fresh as `consistency` requires.
    pub(super) async fn ensure_consistency(
        &self,
        consistency: Consistency,
    ) -> Result<ReadMeta, FreshnessError> {
        if let Some(meta) = self.freshness_now(consistency) {
            return Ok(meta);
        }
        // A stale read gets here only if this server has no state yet, or an import is pending. It
        // must wait like a default read, or it would return an empty state that the cluster never
        // had.
        let needed = match consistency {
            Consistency::Stale => Consistency::Default,
            other => other,
        };
        self.raft.wait_until_fresh(needed).await?;
        self.wait_for_import().await?;
        Ok(ReadMeta::FRESH)
    }

    /// Waits until Consul's state has been imported, if that is pending. Until then, the cluster
    /// behaves as one without a leader, which clients retry.
    pub(super) async fn wait_for_import(&self) -> Result<(), FreshnessError> {
        let is_imported = || self.reader.phase() != Phase::Importing;
        if is_imported() || Box::pin(wait_until(is_imported)).await {
            return Ok(());
        }
        Err(FreshnessError::NoLeader)
    }

    /// Waits until the agents of a new cluster have registered what a read of `scopes` depends on,
    /// and returns the state. Fails after [`NOT_READY_WAIT`].
    pub(super) async fn complete_state(&self, scopes: &[Scope]) -> Result<Arc<State>, MethodError> {
        let is_complete = || !self.reader.may_be_incomplete(&self.reader.state(), scopes);
        if !wait_until(is_complete).await {
            return Err(MethodError::NotReady);
        }
        Ok(self.reader.state())
    }

    /// Returns the freshness of this server's state, if it meets `consistency` without waiting.
    pub(super) fn freshness_now(&self, consistency: Consistency) -> Option<ReadMeta> {
        if self.reader.phase() == Phase::Importing {
            return None;
        }
        match consistency {
            // A majority must first confirm the leader.
            Consistency::Consistent => None,
            // Only a leader that holds its lease knows, without asking, that its state is current.
            Consistency::Default => self.raft.leased_read_index().map(|_| ReadMeta::FRESH),
            // A stale read does not wait. It reports how old the state may be instead.
            Consistency::Stale => {
                let status = self.raft.status();
                if !status.has_state(self.raft.id()) {
                    return None;
                }
                Some(ReadMeta {
                    known_leader: status.leader.is_some() && !status.leader_lost,
                    last_contact: status
                        .last_contact(clock::now())
                        .unwrap_or(ReadMeta::NEVER_CONTACTED.last_contact),
                    ..ReadMeta::FRESH
                })
            }
        }
    }
}

/// Returns whether `condition` came true within [`NOT_READY_WAIT`].
async fn wait_until(condition: impl Fn() -> bool) -> bool {
    let deadline = clock::now() + NOT_READY_WAIT;
    while !condition() && clock::now() < deadline {
        tokio::time::sleep(NOT_READY_INTERVAL).await;
    }
    condition()
}

/// Waits until one of the watchers sees a change.
pub(super) async fn any_changed(watchers: &mut [Watcher]) {
    let mut changes: Vec<_> =
        watchers.iter_mut().map(|watcher| Box::pin(watcher.changed())).collect();
    std::future::poll_fn(|context| {
        for change in &mut changes {
            if change.as_mut().poll(context).is_ready() {
                return Poll::Ready(());
            }
        }
        Poll::Pending
    })
    .await;
}
