//! Keeps a node in the catalog for each member of the LAN pool.
//!
//! A member that is alive has the check `serfHealth`, and a server also the service `consul`. A failed
//! member turns critical; one that has left is removed. `plan` decides without I/O, at each change of the
//! members and every so often without one. The node's own agent keeps its metadata.
//!
//! **Invariant**: this server's own node never goes because of what is said of it.
//! **Invariant**: servers that are not of herald have no entry.
//! **Invariant**: a node whose agent never was a member stays, whatever checks it has.
//! **Invariant**: no member counts as failed or gone because the leader itself is, or just was, cut
//! off from the pool, nor on gossip's word alone (`verify`).
//! **Invariant**: nothing is proposed where nothing differs, and no command has more than 128
//! operations, unless all of them belong to one node.

mod verify;

use std::collections::{BTreeSet, HashSet};
use std::sync::Arc;
use std::time::Duration;

use rand::RngExt;
use tokio::time::Instant;

use herald_base::clock;
use herald_raft::{ProposeError, Raft};
use herald_store::Refusal;
use herald_store::catalog::{Catalog, Deregistration, NodeEntry, Operation};
use herald_store::{Command, Outcome, Reader};
use herald_types::{Member, MemberStatus, NodeName, RequestContext};

use self::verify::Verifier;
use super::config::Config;
use super::duty::{Duty, OPERATIONS_MAX};
use super::members::{Members, changed};
use super::plan;

/// First pause after a failed write.
const RETRY_MIN: Duration = Duration::from_millis(100);
/// Shortest time between two looks, so that a pool in turmoil does not take a whole core.
const PACE: Duration = Duration::from_millis(20);
/// When to look again after a node was removed: an agent of Consul may register itself once more
/// while it leaves, which takes it some three seconds.
const LAST_WORD: Duration = Duration::from_secs(5);
/// Time between two looks while no member is heard.
const SILENCE: Duration = Duration::from_secs(1);
/// Time between two looks while the absence of a member is being verified.
const VERIFY: Duration = Duration::from_millis(200);
/// Grace time for members that this server took for dead while it was cut off. Gossip looks for those
/// every 30 s.
const RETURN: Duration = Duration::from_secs(35);

/// Failure to complete a round. What it has changed stays, and the next round finds the rest.
#[derive(Debug, thiserror::Error)]
enum RoundError {
    #[error(transparent)]
    Propose(#[from] ProposeError),
    #[error("{refused} of {all} operations were refused, the last one because: {reason}")]
    Refused {
        refused: usize,
        all: usize,
        reason: Refusal,
    },
}

pub(super) struct Reconciler<M> {
    config: Config,
    members: M,
    reader: Reader,
    raft: Raft,
    /// Names that were complained about.
    unusable: Vec<String>,
    cut_off: CutOff,
    verifier: Verifier,
    /// Members that gossip calls absent and this leader has not confirmed as such.
    unconfirmed: HashSet<String>,
}

/// Whether this server is, or just was, cut off from the pool, so that it cannot judge members.
#[derive(Debug, Default)]
struct CutOff {
    is_silent: bool,
    until: Option<Instant>,
}

impl CutOff {
    /// Notes whether the pool is silent now; returns whether the silence has just begun.
    fn note(&mut self, is_silent: bool) -> bool {
        let now = clock::now();
        if is_silent {
            self.until = Some(now + RETURN);
        }
        self.until = self.until.filter(|until| now < *until);
        !std::mem::replace(&mut self.is_silent, is_silent) && is_silent
    }

    fn lasts(&self) -> bool {
        self.until.is_some()
    }
}

impl<M: Members> Duty for Reconciler<M> {
    async fn lead(&mut self) {
        let mut changes = self.members.members_changed();
        // The previous leader may have known fewer members, and after a start so may this one.
        let reap_from = clock::now() + self.config.interval;
        let mut retry = RETRY_MIN;
        self.verifier = Verifier::default();
        self.verifier.distrust(&self.members.members());
        loop {
            changes.borrow_and_update();
            let (shortest, longest) = match self.round(clock::now() >= reap_from).await {
                Ok(removed) => {
                    retry = RETRY_MIN;
                    let longest = match (self.cut_off.lasts(), removed) {
                        _ if !self.unconfirmed.is_empty() => VERIFY,
                        (true, _) => SILENCE,
                        (_, true) => LAST_WORD,
                        _ => self.config.interval,
                    };
                    (PACE, longest.min(self.config.interval))
                }
                Err(error) => {
                    let pause = retry;
                    retry = (retry * 2).min(self.config.interval);
                    tracing::warn!(
                        "the catalog does not follow the members, next attempt in {pause:?}: {error}"
                    );
                    (RETRY_MIN, pause)
                }
            };
            let until = clock::now() + longest;
            tokio::time::sleep(shortest).await;
            tokio::select! {
                () = tokio::time::sleep_until(until) => {}
                () = changed(&mut changes) => {}
            }
        }
    }
}

impl<M: Members> Reconciler<M> {
    pub(super) fn new(config: Config, members: M, reader: Reader, raft: Raft) -> Self {
        Self {
            config,
            members,
            reader,
            raft,
            unusable: Vec::new(),
            cut_off: CutOff::default(),
            verifier: Verifier::default(),
            unconfirmed: HashSet::new(),
        }
    }

