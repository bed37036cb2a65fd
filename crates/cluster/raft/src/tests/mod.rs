//! Tests of multi-server clusters on real threads, sockets and disks. Each follows one story. Random
//! faults are the job of the simulation (`docs/simulation.md`).

mod admission;
mod compaction;
mod contradictions;
mod faults;
mod firewall;
mod leases;
mod membership;
mod recovery;
mod restarts;
mod stuck;

use std::path::PathBuf;

use herald_runtime::metrics::Metrics;
use herald_runtime::task::Tasks;
use herald_store::catalog::{Deregistration, Operation};
use herald_store::{Reader, open_server};

use self::firewall::Firewall;
use super::*;

/// Timeout for anything that should eventually happen.
const TIMEOUT: Duration = Duration::from_secs(20);

/// A temporary directory, removed on drop.
pub(super) struct TempDir(pub(super) PathBuf);

impl TempDir {
    pub(super) fn new() -> Self {
        let path = std::env::temp_dir().join(format!("herald-raft-{:x}", rand::random::<u64>()));
        std::fs::create_dir(&path).unwrap();
        Self(path)
    }

    /// Returns the configurations of `count` servers, each with its own subdirectory for data.
    fn configs(&self, count: u128) -> Vec<Config> {
        (1..=count).map(|number| config(number, Some(self.0.join(number.to_string())))).collect()
    }
}

impl Drop for TempDir {
    fn drop(&mut self) {
        let _ = std::fs::remove_dir_all(&self.0);
    }
}

/// Waits until a condition is true.
///
/// # Panics
/// The wait times out.
async fn eventually(what: &str, holds: impl AsyncFn() -> bool) {
    let poll = async {
        while !holds().await {
            tokio::time::sleep(Duration::from_millis(5)).await;
        }
    };
    let held = tokio::time::timeout(TIMEOUT, poll).await;
    assert!(held.is_ok(), "timed out waiting until: {what}");
}

/// Returns a command that deregisters `node`. It is applied even if no such node exists, so tests
/// use it wherever they need some write.
fn command(node: &str) -> Command {
    Command::new(
        rand::random(),
        vec![Operation::Deregister(Deregistration::Node(node.parse().unwrap()))],
    )
}

/// Blocks a thread until it is dropped.
struct Blocker {
    _release: std::sync::mpsc::SyncSender<()>,
}

impl Blocker {
    /// Returns a blocker, and a function that blocks its caller until the blocker is dropped.
    fn new() -> (Self, impl FnOnce() + Send) {
        let (release, released) = std::sync::mpsc::sync_channel(0);
        let block = move || released.recv().unwrap_or_default();
        (Self { _release: release }, block)
    }
}

struct TestServer {
    raft: Raft,
    reader: Reader,
    tasks: Tasks,
    config: Config,
    metrics: Metrics,
}

impl TestServer {
    async fn start(mut config: Config, network: &Firewall) -> Result<Self, StartError> {
        let (writer, reader) = open_server();
        let tasks = Tasks::new();
        let metrics = Metrics::new();
        config.peer.address = network.open_port(config.id).await;
        config.source = Some(firewall::source_of(config.id));
        let storage = Storage::open(config.clone(), &tasks).await?;
        let raft =
            crate::start(storage, writer, Arc::new(network.clone()), &metrics, &tasks).await?;
        network.connect(&raft, &tasks);
        Ok(Self { raft, reader, tasks, config, metrics })
    }

    fn id(&self) -> ServerId {
        self.config.id
    }

    fn status(&self) -> Arc<Status> {
        self.raft.status()
    }

    async fn propose(&self) -> Result<Outcome, ProposeError> {
        let context = RequestContext::default();
        self.raft.propose(&context, command("gone")).await
    }

    /// Proposes a command, asserts that it is applied, and returns its index.
    async fn write(&self) -> Index {
        match self.propose().await {
            Ok(Outcome::Applied { index, .. }) => index,
            other => panic!("the command was not applied: {other:?}"),
        }
    }

    /// Blocks the store's `Writer` until the result is dropped. Meanwhile, propose only large
    /// commands. A small one may be applied on the Raft thread, and would then block that thread
    /// too.
    async fn block_writer(&self) -> Blocker {
        let openraft = &self.raft.node.core.openraft;
        let applier = openraft
            .with_state_machine(|machine| Box::pin(async { machine.applier() }))
            .await
            .unwrap();

        let (blocker, block) = Blocker::new();
        let (locked, is_locked) = tokio::sync::oneshot::channel();
        std::thread::spawn(move || {
            // Commands are applied under this lock, so holding it blocks the `Writer`.
            let _applier = applier.lock();
            locked.send(()).unwrap();
            block();
        });
        is_locked.await.unwrap();
        blocker
    }

    /// Stops the server and returns its configuration, with which it can be restarted.
    async fn stop(self) -> Config {
        assert!(self.tasks.stop(TIMEOUT).await);
        self.config
    }
}

/// Takes a snapshot of everything applied, and purges the log up to it.
async fn compact(server: &TestServer) {
    let openraft = &server.raft.node.core.openraft;
    let applied_index = server.reader.applied().0;
    openraft.trigger().snapshot().await.unwrap();
    let waiter = openraft.wait(Some(TIMEOUT));
    waiter
        .metrics(|metrics| metrics.snapshot.is_some_and(|id| id.index >= applied_index), "snapshot")
        .await
        .unwrap();

    openraft.trigger().purge_log(applied_index).await.unwrap();
    openraft
        .wait(Some(TIMEOUT))
        .metrics(|metrics| metrics.purged.is_some(), "purged")
        .await
        .unwrap();
}

