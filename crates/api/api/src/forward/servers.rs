//! The servers of one datacenter that an agent calls, and its connections to them.

use std::net::SocketAddr;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use arc_swap::ArcSwapOption;
use tokio::time::Instant;

use herald_rpc::{
    CallClass, CallError, Caller, Pool, PoolConfig, RotatePolicy, Rotation, Subscribed,
};
use herald_runtime::clock;
use herald_runtime::metrics::Metrics;
use herald_runtime::task::Tasks;
use herald_types::{Consistency, Datacenter, RequestContext};

/// Timeout for [`Servers::open_stream`].
const STREAM_TIMEOUT: Duration = Duration::from_secs(5);
/// Timeout for connecting to a server in a remote datacenter.
const WAN_DIAL_TIMEOUT: Duration = Duration::from_secs(1);
/// Idle time after which a remote server is pinged. The ping times out after twice this time.
const WAN_PING_INTERVAL: Duration = Duration::from_secs(1);
/// How long a datacenter counts as unreachable after a call has failed on all of its servers.
const UNREACHABLE_PERIOD: Duration = Duration::from_secs(5);

/// Where the servers are, and whether they answer calls themselves.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum ServerPath {
    /// The servers are in this datacenter and hold the state.
    Local,
    /// The servers are in this datacenter and relay each call to another one.
    Relayed,
    /// The servers are in a remote datacenter and hold the state.
    Wan,
}

/// The servers that an agent calls. Clones share the server list and connections.
#[derive(Clone, Debug)]
pub struct Servers {
    pub(super) path: ServerPath,
    /// The servers' datacenter, if it is not this agent's.
    pub(super) remote: Option<Datacenter>,
    /// The servers' addresses, in the order in which they are tried.
    pub(super) rotation: Arc<Rotation>,
    /// For the calls that this agent forwards.
    forwarded: Callers,
    /// For the agent's own work, which must not wait behind forwarded calls.
    pub(super) own: Callers,
    has_consul: Arc<AtomicBool>,
    /// The last read that failed on all servers.
    last_failure: Arc<ArcSwapOption<FailedRead>>,
    /// Runs the connections, and the blocking queries that watch tokens through them.
    pub(crate) tasks: Tasks,
}

#[derive(Debug)]
struct FailedRead {
    failed_at: Instant,
    consistency: Consistency,
}

/// The RPC clients for one source of calls: either forwarded calls or the agent's own. Blocking
/// queries last for minutes, so they have a limit of their own.
#[derive(Clone, Debug)]
pub(super) struct Callers {
    /// For non-blocking calls.
    pub(super) calls: Caller,
    /// For blocking queries that allow stale results.
    pub(super) stale_queries: Caller,
    /// For other blocking queries. It shares its limit with `stale_queries`.
    pub(super) consistent_queries: Caller,
}

impl Servers {
    /// Creates an empty server list; see [`Servers::set`].
    pub fn new(config: &PoolConfig, metrics: &Metrics, tasks: &Tasks) -> Self {
        let pool = Pool::new(config.clone(), metrics, tasks);
        Self::with_pool(&pool, Arc::default(), ServerPath::Local, tasks)
    }

    /// Creates an empty server list for a remote datacenter, with timeouts that detect an
    /// unresponsive server within seconds.
    pub fn for_datacenter(
        datacenter: &Datacenter,
        config: &PoolConfig,
        metrics: &Metrics,
        tasks: &Tasks,
    ) -> Self {
        let mut config = config.clone();
        // A remote server's certificate names its own datacenter.
        config.tls = config.tls.map(|tls| tls.for_datacenter(datacenter));
        config.dial_timeout = WAN_DIAL_TIMEOUT;
        config.mux.ping_interval = WAN_PING_INTERVAL;
        config.mux.peer_timeout = 2 * WAN_PING_INTERVAL;
        let pool = Pool::new(config, metrics, tasks);
        Self {
            remote: Some(datacenter.clone()),
            ..Self::with_pool(&pool, Arc::default(), ServerPath::Wan, tasks)
        }
    }

