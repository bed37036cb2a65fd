//! Reconciles the catalog with the LAN gossip pool, so that each member has one catalog node.
//!
//! The node of an alive member has the check `serfHealth`, and that of a server also has the
//! service `consul`. The check turns critical when the member fails, and the node is removed when
//! the member leaves. A node's metadata is maintained by its own agent.
//!
//! A round of reconciliation runs whenever the members change, and periodically otherwise. In each
//! round, the module `plan` computes the changes without I/O.
//!
//! # Invariants
//!
//! - This server's own node is never removed because of gossip about it.
//! - With ACLs, gossip about a client agent changes only that agent's own node.
//! - Servers that do not run herald get no node.
//! - A node whose agent was never a member is not removed, whatever checks it has. The exception is
//!   an agent that was imported from Consul, and has not joined within a reconciliation interval.
//! - Gossip alone never marks a member as failed or left; `verify` confirms it first. While the
//!   leader itself is partitioned from the pool, and shortly afterwards, no member is marked as
//!   failed.
//! - A member is not marked as failed during the grace period of its planned restart.
//! - Nothing is proposed if the catalog already matches the pool.
//! - No command has more than 128 operations, unless they all belong to one node.

mod verify;

use std::collections::{BTreeSet, HashSet};
use std::sync::Arc;
use std::time::Duration;

use tokio::time::Instant;

use herald_gossip::tags;
use herald_raft::{ProposeError, Raft};
use herald_runtime::clock;
use herald_runtime::retry::Backoff;
use herald_store::StoreError;
use herald_store::catalog::{Catalog, Deregistration, NodeEntry, Operation};
use herald_store::cluster::Cluster;
use herald_store::{Command, Outcome, Phase, Reader};
use herald_types::{Index, Member, MemberStatus, NodeName, RequestContext};

use self::verify::Verifier;
use super::config::ReconcilerConfig;
use super::duty::{Duty, MAX_OPERATIONS};
use super::members::{MemberSource, changed};
use super::plan;

/// Initial backoff after a failed write.
const MIN_BACKOFF: Duration = Duration::from_millis(100);
/// Minimum interval between rounds, so that a churning pool does not consume a whole core.
const MIN_ROUND_INTERVAL: Duration = Duration::from_millis(20);
/// The same for each member of a large pool. Planning takes about a fifth of that.
const MIN_ROUND_INTERVAL_PER_MEMBER: Duration = Duration::from_micros(100);
/// Delay of the follow-up round after a node was removed. A Consul agent takes about three seconds
/// to leave, and may register its node again during that time.
const RECHECK_AFTER_REMOVAL: Duration = Duration::from_secs(5);
/// Interval between rounds while this server is, or just was, partitioned from the pool.
const ISOLATED_INTERVAL: Duration = Duration::from_secs(1);
/// Interval between rounds while this leader is verifying that a member has failed or left.
const VERIFY_INTERVAL: Duration = Duration::from_millis(200);
/// Interval between rounds while a member waits for its agent to register its node.
const UNPROVEN_INTERVAL: Duration = Duration::from_secs(1);
/// How long after a partition this server still ignores failed members. It considered all members
/// dead during the partition, and gossip tries to reconnect to failed members only every 30 s.
const REJOIN_GRACE: Duration = Duration::from_secs(35);

/// A round did not complete. The changes that it has committed remain, and the next round makes the
/// others.
#[derive(Debug, thiserror::Error)]
enum RoundError {
    #[error(transparent)]
    Propose(#[from] ProposeError),
    #[error("{rejected} of {total} operations were rejected, the last one because: {reason}")]
    Rejected { rejected: usize, total: usize, reason: StoreError },
}

/// The duty (a task that runs only on the leader) that keeps the catalog's nodes in line with the
/// gossip members.
pub(super) struct Reconciler<M> {
    config: ReconcilerConfig,
    members: M,
    reader: Reader,
    raft: Raft,
    /// Invalid member names that have already been logged.
    invalid_names: Vec<String>,
    /// The members whose name or ID belongs to another node. With ACLs, such a member gets the node
    /// only once its agent has registered with a token.
    unproven: Vec<String>,
    isolation: Isolation,
    verifier: Verifier,
    /// The index of the last import from Consul.
    import_index: Index,
    /// When this server noticed that import.
    import_noticed_at: Instant,
    /// The members whose nodes must stay unchanged for now. Either gossip reports the member as
    /// failed or left and this leader has not confirmed that, or the member claims to be a server
    /// and is not in the Raft configuration.
    unconfirmed: HashSet<String>,
}

/// Tracks whether this server is, or just was, partitioned from the pool. If so, its view of which
/// members have failed is unreliable.
#[derive(Debug, Default)]
struct Isolation {
    /// Whether the pool was silent at the last observation, which means that this server heard no
    /// gossip from any member.
    is_silent: bool,
    /// The end of the grace period after the partition, if it is still running.
    until: Option<Instant>,
}

impl Isolation {
    /// Records whether the pool is silent now. Returns whether the silence has just started.
    fn observe(&mut self, is_silent: bool) -> bool {
        let now = clock::now();
        if is_silent {
            self.until = Some(now + REJOIN_GRACE);
        } else if self.until.is_some_and(|until| until <= now) {
            self.until = None;
        }
        let has_started = is_silent && !self.is_silent;
        self.is_silent = is_silent;
        has_started
    }