struct Cluster {
    network: Firewall,
    servers: Vec<TestServer>,
}

/// Returns the configuration of the server with id `number`. Without a directory, its log is in
/// memory.
fn config(number: u128, directory: Option<PathBuf>) -> Config {
    Config {
        source: None,
        id: ServerId(number),
        // Nothing can listen here. A server gets its port when it starts.
        peer: Peer { name: format!("s{number}"), address: ([127, 0, 0, 1], 0).into() },
        directory,
        multiplier: 1,
        compaction: CompactionConfig::default(),
        hold_timeout: Duration::from_secs(5),
        queue_limits: QueueLimits::default(),
        monitor_interval: Duration::from_secs(1),
        tls: None,
    }
}

impl Cluster {
    /// Starts `count` in-memory servers and waits for a leader.
    async fn start(count: u128) -> Self {
        Self::from_configs((1..=count).map(|number| config(number, None)).collect()).await
    }

    /// Starts the servers, bootstraps the cluster and waits until it can lose any one of them.
    async fn from_configs(configs: Vec<Config>) -> Self {
        let mut cluster = Self::without_bootstrap(configs).await;
        let peers = cluster
            .servers
            .iter()
            .map(|server| (server.id(), server.config.peer.clone()))
            .collect();
        let first = cluster.servers.first().unwrap();
        first.raft.bootstrap(peers).await.unwrap();
        cluster.leader().await;
        // A follower cannot vote before the first leader has admitted it, and it has caught up.
        eventually("all logs are complete", async || {
            cluster.servers.iter().all(|server| server.status().has_state(server.id()))
        })
        .await;
        cluster
    }

    async fn without_bootstrap(configs: Vec<Config>) -> Self {
        Self::behind(Firewall::default(), configs).await
    }

    /// Starts the servers at the ports that they have at `network`, without any partition.
    async fn behind(network: Firewall, configs: Vec<Config>) -> Self {
        network.heal();
        let mut servers = Vec::new();
        for config in configs {
            servers.push(TestServer::start(config, &network).await.unwrap());
        }
        Self { network, servers }
    }

    /// Waits until any server is the leader, and returns it.
    async fn leader(&mut self) -> &TestServer {
        let is_leader = |server: &&TestServer| server.status().is_leader();
        let servers = &self.servers;
        let find = || servers.iter().find(is_leader);
        eventually("a leader is elected", async || find().is_some()).await;
        find().expect("a leader was just elected")
    }

    /// Returns the server with this id.
    fn server(&self, id: ServerId) -> &TestServer {
        let server = self.servers.iter().find(|server| server.id() == id);
        server.expect("the server is running")
    }

    /// Waits for the leader of three servers, and returns its id followed by those of its
    /// followers.
    async fn roles(&mut self) -> [ServerId; 3] {
        let leader = self.leader().await.id();
        let mut followers = (1..=3).map(ServerId).filter(|id| *id != leader);
        [leader, followers.next().unwrap(), followers.next().unwrap()]
    }

    /// Waits until a server other than `old` is the leader, and returns it.
    async fn successor_of(&self, old: ServerId) -> &TestServer {
        let is_successor = |server: &&TestServer| server.id() != old && server.status().is_leader();
        let find = || self.servers.iter().find(is_successor);
        eventually("another leader is elected", async || find().is_some()).await;
        find().expect("a leader was just elected")
    }

    /// Stops one server and returns its configuration.
    async fn stop_server(&mut self, id: ServerId) -> Config {
        let position = self.servers.iter().position(|server| server.id() == id);
        self.servers.remove(position.unwrap()).stop().await
    }

    /// Returns the configuration of a further in-memory server, with the address that it will have.
    async fn new_config(&self, number: u128) -> Config {
        let mut config = config(number, None);
        config.peer.address = self.network.open_port(config.id).await;
        config
    }

    async fn start_server(&mut self, config: Config) {
        let server = TestServer::start(config, &self.network).await.unwrap();
        self.servers.push(server);
    }

    /// Waits until all servers have applied the same index.
    async fn converge(&self) {
        let applied = || self.servers.iter().map(|server| server.reader.applied());
        eventually("all servers have applied the same index", async || {
            applied().min() == applied().max()
        })
        .await;
    }

    /// Stops all servers and returns their configurations.
    async fn stop(self) -> Vec<Config> {
        let mut configs = Vec::new();
        for server in self.servers {
            configs.push(server.stop().await);
        }
        configs
    }
}

#[tokio::test]
async fn any_server_accepts_writes_and_reads() {
    let mut cluster = Cluster::start(3).await;
    let leader = cluster.leader().await.id();

    let mut last = Index(0);
    for server in &cluster.servers {
        eventually("all know the leader", async || server.status().leader == Some(leader)).await;
        let index = server.write().await;
        assert!(index > last);
        last = index;
        // An acknowledged write is readable on the server that accepted it.
        assert!(server.reader.applied() >= index);
        for consistency in [Consistency::Default, Consistency::Consistent] {
            for other in &cluster.servers {
                assert!(other.raft.wait_until_fresh(consistency).await.unwrap() >= index);
                assert!(other.reader.applied() >= index);
            }
        }
    }

    cluster.converge().await;
    let term = cluster.servers[0].status().term;
    assert!(cluster.servers.iter().all(|server| server.status().term == term));
    cluster.stop().await;
}