    /// Gives the members. Those whose absence is not confirmed have no status, which changes no node.
    async fn verified_members(&mut self) -> Arc<[Member]> {
        let mut members = self.members.members();
        let unconfirmed = self.verifier.unconfirmed(&members, &self.reader.catalog());
        if self.verifier.ping(&self.members, &unconfirmed).await {
            // The pings took up to a second.
            members = self.members.members();
        }
        let unconfirmed = self.verifier.unconfirmed(&members, &self.reader.catalog());
        self.unconfirmed = unconfirmed.iter().map(|it| it.name.clone()).collect();
        if !self.unconfirmed.is_empty() {
            for member in Arc::make_mut(&mut members) {
                if self.unconfirmed.contains(&member.name) {
                    member.status = MemberStatus::None;
                }
            }
        }
        members
    }

    /// Proposes what differs; returns whether a node was removed.
    async fn round(&mut self, reap: bool) -> Result<bool, RoundError> {
        let mut members = self.verified_members().await;
        let state = self.reader.catalog();
        // One of the voters is there besides this one, or it would not lead, and would be heard.
        let status = self.raft.status();
        let voters = status.servers.iter().filter(|server| server.voter);
        let is_silent = voters.count() > 1 && self.members.is_silent();
        let begins = self.cut_off.note(is_silent);
        if self.cut_off.lasts() {
            let others = members.iter();
            let others = others.filter(|member| member.status != MemberStatus::Failed);
            members = others.cloned().collect();
        }
        if begins {
            tracing::warn!(
                "this server leads others, but hears none of the LAN pool: until it does, nobody counts \
                 as failed (does its port get through, over TCP and UDP?)"
            );
        }
        let reap = reap && !self.cut_off.lasts();
        let member_once = |name: &NodeName| reap && self.members.was_member(name.as_str());
        let plan = plan::plan(&self.config, &members, &state, &member_once);
        for name in news(&mut self.unusable, plan.unusable) {
            tracing::warn!("member {name:?} gets no node: its name is none that a node can have");
        }
        let removed = removals(&plan.operations, &state);
        drop(state);
        self.propose(&plan.operations).await?;
        for entry in &removed {
            tracing::info!(
                "node {} is removed from the catalog with its {} services: its agent is no member any \
                 more",
                entry.node.name,
                entry.instances().count()
            );
        }
        Ok(!removed.is_empty())
    }

    /// A refusal for one node must not hold up the others: they are then proposed one by one.
    async fn propose(&self, operations: &[Operation]) -> Result<(), RoundError> {
        let mut refused = 0;
        let mut last = None;
        for batch in batches(operations) {
            if self.write(batch).await?.is_none() {
                continue;
            }
            for of_one_node in batch.chunk_by(same_node) {
                if let Some(reason) = self.write(of_one_node).await? {
                    refused += of_one_node.len();
                    last = Some(reason);
                }
            }
        }
        last.map_or(Ok(()), |reason| {
            Err(RoundError::Refused {
                refused,
                all: operations.len(),
                reason,
            })
        })
    }

    /// Proposes one command. The catalog's reason if it refused it.
    async fn write(&self, operations: &[Operation]) -> Result<Option<Refusal>, ProposeError> {
        let command = Command::new(rand::rng().random(), operations.to_vec());
        // What this server has seen as the leader must not reach the log through its successor.
        let context = RequestContext {
            leader_only: true,
            ..RequestContext::default()
        };
        Ok(match self.raft.propose(&context, command).await? {
            Outcome::Applied { .. } => None,
            Outcome::Refused(refusal) => Some(refusal),
        })
    }
}

/// The nodes that `operations` remove; not those that only give their name to another one.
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

/// Takes `now` for what is `known`; the names among it that were not.
fn news(known: &mut Vec<String>, now: Vec<String>) -> Vec<String> {
    let before: BTreeSet<String> = std::mem::replace(known, now).into_iter().collect();
    let new = known.iter().filter(|name| !before.contains(*name));
    new.cloned().collect()
}

/// Cuts operations into commands, but never between two of one node.
fn batches(operations: &[Operation]) -> Vec<&[Operation]> {
    let mut batches = Vec::new();
    let mut rest = operations;
    while !rest.is_empty() {
        let mut length = 0;
        for of_one_node in rest.chunk_by(same_node) {
            if length > 0 && length + of_one_node.len() > OPERATIONS_MAX {
                break;
            }
            length += of_one_node.len();
        }
        let (batch, after) = rest.split_at(length);
        batches.push(batch);
        rest = after;
    }
    batches
}

fn same_node(left: &Operation, right: &Operation) -> bool {
    node(left).is_some() && node(left) == node(right)
}

/// The node that an operation is about.
fn node(operation: &Operation) -> Option<&NodeName> {
    match operation {
        Operation::Register(registration) => Some(&registration.node.name),
        Operation::Deregister(what) => Some(what.node()),
        Operation::Own(..) | Operation::Doubt(..) => None,
    }
}

#[cfg(test)]
mod tests;
