//! The steps that every call goes through: routing by datacenter, authorization, ensuring
//! consistency, blocking, reading and redaction.
//!
//! This file is long because reads and lookups share these steps and must keep them in the same order.

pub(super) mod write;

use std::net::SocketAddr;
use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::Duration;

use futures_util::TryFutureExt as _;

use herald_acl::{Permissions, Viewer};
use herald_base::metrics::Metrics;
use herald_base::task::Tasks;
use herald_gossip::membership::Membership;
use herald_raft::Raft;
use herald_response::{Cacheable, Origin, ResponseCache, RowSource, Rows};
use herald_rpc::{BoxFuture, PoolConfig};
use herald_store as store;
use herald_store::capacity::Capacity;
use herald_store::catalog::WatchKey;
use herald_store::{Phase, Reader, Scope, State, Writer};
use herald_types::{Consistency, Datacenter, Index, RequestContext};

use super::cache::Caches;
use super::config::{Config, Limits};
use super::datacenters::{PRIMARY_TIMEOUT, WanRouter};
use super::error::MethodError;
use super::forward::{Forwarder, Servers};
use super::method::{AnyRead, Lookup, Read};
use super::response::{AnyResponse, ReadResponse};
use super::server::{ReadMeta, Server};
use super::views::{self, Views};
use super::wire::{decode, encode};

/// The API of one agent. Clones share their state.
#[derive(Clone, Debug)]
pub struct Api {
    pub(super) config: Arc<Config>,
    role: Role,
    capacity: Arc<Capacity>,
    pub(super) caches: Arc<Caches>,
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

/// A validated read, ready for [`Api::execute`]. It does not borrow its request.
pub struct PreparedRead<'a> {
    method: Box<dyn AnyRead>,
    route: Result<Route<'a>, MethodError>,
    /// A datacenter to try first.
    primary: Option<&'a Datacenter>,
    /// The encoded request, if it may be forwarded.
    request: Vec<u8>,
}

