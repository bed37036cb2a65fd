//! Resolves tokens through servers, with the three calls that Consul's client agents use: for the
//! token, its roles and its policies.
//!
//! A client agent has a channel on its subscription for each token in use, and sends nothing while
//! that confirms the token. At other times it keeps a blocking query open. herald's servers answer
//! that as soon as the token or any policy changes. Consul's servers do not answer it when a policy
//! changes, so the query also ends after `acl.token_ttl`.
//!
//! **Invariant**: an answer about a token replaces one with a higher index only if it comes from
//! the leader.

use std::collections::HashMap;
use std::net::SocketAddr;
use std::sync::Arc;
use std::time::Duration;

use parking_lot::Mutex;
use tokio::sync::watch;
use tokio::time::{Instant, sleep, timeout};

use herald_acl::object::{ANONYMOUS_SECRET, Digest, Policy, Role, Token};
use herald_acl::{AccessDenied, DownPolicy, Permissions, TokenKind};
use herald_rpc::Rotation;
use herald_runtime::clock;
use herald_subscription::protocol::fingerprint;
use herald_subscription::{Channel, Event, Interruption};
use herald_types::{Consistency, Index, RequestContext, TokenSecret};

use crate::error::MethodError;
use crate::forward::Forwarder;
use crate::methods::acl::{Methods, ObjectRequest, TokenReply};
use crate::wire::{Decode as _, decode, encode, response_field};

/// Maximum number of watched tokens. Any further token is resolved at each use, unless it is one
/// of the agent's own.
const MAX_WATCHED: usize = 512;
/// A token that has not been used for this long is no longer watched.
const MAX_IDLE: Duration = Duration::from_secs(600);
/// Timeout of each call, on top of a blocking query's wait.
const CALL_TIMEOUT: Duration = Duration::from_secs(3);
/// Delay before retrying a failed call.
const RETRY_DELAY: Duration = Duration::from_millis(250);
/// The most time that the subscription gets to connect, after its own delay, before a call is made.
const MAX_RECONNECT_TIME: Duration = Duration::from_secs(1);
/// Delay after a response that changed nothing, which bounds the rate of calls.
const MIN_INTERVAL: Duration = Duration::from_millis(20);

/// Why the servers gave a token no permissions.
#[derive(Debug, derive_more::From)]
pub(super) enum ResolveError {
    /// The servers refuse the token.
    #[from]
    Denied(AccessDenied),
    /// The servers do not respond.
    Down(Outage),
}

/// How an agent has noticed that the servers do not respond.
#[derive(Debug, thiserror::Error)]
pub(super) enum Outage {
    /// The watch of the token is failing.
    #[error("no server responds")]
    Watch,
    /// The token is not watched, and cannot be fetched.
    #[error(transparent)]
    Fetch(MethodError),
}

/// The tokens that an agent watches.
#[derive(Default, derive_more::Debug)]
pub(crate) struct TokenWatches {
    #[debug(skip)]
    by_digest: Arc<Mutex<HashMap<Digest, Watched>>>,
}

struct Watched {
    /// Dropped when the token is gone, which wakes the subscribers.
    status: watch::Sender<Status>,
    last_used: Instant,
}

#[derive(Clone)]
struct Status {
    permissions: Arc<Permissions>,
    /// Since when calls have been failing.
    failing_since: Option<Instant>,
    /// Whether calls have been failing for `acl.token_ttl`.
    is_down: bool,
}

impl Status {
    /// Returns the status after a successful call.
    fn fresh(permissions: Arc<Permissions>) -> Self {
        Self { permissions, failing_since: None, is_down: false }
    }

    /// Records a failed call. The servers count as down once calls have been failing for `ttl`.
    fn record_failure(&mut self, ttl: Duration) {
        let failing_since = *self.failing_since.get_or_insert_with(clock::now);
        self.is_down = failing_since.elapsed() >= ttl;
    }
}

