//! The API of one agent, and where it executes a call. `read` and `write` have the steps of a call.

pub(super) mod read;
pub(super) mod write;

use std::net::SocketAddr;
use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::Duration;

use herald_gossip::membership::Membership;
use herald_raft::Raft;
use herald_rpc::PoolConfig;
use herald_runtime::metrics::Metrics;
use herald_runtime::task::Tasks;
use herald_store as store;
use herald_store::Reader;
use herald_store::capacity::Capacity;
use herald_types::{Consistency, Datacenter, RequestContext};

use super::config::{Config, Limits};
use super::datacenters::WanRouter;
use super::error::MethodError;
use super::forward::{Forwarder, Servers};
use super::read_cache::ReadCache;
use super::remote_tokens::TokenWatches;
use super::server::{ReadMeta, Server};

/// The API of one agent. Clones share their state.
#[derive(Clone, Debug)]
pub struct Api {
    pub(super) config: Arc<Config>,
    role: Role,
    capacity: Arc<Capacity>,
    /// The tokens that a client agent has resolved.
    pub(super) tokens: Arc<TokenWatches>,
    pub(super) read_cache: Option<Arc<dyn ReadCache>>,
}

/// How an agent executes calls: by itself, or through its servers.
#[derive(Clone, Debug)]
#[expect(clippy::large_enum_variant, reason = "an agent holds only a few of these values")]
enum Role {
    Server(Server),
    /// Two forwarders to the same servers: `local` for calls to this datacenter, and `relays` for
    /// calls that the servers relay to other datacenters.
    Client {
        local: Arc<Forwarder>,
        relays: Arc<Forwarder>,
    },
}

/// Where a call is executed.
pub(super) enum Route<'a> {
    Local(&'a Server),
    Forward(Arc<Forwarder>),
}

impl Api {
    /// Creates the API of a server.
    pub fn new(config: Config, reader: Reader, raft: Raft) -> Self {
        let server = Server {
            config: Arc::new(config),
            reader,
            raft,
            membership: None,
            peers: None,
            wan_router: None,
            capacity: Arc::default(),
            newest_kind: Arc::new(store::LATEST_KIND.into()),
            unreplicated_state: Arc::default(),
        };
        Self {
            config: Arc::clone(&server.config),
            capacity: Arc::clone(&server.capacity),
            tokens: Arc::default(),
            read_cache: None,
            role: Role::Server(server),
        }
    }

    /// Creates the API of a client agent, which forwards calls to `servers`.
    pub fn for_client(config: Config, servers: Servers) -> Self {
        let config = Arc::new(config);
        let forwarder = |servers| Arc::new(Forwarder::new(servers, Arc::clone(&config)));
        Self {
            role: Role::Client {
                relays: forwarder(servers.as_relays()),
                local: forwarder(servers),
            },
            capacity: Arc::default(),
            tokens: Arc::default(),
            read_cache: None,
            config,
        }
    }

    /// Sets a server's gossip pools. Without them it knows no other datacenter.
    #[must_use]
    pub fn with_gossip(mut self, membership: Option<Membership>) -> Self {
        if let Role::Server(server) = &mut self.role {
            server.membership = membership;
        }
        self
    }

    /// Sets the other servers of this datacenter. This server calls them to reach the leader, and
    /// to confirm that they have applied a change (see `Api::confirm_check`).
    #[must_use]
    pub fn with_peers(mut self, servers: Servers) -> Self {
        if let Role::Server(server) = &mut self.role {
            server.peers = Some(Forwarder::new(servers, Arc::clone(&self.config)));
        }
        self
    }

    /// Enables calls to other datacenters, if this server is in the WAN pool.
    #[must_use]
    pub fn with_wan(mut self, pool_config: &PoolConfig, metrics: &Metrics, tasks: &Tasks) -> Self {
        if let Role::Server(server) = &mut self.role {
            let config = Arc::clone(&self.config);
            let reader = server.reader.clone();
            server.wan_router = server.wan().map(|pool| {
                WanRouter::start(pool.clone(), config, pool_config.clone(), reader, metrics, tasks)
            });
        }
        self
    }

    /// Rejects a request for another datacenter, for endpoints that only this agent can serve.
    ///
    /// # Errors
    /// [`MethodError::NoPathToDatacenter`], or [`MethodError::Invalid`] if the datacenter is known.
    pub fn require_local(&self, context: &RequestContext) -> Result<(), MethodError> {
        if !self.is_remote(context) {
            return Ok(());
        }
        // Route first, so that an unknown datacenter gets Consul's usual error.
        self.route(context)?;
        let datacenter = self.config.target_datacenter(context);
        Err(MethodError::Invalid(format!(
            "this request cannot be forwarded to another datacenter: send it to an agent in {datacenter}"
        )))
    }

    /// Returns whether a request is for another datacenter.
    pub fn is_remote(&self, context: &RequestContext) -> bool {
        self.config.is_remote(context)
    }

    /// Returns whether clients get WAN addresses for other datacenters (`translate_wan_addrs`).
    pub fn translates_wan_addresses(&self) -> bool {
        self.config.translate_wan_addrs
    }

