//! The ports of a test's servers on loopback, behind a firewall that can partition them.
//!
//! Server `n` connects from `127.0.0.n`, which tells the firewall who is calling.

use std::collections::{BTreeMap, BTreeSet};
use std::io;
use std::net::{IpAddr, Ipv4Addr, SocketAddr};
use std::sync::{Arc, Weak};

use parking_lot::Mutex;
use tokio::io::{AsyncRead, AsyncReadExt as _, AsyncWrite, AsyncWriteExt as _};
use tokio::net::{TcpListener, TcpStream};
use tokio::sync::watch;

use herald_rpc::ConnectionHandler;
use herald_runtime::task::Tasks;

use crate::{AddressHints, Raft, ServerId};

const BUFFER_BYTES: usize = 64 << 10;

/// The firewall of one test. Clones share it.
#[derive(Clone, Default)]
pub(super) struct Firewall {
    rules: watch::Sender<BTreeSet<Rule>>,
    /// A port stays open while its server is stopped, so that no other test can take it.
    ports: Arc<Mutex<BTreeMap<ServerId, Port>>>,
    tasks: Tasks,
}

#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
enum Rule {
    /// Drops all that `from` sends to `to`.
    Cut { from: ServerId, to: ServerId },
    /// Drops it only on the connections that `from` has opened.
    BlockCalls { from: ServerId, to: ServerId },
}

struct Port {
    address: SocketAddr,
    /// `None` until the server has started.
    server: Option<RunningServer>,
}

struct RunningServer {
    /// Weak, because a handler keeps its server's log open.
    handler: Weak<dyn ConnectionHandler>,
    tasks: Tasks,
}

/// Returns the address from which a server must connect.
pub(super) fn source_of(id: ServerId) -> IpAddr {
    Ipv4Addr::new(127, 0, 0, id.0.try_into().unwrap()).into()
}

impl Firewall {
    /// Returns the address of a server's port, which the first call opens.
    pub(super) async fn open_port(&self, id: ServerId) -> SocketAddr {
        if let Some(address) = self.address(id) {
            return address;
        }
        let listener = TcpListener::bind((source_of(id), 0)).await.unwrap();
        let address = listener.local_addr().unwrap();
        self.ports.lock().insert(id, Port { address, server: None });
        let firewall = self.clone();
        self.tasks.spawn(async move {
            while let Ok((connection, peer)) = listener.accept().await {
                firewall.accept(id, connection, peer);
            }
        });
        address
    }

    /// Passes the connections at a server's port to it, until `tasks` stop.
    pub(super) fn connect(&self, raft: &Raft, tasks: &Tasks) {
        let server =
            RunningServer { handler: Arc::downgrade(&raft.handler()), tasks: tasks.clone() };
        self.ports.lock().get_mut(&raft.id()).unwrap().server = Some(server);
    }

    /// Drops all messages from `from` to `to`.
    pub(super) fn cut(&self, from: ServerId, to: ServerId) {
        self.rules.send_if_modified(|rules| rules.insert(Rule::Cut { from, to }));
    }

    /// Drops all messages between two servers.
    pub(super) fn separate(&self, one: ServerId, other: ServerId) {
        self.cut(one, other);
        self.cut(other, one);
    }

    /// Drops all messages to and from the server.
    pub(super) fn isolate(&self, id: ServerId) {
        for other in self.ports.lock().keys() {
            self.separate(id, *other);
        }
    }

    /// Drops the requests that `from` sends to `to`. Requests in the other direction, and their
    /// responses, still arrive.
    pub(super) fn block_calls(&self, from: ServerId, to: ServerId) {
        self.rules.send_if_modified(|rules| rules.insert(Rule::BlockCalls { from, to }));
    }

    /// Delivers the messages between two servers again.
    pub(super) fn reconnect(&self, one: ServerId, other: ServerId) {
        self.rules.send_modify(|rules| {
            rules.remove(&Rule::Cut { from: one, to: other });
            rules.remove(&Rule::Cut { from: other, to: one });
        });
    }

    /// Removes all partitions.
    pub(super) fn heal(&self) {
        self.rules.send_modify(BTreeSet::clear);
    }

    fn accept(&self, target: ServerId, connection: TcpStream, peer: SocketAddr) {
        let ports = self.ports.lock();
        // A server of another test may dial an address from its past.
        let Some(caller) = ports.keys().copied().find(|id| source_of(*id) == peer.ip()) else {
            return;
        };
        let Some(server) = &ports[&target].server else {
            return;
        };
        let Some(handler) = server.handler.upgrade() else {
            return;
        };

        let (inside, mut stream) = tokio::io::duplex(BUFFER_BYTES);
        let firewall = self.clone();
        server.tasks.spawn(async move {
            connection.set_nodelay(true).unwrap();
            let (requests, to_caller) = connection.into_split();
            let (responses, to_target) = tokio::io::split(inside);
            let inbound = [
                Rule::Cut { from: caller, to: target },
                Rule::BlockCalls { from: caller, to: target },
            ];
            let outbound = [Rule::Cut { from: target, to: caller }];
            tokio::select! {
                _ = firewall.relay(requests, to_target, &inbound) => {}
                _ = firewall.relay(responses, to_caller, &outbound) => {}
            }
        });

        // As the RPC listener does, consume the protocol byte and use the server's own thread.
        let runtime = handler.runtime().unwrap();
        let _entered = runtime.enter();
        server.tasks.spawn(async move {
            if stream.read_u8().await.is_ok() {
                handler.serve(Box::new(stream), peer).await;
            }
        });
    }

    /// Copies bytes until one of `blockers` drops some. The connection is then silent for as long as
    /// that rule lasts, and must be closed after it.
    async fn relay(
        &self,
        mut source: impl AsyncRead + Unpin,
        mut destination: impl AsyncWrite + Unpin,
        blockers: &[Rule],
    ) -> io::Result<()> {
        let is_open = |rules: &BTreeSet<Rule>| !blockers.iter().any(|rule| rules.contains(rule));
        let mut rules = self.rules.subscribe();
        let mut buffer = vec![0; BUFFER_BYTES];
        loop {
            let count = source.read(&mut buffer).await?;
            if count == 0 || !is_open(&rules.borrow()) {
                drop(rules.wait_for(is_open).await);
                return Ok(());
            }
            destination.write_all(&buffer[..count]).await?;
        }
    }
}

/// Takes the place of gossip for a cluster that has started again behind a new firewall.
impl AddressHints for Firewall {
    fn address(&self, id: ServerId) -> Option<SocketAddr> {
        self.ports.lock().get(&id).map(|port| port.address)
    }
}