impl Api {
    /// Creates the API of a server.
    pub fn new(config: Config, reader: Reader, raft: Raft) -> Self {
        // `unreplicated_state` holds the server's unreplicated state, such as the session timers, with one
        // value per type. `newest_kind` is explained at `set_max_operation_kind`.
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
            caches: Arc::default(),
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
            caches: Arc::default(),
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

    /// Sets the other servers of this datacenter. A server calls them to reach the leader, and to
    /// confirm that they have applied a change (see `Api::confirm_check`).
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
            let configs = (Arc::clone(&self.config), pool_config.clone());
            let (pool, reader) = (server.wan().cloned(), server.reader.clone());
            server.wan_router =
                pool.map(|pool| WanRouter::start(pool, configs, reader, metrics, tasks));
        }
        self
    }

    /// Executes a read. If `context.index` is set, blocks until the result's Raft index exceeds it
    /// or the wait times out.
    ///
    /// # Errors
    /// Fails if the request is invalid or denied, if `Read::check_state` rejects it, or if no
    /// server can answer with the requested consistency.
    pub fn read<'a, M: Read>(
        &'a self,
        context: &'a RequestContext,
        request: &M::Request<'_>,
    ) -> impl Future<Output = Result<ReadResponse<M>, MethodError>> + use<'a, M> {
        let read = self.prepare::<M>(context, request);
        self.execute(context, read).map_ok(ReadResponse::new)
    }

    /// Validates and routes a read: the part of [`Api::read`] that depends on the method's type.
    ///
    /// # Errors
    /// The request is invalid.
    pub fn prepare<M: Read>(
        &self,
        context: &RequestContext,
        request: &M::Request<'_>,
    ) -> Result<PreparedRead<'_>, MethodError> {
        Ok(self.route_read(context, Box::new(M::new(request)?), &|| encode(request)))
    }

    fn route_read(
        &self,
        context: &RequestContext,
        method: Box<dyn AnyRead>,
        encode_request: &dyn Fn() -> Vec<u8>,
    ) -> PreparedRead<'_> {
        let route = self.route(context);
        let primary = match &route {
            Ok(Route::Local(server)) if !context.crossed_wan => {
                let primary = self.access().remote_primary();
                primary.filter(|_| server.reader.peek(|state| method.is_for_primary(state)))
            }
            _ => None,
        };
        let request = match (&route, primary) {
            (Ok(Route::Local(_)), None) => Vec::new(),
            _ => encode_request(),
        };
        PreparedRead { method, route, primary, request }
    }

    /// Answers a read of `form` from `cache` alone, before the request has been parsed. Returns `None`
    /// unless this server can do so without waiting; the caller then executes the read.
    pub fn read_cached<T: Cacheable>(
        &self,
        context: &RequestContext,
        cache: &ResponseCache<T>,
        form: &[u8],
    ) -> Option<(Arc<T>, ReadMeta)> {
        let server = self.server().ok().filter(|it| it.reader.phase() == Phase::Ready)?;
        // Freshness comes first, so that the token too is resolved from a state that is as fresh.
        let meta = server.freshness_now(context.consistency)?;
        let permissions = server.known_permissions(context)?;
        cache.get(form, &permissions, &server.reader, context.index, meta)
    }

    /// Executes what [`Api::prepare`] has returned: the rest of [`Api::read`].
    ///
    /// # Errors
    /// As [`Api::read`].
    pub fn execute<'a>(
        &'a self,
        context: &'a RequestContext,
        read: Result<PreparedRead<'a>, MethodError>,
    ) -> BoxFuture<'a, Result<AnyResponse, MethodError>> {
        // An `async fn` would be compiled again in each crate that calls it.
        Box::pin(async move {
            let PreparedRead { method: mut boxed, route, primary, request } = read?;
            let method = &*boxed;
            // Box the futures of remote reads. They are large, and would otherwise increase the memory
            // of every blocking query on a server.
            let from_primary = match primary {
                Some(primary) => {
                    Box::pin(self.read_primary(primary, context, method, &request)).await
                }
                None => None,
            };
            let read_remote =
                |forwarder| Box::pin(self.read_remote(forwarder, context, method, &request));
            let ((mut source, mut meta), local) = match (from_primary, route) {
                (Some(found), _) => (found, None),
                (None, Ok(Route::Local(server))) => {
                    let (found, local) = self.read_local(server, context, method).await?;
                    (found, Some(local))
                }
                (None, Ok(Route::Forward(forwarder))) => (read_remote(Ok(forwarder)).await?, None),
                (None, Err(error)) => (read_remote(Err(error)).await?, None),
            };
            let (permissions, mut origin) = match local {
                Some((permissions, scopes)) => (permissions, scopes.map(Origin::Local)),
                // The server that produces a forwarded response also authorizes and redacts it.
                None => (
                    Arc::clone(&self.access().unrestricted),
                    Some(Origin::Remote {
                        token: context.token.clone(),
                        is_shared: context.index > Some(Index::ZERO),
                    }),
                ),
            };
            if context.peer.is_some() {
                // herald has no cluster peering, and must not return its own rows as those of a peer.
                (source, origin) = (RowSource::State(Arc::default()), None);
            }
            meta.is_filtered |= method.is_filtered_for(&permissions);
            let rows = Rows {
                source,
                origin,
                datacenter: self.config.target_datacenter(context).clone(),
                viewer: Viewer::new(permissions),
            };
            if let RowSource::State(state) = &rows.source {
                boxed.check(state, &rows.viewer)?;
            }
            Ok(AnyResponse { meta, method: boxed, rows, translate_addresses: false })
        })
    }

    /// Authorizes a read on a server, and waits for the state to answer it from. Also returns the
    /// caller's permissions and, if the response may be cached, the read's scopes.
    async fn read_local(
        &self,
        server: &Server,
        context: &RequestContext,
        method: &dyn AnyRead,
    ) -> Result<((RowSource, ReadMeta), (Arc<Permissions>, Option<Vec<Scope>>)), MethodError> {
        // Authorize before blocking, so that a denied caller fails immediately.
        let needed = method.permissions();
        let authorized_at = server.reader.peek(|state| state.acl.last_change());
        let mut permissions = server.authorize(context, &needed).await?;
        let scopes = method.scopes_for(&server.reader.state(), &permissions);
        let blocks = context.index.is_some_and(|index| index > Index::ZERO);
        let (mut state, mut meta) = if blocks && permissions.accessor.is_some() {
            Box::pin(async {
                tokio::select! {
                    biased;
                    result = server.blocking_query(context, &scopes) => result,
                    // The caller now gets a refusal, or other rows.
                    () = self.permissions_changed(context, &permissions) => {
                        let context = RequestContext { index: None, ..context.clone() };
                        server.blocking_query(&context, &scopes).await
                    }
                }
            })
            .await?
        } else {
            server.blocking_query(context, &scopes).await?
        };
        // The console and `herald status` are needed to find out why an agent does not register.
        if server.reader.may_be_incomplete(&state, &scopes)
            && !method.name().starts_with("Internal.")
        {
            state = Box::pin(server.complete_state(&scopes)).await?;
            meta.index = state.read_index(&scopes);
        }
        // The token may have expired during the wait, or this server may have learned of a change.
        let mut is_cacheable = true;
        if blocks || state.acl.last_change() != authorized_at {
            let current = server.authorize(context, &needed).await?;
            // Callers with the new permissions must not get an index of the scopes for the old ones.
            is_cacheable = current.fingerprint == permissions.fingerprint
                || method.scopes_for(&state, &current) == scopes;
            permissions = current;
        }
        let scopes = is_cacheable.then_some(scopes);
        Ok(((RowSource::State(state), meta), (permissions, scopes)))
    }

    /// Tries a read in the primary datacenter. After a failure, the local state has the last word.
    async fn read_primary(
        &self,
        primary: &Datacenter,
        context: &RequestContext,
        method: &dyn AnyRead,
        request: &[u8],
    ) -> Option<(RowSource, ReadMeta)> {
        let context = RequestContext {
            datacenter: Some(primary.clone()),
            // An index of this datacenter means nothing there.
            index: None,
            // An outdated server there would bring back what replication has deleted here.
            consistency: Consistency::Default,
            deadline: Some(PRIMARY_TIMEOUT),
            ..context.clone()
        };
        let forwarder = self.server().ok()?.remote(primary).ok()?;
        forward_read(&forwarder, &context, method, request).await.ok()
    }

    /// Serves a read from the cache, or else forwards it. `forwarder` is an error if there is no
    /// route to the datacenter; a cached response can still be returned in that case.
    async fn read_remote(
        &self,
        forwarder: Result<Arc<Forwarder>, MethodError>,
        context: &RequestContext,
        method: &dyn AnyRead,
        request: &[u8],
    ) -> Result<(RowSource, ReadMeta), MethodError> {
        self.authorize_cached(context).await?;
        // `false`: the cached response is kept up to date with blocking queries, not by polling.
        let cache_read = self.caches.read(&self.config, context, method.name(), request, false);
        // Consul's servers cannot answer the console's health reads or a filtered list of services.
        // `forward_read` computes those from the full catalog. The cache holds only unchanged
        // server responses, so such reads bypass it.
        if !(method.needs_full_catalog() && self.may_reach_consul(context))
            && let Some((response, meta)) = cache_read.await?
        {
            return Ok((RowSource::Forwarded(response), meta));
        }
        forward_read(&*forwarder?, context, method, request).await
    }

    /// Executes a lookup: a method without arguments, such as `Status.Leader`, that any server
    /// answers by itself. Only the context's token and datacenter are used.
    ///
    /// # Errors
    /// The lookup is denied, cannot be routed or forwarded, or its reply cannot be decoded.
    pub async fn lookup<M: Lookup>(
        &self,
        context: &RequestContext,
    ) -> Result<M::Reply, MethodError> {
        let datacenter = context.datacenter.clone();
        let context = RequestContext {
            token: context.token.clone(),
            datacenter: datacenter.filter(|_| M::ROUTED_BY_DATACENTER),
            // A lookup must work without a leader.
            consistency: Consistency::Stale,
            ..RequestContext::default()
        };
        match self.route(&context)? {
            Route::Local(server) => {
                if let Some(permission) = M::required_permission() {
                    server.authorize(&context, &[permission]).await?;
                }
                Ok(M::respond(server))
            }
            Route::Forward(forwarder) => Ok(decode(
                &Box::pin(forwarder.send_read(&context, M::METHOD, &encode(&()))).await?,
            )?),
        }
    }

    /// Resolves the token of a `?cached` read, which may be answered without a server seeing it.
    pub(super) async fn authorize_cached(
        &self,
        context: &RequestContext,
    ) -> Result<(), MethodError> {
        if context.cache.is_some() {
            self.authorize(context, &[]).await?;
        }
        Ok(())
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
    /// Starts the views of a client agent: its copies of the parts of the catalog that it has been
    /// asked for. The views store the records for DNS through `writer`. Returns `None` on a server.
    ///
    /// Each time a server responds, `on_contact` receives the time since that server last heard
    /// from the leader.
    pub fn start_views(
        &self,
        writer: Writer,
        reader: Reader,
        on_contact: impl Fn(Duration) + Send + Sync + 'static,
        metrics: &Metrics,
        tasks: &Tasks,
    ) -> Option<Views> {
        let dependencies = views::Dependencies {
            writer,
            reader,
            source: Arc::new(self.local_forwarder()?.clone()),
            on_contact: Arc::new(on_contact),
        };
        let views = Views::start(views::Config::default(), dependencies, metrics, tasks);
        // The same views serve `?cached` reads.
        self.caches.local.get_or_init(|| views.clone());
        Some(views)
    }

    /// Starts the views of a remote datacenter, as [`Api::start_views`] does for the local one.
    ///
    /// # Errors
    /// Fails if this server has no route to the datacenter.
    pub fn start_remote_views(
        &self,
        datacenter: &Datacenter,
        (writer, reader): (Writer, Reader),
        on_contact: impl Fn(Duration) + Send + Sync + 'static,
        tasks: &Tasks,
    ) -> Result<Views, MethodError> {
        let source = match &self.role {
            Role::Server(server) => server.remote(datacenter)?,
            Role::Client { relays, .. } => {
                Arc::new(Forwarder::clone(relays).with_view_datacenter(datacenter.clone()))
            }
        };
        let dependencies =
            views::Dependencies { writer, reader, source, on_contact: Arc::new(on_contact) };
        // Use a throwaway registry: the agent's view metrics cover only its own datacenter.
        let (config, metrics) = (views::Config::remote(), Metrics::new());
        Ok(Views::start(config, dependencies, &metrics, tasks))
    }

    /// Sets the callback that finds or starts the views for cached reads of a remote datacenter.
    pub fn cache_remote_reads(
        &self,
        find: impl Fn(Datacenter) -> BoxFuture<'static, Option<Views>> + Send + Sync + 'static,
    ) {
        self.caches.remote.get_or_init(|| Box::new(find));
    }

    /// Waits until this server's state has caught up with the leader's.
    ///
    /// # Errors
    /// Fails if no leader responds in time, or if this is a client agent.
    pub async fn catch_up(&self) -> Result<(), MethodError> {
        let raft = &self.server()?.raft;
        raft.wait_until_fresh(Consistency::Default).await?;
        Ok(())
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

async fn forward_read(
    forwarder: &Forwarder,
    context: &RequestContext,
    method: &dyn AnyRead,
    request: &[u8],
) -> Result<(RowSource, ReadMeta), MethodError> {
    // Consul's servers cannot answer this read, so fetch their full catalog and compute the
    // response here.
    if method.needs_full_catalog() && forwarder.has_consul_servers() {
        // Watch the checks only if the method would do so locally, to avoid needless wake-ups.
        let checks_scope = Scope::from(WatchKey::Checks);
        let scopes = method.scopes_for(&State::default(), &Permissions::unrestricted());
        let watches_checks = scopes.contains(&checks_scope);
        let (state, meta) = forwarder.fetch_all_instances(context, watches_checks).await?;
        return Ok((RowSource::State(Arc::new(state)), meta));
    }
    let (bytes, meta) = forwarder.read_coalesced(context, method.name(), request).await?;
    Ok((RowSource::Forwarded(bytes), meta))
}
