//! Marks catalog nodes as unreachable long before gossip declares their agents dead.
//!
//! An unreachable node's instances are omitted from DNS answers only while the service has other
//! healthy instances, so a false mark never leaves a client without an answer.
//!
//! The gossip pool's fast probe pings agents to detect failures early, and gives a verdict on
//! whether an agent is reachable. When an agent's connection to this server closes, this module
//! reports that to the pool, which starts a probe. The module writes the pool's verdicts to the
//! Raft log. On the leader, it also has the pool keep probing the marked nodes.
//!
//! **Invariant**: an unreachable mark is cleared only when the agent responds, `serfHealth` is
//! critical, or the node is no longer a member.

mod damping;

use std::collections::{BTreeMap, HashMap, HashSet};
use std::net::IpAddr;
use std::time::Duration;

use tokio::sync::broadcast::{self, error::RecvError};

use herald_gossip::pool::Pool;
use herald_gossip::swim::{FastProbeInput, Reachability};
use herald_raft::{ProposeError, Raft};
use herald_runtime::clock;
use herald_runtime::task::Tasks;
use herald_store::catalog::{NodeEntry, Operation};
use herald_store::{Command, Reader};
use herald_types::{Member, MemberStatus, NodeName, RequestContext};

use self::damping::FlapDamping;
use super::duty::{Duty, MAX_OPERATIONS};
use super::ownership::is_node_of;
use super::{MemberSource, ReconcilerConfig, newest_kind};

/// Interval at which the leader reviews the unreachable nodes.
const REVIEW_INTERVAL: Duration = Duration::from_millis(100);
/// Delay before a closed connection is reported a second time. A stopping agent closes its gossip
/// port last, so it may still ack the probe that the first report starts.
const SECOND_REPORT_DELAY: Duration = Duration::from_millis(300);
/// Minimum interval between two scans of the member list for the addresses of closed connections.
const MIN_REPORT_INTERVAL: Duration = Duration::from_millis(20);
/// Timeout for committing a verdict. It is longer than an election takes. A verdict that is still
/// not committed by then is stale.
const WRITE_DEADLINE: Duration = Duration::from_secs(2);

/// A pool in which this server runs fast probes.
pub trait ProbingPool: MemberSource + Clone {
    /// Sends the fast probe an input, like [`Pool::fast_probe`].
    fn send_probe_input(&self, input: FastProbeInput) -> impl Future<Output = ()> + Send;

    /// Subscribes to the pool's verdicts, as [`Pool::subscribe_reachability`] does.
    fn verdicts(&self) -> broadcast::Receiver<Reachability>;
}

impl ProbingPool for Pool {
    async fn send_probe_input(&self, input: FastProbeInput) {
        Self::fast_probe(self, input).await;
    }

    fn verdicts(&self) -> broadcast::Receiver<Reachability> {
        Self::subscribe_reachability(self)
    }
}

/// Starts the tasks that set and clear unreachable marks. `closed` yields the addresses whose
/// connections to this server have closed.
pub fn start_reachability(
    config: ReconcilerConfig,
    pool: impl ProbingPool,
    reader: Reader,
    raft: Raft,
    closed: broadcast::Receiver<IpAddr>,
    tasks: &Tasks,
) {
    // Subscribe before any task starts, so that no verdict is missed.
    let verdicts = pool.verdicts();
    // Each closed connection is reported twice: at once, and after `SECOND_REPORT_DELAY`.
    let first_reports = report_disconnects(pool.clone(), closed.resubscribe(), Duration::ZERO);
    tasks.spawn_named("disconnects", first_reports);
    tasks.spawn_named("disconnects", report_disconnects(pool.clone(), closed, SECOND_REPORT_DELAY));

    let tracker = ReachabilityTracker { config, pool, reader, raft };
    // Every server writes its verdicts. Only the leader also reviews the marked nodes.
    tasks.spawn_named("unreachable-marks", tracker.clone().write_verdicts(verdicts));
    tracker.clone().start(&tracker.raft, tasks);
}

