//! Decides whether a server of a secondary datacenter may rely on its copies of global tokens.
//!
//! Each server periodically asks its leader to confirm that replication works. The copies count as
//! outdated from the server's start until the first confirmation, and whenever the last
//! confirmation is older than `acl.token_ttl`. While they are outdated, the server resolves global
//! tokens in the primary datacenter, as a client agent does with its servers. If that datacenter
//! does not respond, `acl.down_policy` applies.

use std::sync::Arc;
use std::time::Duration;

use prometheus_client::metrics::gauge::Gauge;
use tokio::sync::watch;
use tokio::time::{sleep, timeout};

use herald_acl::{AccessDenied, DownPolicy, Permissions};
use herald_runtime::clock;
use herald_runtime::metrics::metrics;
use herald_types::{Datacenter, RequestContext, TokenSecret};

use super::GetReplicationStatus;
use crate::datacenters::PRIMARY_TIMEOUT;
use crate::method::Write as _;
use crate::remote_tokens::{self, ResolveError, TokenWatches, unresolved};
use crate::server::Server;
use crate::{MethodError, RemoteError};

/// The interval between two requests for a confirmation is a third of `acl.token_ttl`, within these
/// bounds.
const MIN_INTERVAL: Duration = Duration::from_millis(100);
const MAX_INTERVAL: Duration = Duration::from_secs(5);
/// The longest interval while a server that has just started waits for the first confirmation.
const STARTUP_INTERVAL: Duration = Duration::from_millis(500);

metrics! {
    /// Metrics of replication.
    pub(super) struct ReplicaMetrics {
        outdated: Gauge = "acl_replication_failing",
            "1 if this server's copies of the primary datacenter's tokens have not been confirmed for acl.token_ttl";
    }
}

/// What a server knows about its copies.
#[derive(Debug, Default)]
pub(crate) struct Replicas {
    /// `None` while the copies are current.
    outage: watch::Sender<Option<Outage>>,
    /// The tokens that were resolved in the primary datacenter.
    pub(super) watches: TokenWatches,
}

/// A period in which the copies count as outdated.
#[derive(Clone, Debug, Default)]
struct Outage {
    /// Why replication is not confirmed. `None` while a server that has just started waits for the
    /// first confirmation, which is not a failure yet.
    reason: Option<String>,
    is_primary_down: bool,
}

impl Server {
    /// Returns what this server knows about its copies of global tokens.
    pub(crate) fn replicas(&self) -> Arc<Replicas> {
        self.unreplicated_state()
    }
}

impl Replicas {
    /// Returns whether the copies of global tokens may be outdated.
    pub(crate) fn are_outdated(&self) -> bool {
        self.outage.borrow().is_some()
    }

    /// Returns why the copies are outdated, if replication has failed for long enough to report
    /// that.
    pub(crate) fn outage_reason(&self) -> Option<String> {
        self.outage.borrow().as_ref()?.reason.clone()
    }

    /// Treats the copies as outdated until [`monitor`] confirms them. A starting server calls this,
    /// because it does not know how old the copies on its disk are.
    pub(super) fn mark_outdated(&self) {
        self.outage.send_replace(Some(Outage::default()));
    }

    fn is_primary_down(&self) -> bool {
        self.outage.borrow().as_ref().is_some_and(|outage| outage.is_primary_down)
    }

    /// Waits until `permissions`, which are those of `token`, may have changed. `copy_changed`
    /// completes when this server's copy of the token changes.
    pub(crate) async fn permissions_changed(
        &self,
        token: Option<&TokenSecret>,
        permissions: &Permissions,
        copy_changed: impl Future<Output = ()>,
    ) {
        let mut outage = self.outage.subscribe();
        // Wait on the source of the permissions: the copy, or a watch in the primary datacenter.
        // Without a watch, the copy also decides while that datacenter is down.
        let changed = async {
            if !self.are_outdated() || permissions.is_local {
                copy_changed.await;
            } else if self.watches.watched(token).is_some() {
                self.watches.changed(token, permissions).await;
            } else if self.is_primary_down() {
                copy_changed.await;
            } else {
                // The primary datacenter has yet to be asked, or did not respond just now.
                sleep(PRIMARY_TIMEOUT).await;
            }
        };
        tokio::select! {
            () = changed => {}
            _ = outage.changed() => {}
        }
    }
}

