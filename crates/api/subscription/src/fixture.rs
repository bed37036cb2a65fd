//! Servers in memory, for tests: real stores and sessions, with a list of commands in place of Raft.
#![expect(clippy::missing_panics_doc, reason = "only tests call this")]

use std::io;
use std::net::SocketAddr;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::time::Duration;

use parking_lot::Mutex;
use tokio::sync::watch;
use tokio_util::sync::CancellationToken;

use herald_acl::Permissions;
use herald_rpc::{BoxFuture, CallError, MessageStream, Rotation, Subscribed};
use herald_runtime::metrics::Metrics;
use herald_runtime::task::Tasks;
use herald_store::catalog::{Deregistration, Operation, Registration};
use herald_store::{Command, Reader, Writer, open_server, snapshot};
use herald_types::{Address, Index, Node, RequestContext, Service};

use crate::protocol::{CloseReason, Contact};
use crate::{ConnectError, Connector, Host, Peer, Server, Subscription};

/// The bytes that a connection buffers in each direction.
const PIPE_BYTES: usize = 1_024;
const MAX_MESSAGE_BYTES: usize = 1 << 24;

/// Three servers. The first always applies each command at once. Clones share them.
#[derive(Clone)]
pub struct TestCluster {
    /// The servers.
    pub servers: [Arc<TestServer>; 3],
    /// The server that agents use.
    pub rotation: Arc<Rotation>,
    /// Runs the servers and the agents.
    pub tasks: Tasks,
}

/// One server.
pub struct TestServer {
    /// Its state.
    pub replica: Arc<Replica>,
    /// Whether it refuses connections.
    pub is_down: AtomicBool,
    /// Whether it has no subscriptions.
    pub is_consul: AtomicBool,
    /// Whether the rate limit holds back requests.
    pub is_rate_limited: AtomicBool,
    metrics: Metrics,
    server: Arc<Server>,
    /// Ends the current sessions.
    disconnect: Mutex<CancellationToken>,
}

/// The state of one server.
pub struct Replica {
    /// Reads the state.
    pub reader: Reader,
    /// What every token may do, or `None` if no token exists.
    pub permissions: watch::Sender<Option<Arc<Permissions>>>,
    /// Identifies the server's cluster.
    pub cluster: AtomicU64,
    has_leader: AtomicBool,
    writer: Mutex<Writer>,
    log: Arc<Mutex<Vec<Command>>>,
}

impl TestCluster {
    /// Starts the servers. Agents use the first.
    pub fn start() -> Self {
        let tasks = Tasks::new();
        let log = Arc::default();
        let servers = std::array::from_fn(|_| Arc::new(TestServer::start(&log, &tasks)));
        let cluster = Self { servers, rotation: Arc::default(), tasks };
        cluster.move_agents_to(0);
        cluster
    }

    /// Returns the subscription of a new agent.
    pub fn subscription(&self) -> Subscription {
        let max_backoff = Duration::from_secs(1);
        Subscription::new(self.clone(), Arc::clone(&self.rotation), max_backoff, &self.tasks)
    }

    /// Commits an operation. Only the first server applies it.
    pub fn commit(&self, operation: Operation) {
        let leader = &self.servers[0].replica;
        leader.log.lock().push(Command::new(0, vec![operation]));
        leader.apply_log();
    }

    /// Registers an instance of `service` with `port` on `node`, which has the address 10.0.0.1.
    pub fn register(&self, node: &str, service: &str, port: u16) {
        let id = service.parse().expect("a valid ID");
        let instance = Service::new(id, service.parse().expect("a valid name"));
        self.commit(Operation::from(Registration {
            node: Node::new(node.parse().expect("a valid name"), Address::from_text("10.0.0.1")),
            skip_node_update: false,
            service: Some(Service { port, ..instance }),
            checks: Vec::new(),
        }));
    }

    /// Removes a node with its instances.
    pub fn deregister(&self, node: &str) {
        self.commit(Operation::Deregister(Deregistration::Node(
            node.parse().expect("a valid name"),
        )));
    }

    /// Breaks all connections, and lets the agents know only the server `number`.
    pub fn move_agents_to(&self, number: u16) {
        self.rotation.set(&[SocketAddr::from(([10, 0, 0, 1], number))]);
        for server in &self.servers {
            std::mem::take(&mut *server.disconnect.lock()).cancel();
        }
    }

    /// Lets the agents know all servers.
    pub fn announce_all_servers(&self) {
        self.rotation.set(&[0, 1, 2].map(|number| SocketAddr::from(([10, 0, 0, 1], number))));
    }

    /// Makes the server `number` replace its state with the first server's, as from a snapshot.
    pub fn install_snapshot(&self, number: usize) {
        let state = self.servers[0].replica.reader.state();
        let mut writer = self.servers[number].replica.writer.lock();
        if writer.applied() < state.applied() {
            let mut bytes = Vec::new();
            snapshot::write(&state, &mut bytes).expect("writing to memory succeeds");
            let copy = snapshot::read(&mut bytes.as_slice()).expect("the snapshot is intact");
            writer.install(copy).expect("the snapshot is newer");
        }
    }
}