    /// Decides where a call is executed. A client agent reaches other datacenters through its own
    /// servers.
    pub(super) fn route(&self, context: &RequestContext) -> Result<Route<'_>, MethodError> {
        let forwarder = match (&self.role, self.is_remote(context)) {
            (Role::Server(server), false) => return Ok(Route::Local(server)),
            (Role::Server(server), true) => {
                server.remote(self.config.target_datacenter(context))?
            }
            (Role::Client { local, .. }, false) => Arc::clone(local),
            (Role::Client { relays, .. }, true) => Arc::clone(relays),
        };
        Ok(Route::Forward(forwarder))
    }

    /// Returns the server's components, or an error on a client agent.
    pub(super) fn server(&self) -> Result<&Server, MethodError> {
        match &self.role {
            Role::Server(server) => Ok(server),
            Role::Client { .. } => Err(MethodError::NoServers),
        }
    }

    /// Returns the servers of the local datacenter, excluding this agent.
    pub(super) fn other_servers(&self) -> Option<&Forwarder> {
        match &self.role {
            Role::Server(server) => server.peers.as_ref(),
            Role::Client { local, .. } => Some(local),
        }
    }

    /// Returns whether a request is forwarded to servers that may run Consul.
    pub fn may_reach_consul(&self, context: &RequestContext) -> bool {
        matches!(self.route(context), Ok(Route::Forward(forwarder)) if forwarder.has_consul_servers())
    }

    /// Returns a client agent's forwarder to its own datacenter, or `None` on a server.
    pub(super) fn local_forwarder(&self) -> Option<&Forwarder> {
        match &self.role {
            Role::Server(_) => None,
            Role::Client { local, .. } => Some(local),
        }
    }
}

/// Methods used by the agent's other components.
impl Api {
    /// Waits until this server's state has caught up with the leader's.
    ///
    /// # Errors
    /// Fails if no leader responds in time, or if this is a client agent.
    pub async fn catch_up(&self) -> Result<(), MethodError> {
        let raft = &self.server()?.raft;
        raft.wait_until_fresh(Consistency::Default).await?;
        Ok(())
    }

    /// Applies `operations` atomically. This is for a server's own duties, so it needs no token.
    ///
    /// # Errors
    /// They are rejected or cannot be committed, or this is a client agent. After a timeout, they
    /// may still have been applied.
    pub async fn commit(&self, operations: Vec<store::Operation>) -> Result<(), MethodError> {
        self.server()?.commit(&RequestContext::own(None), operations).await.map(drop)
    }

    /// Returns whether this agent is the leader.
    pub fn is_leader(&self) -> bool {
        self.server().is_ok_and(|server| server.raft.status().is_leader())
    }

    /// Waits until this server has a state from which it can answer stale reads.
    ///
    /// # Errors
    /// As [`Api::catch_up`].
    pub async fn wait_for_state(&self) -> Result<(), MethodError> {
        self.server()?.ensure_consistency(Consistency::Stale).await?;
        Ok(())
    }

    /// Returns the freshness that a stale read of this server's state would report.
    pub fn freshness(&self) -> ReadMeta {
        let server = self.server().ok();
        let meta = server.and_then(|server| server.freshness_now(Consistency::Stale));
        meta.unwrap_or(ReadMeta::NEVER_CONTACTED)
    }

    /// Returns the number of servers that a client agent knows, or `None` on a server.
    pub fn known_servers(&self) -> Option<usize> {
        self.local_forwarder().map(Forwarder::server_count)
    }

    /// Returns the limits on keys, transactions and sessions.
    pub fn limits(&self) -> Limits {
        self.config.limits
    }

    /// Returns the local datacenter.
    pub fn datacenter(&self) -> &Datacenter {
        &self.config.datacenter
    }

    /// Lists the known datacenters: the local one first, then the others by distance.
    ///
    /// # Errors
    /// Fails on a client agent.
    pub fn datacenters(&self) -> Result<Vec<Datacenter>, MethodError> {
        Ok(self.server()?.datacenters())
    }

    /// Returns the leader's address, or `None` while there is no leader.
    ///
    /// # Errors
    /// Fails on a client agent.
    pub fn leader(&self) -> Result<Option<SocketAddr>, MethodError> {
        Ok(self.server()?.raft.status().leader_address)
    }

    /// Sets the newest kind of Raft operation that all servers can apply. Kinds are numbered, and
    /// this server writes no operation with a higher number.
    pub fn set_max_operation_kind(&self, kind: u16) {
        if let Role::Server(server) = &self.role {
            server.newest_kind.store(kind, Ordering::Relaxed);
        }
    }

    /// Returns the memory limits of a server's tables. They have no effect on a client agent.
    pub fn capacity(&self) -> &Arc<Capacity> {
        &self.capacity
    }

    /// Returns how long a blocking query waits: the requested time, clamped, plus jitter.
    pub fn wait_time(&self, context: &RequestContext) -> Duration {
        self.config.jittered_wait(context)
    }
}