    fn is_active(&self) -> bool {
        self.until.is_some()
    }
}

impl<M: MemberSource> Duty for Reconciler<M> {
    const NAME: &'static str = "leader-nodes";

    async fn lead(&mut self) {
        // An import needs an empty catalog, so wait until it has ended. The wait cannot fail,
        // because the reader keeps the sender alive.
        drop(self.reader.subscribe_phase().wait_for(|phase| *phase != Phase::Importing).await);

        let mut changes = self.members.members_changed();
        // Do not reap (remove) the nodes of former members right away: this server may have just
        // started, and may not know all members yet.
        let reap_from = clock::now() + self.config.interval;
        let mut backoff = Backoff::new(MIN_BACKOFF, self.config.interval);
        self.verifier = Verifier::default();
        // Failures and leaves that were gossiped before this leadership may stem from a partition,
        // so verify them more strictly.
        self.verifier.mark_absences_unreliable(&self.members.members());

        loop {
            // Mark the current members as seen first, so that a change during the round triggers
            // another round.
            changes.borrow_and_update();
            // The end of a restart's grace period needs a round too, to mark a failed member.
            let mut restarts = self.reader.watch(&Cluster::restarts_scope().into());
            let reap = clock::now() >= reap_from;
            let (min_delay, max_delay) = match self.reconcile(reap).await {
                Ok(removed_a_node) => {
                    backoff.reset();
                    (self.min_round_interval(), self.round_interval(removed_a_node))
                }
                Err(error) => {
                    let delay = backoff.next_delay();
                    tracing::warn!(
                        "cannot reconcile the catalog with the members, retrying in {delay:?}: {error}"
                    );
                    (MIN_BACKOFF, delay)
                }
            };

            let next_round_at = clock::now() + max_delay;
            // Always wait the minimum, so that a burst of changes is handled in one round.
            tokio::time::sleep(min_delay).await;
            tokio::select! {
                () = tokio::time::sleep_until(next_round_at) => {}
                () = changed(&mut changes) => {}
                () = restarts.changed() => {}
            }
        }
    }
}

impl<M: MemberSource> Reconciler<M> {
    pub(super) fn new(config: ReconcilerConfig, members: M, reader: Reader, raft: Raft) -> Self {
        Self {
            config,
            members,
            reader,
            raft,
            invalid_names: Vec::new(),
            unproven: Vec::new(),
            isolation: Isolation::default(),
            verifier: Verifier::default(),
            import_index: Index::ZERO,
            import_noticed_at: clock::now(),
            unconfirmed: HashSet::new(),
        }
    }

    fn min_round_interval(&self) -> Duration {
        let members = u32::try_from(self.members.members().len()).unwrap_or(u32::MAX);
        MIN_ROUND_INTERVAL.max(MIN_ROUND_INTERVAL_PER_MEMBER * members)
    }

    /// Returns the time from a successful round to the next one, unless the members change first.
    fn round_interval(&self, removed_a_node: bool) -> Duration {
        let interval = if !self.unconfirmed.is_empty() {
            VERIFY_INTERVAL
        } else if !self.unproven.is_empty() {
            UNPROVEN_INTERVAL
        } else if self.isolation.is_active() {
            ISOLATED_INTERVAL
        } else if removed_a_node {
            RECHECK_AFTER_REMOVAL
        } else {
            self.config.interval
        };
        interval.min(self.config.interval)
    }

    /// Returns the members. A member that has failed during its planned restart gets
    /// `MemberStatus::None`, which leaves its node unchanged. Its failure is verified only after
    /// the grace period.
    fn members_with_grace(&self) -> Arc<[Member]> {
        let mut members = self.members.members();
        let state = self.reader.state();
        let is_in_grace_period = |member: &Member| {
            member.status == MemberStatus::Failed && state.cluster.is_restarting(&member.name)
        };
        if members.iter().any(is_in_grace_period) {
            for member in Arc::make_mut(&mut members) {
                if is_in_grace_period(member) {
                    member.status = MemberStatus::None;
                }
            }
        }
        members
    }

