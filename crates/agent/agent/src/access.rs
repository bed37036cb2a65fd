//! Starts access control, and keeps DNS informed of what its token may read.

use std::sync::Arc;
use std::time::Duration;

use herald_acl::{AccessControl, StartError, TokenKind};
use herald_api::Api;
use herald_config::Config;
use herald_dns::{Access, Freshness};
use herald_gossip::pool::Pool;
use herald_gossip::tags::{self, Role};
use herald_runtime::metrics::Metrics;
use herald_runtime::task::Tasks;
use herald_types::MemberStatus;

use super::reload::Reloader;

/// Minimum interval between two scans of the members.
const MIN_SCAN_INTERVAL: Duration = Duration::from_secs(1);

/// Loads the agent's tokens and opens its audit log.
pub(super) fn start(
    config: &Config,
    metrics: &Metrics,
    tasks: &Tasks,
) -> Result<Arc<AccessControl>, StartError> {
    let identity = &config.identity;
    let (names, data_dir) = ((&identity.datacenter, &identity.node), identity.state_dir());
    AccessControl::start(
        config.acl.clone(),
        names,
        data_dir.as_deref(),
        &identity.operator_dirs(),
        metrics,
        tasks,
    )
}

/// Logs a warning each time that a server appears whose `acl.enabled` differs from this agent's.
pub(super) fn warn_about_mismatch(config: &Config, lan: &Pool, tasks: &Tasks) {
    let (is_enabled, lan) = (config.acl.enabled, lan.clone());
    let consequence = if is_enabled {
        "has ACLs disabled, and so neither checks nor resolves tokens; set acl.enabled there"
    } else {
        "has ACLs enabled, but this agent lets every caller use its own endpoints, fire events and \
         remove members; set acl.enabled here"
    };
    tasks.spawn(async move {
        let (mut changed, mut has_warned) = (lan.members_changed(), false);
        loop {
            let members = lan.members();
            let other = members.iter().find(|it| {
                Role::from_tags(&it.tags) == Role::Server
                    && it.status == MemberStatus::Alive
                    && tags::has_acls(&it.tags) != is_enabled
            });
            if let Some(server) = other.filter(|_| !has_warned) {
                tracing::warn!("the server {} {consequence}", server.name);
            }
            has_warned = other.is_some();
            // Sleep first, so that a burst of member changes causes one scan.
            tokio::time::sleep(MIN_SCAN_INTERVAL).await;
            if changed.changed().await.is_err() {
                return;
            }
        }
    });
}

/// Applies the permissions of the DNS token to DNS, now and whenever they change.
pub(super) fn restrict_dns(
    api: &Api,
    reloader: &Arc<Reloader>,
    freshness: &Arc<Freshness>,
    tasks: &Tasks,
) {
    // The watch is needed even without ACLs: the servers may have them, and then filter by token.
    let mut permissions = api.watch_dns_permissions(tasks);
    if !api.access().config.enabled {
        return;
    }
    let (api, reloader, freshness) = (api.clone(), Arc::clone(reloader), Arc::clone(freshness));
    tasks.spawn(async move {
        while permissions.changed().await.is_ok() {
            let resolved = permissions.borrow_and_update().clone();
            let access = match resolved {
                None => continue,
                Some(Ok(resolved)) => {
                    let visibility = resolved.visibility();
                    if visibility.as_ref().is_some_and(|it| !(it.services.allows_any() && it.nodes.allows_any())) {
                        warn_about_empty_dns(&api);
                    }
                    Access::new(visibility)
                }
                Some(Err(error)) => {
                    tracing::error!("DNS answers SERVFAIL, because its token (acl.tokens.dns) cannot be resolved: {error}");
                    Access::Unavailable
                }
            };
            reloader.set_dns_access(access).await;
            freshness.set_access_known();
        }
    });
}

fn warn_about_empty_dns(api: &Api) {
    let has_token = api.access().tokens.get(TokenKind::Dns).is_some();
    let who = if has_token { "its token" } else { "the anonymous token" };
    tracing::warn!(
        "DNS finds no service, because {who} lacks service_prefix \"\" {{ policy = \"read\" }} or \
         node_prefix \"\" {{ policy = \"read\" }}: create a token with `herald acl token create \
         -templated-policy builtin/dns`, and set it as acl.tokens.dns, in a file that no Consul \
         before 1.17 reads"
    );
}