/// Resolves a global token while the copies are outdated. `copy` has the token's permissions
/// according to those copies.
///
/// # Errors
/// [`MethodError::Denied`], or another error if a retry will soon have an answer.
pub(crate) async fn resolve_outdated(
    server: &Server,
    primary: &Datacenter,
    token: Option<&TokenSecret>,
    copy: Arc<Permissions>,
) -> Result<Arc<Permissions>, MethodError> {
    let access = &server.config.access;
    let replicas = server.replicas();
    // While the primary datacenter is down, each call to it would only wait for its timeout.
    if !replicas.is_primary_down()
        && let Ok(servers) = server.remote(primary)
    {
        match replicas.watches.try_resolve(&servers, primary_context(primary, token)).await {
            Ok(permissions) => return Ok(permissions),
            Err(ResolveError::Denied(denied)) => {
                if matches!(denied, AccessDenied::UnknownToken)
                    && let Some(token) = token
                {
                    // Remember the deletion, so that the outdated copy does not make the token
                    // valid again while the primary datacenter is down.
                    access.unknown_tokens.insert_deleted(token);
                }
                return Err(denied.into());
            }
            Err(ResolveError::Down(_)) => {}
        }
    }

    if token.is_some_and(|token| access.unknown_tokens.contains(token)) {
        return Err(AccessDenied::UnknownToken.into());
    }
    match access.config.down_policy {
        // A server that has just started may not have joined the WAN yet. Return an error that
        // clients retry, because they take a refusal to be permanent.
        DownPolicy::Deny if replicas.outage_reason().is_none() => {
            let text = "Not ready: this server has not reached the primary datacenter yet";
            Err(RemoteError::Unavailable(text.to_owned()).into())
        }
        DownPolicy::Deny => Err(unresolved("the primary datacenter does not respond").into()),
        // A server has a copy of every token, so even `Allow` never has to allow everything. Prefer
        // the last response of the primary datacenter, which is newer than the copy.
        DownPolicy::ExtendCache | DownPolicy::Allow => match replicas.watches.watched(token) {
            Some(permissions) if permissions.has_expired() => {
                Err(AccessDenied::UnknownToken.into())
            }
            Some(permissions) => Ok(permissions),
            None => Ok(copy),
        },
    }
}

/// Returns the context in which to resolve `token` in the primary datacenter.
pub(crate) fn primary_context(primary: &Datacenter, token: Option<&TokenSecret>) -> RequestContext {
    RequestContext {
        datacenter: Some(primary.clone()),
        deadline: Some(PRIMARY_TIMEOUT),
        ..RequestContext::with_token(token.cloned())
    }
}

/// Keeps [`Server::replicas`] up to date. Never returns.
pub(super) async fn monitor(server: Server, primary: Datacenter, metrics: ReplicaMetrics) {
    let interval = (server.config.access.config.token_ttl / 3).clamp(MIN_INTERVAL, MAX_INTERVAL);
    let max_age = server.config.access.config.token_ttl.max(interval);
    let replicas = server.replicas();
    // Until the first confirmation, the age counts from the start of this server.
    let mut last_confirmed = clock::now();
    loop {
        let failure = find_failure(&server).await;
        let is_overdue = failure.is_some() && last_confirmed.elapsed() >= max_age;
        let mut outage = None;
        if failure.is_none() {
            last_confirmed = clock::now();
        } else if is_overdue || replicas.are_outdated() {
            // A failure that is not overdue starts no outage, but prolongs the one with which this
            // server has started.
            outage = Some(Outage {
                reason: if is_overdue { failure } else { None },
                is_primary_down: !responds(&server, &primary).await,
            });
        }

        let is_starting = outage.is_some() && !is_overdue;
        metrics.outdated.set(is_overdue.into());
        publish(&replicas, &primary, outage);
        sleep(if is_starting { interval.min(STARTUP_INTERVAL) } else { interval }).await;
    }
}

/// Stores `outage` in `replicas`, and logs when the copies become outdated or current.
fn publish(replicas: &Replicas, primary: &Datacenter, outage: Option<Outage>) {
    let reason = outage.as_ref().and_then(|outage| outage.reason.as_ref());
    match (reason, replicas.outage_reason()) {
        (Some(reason), None) => tracing::warn!(
            "the copies of the tokens of {primary} are outdated, so resolving tokens there: {reason}"
        ),
        (None, Some(_)) => {
            tracing::info!("the copies of the tokens of {primary} are current again");
        }
        _ => {}
    }

    let mode = |outage: &Option<Outage>| outage.as_ref().map(|outage| outage.is_primary_down);
    replicas.outage.send_if_modified(|current| {
        // A notification ends all blocking queries, so send none if only the reason has changed.
        let has_changed = mode(current) != mode(&outage);
        *current = outage;
        has_changed
    });
}

/// Asks the leader whether replication works. Returns `None` if it does, and otherwise the reason.
/// The call first waits until this server has caught up with the leader, so the answer also holds
/// for this server's copies.
async fn find_failure(server: &Server) -> Option<String> {
    let context = RequestContext::own(None);
    match timeout(PRIMARY_TIMEOUT, GetReplicationStatus.run(server, &context)).await {
        Ok(Ok(status)) if status.is_current => None,
        Ok(Ok(status)) if status.last_error_message.is_empty() => {
            Some("the leader has not completed a round of replication".to_owned())
        }
        Ok(Ok(status)) => Some(status.last_error_message),
        Ok(Err(error)) => Some(error.to_string()),
        Err(_) => Some("the leader does not respond".to_owned()),
    }
}

/// Returns whether the primary datacenter can resolve tokens.
async fn responds(server: &Server, primary: &Datacenter) -> bool {
    let Ok(servers) = server.remote(primary) else {
        return false;
    };
    match remote_tokens::fetch(&servers, &primary_context(primary, None)).await {
        Ok(_) => true,
        // A refusal is a response too.
        Err(error) => error.is_denied() || error.is_rate_limited(),
    }
}