impl TokenWatches {
    /// Returns the permissions of the caller's token, or of the anonymous token. If no server responds,
    /// `acl.down_policy` decides.
    pub(super) async fn resolve(
        &self,
        servers: &Forwarder,
        caller: &RequestContext,
    ) -> Result<Arc<Permissions>, AccessDenied> {
        let access = &servers.config.access;
        let token = caller.token.as_ref();
        // A stale read lets tokens work while there is no leader.
        let context = RequestContext {
            consistency: Consistency::Stale,
            is_own: caller.is_own,
            ..RequestContext::with_token(token.cloned())
        };
        match self.try_resolve(servers, context).await {
            Ok(permissions) => Ok(permissions),
            Err(ResolveError::Denied(denied)) => Err(denied),
            // A token that a server has reported as unknown stays refused, whatever the policy.
            Err(ResolveError::Down(_))
                if token.is_some_and(|token| access.unknown_tokens.contains(token)) =>
            {
                Err(AccessDenied::UnknownToken)
            }
            Err(ResolveError::Down(_)) if access.config.down_policy == DownPolicy::Allow => {
                Ok(Arc::clone(&access.unrestricted))
            }
            Err(ResolveError::Down(outage)) => Err(unresolved(&outage.to_string())),
        }
    }

    /// Returns the permissions of the token of `context`, from its watch or else from the servers.
    pub(super) async fn try_resolve(
        &self,
        servers: &Forwarder,
        context: RequestContext,
    ) -> Result<Arc<Permissions>, ResolveError> {
        let access = &servers.config.access;
        if let Some(status) = self.status(context.token.as_ref()) {
            if status.permissions.has_expired() {
                return Err(AccessDenied::UnknownToken.into());
            }
            if status.is_down && access.config.down_policy != DownPolicy::ExtendCache {
                return Err(ResolveError::Down(Outage::Watch));
            }
            return Ok(status.permissions);
        }

        match fetch(servers, &context).await {
            Ok((permissions, index)) => Ok(self.watch(servers, context, permissions, index)),
            Err(MethodError::Denied(denied)) => Err(denied.into()),
            // The servers run without ACLs, so no token exists yet. Every caller is then anonymous,
            // and the default policy decides.
            Err(error) if error.is_acl_disabled() => {
                Ok(Arc::new(access.compile(&Token::anonymous(), &[], &[])?))
            }
            // This is not an outage. Any caller can exhaust the limit, and must not be able to
            // trigger `acl.down_policy` that way.
            Err(error) if error.is_rate_limited() => Err(unresolved(&error.to_string()).into()),
            Err(error) => Err(ResolveError::Down(Outage::Fetch(error))),
        }
    }

    /// Returns the latest permissions of a token that is watched.
    pub(super) fn watched(&self, token: Option<&TokenSecret>) -> Option<Arc<Permissions>> {
        self.status(token).map(|status| status.permissions)
    }

    /// Returns the status of a token that is watched, and notes that it is in use.
    fn status(&self, token: Option<&TokenSecret>) -> Option<Status> {
        let digest = digest(token);
        let mut by_digest = self.by_digest.lock();
        let watched = by_digest.get_mut(&digest)?;
        watched.last_used = clock::now();
        let status = watched.status.borrow().clone();
        Some(status)
    }

    /// Waits until a token's permissions are no longer `permissions`, or the servers are down.
    pub(super) async fn changed(&self, token: Option<&TokenSecret>, permissions: &Permissions) {
        let subscription =
            self.by_digest.lock().get(&digest(token)).map(|watched| watched.status.subscribe());
        let Some(mut status) = subscription else { return };
        let was_down = status.borrow().is_down;
        let has_changed = |current: &Status| {
            current.permissions.fingerprint != permissions.fingerprint
                || current.is_down != was_down
        };
        // An error means that the token is gone, which is a change too.
        drop(status.wait_for(has_changed).await);
    }

