//! Enforces access control. Every permission check starts at [`Api::authorize`].
//!
//! A server resolves tokens from its state. A client agent forwards calls with their tokens, so the
//! servers authorize those calls. The client agent resolves a token (see `remote_tokens`) only for
//! what it serves itself: its own endpoints, cached reads and DNS. In a secondary datacenter, a
//! server holds *copies* of the primary datacenter's global tokens (see `replicas`).
//!
//! **Invariant**: a server does not refuse a token merely because it lags behind its leader.
//! **Invariant**: a write is authorized against a state that is as new as the leader's, or refused.

use std::future::pending;
use std::sync::Arc;
use std::time::Duration;

use tokio::sync::{SetOnce, watch};
use tokio::time::{sleep, timeout};

use herald_acl::object::{ANONYMOUS_SECRET, Token};
use herald_acl::{AccessControl, AccessDenied, AuditEvent, Permission, Permissions, TokenKind};
use herald_runtime::clock;
use herald_runtime::log::record_accessor;
use herald_runtime::task::Tasks;
use herald_store::acl::{Acl, Kind};
use herald_types::{Consistency, Index, RequestContext, TokenSecret};

use super::call::Api;
use super::error::MethodError;
use super::methods::acl::{Get, ObjectRequest, replicas};
use super::remote_tokens;
use super::server::{Server, any_changed};

/// How long a server tries to catch up with its leader before it refuses a call.
const CATCH_UP_TIMEOUT: Duration = Duration::from_secs(1);
/// How long a refusal waits for the first tokens of a new cluster, which take several disk syncs.
const INITIALIZATION_TIMEOUT: Duration = Duration::from_secs(4);
/// How often a token is resolved again if this agent is not notified of its changes.
const POLL_INTERVAL: Duration = Duration::from_secs(1);
/// How often a client agent that knows no server yet tries to resolve its DNS token.
const STARTUP_POLL_INTERVAL: Duration = Duration::from_millis(20);
/// How often an agent that knows servers tries to resolve its DNS token, until the first answer.
const FIRST_RESOLVE_INTERVAL: Duration = Duration::from_millis(200);
/// Minimum time between two blocking queries for one token.
const MIN_QUERY_INTERVAL: Duration = Duration::from_millis(20);

/// How often, during a dry run, an agent evaluates permissions that it needs but does not use at
/// the moment. A dry run records each evaluated permission that only the default policy grants.
pub const DRY_RUN_REVIEW_INTERVAL: Duration = Duration::from_secs(5);

/// The permissions of the DNS token, or why it has none. `None` until the first answer about the
/// token.
pub type DnsPermissions = Option<Result<Arc<Permissions>, MethodError>>;

/// Set once this server has stored the built-in objects and its initial management token.
#[derive(Debug, Default)]
pub(super) struct Initialized(pub(super) SetOnce<()>);

/// What an entry of the audit log is about.
#[derive(Clone, Copy, Debug)]
pub(super) struct AuditedAction<'a> {
    /// The name of the method, such as `Catalog.Apply`.
    pub(super) operation: &'a str,
    /// What the method has changed. It may be empty.
    pub(super) subject: &'a str,
}

impl Api {
    /// Returns this agent's part of access control.
    pub fn access(&self) -> &Arc<AccessControl> {
        &self.config.access
    }

    /// Returns a context for the agent's own work, with its token for `kind`.
    pub fn own_context(&self, kind: TokenKind) -> RequestContext {
        RequestContext::own(self.access().tokens.get(kind))
    }

