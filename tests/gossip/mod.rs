//! Gossip pools over real sockets, each member on its own address in 127.0.21.0/24.

mod encryption;
mod events;
mod hostile;
mod members;
mod serf_agent;
mod snapshots;
mod vectors;

use std::net::SocketAddr;
use std::sync::Arc;
use std::time::Duration;

use herald_gossip::admission::{Admission, AdmitAll};
use herald_gossip::keyring::Keyring;
use herald_gossip::pool::{GossipPoolConfig, Pool, StartError};
use herald_gossip::serf::{self, LocalNode, Tags};
use herald_gossip::swim;
use herald_runtime::metrics::Metrics;
use herald_runtime::task::Tasks;
use herald_types::MemberStatus;

use crate::support::eventually;

// The last argument of `Pool::join`, which says what happens to user events from before the join.
const DELIVER_OLD_EVENTS: bool = false;
const IGNORE_OLD_EVENTS: bool = true;

// The last argument of `Pool::fire_event`, which is the event's `coalesce` flag.
const NO_COALESCE: bool = false;
const COALESCE: bool = true;

// The last argument of `Pool::force_leave`. Pruning also removes the member from the member list.
const NO_PRUNE: bool = false;
const PRUNE: bool = true;

/// A pool member with its own tasks, so that it can be killed independently.
pub(crate) struct Node {
    pub(crate) pool: Pool,
    pub(crate) metrics: Metrics,
    tasks: Tasks,
}

/// The configuration of a node that has not started yet.
pub(crate) struct Setup {
    pub(crate) config: GossipPoolConfig,
    pub(crate) admission: Arc<dyn Admission>,
}

/// Configures a node named `name` with short timers. `host` is the last byte of its address in
/// 127.0.21.0/24.
pub(crate) fn setup(name: &str, host: u8) -> Setup {
    let bind = SocketAddr::from(([127, 0, 21, host], 0));
    Setup {
        config: GossipPoolConfig {
            own: LocalNode {
                name: name.into(),
                address: bind,
                tags: tags(&[("role", "test"), ("of", name)]),
            },
            swim: swim::SwimConfig {
                stream_timeout: Duration::from_secs(5),
                push_pull_interval: Duration::from_secs(2),
                probe_interval: Duration::from_millis(200),
                probe_timeout: Duration::from_millis(100),
                gossip_interval: Duration::from_millis(20),
                suspicion_multiplier: 2,
                suspicion_max_multiplier: 2,
                ..swim::SwimConfig::lan()
            },
            serf: serf::SerfConfig {
                reconnect_interval: Duration::from_millis(500),
                broadcast_timeout: Duration::from_secs(2),
                leave_propagate_delay: Duration::from_millis(100),
                ..serf::SerfConfig::default()
            },
            ..GossipPoolConfig::lan(name, bind)
        },
        admission: Arc::new(AdmitAll),
    }
}

pub(crate) fn tags(pairs: &[(&str, &str)]) -> Tags {
    pairs.iter().map(|&(key, value)| (key.to_owned(), value.to_owned())).collect()
}

impl Setup {
    pub(crate) fn with_keyring(mut self, keyring: Keyring) -> Self {
        self.config.keyring = Some(keyring);
        self
    }

    /// Makes the node listen on and advertise `address`, instead of a free port.
    fn set_address(&mut self, address: SocketAddr) {
        self.config.bind = address;
        self.config.own.address = address;
    }

    pub(crate) fn try_start(self) -> Result<Node, StartError> {
        let metrics = Metrics::new();
        let tasks = Tasks::new();
        let pool = Pool::start(self.config, self.admission, &metrics, &tasks)?;
        Ok(Node { pool, metrics, tasks })
    }

    pub(crate) fn start(self) -> Node {
        self.try_start().expect("the pool starts")
    }
}

impl Node {
    /// Starts one node for each of `names`, on consecutive addresses, and joins them into one pool.
    /// `first_host` is the last byte of the first node's address.
    pub(crate) async fn cluster<const N: usize>(names: [&str; N], first_host: u8) -> [Self; N] {
        let mut host = first_host;
        let nodes = names.map(|name| {
            let node = setup(name, host).start();
            host += 1;
            node
        });
        connect(&nodes).await;
        nodes
    }

    pub(crate) fn address(&self) -> SocketAddr {
        self.pool.address()
    }

    /// Joins the pool of `other`.
    pub(crate) async fn join(&self, other: &Self) {
        let target = other.address().to_string();
        let joined = self.pool.join(&[target], DELIVER_OLD_EVENTS).await;
        assert!(joined.failed.is_empty(), "{:?}", joined.failed);
        assert_eq!(joined.reached, 1);
    }

    /// Returns the status of `name`, as this node sees it, or `MemberStatus::None` if this node
    /// does not list that member.
    pub(crate) fn status_of(&self, name: &str) -> MemberStatus {
        let members = self.pool.members();
        let member = members.iter().find(|member| member.name == name);
        member.map_or(MemberStatus::None, |member| member.status)
    }

    /// Waits until this node sees `name` with `status`.
    pub(crate) async fn wait_for_status(&self, name: &str, status: MemberStatus) {
        eventually(async || self.status_of(name) == status).await;
    }

    /// Returns the names of the members that this node considers alive.
    pub(crate) fn alive(&self) -> Vec<String> {
        let members = self.pool.members();
        let alive = members.iter().filter(|member| member.status == MemberStatus::Alive);
        alive.map(|member| member.name.clone()).collect()
    }

    /// Stops the node without leaving, as `kill -9` does.
    pub(crate) async fn kill(self) {
        assert!(self.tasks.stop(Duration::from_secs(10)).await);
    }

    /// Returns the value of a metric, or 0 if it is absent. `line` is the metric's name with its
    /// labels.
    pub(crate) fn metric(&self, line: &str) -> f64 {
        let text = self.metrics.to_openmetrics();
        let found = text.lines().find_map(|candidate| candidate.strip_prefix(line));
        found.map_or(0.0, |value| value.trim().parse().unwrap())
    }
}

/// Joins all `nodes` through the first, and waits until they all see each other.
pub(crate) async fn connect(nodes: &[Node]) {
    let (first, others) = nodes.split_first().expect("the list of nodes is not empty");
    for node in others {
        node.join(first).await;
    }
    for node in nodes {
        eventually(async || node.alive().len() == nodes.len()).await;
    }
}