    /// Starts to watch a token that was just fetched at `index`, unless too many are watched.
    fn watch(
        &self,
        servers: &Forwarder,
        context: RequestContext,
        mut permissions: Permissions,
        index: Index,
    ) -> Arc<Permissions> {
        let own_tokens = &servers.config.access.tokens;
        let is_own_token =
            [TokenKind::Default, TokenKind::Agent, TokenKind::Registration, TokenKind::Dns]
                .into_iter()
                .any(|kind| own_tokens.get(kind) == context.token);
        let digest = digest(context.token.as_ref());

        let mut by_digest = self.by_digest.lock();
        // The agent's own tokens are exempt from the limit. Without a watch, DNS would learn of
        // changes late, and fail while the servers are down.
        let has_capacity = is_own_token || by_digest.len() < MAX_WATCHED;
        permissions.is_watched = has_capacity;
        let permissions = Arc::new(permissions);
        // A concurrent call may have started the watch.
        if !has_capacity || by_digest.contains_key(&digest) {
            return permissions;
        }

        let status = watch::Sender::new(Status::fresh(Arc::clone(&permissions)));
        by_digest.insert(digest, Watched { status: status.clone(), last_used: clock::now() });

        let all_watches = Arc::clone(&self.by_digest);
        let forwarder = servers.clone();
        servers.servers.tasks.spawn_named("token-watch", async move {
            let is_used = || {
                all_watches
                    .lock()
                    .get(&digest)
                    .is_some_and(|watched| watched.last_used.elapsed() < MAX_IDLE)
            };
            let (confirmations, confirmed) = watch::channel(None);
            let channel = forwarder.channel(context.token.clone());
            let ttl = forwarder.config.access.config.token_ttl;
            let rotation = forwarder.servers.rotation();
            tokio::select! {
                () = follow(&forwarder, context, index, &status, confirmed, is_used) => {}
                () = report_confirmations(channel, rotation, ttl, confirmations) => {}
            }
            all_watches.lock().remove(&digest);
        });
        permissions
    }
}

/// Publishes the fingerprint that a token has at a server with a leader, or `None` while its
/// channel cannot tell. Never returns.
async fn report_confirmations(
    channel: Option<Channel>,
    rotation: &Rotation,
    ttl: Duration,
    confirmations: watch::Sender<Option<u128>>,
) {
    let Some(mut channel) = channel else {
        return std::future::pending().await;
    };
    // A silent server is noticed as soon as a blocking query would notice it.
    channel.set_heartbeat_interval(ttl);
    let mut granted = None;
    loop {
        let previous = *confirmations.borrow();
        let mut event = channel.next().await;
        if previous.is_some() && matches!(event, Event::Interrupted(Interruption::Disconnected)) {
            // Calls for their tokens would bring all agents of a dead server to the others at once.
            let delay = rotation.reconnect_delay();
            let grace = ttl.min(delay + delay.min(MAX_RECONNECT_TIME));
            event = timeout(grace, channel.next()).await.unwrap_or(event);
        }
        let confirmed = match event {
            Event::Opened { fingerprint, .. } => {
                granted = Some(fingerprint);
                previous.filter(|previous| *previous == fingerprint)
            }
            Event::Batch(batch) if batch.contact.has_leader => granted,
            Event::Batch(_) | Event::Interrupted(_) => None,
        };
        confirmations
            .send_if_modified(|current| std::mem::replace(current, confirmed) != confirmed);
    }
}

/// Keeps `status` up to date, starting after `newest_index`, until the token is gone or unused.
/// `confirmed` is what [`report_confirmations`] publishes.
async fn follow(
    servers: &Forwarder,
    mut context: RequestContext,
    mut newest_index: Index,
    status: &watch::Sender<Status>,
    mut confirmed: watch::Receiver<Option<u128>>,
    is_used: impl Fn() -> bool,
) {
    let ttl = servers.config.access.config.token_ttl;
    // Unlike the first call, which anyone can cause, the watch is the agent's own work.
    context.is_own = true;
    context.index = Some(newest_index);
    context.wait = Some(ttl.max(RETRY_DELAY));

    // Continue while the token is in use, or a caller waits for it to change. Also continue while
    // the servers are down (`context.index` is `None`), because a token that is no longer watched
    // could not be resolved again.
    while is_used() || status.receiver_count() > 0 || context.index.is_none() {
        let known = Some(fingerprint(&status.borrow().permissions));
        let is_healthy = context.index.is_some();
        if is_healthy && *confirmed.borrow_and_update() == known {
            if timeout(MAX_IDLE, confirmed.changed()).await.is_ok() {
                // The token may have expired, or the server may be silent. A blocking query would
                // take another TTL to show that.
                context.index = None;
            }
            continue;
        }
        let fetched = tokio::select! {
            fetched = fetch_newer(servers, &context, newest_index) => fetched,
            _ = confirmed.wait_for(|current| *current == known), if is_healthy => continue,
        };
        match fetched {
            Ok((mut permissions, index)) => {
                newest_index = index;
                context.index = Some(index);
                permissions.is_watched = true;
                let is_unchanged =
                    status.borrow().permissions.fingerprint == permissions.fingerprint;
                status.send_replace(Status::fresh(Arc::new(permissions)));
                if is_unchanged {
                    sleep(MIN_INTERVAL).await;
                }
            }
            Err(MethodError::Denied(denied)) => {
                if denied == AccessDenied::UnknownToken
                    && let Some(token) = &context.token
                {
                    servers.config.access.unknown_tokens.insert_deleted(token);
                }
                return;
            }
            Err(error) if error.is_rate_limited() => sleep(RETRY_DELAY).await,
            Err(error) => {
                tracing::debug!("failed to refresh a token: {error}");
                // The next call does not block, so that it shows at once whether servers are back.
                context.index = None;
                status.send_modify(|current| current.record_failure(ttl));
                let delay = RETRY_DELAY.max(servers.servers.rotation().reconnect_delay());
                drop(timeout(delay, confirmed.changed()).await);
            }
        }
    }
}

