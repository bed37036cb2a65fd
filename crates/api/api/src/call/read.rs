//! The steps of a read or a lookup: routing, authorization, ensuring consistency, blocking, reading and
//! redaction.

use std::borrow::Cow;
use std::sync::Arc;
use std::time::Duration;

use futures_util::TryFutureExt as _;

use herald_acl::{Permissions, Viewer};
use herald_rpc::BoxFuture;
use herald_runtime::clock;
use herald_store::catalog::WatchKey;
use herald_store::{Phase, Scope, State};
use herald_types::{Consistency, Datacenter, Index, RequestContext};

use super::{Api, Route};
use crate::datacenters::PRIMARY_TIMEOUT;
use crate::encoding::{Cacheable, Origin, ResponseCache, RowSource, Rows};
use crate::error::MethodError;
use crate::forward::Forwarder;
use crate::method::{AnyRead, Lookup, Read};
use crate::read_cache::HealthRead;
use crate::response::{AnyResponse, ReadResponse};
use crate::server::{ReadMeta, Server};
use crate::wire::{decode, encode};

/// A validated read, ready for [`Api::execute`]. It does not borrow its request.
pub struct PreparedRead<'a> {
    method: Box<dyn AnyRead>,
    /// An error does not fail the read yet, because the cache may have a response.
    route: Result<Route<'a>, MethodError>,
    /// The primary datacenter, if the read is tried there before it follows `route`.
    primary: Option<&'a Datacenter>,
    /// The encoded request. It is empty if the read cannot be forwarded.
    request: Vec<u8>,
}

/// What another server has provided for a read.
struct RemoteRead {
    source: RowSource,
    meta: ReadMeta,
}

/// The source of a read's rows, and who may see them.
struct AuthorizedRead {
    source: RowSource,
    meta: ReadMeta,
    permissions: Arc<Permissions>,
    /// `None` if the response must not be cached.
    origin: Option<Origin>,
}