    /// Returns the members. A member whose failure, leave or role as a server is not confirmed yet
    /// gets `MemberStatus::None`, which leaves its node unchanged.
    async fn verified_members(&mut self) -> Arc<[Member]> {
        let mut members = self.members_with_grace();
        let to_ping = self.verifier.unconfirmed(&members, &self.reader.catalog());
        let has_pinged = self.verifier.ping(&self.members, members.len(), &to_ping).await;
        if has_pinged {
            // The pings took up to a second, so read the members again.
            members = self.members_with_grace();
        }

        let unconfirmed = self.verifier.unconfirmed(&members, &self.reader.catalog());
        self.unconfirmed = unconfirmed.iter().map(|member| member.name.clone()).collect();
        if self.config.verifies_servers {
            // Without this, an impostor would get the `consul` service, and with it the requests
            // of programs that look up the servers in DNS.
            let unverified = self.unverified_servers(&members);
            self.unconfirmed.extend(unverified);
        }

        if !self.unconfirmed.is_empty() {
            for member in Arc::make_mut(&mut members) {
                if self.unconfirmed.contains(&member.name) {
                    member.status = MemberStatus::None;
                }
            }
        }
        members
    }

    /// Returns the names of the alive members that claim to be servers, but are not in the Raft
    /// configuration.
    fn unverified_servers(&self, members: &[Member]) -> Vec<String> {
        let status = self.raft.status();
        let is_in_raft = |claim: &tags::Server| {
            let mut peers = status.servers.iter().map(|server| &server.peer);
            peers.any(|peer| peer.name == claim.name && peer.address == claim.address)
        };
        members
            .iter()
            .filter_map(tags::Server::from_member)
            // Exempt a server that a recovery of the cluster has left out. It no longer claims to
            // be a server, and its node must be updated to remove the service `consul`.
            .filter(|claim| claim.status == MemberStatus::Alive && !claim.is_left_out)
            .filter(|claim| !is_in_raft(claim))
            .map(|claim| claim.name)
            .collect()
    }

    /// Updates `isolation`, and logs a warning when this server becomes isolated.
    fn observe_isolation(&mut self) {
        // A leader with other voters is in Raft contact with at least one of them. If it hears no
        // member through gossip, its gossip traffic must be blocked.
        let status = self.raft.status();
        let voter_count = status.servers.iter().filter(|server| server.voter).count();
        let is_silent = voter_count > 1 && self.members.is_isolated();
        let just_isolated = self.isolation.observe(is_silent);
        if just_isolated {
            tracing::warn!(
                "this server is the leader but hears no member of the LAN pool: until it does, none is marked \
                 as failed (is the gossip port open for TCP and UDP?)"
            );
        }
    }

    /// Returns the index of the last import from Consul. Returns 0 for one interval after the
    /// import, so that the imported agents have time to join before their nodes are removed.
    fn settled_import(&mut self) -> Index {
        let index = self.reader.peek(|state| state.cluster.imported_at());
        if index != self.import_index {
            self.import_index = index;
            self.import_noticed_at = clock::now();
        }
        let settles_at = self.import_noticed_at + self.config.interval;
        if clock::now() < settles_at { Index::ZERO } else { index }
    }

    /// Runs one round and proposes the differences. With `reap`, the nodes of former members are
    /// removed too. Returns whether a node was removed.
    async fn reconcile(&mut self, reap: bool) -> Result<bool, RoundError> {
        let mut members = self.verified_members().await;
        let catalog = self.reader.catalog();

        self.observe_isolation();
        // Drop the failed members from the list, so that their nodes stay as they are.
        if self.isolation.is_active() {
            members = members
                .iter()
                .filter(|member| member.status != MemberStatus::Failed)
                .cloned()
                .collect();
        }
        // While this server is isolated, its member list is incomplete, so a missing member proves
        // nothing.
        let reap = reap && !self.isolation.is_active();

        let imported_at = self.settled_import();
        // An imported node with an ID had an agent in Consul, so it counts as a former member.
        let is_imported = |name: &NodeName| {
            catalog
                .node(name)
                .is_some_and(|entry| entry.node.id.is_some() && entry.create_index < imported_at)
        };
        let was_member =
            |name: &NodeName| reap && (self.members.was_member(name.as_str()) || is_imported(name));
        let plan = plan::plan(&self.config, &members, &catalog, &was_member);
        for name in replace_and_diff(&mut self.invalid_names, plan.invalid_names) {
            tracing::warn!("member {name:?} gets no node: its name is not a valid node name");
        }
        for name in replace_and_diff(&mut self.unproven, plan.unproven) {
            tracing::warn!(
                "member {name:?} has the name or the ID of another node, which it gets only once its agent has \
                 registered with a token for that node (acl.tokens.agent)"
            );
        }

        let removed = removals(&plan.operations, &catalog);
        for entry in &removed {
            self.verifier.record_removal(entry.node.name.as_str());
        }
        // Release the snapshot before waiting for the commit.
        drop(catalog);
        self.propose(&plan.operations).await?;
        for entry in &removed {
            tracing::info!(
                "removed node {} and its {} services from the catalog: its agent is no longer a \
                 member",
                entry.node.name,
                entry.instances().count()
            );
        }
        Ok(!removed.is_empty())
    }

