//! Marks nodes as unreachable long before gossip declares their agents dead.
//!
//! An unreachable node's instances are omitted from answers as long as the service has other
//! healthy ones, so a false mark costs no client an answer. The pool's fast probe decides which
//! agents are reachable. This module reports closed connections to the pool, writes its verdicts to
//! the log, and on the leader has it keep probing the marked nodes.
//!
//! **Invariant**: a mark is cleared only when the agent responds, `serfHealth` is critical, or the
//! node is no longer a member.

mod damping;

use std::collections::{BTreeMap, HashMap, HashSet};
use std::net::IpAddr;
use std::time::Duration;

use rand::RngExt;
use tokio::sync::broadcast::{self, error::RecvError};

use herald_base::clock;
use herald_base::task::Tasks;
use herald_gossip::pool::Pool;
use herald_gossip::swim::{Verdict, WitnessInput};
use herald_raft::{ProposeError, Raft};
use herald_store::catalog::Operation;
use herald_store::{Command, Reader};
use herald_types::{MemberStatus, NodeName, RequestContext};

use self::damping::Damping;
use super::duty::{Duty, OPERATIONS_MAX};
use super::{Config, Members, newest_kind};

/// Interval at which the leader reviews the unreachable nodes.
const REVIEW: Duration = Duration::from_millis(100);
/// Delay before a closed connection is reported again: a stopping agent closes its gossip port
/// last.
const SECOND_REPORT: Duration = Duration::from_millis(300);
/// Minimum interval between two scans for the members behind closed connections.
const REPORT_GAP: Duration = Duration::from_millis(20);
/// Timeout for committing a verdict. It outlasts an election; after that the verdict is stale.
const WRITE_DEADLINE: Duration = Duration::from_secs(2);

/// A pool in which this server runs fast probes.
pub trait Witness: Members + Clone {
    /// Sends the fast probe an input, like [`Pool::witness`].
    fn witness(&self, input: WitnessInput) -> impl Future<Output = ()> + Send;

    /// Subscribes to the pool's verdicts, as [`Pool::verdicts`] does.
    fn verdicts(&self) -> broadcast::Receiver<Verdict>;
}

impl Witness for Pool {
    async fn witness(&self, input: WitnessInput) {
        Self::witness(self, input).await;
    }

    fn verdicts(&self) -> broadcast::Receiver<Verdict> {
        Self::verdicts(self)
    }
}

/// Starts the tasks that set and clear unreachable marks. `closed` yields the addresses whose
/// connections to this server have closed.
pub fn start_doubts(
    config: Config,
    pool: impl Witness,
    reader: Reader,
    raft: Raft,
    closed: broadcast::Receiver<IpAddr>,
    tasks: &Tasks,
) {
    let verdicts = pool.verdicts();
    tasks.spawn(report(pool.clone(), closed.resubscribe(), Duration::ZERO));
    tasks.spawn(report(pool.clone(), closed, SECOND_REPORT));
    let doubter = Doubter {
        config,
        pool,
        reader,
        raft,
    };
    tasks.spawn(doubter.clone().write_verdicts(verdicts));
    doubter.clone().start(&doubter.raft, tasks);
}

/// Reports the members behind each closed connection to the pool, after `delay`.
async fn report(pool: impl Witness, mut closed: broadcast::Receiver<IpAddr>, delay: Duration) {
    while let Some(addresses) = next_batch(&mut closed).await {
        tokio::time::sleep(delay).await;
        let addresses: HashSet<_> = addresses.iter().map(IpAddr::to_canonical).collect();
        for member in pool.members().iter() {
            if addresses.contains(&member.address.to_canonical()) {
                let name = member.name.as_str().into();
                pool.witness(WitnessInput::Disconnected(name)).await;
            }
        }
        tokio::time::sleep(REPORT_GAP).await;
    }
}

/// Writes unreachable marks to the log, and clears them.
#[derive(Clone)]
struct Doubter<P> {
    config: Config,
    pool: P,
    reader: Reader,
    raft: Raft,
}

impl<P: Witness> Duty for Doubter<P> {
    async fn lead(&mut self) {
        let mut damping = Damping::default();
        loop {
            if self.reader.catalog().doubted_count() > 0 || damping.has_doubts() {
                self.review(&mut damping).await;
            }
            tokio::time::sleep(REVIEW).await;
        }
    }