impl Api {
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
        // A call crosses the WAN at most once, so one from another datacenter is answered here.
        let primary = if let Ok(Route::Local(server)) = &route
            && !context.crossed_wan
            && let Some(primary) = self.access().remote_primary()
            && server.reader.peek(|state| method.is_for_primary(state))
        {
            Some(primary)
        } else {
            None
        };
        let request = match (&route, primary) {
            (Ok(Route::Local(_)), None) => Vec::new(),
            _ => encode_request(),
        };
        PreparedRead { method, route, primary, request }
    }

    /// Answers a read from `cache` alone, before the request has been parsed. `form` is the cache's
    /// key for the request and its encoder. Returns `None` if this server cannot answer without
    /// waiting; the caller then executes the read.
    pub fn read_cached<T: Cacheable>(
        &self,
        context: &RequestContext,
        cache: &ResponseCache<T>,
        form: &[u8],
    ) -> Option<(Arc<T>, ReadMeta)> {
        let server = self.server().ok()?;
        if server.reader.phase() != Phase::Ready {
            return None;
        }
        // Check the freshness before resolving the token, so that it holds for the token too.
        let meta = server.freshness_now(context.consistency)?;
        // Require no permission here. The required ones are stored with the cached response, and
        // `cache.get` checks them.
        let permissions = server.try_authorize(context, &[])?;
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
            let AuthorizedRead { mut source, mut meta, permissions, mut origin } =
                match (from_primary, route) {
                    (Some(remote), _) => self.accept_remote(context, remote),
                    (None, Ok(Route::Local(server))) => {
                        self.read_local(server, context, method).await?
                    }
                    (None, Ok(Route::Forward(forwarder))) => {
                        let remote = read_remote(Ok(forwarder)).await?;
                        self.accept_remote(context, remote)
                    }
                    (None, Err(error)) => {
                        let remote = read_remote(Err(error)).await?;
                        self.accept_remote(context, remote)
                    }
                };

            if context.peer.is_some() {
                // herald has no cluster peering, and must not return its own rows as those of a peer.
                source = RowSource::State(Arc::default());
                // Keep the empty response out of the response cache.
                origin = None;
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

    /// Passes on another server's rows without restriction, since that server has authorized and
    /// redacted them.
    fn accept_remote(&self, context: &RequestContext, remote: RemoteRead) -> AuthorizedRead {
        let is_blocking = context.index.is_some_and(|index| index > Index::ZERO);
        AuthorizedRead {
            source: remote.source,
            meta: remote.meta,
            permissions: Arc::clone(&self.access().unrestricted),
            // Equal blocking queries share one call, and so one buffer.
            origin: Some(Origin::Remote { token: context.token.clone(), is_shared: is_blocking }),
        }
    }

    /// Authorizes a read on a server. Then waits until the state can answer the read.
    async fn read_local(
        &self,
        server: &Server,
        context: &RequestContext,
        method: &dyn AnyRead,
    ) -> Result<AuthorizedRead, MethodError> {
        // Authorize before blocking, so that a denied caller fails immediately.
        let needed = method.permissions();
        let authorized_at = server.reader.peek(|state| state.acl.last_change());
        let mut permissions = server.authorize(context, &needed).await?;
        let scopes = method.scopes_for(&server.reader.state(), &permissions);

        let is_blocking = context.index.is_some_and(|index| index > Index::ZERO);
        // A change of the caller's permissions also ends a blocking query. Without an accessor,
        // ACLs are disabled and the permissions never change.
        let (mut state, mut meta) = if is_blocking && permissions.accessor.is_some() {
            Box::pin(async {
                tokio::select! {
                    biased;
                    result = server.blocking_query(context, &scopes) => result,
                    // The caller may now be refused or see other rows, so read without blocking.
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

        // `Internal` reads do not wait for a complete state, because the console and `herald status`
        // are needed to find out why an agent does not register.
        if server.reader.may_be_incomplete(&state, &scopes)
            && !method.name().starts_with("Internal.")
        {
            state = Box::pin(server.complete_state(&scopes)).await?;
            meta.index = state.read_index(&scopes);
        }

        // The token may have expired during the wait, or this server may have learned of a change.
        let mut is_cacheable = true;
        if is_blocking || state.acl.last_change() != authorized_at {
            let current = server.authorize(context, &needed).await?;
            // `scopes` and the index were chosen for the old permissions, but the response would be
            // cached for callers with the new ones. So cache it only if the scopes are the same.
            is_cacheable = current.fingerprint == permissions.fingerprint
                || method.scopes_for(&state, &current) == scopes;
            permissions = current;
        }

        let origin = is_cacheable.then_some(Origin::Local(scopes));
        Ok(AuthorizedRead { source: RowSource::State(state), meta, permissions, origin })
    }

    /// Tries a read in the primary datacenter. Returns `None` after a failure; the caller then
    /// reads the local state.
    async fn read_primary(
        &self,
        primary: &Datacenter,
        context: &RequestContext,
        method: &dyn AnyRead,
        request: &[u8],
    ) -> Option<RemoteRead> {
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
    ) -> Result<RemoteRead, MethodError> {
        self.authorize_cached(context).await?;

        let mut remainder = Cow::Borrowed(context);
        if let Some(service) = method.service() {
            let deadline = clock::now() + self.config.wait_time(context);
            match self.read_subscribed(context, service).await {
                HealthRead::Served(state, meta) => {
                    return Ok(RemoteRead { source: RowSource::State(state), meta });
                }
                HealthRead::Declined => match deadline.saturating_duration_since(clock::now()) {
                    // A wait of zero would mean the default.
                    Duration::ZERO => remainder.to_mut().index = None,
                    wait => remainder.to_mut().wait = Some(wait),
                },
                HealthRead::TokenChanged => {
                    remainder.to_mut().index = None;
                    remainder.to_mut().cache = None;
                }
            }
        }
        let context = &*remainder;

        // Consul's servers cannot answer the console's health reads or a filtered list of services.
        // `forward_read` computes those from the full catalog. The cache holds only unchanged
        // server responses, so such reads bypass it.
        let bypasses_cache = method.needs_full_catalog() && self.may_reach_consul(context);
        if !bypasses_cache {
            // Every `Read` can block, so the cache refreshes its response with blocking queries.
            let is_polled = false;
            let cached =
                self.read_through_cache(context, method.name(), request, is_polled).await?;
            if let Some((response, meta)) = cached {
                return Ok(RemoteRead { source: RowSource::Forwarded(response), meta });
            }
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
        let datacenter = if M::ROUTED_BY_DATACENTER { context.datacenter.clone() } else { None };
        let context = RequestContext {
            token: context.token.clone(),
            datacenter,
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
            Route::Forward(forwarder) => {
                let request = encode(&());
                let reply = Box::pin(forwarder.send_read(&context, M::METHOD, &request)).await?;
                Ok(decode(&reply)?)
            }
        }
    }

    /// Rejects a `?cached` read whose token is invalid. This agent must check that itself, because
    /// the cache may answer without any server seeing the token.
    pub(crate) async fn authorize_cached(
        &self,
        context: &RequestContext,
    ) -> Result<(), MethodError> {
        if context.cache.is_some() {
            self.authorize(context, &[]).await?;
        }
        Ok(())
    }
}

async fn forward_read(
    forwarder: &Forwarder,
    context: &RequestContext,
    method: &dyn AnyRead,
    request: &[u8],
) -> Result<RemoteRead, MethodError> {
    // Consul's servers cannot answer this read, so fetch their full catalog and compute the
    // response here.
    if method.needs_full_catalog() && forwarder.has_consul_servers() {
        // To avoid needless wake-ups, watch the checks only if the method's scopes include them.
        let checks_scope = Scope::from(WatchKey::Checks);
        let scopes = method.scopes_for(&State::default(), &Permissions::unrestricted());
        let watches_checks = scopes.contains(&checks_scope);
        let (state, meta) = forwarder.fetch_all_instances(context, watches_checks).await?;
        return Ok(RemoteRead { source: RowSource::State(Arc::new(state)), meta });
    }
    let (bytes, meta) = forwarder.read_coalesced(context, method.name(), request).await?;
    Ok(RemoteRead { source: RowSource::Forwarded(bytes), meta })
}