    /// Proposes the operations in batches. A rejected batch is retried node by node, so that a
    /// rejection for one node cannot block the others.
    async fn propose(&self, operations: &[Operation]) -> Result<(), RoundError> {
        let mut rejected = 0;
        let mut last_reason = None;
        for batch in batches(operations) {
            let rejection = self.write(batch).await?;
            if rejection.is_none() {
                continue;
            }
            for node_operations in batch.chunk_by(same_node) {
                if let Some(reason) = self.write(node_operations).await? {
                    rejected += node_operations.len();
                    last_reason = Some(reason);
                }
            }
        }
        match last_reason {
            Some(reason) => Err(RoundError::Rejected { rejected, total: operations.len(), reason }),
            None => Ok(()),
        }
    }

    /// Proposes one command. Returns the catalog's reason if it was rejected.
    async fn write(&self, operations: &[Operation]) -> Result<Option<StoreError>, ProposeError> {
        let command = Command::new(rand::random(), operations.to_vec());
        // What this leader has observed must not be forwarded to a later leader.
        let context = RequestContext { leader_only: true, ..RequestContext::own(None) };
        Ok(match self.raft.propose(&context, command).await? {
            Outcome::Applied { .. } => None,
            Outcome::Refused(reason) => Some(reason),
        })
    }
}

/// Returns the nodes that `operations` remove, except those whose name is reused by a registration.
fn removals(operations: &[Operation], catalog: &Catalog) -> Vec<Arc<NodeEntry>> {
    let mut registered = BTreeSet::new();
    for operation in operations {
        if let Operation::Register(registration) = operation {
            registered.insert(&registration.node.name);
        }
    }

    let mut removed = Vec::new();
    for operation in operations {
        if let Operation::Deregister(Deregistration::Node(name)) = operation
            && !registered.contains(name)
            && let Some(entry) = catalog.node(name)
        {
            removed.push(Arc::clone(entry));
        }
    }
    removed
}

/// Replaces `known` with `current`, and returns the names that are new.
fn replace_and_diff(known: &mut Vec<String>, current: Vec<String>) -> Vec<String> {
    let previous: BTreeSet<String> = std::mem::replace(known, current).into_iter().collect();
    known.iter().filter(|name| !previous.contains(*name)).cloned().collect()
}

/// Splits operations into commands, never separating those of one node.
fn batches(operations: &[Operation]) -> Vec<&[Operation]> {
    let mut batches = Vec::new();
    let mut unbatched = operations;
    while !unbatched.is_empty() {
        let mut batch_length = 0;
        for node_operations in unbatched.chunk_by(same_node) {
            // The first node's operations are always taken, even if they alone exceed
            // `MAX_OPERATIONS`, so that the loop advances.
            if batch_length > 0 && batch_length + node_operations.len() > MAX_OPERATIONS {
                break;
            }
            batch_length += node_operations.len();
        }
        let (batch, after) = unbatched.split_at(batch_length);
        batches.push(batch);
        unbatched = after;
    }
    batches
}

/// Returns whether both operations register or deregister something on the same node.
fn same_node(left: &Operation, right: &Operation) -> bool {
    target_node(left).is_some() && target_node(left) == target_node(right)
}

/// Returns the node of a registration or a deregistration. A plan has no other operations.
fn target_node(operation: &Operation) -> Option<&NodeName> {
    match operation {
        Operation::Register(registration) => Some(&registration.node.name),
        Operation::Deregister(deregistration) => Some(deregistration.node()),
        Operation::CheckOwnership(..) | Operation::SetUnreachable(..) => None,
    }
}

#[cfg(test)]
mod tests;
