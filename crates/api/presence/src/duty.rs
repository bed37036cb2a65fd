//! The leader's duty: follows the servers' rosters, and writes the detector's verdicts to the catalog.

use std::collections::BTreeMap;
use std::net::SocketAddr;
use std::sync::Arc;
use std::time::Duration;

use futures_util::future::join_all;
use tokio::sync::watch;
use tokio::time::{sleep, sleep_until};

use herald_gossip::tags;
use herald_leader::{Duty, critical_serf_health, passing_serf_health};
use herald_raft::ServerId;
use herald_rpc::{CallError, Pool};
use herald_runtime::clock;
use herald_runtime::retry::{Backoff, Retry};
use herald_runtime::task::Tasks;
use herald_store::catalog::{self, Deregistration, NodeEntry, Registration, WatchKey};
use herald_store::kv::Verb;
use herald_store::txn::{CatalogStep, Step};
use herald_store::{Command, Operation, Outcome};
use herald_types::{Check, Index, Node, NodeId, RequestContext};
use herald_wire::{DecodeError, decode_response, encode};

use crate::detector::{Detector, Rosters, Verdict};
use crate::protocol::{ROSTER, ROSTER_WAIT, RosterReport, RosterRequest, agent_key};
use crate::server::Server;

/// The shortest and the longest interval between two rounds, each of which scans all nodes.
const MIN_ROUND_INTERVAL: Duration = Duration::from_millis(100);
const MAX_ROUND_INTERVAL: Duration = Duration::from_secs(1);
/// If a round takes this long, the leader itself was stalled, and starts its timers anew.
const STALL_THRESHOLD: Duration = Duration::from_secs(3);
/// Minimum interval between two reads of a server's roster.
const MIN_READ_INTERVAL: Duration = Duration::from_millis(50);
/// How late a roster may be before its server counts as lost.
const READ_TIMEOUT: Duration = Duration::from_secs(2);
/// Maximum number of nodes that one command changes.
const MAX_NODES_PER_COMMAND: usize = 32;

/// Starts the duty, which calls the other servers through `pool`. It removes the node of an agent
/// that has been absent for `reconnect_timeout` under one leader.
pub fn start_detector(server: Arc<Server>, pool: Pool, reconnect_timeout: Duration, tasks: &Tasks) {
    let raft = server.host.raft.clone();
    Monitor { server, pool, reconnect_timeout }.start(&raft, tasks);
}

struct Monitor {
    server: Arc<Server>,
    pool: Pool,
    reconnect_timeout: Duration,
}

/// A verdict that the catalog does not reflect yet.
struct Change {
    node: Arc<Node>,
    id: NodeId,
    verdict: Verdict,
}