/// Like [`fetch`], but asks the leader if the answer is older than `known`.
async fn fetch_newer(
    servers: &Forwarder,
    context: &RequestContext,
    known: Index,
) -> Result<(Permissions, Index), MethodError> {
    let (permissions, index) = fetch(servers, context).await?;
    if index >= known {
        return Ok((permissions, index));
    }
    // Either that server is outdated, or the cluster is new and its indexes have started over.
    let context =
        RequestContext { consistency: Consistency::Default, index: None, ..context.clone() };
    fetch(servers, &context).await
}

/// Returns the refusal of a token whose permissions could not be determined.
pub(super) fn unresolved(reason: &str) -> AccessDenied {
    AccessDenied::Refused(format!("the token cannot be resolved: {reason}"))
}

/// Fetches the caller's token with its roles and policies, and compiles them. With an index in
/// `context`, first waits for a change. Also returns the index to wait for next.
///
/// # Errors
/// [`MethodError::Denied`] only if the servers have answered that the token is unusable.
pub(super) async fn fetch(
    servers: &Forwarder,
    context: &RequestContext,
) -> Result<(Permissions, Index), MethodError> {
    let secret = context.token.as_deref().unwrap_or(ANONYMOUS_SECRET);
    let mut context = RequestContext {
        token: Some(secret.into()),
        deadline: context.deadline.or(Some(CALL_TIMEOUT)),
        ..context.clone()
    };

    let fetched = async {
        let request = encode(&ObjectRequest::for_secret(secret));
        let reply: TokenReply = decode(&servers.read(&context, Token::READ, &request).await?)?;
        let token_server = servers.current_server();
        let token = reply.token.ok_or(AccessDenied::UnknownToken)?;
        // A local token is valid only in its own datacenter.
        if token.is_local && reply.source_datacenter != servers.config.datacenter.as_str() {
            return Err(MethodError::Denied(AccessDenied::UnknownToken));
        }

        // Only the read of the token blocks.
        context.index = None;
        let role_ids = token.roles.iter().map(|role| role.id.clone()).collect();
        let roles = fetch_linked::<Role>(servers, token_server, &context, role_ids).await?;
        let policy_ids = token.policy_ids(&roles);
        let policies = fetch_linked::<Policy>(servers, token_server, &context, policy_ids).await?;
        let permissions = servers.config.access.compile(&token, &roles, &policies)?;
        Ok::<_, MethodError>((permissions, Index(reply.index.max(1))))
    };
    // Only "unknown token" becomes `MethodError::Denied`. Any other refusal by the servers means
    // that the token's roles or policies changed between the calls, and a retry succeeds.
    match fetched.await {
        Err(error) if error.is_unknown_token() => Err(AccessDenied::UnknownToken.into()),
        result => result,
    }
}

