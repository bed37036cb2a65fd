//! Doubts nodes whose agents are unreachable, long before gossip declares them dead.
//!
//! A doubted node's instances leave the answers as long as the service has other healthy ones, so a
//! wrong doubt costs no client an answer. The pool decides which agents are reachable
//! (`gossip::swim::witness`). This module tells the pool about closed connections, writes its verdicts
//! to the log, and on the leader has it await the doubted nodes.
//!
//! **Invariant**: a doubt ends only when the agent answers, `serfHealth` is critical, or the node is no
//! member.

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

/// Time between two reviews of the doubted nodes by the leader.
const REVIEW: Duration = Duration::from_millis(100);
/// Time after which a closed connection is reported a second time: an agent that is stopped closes
/// its gossip port last.
const SECOND_REPORT: Duration = Duration::from_millis(300);
/// Least time between two searches for the members at closed connections.
const REPORT_GAP: Duration = Duration::from_millis(20);
/// Longest wait of a verdict for the log: it outlasts an election, and is out of date after that.
const WRITE_DEADLINE: Duration = Duration::from_secs(2);

/// A pool in which this server is a witness.
pub trait Witness: Members + Clone {
    /// Hands the pool an input, as [`Pool::witness`] does.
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

/// Starts to doubt unreachable nodes and to end doubts. `closed` gives the addresses whose connections
/// with this server have closed.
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

/// Tells the pool, after `delay`, about the members at each address whose connection has closed.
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

/// Writes doubts and their ends.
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
                // Verdicts that gathered while this server had no leader are out of date.
                verdicts = verdicts.resubscribe();
            }
        }
    }

    /// Has the pool await the doubted nodes that may return, and ends doubts that gossip has settled.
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
                // Until the check is critical, only the doubt keeps the instances out.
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

    /// Writes for each node whether it is doubted, where that is news. Does not retry: the next missed
    /// probe or review comes to the same result. Returns whether the log took them.
    async fn write(&self, doubts: BTreeMap<NodeName, bool>) -> bool {
        let state = self.reader.catalog();
        let is_news = |(name, doubted): &(NodeName, bool)| {
            state.node(name).is_some_and(|it| it.doubted != *doubted)
        };
        let news: Vec<_> = doubts.into_iter().filter(is_news).collect();
        drop(state);
        for batch in news.chunks(OPERATIONS_MAX) {
            if let Err(error) = self.propose(batch).await {
                tracing::debug!("{} doubts are not written: {error}", news.len());
                return false;
            }
        }
        true
    }

    async fn propose(&self, doubts: &[(NodeName, bool)]) -> Result<(), ProposeError> {
        let operation = |(node, doubted)| Operation::Doubt(node, doubted);
        let operations: Vec<_> = doubts.iter().cloned().map(operation).collect();
        // A server stops at a command that it cannot read.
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
                    "node {node} is doubted: its agent cannot be reached. Its services are answered \
                     only where there are no others"
                );
            } else {
                tracing::info!("node {node} is no longer doubted");
            }
        }
        Ok(())
    }
}

/// Waits for a value and takes all that have gathered; `None` once the sender is gone. Skips values
/// that were overwritten: gossip finds those nodes a little later.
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