#[derive(Debug, thiserror::Error)]
enum ReadError {
    #[error(transparent)]
    Call(#[from] CallError),
    #[error(transparent)]
    Decode(#[from] DecodeError),
}

impl Duty for Monitor {
    const NAME: &'static str = "leader-presence";

    async fn lead(&mut self) {
        // A cluster in which all agents gossip pays nothing for the rest.
        self.wait_for_a_node().await;
        if let Err(error) = self.server.host.lan.set_tag(tags::NO_GOSSIP, Some("1")).await {
            tracing::warn!("cannot announce that there are agents without gossip: {error}");
        }
        let (sender, rosters) = watch::channel(Rosters::new());
        tokio::join!(self.follow_servers(&sender), self.run_rounds(rosters));
    }
}

impl Monitor {
    async fn wait_for_a_node(&self) {
        let reader = &self.server.host.reader;
        let mut nodes = reader.watch(&WatchKey::Nodes.into());
        while !reader.catalog().nodes().any(|entry| entry.node.lacks_gossip()) {
            sleep(MAX_ROUND_INTERVAL).await;
            nodes.changed().await;
        }
    }

    fn servers(&self) -> BTreeMap<ServerId, SocketAddr> {
        let status = self.server.host.raft.status();
        status.servers.iter().map(|server| (server.id, server.peer.address)).collect()
    }

    /// Keeps `rosters` current. Never returns.
    async fn follow_servers(&self, rosters: &watch::Sender<Rosters>) {
        loop {
            let servers = self.servers();
            rosters.send_modify(|rosters| rosters.retain(|id, _| servers.contains_key(id)));
            let mut followers = Vec::new();
            for (id, address) in &servers {
                followers.push(self.follow_server(*id, *address, rosters));
            }
            let servers_changed = async {
                // A subscription to Raft's status would wake this task at every write.
                while self.servers() == servers {
                    sleep(MAX_ROUND_INTERVAL).await;
                }
            };
            tokio::select! {
                _ = join_all(followers), if !servers.is_empty() => {}
                () = servers_changed => {}
            }
        }
    }

    async fn follow_server(
        &self,
        id: ServerId,
        address: SocketAddr,
        rosters: &watch::Sender<Rosters>,
    ) {
        let mut retry = Retry::new(Backoff::new(MIN_READ_INTERVAL, ROSTER_WAIT));
        let mut version = 0;
        loop {
            match self.read_roster(id, address, version).await {
                Ok(report) => {
                    retry.reset();
                    if report.version != version {
                        version = report.version;
                        rosters.send_modify(|rosters| drop(rosters.insert(id, report.into())));
                    }
                    sleep(MIN_READ_INTERVAL).await;
                }
                Err(error) => {
                    version = 0;
                    rosters.send_if_modified(|rosters| rosters.remove(&id).is_some());
                    // The connection may be dead without having been closed.
                    self.pool.evict(address);
                    let log = || {
                        tracing::warn!(
                            "cannot list the agents without gossip at {address}: {error}"
                        );
                    };
                    retry.failed(log).await;
                }
            }
        }
    }

    async fn read_roster(
        &self,
        id: ServerId,
        address: SocketAddr,
        version: u64,
    ) -> Result<RosterReport, ReadError> {
        if id == self.server.host.raft.id() {
            return Ok(self.server.report(version).await);
        }
        let request = encode(&RosterRequest { version });
        let deadline = clock::now() + ROSTER_WAIT + READ_TIMEOUT;
        Ok(decode_response(&self.pool.call(address, ROSTER, &request, deadline).await?)?)
    }

    /// Compares the catalog with the rosters whenever either has changed. Never returns.
    async fn run_rounds(&self, mut rosters: watch::Receiver<Rosters>) {
        let mut detector = Detector::new(self.reconnect_timeout);
        let mut nodes = self.server.host.reader.watch(&WatchKey::Nodes.into());
        loop {
            let started = clock::now();
            let changes = self.find_changes(&mut detector, &rosters.borrow_and_update());
            let deadline = detector.finish_round().unwrap_or(started + MAX_ROUND_INTERVAL);
            for batch in changes.chunks(MAX_NODES_PER_COMMAND) {
                self.commit(batch).await;
                // The remaining verdicts are outdated by now.
                if started.elapsed() >= MAX_ROUND_INTERVAL {
                    break;
                }
            }

            sleep(MIN_ROUND_INTERVAL).await;
            tokio::select! {
                () = sleep_until(deadline) => {}
                () = nodes.changed() => {}
                Ok(()) = rosters.changed() => {}
            }
            if started.elapsed() >= STALL_THRESHOLD {
                detector = Detector::new(self.reconnect_timeout);
                // The streams that agents have given up meanwhile must leave the roster first.
                sleep(MAX_ROUND_INTERVAL).await;
            }
        }
    }

    fn find_changes(&self, detector: &mut Detector, rosters: &Rosters) -> Vec<Change> {
        let state = self.server.host.reader.state();
        let now = clock::now();
        let passing = passing_serf_health();
        let mut changes = Vec::new();
        for entry in state.catalog.nodes().filter(|entry| entry.node.lacks_gossip()) {
            let node = &entry.node;
            let Some(id) = node.id else {
                continue;
            };
            let key = agent_key(node.name.as_str(), id);
            if state.cluster.is_restarting(node.name.as_str()) {
                detector.excuse(key, now);
            }
            let verdict = detector.judge(key, rosters, now);
            if !reflects(entry, verdict, &passing) {
                changes.push(Change { node: Arc::clone(node), id, verdict });
            }
        }
        changes
    }

    /// Commits `changes`. After a failure, the next round finds those that are still needed.
    async fn commit(&self, changes: &[Change]) {
        let command = Command::new(rand::random(), changes.iter().flat_map(Change::operations));
        // What this leader has observed must not be forwarded to a later one.
        let context = RequestContext { leader_only: true, ..RequestContext::own(None) };
        match self.server.host.raft.propose(&context, command).await {
            Ok(Outcome::Applied { .. }) => changes.iter().for_each(Change::log),
            Ok(Outcome::Refused(reason)) => tracing::debug!("a node has changed: {reason}"),
            Err(error) => tracing::debug!("cannot update the nodes without gossip: {error}"),
        }
    }
}

/// Returns whether the catalog agrees with `verdict`. `passing` is the check of an alive agent.
fn reflects(entry: &NodeEntry, verdict: Verdict, passing: &Check) -> bool {
    match verdict {
        Verdict::Alive => {
            let stored = entry.check(&passing.id);
            !entry.unreachable && stored.is_some_and(|stored| stored.check == *passing)
        }
        Verdict::Undecided => true,
        Verdict::Unreachable => entry.unreachable || entry.has_failed(),
        Verdict::Failed => entry.has_failed() && !entry.unreachable,
        Verdict::Expired => false,
    }
}

impl Change {
    fn operations(&self) -> Vec<Operation> {
        let name = &self.node.name;
        let target = Deregistration::Node(name.clone());
        let set_mark = |is_set| catalog::Operation::SetUnreachable(name.clone(), is_set);
        let set_check = |check| {
            let node = Node::new(name.clone(), self.node.address.clone());
            Registration { node, skip_node_update: true, service: None, checks: vec![check] }.into()
        };
        let writes = match self.verdict {
            Verdict::Alive => vec![set_check(passing_serf_health()), set_mark(false)],
            Verdict::Undecided => Vec::new(),
            Verdict::Unreachable => vec![set_mark(true)],
            Verdict::Failed => vec![set_check(critical_serf_health()), set_mark(false)],
            Verdict::Expired => vec![catalog::Operation::Deregister(target.clone())],
        };

        // The agent may leave or be replaced before the command is applied. A check would then
        // create the node again, or fail that of another machine.
        let must_exist =
            CatalogStep { verb: Verb::Get, entry: target, index: Index::ZERO, registration: None };
        let mut operations = vec![
            Operation::Transaction(vec![Step::Catalog(Box::new(must_exist))]),
            catalog::Operation::CheckOwnership(name.clone(), self.id).into(),
        ];
        operations.extend(writes.into_iter().map(Operation::from));
        operations
    }

    fn log(&self) {
        let outcome = match self.verdict {
            Verdict::Alive => "is alive: its agent is connected to a server",
            Verdict::Undecided => return,
            Verdict::Unreachable => "is marked unreachable: its agent's connection has closed",
            Verdict::Failed => "has failed: its agent is connected to no server",
            Verdict::Expired => "is removed: its agent has not returned within reconnect_timeout",
        };
        tracing::info!("node {} {outcome}", self.node.name);
    }
}