/// Fetches the roles or policies of a token that has come from `token_server`.
async fn fetch_linked<T: Methods>(
    servers: &Forwarder,
    token_server: Option<SocketAddr>,
    context: &RequestContext,
    ids: Vec<String>,
) -> Result<Vec<T>, MethodError> {
    if ids.is_empty() {
        return Ok(Vec::new());
    }
    let request = encode(&ObjectRequest::for_ids(T::KIND, ids));
    let mut reply = servers.read(context, T::RESOLVE, &request).await?;
    // If the calls have moved to another server, its roles and policies may be older than the
    // token. Read them again from the leader's state.
    if servers.current_server() != token_server {
        let context = RequestContext { consistency: Consistency::Default, ..context.clone() };
        reply = servers.read(&context, T::RESOLVE, &request).await?;
    }
    Ok(Vec::read(&mut response_field(&reply, T::LIST_FIELD)?)?)
}

fn digest(token: Option<&TokenSecret>) -> Digest {
    Digest::of(token.map_or(ANONYMOUS_SECRET, |secret| secret))
}

#[cfg(test)]
mod tests {
    use std::sync::atomic::Ordering;

    use herald_rpc::PoolConfig;
    use herald_runtime::metrics::Metrics;
    use herald_runtime::task::Tasks;
    use herald_subscription::fixture::TestCluster;

    use super::*;
    use crate::Config;
    use crate::forward::Servers;

    #[tokio::test]
    async fn own_tokens_are_watched_beyond_the_limit() {
        let tasks = Tasks::new();
        let config = Config::new("dc1".parse().unwrap(), ([127, 0, 0, 1], 1).into());
        let servers = Servers::new(&PoolConfig::default(), &Metrics::new(), &tasks);
        let forwarder = Forwarder::new(servers, Arc::new(config));
        let access = &forwarder.config.access;
        access.tokens.set(TokenKind::Dns, Some("dns".into())).unwrap();
        access.tokens.set(TokenKind::Agent, Some("agent".into())).unwrap();
        let watches = TokenWatches::default();
        let gets_watch = |secret: &str| {
            let token = TokenSecret::from(secret);
            let permissions = access.compile(&Token::anonymous(), &[], &[]).unwrap();
            let context = RequestContext::with_token(Some(token.clone()));
            watches.watch(&forwarder, context, permissions, Index(1));
            watches.watched(Some(&token)).is_some()
        };
        for number in 0..MAX_WATCHED {
            assert!(gets_watch(&number.to_string()));
        }

        assert!(!gets_watch("caller"));
        assert!(gets_watch("dns"));
        assert!(gets_watch("agent"));
    }

    /// Follows a token at an agent that waits 3 to 6 s before it reconnects.
    async fn confirmed_token(ttl: Duration) -> (TestCluster, watch::Receiver<Option<u128>>) {
        let cluster = TestCluster::start();
        let rotation = Arc::clone(&cluster.rotation);
        while rotation.reconnect_delay() < Duration::from_secs(3) {
            rotation.set_node_count(10_000);
        }
        let channel = Some(cluster.subscription().channel(|| None));
        let (sender, mut confirmed) = watch::channel(None);
        cluster
            .tasks
            .spawn(async move { report_confirmations(channel, &rotation, ttl, sender).await });
        confirmed.wait_for(Option::is_some).await.unwrap();
        (cluster, confirmed)
    }

    #[tokio::test(start_paused = true)]
    async fn change_of_server_causes_no_call_for_an_unchanged_token() {
        let (cluster, mut confirmed) = confirmed_token(Duration::from_secs(30)).await;

        cluster.move_agents_to(1);
        assert!(timeout(Duration::from_secs(60), confirmed.changed()).await.is_err());

        cluster.servers[2].replica.permissions.send_replace(None);
        cluster.move_agents_to(2);
        assert!(timeout(Duration::from_secs(7), confirmed.wait_for(Option::is_none)).await.is_ok());
    }

    #[tokio::test(start_paused = true)]
    async fn token_stays_confirmed_without_a_server_for_at_most_its_ttl_or_7_seconds() {
        for (ttl_seconds, limit_millis) in [(1, 1_010), (30, 7_010)] {
            let (cluster, mut confirmed) = confirmed_token(Duration::from_secs(ttl_seconds)).await;

            cluster.servers[1].is_down.store(true, Ordering::Relaxed);
            cluster.move_agents_to(1);

            let limit = Duration::from_millis(limit_millis);
            assert!(timeout(limit, confirmed.wait_for(Option::is_none)).await.is_ok());
        }
    }
}