/// Waits `delay` after each connection closes, then reports the members at the connection's address
/// to the pool.
async fn report_disconnects(
    pool: impl ProbingPool,
    mut closed: broadcast::Receiver<IpAddr>,
    delay: Duration,
) {
    while let Some(addresses) = next_batch(&mut closed).await {
        tokio::time::sleep(delay).await;
        // A dual-stack listener reports IPv4 peers as mapped addresses.
        let addresses: HashSet<_> = addresses.iter().map(IpAddr::to_canonical).collect();
        // Several agents may share an address, so report all of them.
        for member in pool.members().iter() {
            if addresses.contains(&member.address.to_canonical()) {
                let input = FastProbeInput::Disconnected(member.name.as_str().into());
                pool.send_probe_input(input).await;
            }
        }
        tokio::time::sleep(MIN_REPORT_INTERVAL).await;
    }
}

/// Writes unreachable marks to the log, and clears them.
#[derive(Clone)]
struct ReachabilityTracker<P> {
    config: ReconcilerConfig,
    pool: P,
    reader: Reader,
    raft: Raft,
}

impl<P: ProbingPool> Duty for ReachabilityTracker<P> {
    const NAME: &'static str = "leader-reachability";

    async fn lead(&mut self) {
        let mut damping = FlapDamping::default();
        loop {
            // Review once more after the last unreachable mark is cleared, so that `damping` and
            // the pool's list of nodes to keep probing are updated.
            if self.reader.catalog().unreachable_count() > 0 || damping.has_unreachable() {
                self.review(&mut damping).await;
            }
            tokio::time::sleep(REVIEW_INTERVAL).await;
        }
    }

    async fn step_down(&mut self) {
        // Stop probing the marked nodes. The next leader takes that over.
        let input = FastProbeInput::Watch(Vec::new());
        self.pool.send_probe_input(input).await;
    }
}

impl<P: ProbingPool> ReachabilityTracker<P> {
    /// Writes the pool's verdicts to the log, as marks to set or clear.
    async fn write_verdicts(self, mut verdicts: broadcast::Receiver<Reachability>) {
        while let Some(batch) = next_batch(&mut verdicts).await {
            // `true` sets a mark. If a node has several verdicts, the last one wins.
            let mut marks = BTreeMap::new();
            for verdict in &batch {
                if let Ok(name) = verdict.node.parse::<NodeName>() {
                    marks.insert(name, !verdict.reachable);
                }
            }
            let is_committed = self.write_marks(marks).await;
            if !is_committed {
                // Drop the verdicts that queued up during the failed write, because they are stale.
                verdicts = verdicts.resubscribe();
            }
        }
    }

    /// Has the pool probe the marked nodes that may come back, and clears the marks that are no
    /// longer needed.
    async fn review(&self, damping: &mut FlapDamping) {
        let members = self.pool.members();
        let catalog = self.reader.catalog();
        let now = clock::now();
        let statuses: HashMap<_, _> =
            members.iter().map(|member| (&*member.name, member.status)).collect();
        let unreachable: Vec<_> = catalog
            .nodes()
            .filter(|entry| entry.unreachable && !entry.node.lacks_gossip())
            .cloned()
            .collect();
        drop(catalog);
        damping.observe(unreachable.iter().map(|entry| &entry.node.name), now);

        let mut watched = Vec::new();
        let mut to_clear = BTreeMap::new();
        for entry in &unreachable {
            let name = &entry.node.name;
            let should_clear = match statuses.get(name.as_str()) {
                // The leader cannot ping itself, and is reachable since it leads.
                Some(MemberStatus::Alive) => *name == self.config.node.name,
                // The member is not alive. Until its `serfHealth` check is critical, only the mark
                // keeps its instances out of answers.
                Some(_) => entry.has_failed(),
                // The node is no longer a member.
                None => true,
            };
            if should_clear {
                // `false` clears the mark.
                to_clear.insert(name.clone(), false);
            } else if damping.hold_down_elapsed(name, now) {
                // A node that is marked repeatedly must keep its mark for a minimum time, the
                // hold-down time. It is probed only after that time, so that no ack clears its mark
                // earlier.
                watched.push(name.as_str().into());
            }
        }

        let input = FastProbeInput::Watch(watched);
        self.pool.send_probe_input(input).await;
        self.write_marks(to_clear).await;
    }