impl Connector for TestCluster {
    fn connect(&self, address: SocketAddr) -> BoxFuture<'_, Result<Subscribed, ConnectError>> {
        let server = Arc::clone(&self.servers[usize::from(address.port())]);
        Box::pin(async move {
            if server.is_down.load(Ordering::Relaxed) {
                return Err(CallError::Broken(io::ErrorKind::ConnectionRefused.into()).into());
            }
            if server.is_consul.load(Ordering::Relaxed) {
                return Err(ConnectError::Unsupported);
            }
            let (near, far) = tokio::io::duplex(PIPE_BYTES);
            let disconnect = server.disconnect.lock().clone();
            self.tasks.spawn(async move {
                let may_read = || !server.is_rate_limited.load(Ordering::Relaxed);
                let peer = Peer { address: address.ip(), crossed_wan: false, may_read: &may_read };
                let stream = MessageStream::new(Box::new(far), MAX_MESSAGE_BYTES);
                tokio::select! {
                    biased;
                    () = disconnect.cancelled() => {}
                    () = server.server.serve(stream, peer) => {}
                }
            });
            let stream = MessageStream::new(Box::new(near), MAX_MESSAGE_BYTES);
            Ok(Subscribed { stream, evicted: Box::pin(std::future::pending()) })
        })
    }
}

impl TestServer {
    fn start(log: &Arc<Mutex<Vec<Command>>>, tasks: &Tasks) -> Self {
        let (writer, reader) = open_server();
        let replica = Arc::new(Replica {
            reader: reader.clone(),
            permissions: watch::Sender::new(Some(Arc::new(Permissions::unrestricted()))),
            cluster: AtomicU64::new(1),
            has_leader: AtomicBool::new(true),
            writer: Mutex::new(writer),
            log: Arc::clone(log),
        });
        let metrics = Metrics::new();
        Self {
            server: Server::start(Arc::clone(&replica) as Arc<dyn Host>, reader, &metrics, tasks),
            replica,
            is_down: AtomicBool::new(false),
            is_consul: AtomicBool::new(false),
            is_rate_limited: AtomicBool::new(false),
            metrics,
            disconnect: Mutex::default(),
        }
    }

    /// Cuts the server off from its leader, or ends that.
    pub fn set_has_leader(&self, has_leader: bool) {
        self.replica.has_leader.store(has_leader, Ordering::Relaxed);
        self.server.leader_changed();
    }

    /// Returns the value of the metric `herald_agent_<name>`.
    pub fn metric(&self, name: &str) -> u64 {
        let text = self.metrics.to_openmetrics();
        let prefix = format!("herald_agent_{name} ");
        let value = text.lines().find_map(|line| line.strip_prefix(&prefix));
        value.expect("the metric exists").parse().expect("an integer")
    }
}

impl Replica {
    /// Applies the commands that have been committed so far.
    pub fn apply_log(&self) {
        let mut writer = self.writer.lock();
        let log = self.log.lock();
        let applied = usize::try_from(writer.applied().0).expect("the log is in memory");
        let indexes = (writer.applied().0 + 1..).map(Index);
        writer.apply(indexes.zip(log[applied..].iter().cloned())).expect("the state is intact");
    }
}

impl Host for Replica {
    fn contact(&self) -> Contact {
        let has_leader = self.has_leader.load(Ordering::Relaxed);
        let last_contact = if has_leader { Duration::ZERO } else { Duration::from_secs(60) };
        Contact { has_leader, last_contact }
    }

    fn cluster(&self) -> u64 {
        self.cluster.load(Ordering::Relaxed)
    }

    fn catch_up(&self) -> BoxFuture<'_, bool> {
        let has_leader = self.contact().has_leader;
        if has_leader {
            self.apply_log();
        }
        Box::pin(std::future::ready(has_leader))
    }

    fn authorize<'a>(
        &'a self,
        _: &'a RequestContext,
    ) -> BoxFuture<'a, Result<Arc<Permissions>, CloseReason>> {
        let permissions = self.permissions.borrow().clone();
        Box::pin(std::future::ready(permissions.ok_or(CloseReason::Refused)))
    }

    fn permissions_changed<'a>(
        &'a self,
        _: &'a RequestContext,
        permissions: &'a Permissions,
    ) -> BoxFuture<'a, ()> {
        Box::pin(async move {
            let is_replaced = |current: &Option<Arc<Permissions>>| {
                current.as_deref().is_none_or(|current| !std::ptr::eq(current, permissions))
            };
            drop(self.permissions.subscribe().wait_for(is_replaced).await);
        })
    }
}