    async fn step_down(&mut self) {
        self.pool.witness(WitnessInput::Await(Vec::new())).await;
    }
}

impl<P: Witness> Doubter<P> {
    async fn write_verdicts(self, mut verdicts: broadcast::Receiver<Verdict>) {
        while let Some(batch) = next_batch(&mut verdicts).await {
            let doubt = |it: &Verdict| Some((it.node.parse().ok()?, !it.reachable));
            if !self.write(batch.iter().filter_map(doubt).collect()).await {
                // Verdicts that queued up while this server had no leader are stale.
                verdicts = verdicts.resubscribe();
            }
        }
    }

    /// Has the pool probe the marked nodes that may return, and clears marks that gossip has
    /// superseded.
    async fn review(&self, damping: &mut Damping) {
        let (members, state, now) = (self.pool.members(), self.reader.catalog(), clock::now());
        let statuses: HashMap<_, _> = members.iter().map(|it| (&*it.name, it.status)).collect();
        let doubted: Vec<_> = state.nodes().filter(|it| it.doubted).cloned().collect();
        drop(state);
        damping.note(doubted.iter().map(|entry| &entry.node.name), now);
        let (mut awaited, mut settled) = (Vec::new(), BTreeMap::new());
        for entry in &doubted {
            let name = &entry.node.name;
            let is_settled = match statuses.get(name.as_str()) {
                // The leader cannot ping itself, and is reachable since it leads.
                Some(MemberStatus::Alive) => *name == self.config.node.name,
                // Until the check is critical, only the mark keeps the instances out of answers.
                Some(_) => entry.has_failed(),
                None => true,
            };
            if is_settled {
                settled.insert(name.clone(), false);
            } else if damping.may_return(name, now) {
                awaited.push(name.as_str().into());
            }
        }
        self.pool.witness(WitnessInput::Await(awaited)).await;
        self.write(settled).await;
    }

    /// Writes the marks that differ from the catalog, and returns whether they were committed. Does
    /// not retry: the next missed probe or review reaches the same result.
    async fn write(&self, doubts: BTreeMap<NodeName, bool>) -> bool {
        let state = self.reader.catalog();
        let is_news = |(name, doubted): &(NodeName, bool)| {
            state.node(name).is_some_and(|it| it.doubted != *doubted)
        };
        let news: Vec<_> = doubts.into_iter().filter(is_news).collect();
        drop(state);
        for batch in news.chunks(OPERATIONS_MAX) {
            if let Err(error) = self.propose(batch).await {
                tracing::debug!("{} unreachable marks were not written: {error}", news.len());
                return false;
            }
        }
        true
    }

    async fn propose(&self, doubts: &[(NodeName, bool)]) -> Result<(), ProposeError> {
        let operation = |(node, doubted)| Operation::Doubt(node, doubted);
        let operations: Vec<_> = doubts.iter().cloned().map(operation).collect();
        // A server halts at a command that it cannot decode.
        let newest = newest_kind(&self.config.datacenter, &self.pool.members());
        if operations.iter().any(|it| it.is_beyond(newest)) {
            return Ok(());
        }
        let command = Command::new(rand::rng().random(), operations);
        let context = RequestContext {
            deadline: Some(WRITE_DEADLINE),
            ..RequestContext::default()
        };
        self.raft.propose(&context, command).await?;
        for (node, doubted) in doubts {
            if *doubted {
                tracing::info!(
                    "node {node} is marked unreachable: its agent does not respond. Its services are answered \
                     only where there are no others"
                );
            } else {
                tracing::info!("node {node} is no longer marked unreachable");
            }
        }
        Ok(())
    }
}

/// Waits for a value, then takes all that are queued. Returns `None` once the sender is gone.
/// Values lost to lag are skipped: gossip detects those nodes a little later.
async fn next_batch<T: Clone>(receiver: &mut broadcast::Receiver<T>) -> Option<Vec<T>> {
    let first = loop {
        match receiver.recv().await {
            Ok(first) => break first,
            Err(RecvError::Lagged(_)) => {}
            Err(RecvError::Closed) => return None,
        }
    };
    let others = (0..receiver.len()).filter_map(|_| receiver.try_recv().ok());
    Some(std::iter::once(first).chain(others).collect())
}

#[cfg(test)]
mod tests;