    /// Writes the marks that differ from the catalog, and returns whether they were committed. In
    /// `marks`, `true` sets a node's mark and `false` clears it. A failed write is not retried,
    /// because the next missed probe or review reaches the same result.
    async fn write_marks(&self, marks: BTreeMap<NodeName, bool>) -> bool {
        let changes = self.changed_marks(marks);
        for batch in changes.chunks(MAX_OPERATIONS) {
            if let Err(error) = self.propose(batch).await {
                let count = changes.len();
                tracing::debug!("{count} unreachable marks were not written: {error}");
                return false;
            }
        }
        true
    }

    /// Returns the marks that differ from the catalog, except those that must not be set. A node
    /// gets no mark while its agent is restarting or, with ACLs, if it is not a member's own node.
    fn changed_marks(&self, marks: BTreeMap<NodeName, bool>) -> Vec<(NodeName, bool)> {
        let state = self.reader.state();
        let members = self.pool.members();
        let may_mark = |entry: &NodeEntry| {
            if state.cluster.is_restarting(entry.node.name.as_str()) {
                return false;
            }
            !self.config.has_acls || members.iter().any(|member| is_node_of(entry, member))
        };

        let mut changes = Vec::new();
        for (name, unreachable) in marks {
            let Some(entry) = state.catalog.node(&name) else {
                continue;
            };
            let is_change = entry.unreachable != unreachable && !entry.node.lacks_gossip();
            if is_change && (!unreachable || may_mark(entry)) {
                changes.push((name, unreachable));
            }
        }
        changes
    }

    async fn propose(&self, marks: &[(NodeName, bool)]) -> Result<(), ProposeError> {
        let operations: Vec<_> = marks
            .iter()
            .map(|(node, unreachable)| Operation::SetUnreachable(node.clone(), *unreachable))
            .collect();
        // Write nothing while any server runs a release that is too old for this operation, because
        // a server halts at a command that it cannot decode. `is_omitted_for` is true in that case.
        let newest =
            newest_kind(&self.config.datacenter, &self.raft.status(), &self.pool.members());
        if operations.iter().any(|operation| operation.is_omitted_for(newest)) {
            return Ok(());
        }

        let command = Command::new(rand::random(), operations);
        let context =
            RequestContext { deadline: Some(WRITE_DEADLINE), ..RequestContext::own(None) };
        self.raft.propose(&context, command).await?;

        let state = self.reader.state();
        let members = self.pool.members();
        for (node, unreachable) in marks {
            // The store has ignored the mark if a restart was announced before it in the log.
            if *unreachable && state.cluster.is_restarting(node.as_str()) {
                continue;
            }
            if *unreachable {
                tracing::info!(
                    "node {node} is marked unreachable: its agent does not respond. Its instances are returned \
                     only for services that have no other healthy ones"
                );
            } else if is_recovery(node, &members) {
                tracing::info!("node {node} is no longer marked unreachable: its agent responds");
            }
        }
        Ok(())
    }
}

/// Returns whether clearing the mark of `node` means that its agent is back. The mark of a member
/// that has failed or left is cleared too.
fn is_recovery(node: &NodeName, members: &[Member]) -> bool {
    members
        .iter()
        .any(|member| member.status == MemberStatus::Alive && member.name.as_str() == node.as_str())
}

/// Waits for a value, then takes all that are queued. Returns `None` once the sender is gone.
/// Values that are lost because the receiver lags are skipped: ordinary gossip detects those
/// failures a little later.
async fn next_batch<T: Clone>(receiver: &mut broadcast::Receiver<T>) -> Option<Vec<T>> {
    let first = loop {
        match receiver.recv().await {
            Ok(first) => break first,
            Err(RecvError::Lagged(_)) => {}
            Err(RecvError::Closed) => return None,
        }
    };
    // Take only what is queued now, so that a busy sender cannot prolong the batch.
    let queued = (0..receiver.len()).filter_map(|_| receiver.try_recv().ok());
    Some(std::iter::once(first).chain(queued).collect())
}

#[cfg(test)]
mod tests;
