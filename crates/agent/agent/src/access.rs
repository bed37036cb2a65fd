//! Starts access control, and keeps DNS informed of what its token may read.

use std::sync::Arc;
use std::time::Duration;

use herald_acl::{AccessControl, StartError, TokenKind};
use herald_api::{Api, Problem, ProblemKind};
use herald_config::Config;
use herald_dns::{Access, Freshness};
use herald_gossip::tags::{self, Role};
use herald_runtime::metrics::Metrics;
use herald_runtime::task::Tasks;
use herald_types::{MemberStatus, Visibility};

use super::peers::Peers;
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
    let data_dir = identity.state_dir();
    AccessControl::start(
        config.acl.clone(),
        herald_config::RULE_PARSER,
        (&identity.datacenter, &identity.node),
        data_dir.as_deref(),
        &identity.operator_dirs(),
        metrics,
        tasks,
    )
}

/// Warns if an alive server's `acl.enabled` differs from this agent's. The warning is repeated only
/// if all mismatches have disappeared in between.
pub(super) fn warn_about_mismatch(config: &Config, peers: &Peers, tasks: &Tasks) {
    let is_enabled = config.acl.enabled;
    let peers = peers.clone();
    let consequence = if is_enabled {
        "has ACLs disabled, and so neither checks nor resolves tokens; set acl.enabled there"
    } else {
        "has ACLs enabled, but this agent lets every caller use its own endpoints, fire events and \
         remove members; set acl.enabled here"
    };
    tasks.spawn_named("acl-mismatches", async move {
        let mut changed = peers.members_changed();
        let mut has_warned = false;
        loop {
            let members = peers.members();
            let mismatched = members.iter().find(|member| {
                Role::from_tags(&member.tags) == Role::Server
                    && member.status == MemberStatus::Alive
                    && tags::has_acls(&member.tags) != is_enabled
            });
            if let Some(server) = mismatched
                && !has_warned
            {
                tracing::warn!("the server {} {consequence}", server.name);
            }
            has_warned = mismatched.is_some();

            // Sleep first, so that a burst of member changes causes one scan.
            tokio::time::sleep(MIN_SCAN_INTERVAL).await;
            if changed.changed().await.is_err() {
                return;
            }
        }
    });
}

/// Applies the permissions of the DNS token to DNS, now and whenever they change. Until they are
/// known, DNS may answer from restored names for `restored_names_ttl`.
pub(super) fn restrict_dns(
    api: &Api,
    reloader: &Arc<Reloader>,
    freshness: &Arc<Freshness>,
    restored_names_ttl: Option<Duration>,
    tasks: &Tasks,
) {
    // Start the watch even if ACLs are disabled on this agent. The servers may have ACLs enabled,
    // and then they filter their responses by the DNS token.
    let mut permissions = api.watch_dns_permissions(tasks);
    if !api.access().config.enabled {
        return;
    }

    let api = api.clone();
    let reloader = Arc::clone(reloader);
    let freshness = Arc::clone(freshness);
    tasks.spawn_named("dns-access", async move {
        if let Some(ttl) = restored_names_ttl {
            // No rules are needed, because servers have filtered all cached names for this token.
            reloader.set_dns_access(Access::new(None)).await;
            freshness.set_access_known();
            if tokio::time::timeout(ttl, permissions.changed()).await.is_err() {
                reloader.set_dns_access(Access::Unavailable).await;
            }
            permissions.mark_changed();
        }
        while permissions.changed().await.is_ok() {
            let resolved = permissions.borrow_and_update().clone();
            let mut problem = None;
            let access = match resolved {
                // The token has not been resolved yet.
                None => continue,
                Some(Ok(granted)) => {
                    let visibility = granted.visibility();
                    if visibility.as_ref().is_some_and(hides_all_instances) {
                        problem = Some(warn_about_empty_dns(&api));
                    }
                    // A `visibility` of `None` means that the token may read everything.
                    Access::new(visibility)
                }
                Some(Err(error)) => {
                    let text = format!(
                        "DNS answers SERVFAIL, because its token (acl.tokens.dns) cannot be \
                         resolved: {error}"
                    );
                    tracing::error!("{text}");
                    // During an outage of the servers, another token would not help.
                    if error.is_unknown_token() {
                        problem = Some(ProblemKind::DnsToken.problem(&text));
                    }
                    Access::Unavailable
                }
            };
            api.problems().set("dns", problem);
            reloader.set_dns_access(access).await;
            // This releases the queries that have waited for the token's permissions.
            freshness.set_access_known();
        }
    });
}

/// An instance is visible only if both its service and its node are.
fn hides_all_instances(visibility: &Visibility) -> bool {
    !visibility.services.allows_any() || !visibility.nodes.allows_any()
}

fn warn_about_empty_dns(api: &Api) -> Problem {
    let has_token = api.access().tokens.get(TokenKind::Dns).is_some();
    let who = if has_token { "its token" } else { "the anonymous token" };
    tracing::warn!(
        "DNS finds no service, because {who} lacks service_prefix \"\" {{ policy = \"read\" }} or \
         node_prefix \"\" {{ policy = \"read\" }}: create a token with `herald acl token create \
         -templated-policy builtin/dns`, and set it as acl.tokens.dns, in a file that no Consul \
         before 1.17 reads"
    );
    ProblemKind::DnsToken.problem(&format!("DNS finds no service, because {who} may read none"))
}
