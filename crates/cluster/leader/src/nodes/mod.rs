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
    /// The members that are waiting for their agents to register their nodes.
    unproven: Vec<String>,
    isolation: Isolation,
    verifier: Verifier,
    /// The index of the last import from Consul, and when this server noticed it.
    import: (Index, Instant),
    /// Members that gossip reports as failed or left, but whose absence this leader has not
    /// confirmed, and members that have not proven to be the servers that they claim to be.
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
        }
        self.until = self.until.filter(|until| now < *until);
        !std::mem::replace(&mut self.is_silent, is_silent) && is_silent
    }

    fn is_active(&self) -> bool {
        self.until.is_some()
    }
}

impl<M: MemberSource> Duty for Reconciler<M> {
    async fn lead(&mut self) {
        // An import needs an empty catalog. The reader keeps the sender alive, so this cannot fail.
        drop(self.reader.subscribe_phase().wait_for(|it| *it != Phase::Importing).await);
        let mut changes = self.members.members_changed();
        // Do not reap (remove) the nodes of former members right away: this server may have just
        // started, and may not know all members yet.
        let reap_from = clock::now() + self.config.interval;
        let mut backoff = MIN_BACKOFF;
        self.verifier = Verifier::default();
        // Failures and leaves that were gossiped before this leadership may stem from a partition,
        // so verify them more strictly.
        self.verifier.distrust(&self.members.members());
        loop {
            // Mark the current members as seen first, so that a change during the round triggers
            // another round.
            changes.borrow_and_update();
            let mut restarts = self.reader.watch(&Cluster::restarts_scope().into());
            let (min_delay, max_delay) = match self.reconcile(clock::now() >= reap_from).await {
                Ok(removed_a_node) => {
                    backoff = MIN_BACKOFF;
                    let max_delay = match (self.isolation.is_active(), removed_a_node) {
                        _ if !self.unconfirmed.is_empty() => VERIFY_INTERVAL,
                        _ if !self.unproven.is_empty() => UNPROVEN_INTERVAL,
                        (true, _) => ISOLATED_INTERVAL,
                        (_, true) => RECHECK_AFTER_REMOVAL,
                        _ => self.config.interval,
                    };
                    (MIN_ROUND_INTERVAL, max_delay.min(self.config.interval))
                }
                Err(error) => {
                    let delay = backoff;
                    backoff = (backoff * 2).min(self.config.interval);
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
            import: (Index::ZERO, clock::now()),
            unconfirmed: HashSet::new(),
        }
    }

    /// Returns the members. One that has failed during its planned restart gets
    /// `MemberStatus::None`, so its failure is verified only after the grace period.
    fn members_with_grace(&self) -> Arc<[Member]> {
        let mut members = self.members.members();
        let state = self.reader.state();
        let is_excused = |member: &Member| {
            member.status == MemberStatus::Failed && state.cluster.is_restarting(&member.name)
        };
        if members.iter().any(is_excused) {
            for member in Arc::make_mut(&mut members) {
                if is_excused(member) {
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
        let unconfirmed = self.verifier.unconfirmed(&members, &self.reader.catalog());
        if self.verifier.ping(&self.members, &unconfirmed).await {
            // The pings took up to a second, so read the members again.
            members = self.members_with_grace();
        }
        let unconfirmed = self.verifier.unconfirmed(&members, &self.reader.catalog());
        self.unconfirmed = unconfirmed.iter().map(|it| it.name.clone()).collect();
        if self.config.verifies_servers {
            // Without this, an impostor would get the `consul` service, and with it the requests
            // of programs that look up the servers in DNS.
            let status = self.raft.status();
            let is_in_raft = |claim: &tags::Server| {
                let mut peers = status.servers.iter().map(|server| &server.peer);
                peers.any(|peer| peer.name == claim.name && peer.address == claim.address)
            };
            let claims = members.iter().filter_map(tags::Server::from_member);
            // One that has stood down no longer makes the claim, and must lose the service.
            let unproven = claims.filter(|claim| {
                claim.status == MemberStatus::Alive && !claim.is_left_out && !is_in_raft(claim)
            });
            self.unconfirmed.extend(unproven.map(|it| it.name));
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

    /// Returns the index of the last import from Consul once its agents have had an interval to join,
    /// and otherwise 0.
    fn settled_import(&mut self) -> Index {
        let index = self.reader.peek(|state| state.cluster.imported_at());
        if index != self.import.0 {
            self.import = (index, clock::now());
        }
        if clock::now() < self.import.1 + self.config.interval { Index::ZERO } else { index }
    }

    /// Runs one round and proposes the differences. With `reap`, the nodes of former members are
    /// removed too. Returns whether a node was removed.
    async fn reconcile(&mut self, reap: bool) -> Result<bool, RoundError> {
        let mut members = self.verified_members().await;
        let state = self.reader.catalog();
        // A leader with other voters is in Raft contact with at least one of them. If it hears no
        // member through gossip, its gossip traffic must be blocked.
        let status = self.raft.status();
        let voters = status.servers.iter().filter(|server| server.voter);
        let is_silent = voters.count() > 1 && self.members.is_isolated();
        let just_isolated = self.isolation.observe(is_silent);
        // Drop the failed members from the list, so that their nodes stay as they are.
        if self.isolation.is_active() {
            let not_failed = members.iter();
            let not_failed = not_failed.filter(|member| member.status != MemberStatus::Failed);
            members = not_failed.cloned().collect();
        }
        if just_isolated {
            tracing::warn!(
                "this server is the leader but hears no member of the LAN pool: until it does, none is marked \
                 as failed (is the gossip port open for TCP and UDP?)"
            );
        }
        // While this server is isolated, its member list is incomplete, so a missing member proves
        // nothing.
        let reap = reap && !self.isolation.is_active();
        let imported_at = self.settled_import();
        let is_imported = |name: &NodeName| {
            state.node(name).is_some_and(|it| it.node.id.is_some() && it.create_index < imported_at)
        };
        let was_member =
            |name: &NodeName| reap && (self.members.was_member(name.as_str()) || is_imported(name));
        let plan = plan::plan(&self.config, &members, &state, &was_member);
        for name in replace_and_diff(&mut self.invalid_names, plan.invalid_names) {
            tracing::warn!("member {name:?} gets no node: its name is not a valid node name");
        }
        for name in replace_and_diff(&mut self.unproven, plan.unproven) {
            tracing::warn!(
                "member {name:?} has the name or the ID of another node, which it gets only once its agent has \
                 registered with a token for that node (acl.tokens.agent)"
            );
        }
        let removed = removals(&plan.operations, &state);
        // Release the snapshot before waiting for the commit.
        drop(state);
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
            if self.write(batch).await?.is_none() {
                continue;
            }
            for node_operations in batch.chunk_by(same_node) {
                if let Some(reason) = self.write(node_operations).await? {
                    rejected += node_operations.len();
                    last_reason = Some(reason);
                }
            }
        }
        last_reason.map_or(Ok(()), |reason| {
            Err(RoundError::Rejected { rejected, total: operations.len(), reason })
        })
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
fn removals(operations: &[Operation], state: &Catalog) -> Vec<Arc<NodeEntry>> {
    let registered: BTreeSet<_> = (operations.iter())
        .filter_map(|operation| match operation {
            Operation::Register(registration) => Some(&registration.node.name),
            _ => None,
        })
        .collect();
    let removed = operations.iter().filter_map(|operation| match operation {
        Operation::Deregister(Deregistration::Node(name)) if !registered.contains(name) => {
            state.node(name).cloned()
        }
        _ => None,
    });
    removed.collect()
}

/// Replaces `known` with `current`, and returns the names that are new.
fn replace_and_diff(known: &mut Vec<String>, current: Vec<String>) -> Vec<String> {
    let previous: BTreeSet<String> = std::mem::replace(known, current).into_iter().collect();
    let new = known.iter().filter(|name| !previous.contains(*name));
    new.cloned().collect()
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

fn same_node(left: &Operation, right: &Operation) -> bool {
    target_node(left).is_some() && target_node(left) == target_node(right)
}

/// Returns the node that an operation refers to.
fn target_node(operation: &Operation) -> Option<&NodeName> {
    match operation {
        Operation::Register(registration) => Some(&registration.node.name),
        Operation::Deregister(deregistration) => Some(deregistration.node()),
        Operation::CheckOwnership(..) | Operation::SetUnreachable(..) => None,
    }
}

#[cfg(test)]
mod tests;