    /// Returns a handle to the same servers, for calls that they relay to other datacenters. The
    /// handle has its own stream permits, so that an unresponsive datacenter cannot delay local
    /// calls.
    pub(crate) fn as_relays(&self) -> Self {
        let pool = self.own.calls.pool();
        let rotation = Arc::clone(&self.rotation);
        Self {
            has_consul: Arc::clone(&self.has_consul),
            ..Self::with_pool(pool, rotation, ServerPath::Relayed, &self.tasks)
        }
    }

    /// Builds all callers on one pool. They share one yamux connection per server, because servers
    /// limit the connections per client address.
    fn with_pool(pool: &Pool, rotation: Arc<Rotation>, path: ServerPath, tasks: &Tasks) -> Self {
        let rotate_policy = match path {
            ServerPath::Local | ServerPath::Wan => RotatePolicy::ExceptRejections,
            // An error relayed from another datacenter says nothing about the local server.
            ServerPath::Relayed => RotatePolicy::ConnectionErrors,
        };
        let caller =
            |class| Caller::new(pool.for_class(class), Arc::clone(&rotation), rotate_policy);
        let callers = |short, blocking| {
            let stale_queries = caller(blocking);
            Callers {
                calls: caller(short),
                consistent_queries: stale_queries.blocking(),
                stale_queries,
            }
        };
        Self {
            path,
            remote: None,
            forwarded: callers(CallClass::Short, CallClass::Blocking),
            own: callers(CallClass::OwnShort, CallClass::OwnBlocking),
            has_consul: Arc::default(),
            last_failure: Arc::default(),
            tasks: tasks.clone(),
            rotation,
        }
    }

    /// Returns the callers for a call with this context.
    pub(super) fn callers(&self, context: &RequestContext) -> &Callers {
        if context.is_own { &self.own } else { &self.forwarded }
    }

    /// Sets the live and the failed servers as gossip reports them, and aborts calls that are
    /// waiting on a failed server. In a remote datacenter, failed servers are still tried, after
    /// the live ones, because gossip takes up to a minute to notice that they are back.
    pub fn set(&self, live: &[SocketAddr], failed: &[SocketAddr]) {
        if self.path == ServerPath::Wan {
            self.rotation.set(&[live, failed].concat());
            self.rotation.move_to_back(failed);
        } else {
            self.rotation.set(live);
        }
        for server in failed {
            self.own.calls.evict(*server);
        }
    }

    /// Returns the order in which the servers are called.
    pub fn rotation(&self) -> &Rotation {
        &self.rotation
    }

    /// Calls [`Pool::subscribe`] on the connection that the agent's calls to `server` share.
    ///
    /// # Errors
    /// The call has failed, or has taken more than 5 s. A retry is safe.
    pub async fn open_stream(
        &self,
        server: SocketAddr,
        method: &str,
        request: &[u8],
    ) -> Result<Subscribed, CallError> {
        let pool = self.own.stale_queries.pool();
        pool.subscribe(server, method, request, clock::now() + STREAM_TIMEOUT).await
    }

    /// Sets whether any of the servers runs Consul. Default: false.
    pub fn set_consul(&self, has_consul: bool) {
        self.has_consul.store(has_consul, Ordering::Relaxed);
    }

    pub(super) fn has_consul(&self) -> bool {
        self.has_consul.load(Ordering::Relaxed)
    }

    /// Records that a read with this consistency failed on all servers.
    pub(crate) fn record_failure(&self, consistency: Consistency) {
        let failure = FailedRead { failed_at: clock::now(), consistency };
        self.last_failure.store(Some(Arc::new(failure)));
    }

    /// Returns whether a recent failure on all servers suggests that a read with this consistency
    /// would fail too. Servers without a leader still answer stale reads, but fail all others.
    pub(crate) fn failed_recently(&self, consistency: Consistency) -> bool {
        let last_failure = self.last_failure.load();
        let Some(failure) = last_failure.as_deref() else {
            return false;
        };
        // A failed stale read implies that all reads fail, but not the reverse.
        let is_comparable =
            failure.consistency == Consistency::Stale || consistency != Consistency::Stale;
        is_comparable && clock::now() < failure.failed_at + UNREACHABLE_PERIOD
    }

    /// Starts a task that switches back to this agent's preferred server every few minutes, so that
    /// agents stay balanced across the servers.
    pub fn start_rebalancing(&self, tasks: &Tasks) {
        self.own.calls.spawn_rebalancer(tasks);
    }
}