    /// Returns the caller's permissions, provided that they include all of `needed`.
    ///
    /// # Errors
    /// [`MethodError::Denied`], or another error if a server has no state yet.
    pub async fn authorize(
        &self,
        context: &RequestContext,
        needed: &[Permission<'_>],
    ) -> Result<Arc<Permissions>, MethodError> {
        let access = self.access();
        let Some(servers) = self.local_forwarder() else {
            return self.server()?.authorize(context, needed).await;
        };
        if !access.config.enabled {
            return Ok(Arc::clone(&access.unrestricted));
        }

        let token = context.token.as_ref();
        let resolved = match access.resolve_recovery(token) {
            Some(recovery) => Ok(Arc::new(recovery)),
            None => Box::pin(self.tokens.resolve(servers, context)).await,
        };
        count_denial(access, require(resolved, needed))
    }

    /// Like [`Api::authorize`], for a change that this agent accepts by itself, such as a user event or
    /// the deregistration of its service. A server first catches up with its leader.
    ///
    /// # Errors
    /// As [`Api::authorize`], or this server reaches no leader.
    pub async fn authorize_change(
        &self,
        context: &RequestContext,
        needed: &[Permission<'_>],
    ) -> Result<Arc<Permissions>, MethodError> {
        if let Ok(server) = self.server() {
            server.catch_up_for_write().await?;
        }
        self.authorize(context, needed).await
    }

    /// Waits until the caller's permissions may differ from `permissions`, which [`Api::authorize`]
    /// returned for this caller.
    pub async fn permissions_changed(&self, context: &RequestContext, permissions: &Permissions) {
        if !self.access().config.enabled {
            pending::<()>().await;
        } else if !permissions.is_watched {
            sleep(POLL_INTERVAL).await;
        } else if let Ok(server) = self.server() {
            server.permissions_changed(context, permissions).await;
        } else {
            let changed = self.tokens.changed(context.token.as_ref(), permissions);
            until_expiry(permissions, changed).await;
        }
    }

    /// Waits until the caller's token certainly no longer resolves to `permissions`.
    pub async fn permissions_replaced(&self, context: &RequestContext, permissions: &Permissions) {
        loop {
            // Some tokens can only be polled, so this wait may end without a change. Resolve the
            // token again to find out.
            self.permissions_changed(context, permissions).await;
            // `authorize` would first try to catch up, while a deleted token still receives changes.
            let is_deleted = |server: &Server| server.resolve(context).is_err();
            if permissions.is_watched && self.server().is_ok_and(is_deleted) {
                return;
            }
            let resolved = Box::pin(self.authorize(context, &[])).await;
            if !resolved.is_ok_and(|current| current.fingerprint == permissions.fingerprint) {
                return;
            }
        }
    }

    /// Waits until what was refused to `token` may be allowed: after a restore, or a change of that
    /// token or of any policy or role.
    pub async fn access_changed(&self, mut token: Option<TokenSecret>) {
        while let Err(error) = self.token_changed(token.clone()).await {
            if error.is_denied() && token.is_some() {
                // A token that does not exist cannot be watched, but the anonymous one always can.
                token = None;
            } else {
                sleep(POLL_INTERVAL).await;
            }
        }
    }

    /// Reads `token` with blocking queries, until the index of the response changes.
    async fn token_changed(&self, token: Option<TokenSecret>) -> Result<(), MethodError> {
        let request = ObjectRequest::for_secret(token.as_deref().unwrap_or(ANONYMOUS_SECRET));
        let mut context =
            RequestContext { consistency: Consistency::Stale, ..RequestContext::own(token) };
        loop {
            let index = self.read::<Get<Token>>(&context, &request).await?.meta.index;
            if context.index.is_some_and(|known| known != index) {
                return Ok(());
            }
            context.index = Some(index);
            // A query may end early without a change, which must not make this spin.
            sleep(MIN_QUERY_INTERVAL).await;
        }
    }

    /// Waits until the caller no longer has all of `needed`, and returns the refusal. This ends a
    /// long request whose token is revoked.
    pub async fn revoked(
        &self,
        context: &RequestContext,
        needed: &[Permission<'_>],
    ) -> MethodError {
        loop {
            match self.authorize(context, needed).await {
                Ok(permissions) => self.permissions_changed(context, &permissions).await,
                Err(refusal) => return refusal,
            }
        }
    }

    /// Starts to follow the permissions of the DNS token.
    pub fn watch_dns_permissions(&self, tasks: &Tasks) -> watch::Receiver<DnsPermissions> {
        let (sender, receiver) = watch::channel(None);
        tasks.spawn_named("dns-token", self.clone().publish_dns_permissions(sender));
        receiver
    }

    /// Resolves the DNS token whenever it or its permissions may have changed, and sends each new
    /// result. Never returns.
    async fn publish_dns_permissions(self, sender: watch::Sender<DnsPermissions>) {
        let mut tokens = self.access().tokens.subscribe();
        // The token and the fingerprint of its permissions, as they were last sent.
        let mut published = None;
        loop {
            tokens.mark_unchanged();
            let context = self.own_context(TokenKind::Dns);
            let resolved = self.authorize(&context, &[]).await;

            // Until a server has responded, send nothing, so that DNS queries wait as they do for
            // the catalog.
            let has_no_answer = resolved.as_ref().is_err_and(|error| !error.is_unknown_token());
            if has_no_answer && published.is_none() {
                let has_no_servers = self.known_servers() == Some(0);
                let delay =
                    if has_no_servers { STARTUP_POLL_INTERVAL } else { FIRST_RESOLVE_INTERVAL };
                sleep(delay).await;
                continue;
            }

            let fingerprint =
                resolved.as_ref().ok().map(|permissions| permissions.fingerprint.clone());
            let current = Some((context.token.clone(), fingerprint));
            if current != published {
                sender.send_replace(Some(resolved.clone()));
                if published.is_some() {
                    self.access().dns_changes.send_replace(());
                }
                published = current;
            }

            let changed = async {
                match &resolved {
                    Ok(permissions) => self.permissions_changed(&context, permissions).await,
                    Err(_) => sleep(POLL_INTERVAL).await,
                }
            };
            tokio::select! {
                () = changed => {}
                _ = tokens.changed() => {}
                () = sleep(DRY_RUN_REVIEW_INTERVAL), if self.access().is_dry_run() => {
                    // A dry run records the permissions that are evaluated, and DNS evaluates its
                    // own only once. Evaluate them again, so that they reappear after the findings
                    // have been reset.
                    if let Ok(permissions) = &resolved {
                        _ = permissions.visibility();
                    }
                }
            }
        }
    }
}

impl Server {
    /// [`Api::authorize`] on a server.
    ///
    /// # Errors
    /// The same.
    pub async fn authorize(
        &self,
        context: &RequestContext,
        needed: &[Permission<'_>],
    ) -> Result<Arc<Permissions>, MethodError> {
        if let Some(permissions) = self.try_authorize(context, needed) {
            return Ok(permissions);
        }
        // Box the rare path, to keep the future of every call small.
        let resolved = Box::pin(self.resolve_after_catching_up(context)).await?;
        count_denial(&self.config.access, require(resolved, needed))
    }

    /// The part of [`Server::authorize`] that does not wait. `None` does not mean that the caller
    /// is refused: it may be allowed once this server has caught up.
    pub(super) fn try_authorize(
        &self,
        context: &RequestContext,
        needed: &[Permission<'_>],
    ) -> Option<Arc<Permissions>> {
        let permissions = self.known_permissions(context)?;
        require(Ok(permissions), needed).ok()
    }

    /// Returns the caller's permissions, if this server knows its token without catching up.
    fn known_permissions(&self, context: &RequestContext) -> Option<Arc<Permissions>> {
        let access = &self.config.access;
        if !access.config.enabled {
            return Some(Arc::clone(&access.unrestricted));
        }
        // An empty table may only mean that the state is not loaded yet.
        let is_loaded = self.reader.peek(|state| state.acl.last_change() != Index::ZERO);
        if !is_loaded {
            return None;
        }
        let permissions = self.resolve(context).ok()?;
        let is_replicated = access.remote_primary().is_some() && !permissions.is_local;
        if is_replicated && self.replicas().are_outdated() {
            return None;
        }
        Some(permissions)
    }

    /// Resolves the caller's token from this server's current state.
    pub(super) fn resolve(
        &self,
        context: &RequestContext,
    ) -> Result<Arc<Permissions>, AccessDenied> {
        let access = &self.config.access;
        let token = context.token.as_ref();
        let permissions = self.reader.peek(|state| access.resolve(&state.acl, token))?;
        // A local token of this datacenter is unknown in the one that the call comes from.
        if permissions.is_local && context.crossed_wan {
            return Err(AccessDenied::UnknownToken);
        }
        Ok(permissions)
    }

    /// Catches up with the leader, so that a write is not authorized by a token that has been
    /// deleted, nor for an entry whose owner has changed.
    ///
    /// # Errors
    /// No leader responds in time. The write must then be refused, since it could still be
    /// committed once there is one.
    pub(super) async fn catch_up_for_write(&self) -> Result<(), MethodError> {
        // The leader makes this call too, because it may have been deposed without knowing. While
        // the leader holds its lease, the call returns at once.
        if self.config.access.config.enabled {
            self.raft.wait_until_fresh(Consistency::Default).await?;
        }
        Ok(())
    }

    /// Records a write in the audit log, if there is one.
    pub(super) async fn audit(
        &self,
        context: &RequestContext,
        action: AuditedAction<'_>,
        permissions: &[String],
        error: Option<&str>,
    ) {
        let access = &self.config.access;
        let Some(log) = &access.audit else { return };

        let mut accessor = context.author.clone();
        // Only an authorized write has an author. For a refused one, look up the token's accessor.
        if let Ok(resolved) = self.resolve(context)
            && access.config.enabled
            && accessor.is_none()
        {
            accessor.clone_from(&resolved.accessor);
        }

        let event = AuditEvent {
            accessor: accessor.as_deref(),
            client: context.source,
            operation: action.operation,
            subject: action.subject,
            permissions,
            status: None,
            error,
        };
        log.record(event).await;
    }

    /// Resolves a token that may be newer than this server's state. The inner error refuses the
    /// token; the outer one means that this server cannot decide.
    async fn resolve_after_catching_up(
        &self,
        context: &RequestContext,
    ) -> Result<Result<Arc<Permissions>, AccessDenied>, MethodError> {
        let access = &self.config.access;
        let token = context.token.as_ref();
        if let Some(recovery) = access.resolve_recovery(token) {
            return Ok(Ok(Arc::new(recovery)));
        }

        // While replication fails, catching up would not bring a newer copy of a global token.
        let is_copy_stuck = access.remote_primary().is_some()
            && self.replicas().outage_reason().is_some()
            && self.resolve(context).is_ok_and(|copy| !copy.is_local);
        if !is_copy_stuck {
            self.try_to_catch_up().await?;
        }

        // If the token is a global one and its copy may be outdated, ask the primary datacenter.
        let resolved = self.resolve(context);
        if let Some(primary) = access.remote_primary()
            && self.replicas().are_outdated()
            && let Ok(copy) = &resolved
            && !copy.is_local
        {
            return match replicas::resolve_outdated(self, primary, token, Arc::clone(copy)).await {
                Ok(permissions) => Ok(Ok(permissions)),
                Err(MethodError::Denied(denied)) => Ok(Err(denied)),
                Err(error) => Err(error),
            };
        }

        // The token may be in the primary datacenter, and not replicated yet. Ask the leader there,
        // because only the leader can tell a new token from a deleted one.
        if matches!(resolved, Err(AccessDenied::UnknownToken))
            && let Some(primary) = access.remote_primary()
            && let Ok(servers) = self.remote(primary)
        {
            let context = replicas::primary_context(primary, token);
            if let Ok((permissions, _)) = remote_tokens::fetch(&servers, &context).await {
                return Ok(Ok(Arc::new(permissions)));
            }
        }
        Ok(resolved)
    }

    /// Gives this server a moment to catch up with its leader. Running out of time is not an error:
    /// the token is then resolved from the state that this server has.
    async fn try_to_catch_up(&self) -> Result<(), MethodError> {
        // A server without a state fails here, as any read would. It must not refuse the token
        // instead, because clients take a refusal to be permanent.
        let meta = self.ensure_consistency(Consistency::Stale).await?;
        if meta.known_leader {
            let initialized = self.unreplicated_state::<Initialized>();
            // In a new cluster, the token may be the initial management token.
            let has_first_tokens = async {
                initialized.0.wait().await;
                let mut is_storing = self.config.access.is_storing_tokens.subscribe();
                drop(is_storing.wait_for(|is_storing| !is_storing).await);
            };
            drop(timeout(INITIALIZATION_TIMEOUT, has_first_tokens).await);
            let caught_up = self.raft.wait_until_fresh(Consistency::Default);
            drop(timeout(CATCH_UP_TIMEOUT, caught_up).await);
        }
        Ok(())
    }

    /// [`Api::permissions_changed`] on a server.
    async fn permissions_changed(&self, context: &RequestContext, permissions: &Permissions) {
        let accessor = permissions.accessor.as_deref().unwrap_or_default();
        // Subscribe before resolving, or a change between the two would be missed.
        let scopes = [Acl::scope(Kind::Token, accessor), Acl::rules_scope()];
        let mut watchers = scopes.map(|scope| self.reader.watch(&scope.into()));
        let changed = async {
            // Most changes of rules concern other tokens, so wait until this token's fingerprint
            // differs or the token no longer resolves.
            while self
                .resolve(context)
                .is_ok_and(|current| current.fingerprint == permissions.fingerprint)
            {
                any_changed(&mut watchers).await;
            }
        };
        if self.config.access.remote_primary().is_none() {
            return until_expiry(permissions, changed).await;
        }
        let replicas = self.replicas();
        let changed = replicas.permissions_changed(context.token.as_ref(), permissions, changed);
        Box::pin(until_expiry(permissions, changed)).await;
    }
}

/// Requires `needed` of a resolved token. Every authorization with ACLs ends here.
fn require(
    resolved: Result<Arc<Permissions>, AccessDenied>,
    needed: &[Permission<'_>],
) -> Result<Arc<Permissions>, AccessDenied> {
    let permissions = resolved?;
    if let Some(accessor) = &permissions.accessor {
        record_accessor(accessor);
    }
    permissions.require(needed)?;
    Ok(permissions)
}

fn count_denial<T>(
    access: &AccessControl,
    result: Result<T, AccessDenied>,
) -> Result<T, MethodError> {
    if result.is_err() {
        access.denials.inc();
    }
    result.map_err(MethodError::Denied)
}

/// Waits for `changed`, or until the token expires.
async fn until_expiry(permissions: &Permissions, changed: impl Future<Output = ()>) {
    let time_left = match permissions.expires.known() {
        Some(expires) => Duration::from_millis(expires.0.saturating_sub(clock::timestamp().0)),
        None => Duration::MAX,
    };
    drop(timeout(time_left, changed).await);
}
