//! Makes one attempt to join a pool.

use std::net::SocketAddr;
use std::sync::Arc;

use herald_types::{Member, MemberStatus};

use super::config::{Scope, is_allowed};
use super::error::JoinFailure;
use super::exchange::{PushPullOptions, inspect_pool, push_pull};
use super::shared::Shared;
use crate::serf::SavedState;
use crate::swim::Name;
use crate::transport::resolve;

/// How many more saved members the LAN pool tries to join after its first successful rejoin. The
/// limit exceeds the usual number of servers, because all servers may have restarted together.
const MAX_FURTHER_REJOINS: u32 = 8;

/// An agent to join: a host name or address with an optional port (`10.0.0.1`, `[::1]:8301`,
/// `agent.example:8301`). The port defaults to the pool's own. A prefix before `/` names the
/// expected node, as in `n1/10.0.0.1`, and is informational only.
pub type JoinTarget = String;

/// The result of a join.
#[derive(Debug, Default)]
pub struct JoinOutcome {
    /// Number of agents that were joined.
    pub reached: usize,
    /// The targets that failed, each with its reason.
    pub failed: Vec<(JoinTarget, JoinFailure)>,
}

/// Formats each failed target and its reason on one line.
pub fn format_join_failures(failed: &[(JoinTarget, JoinFailure)]) -> String {
    if failed.is_empty() {
        return "there is no address to join".to_owned();
    }
    let reasons: Vec<_> =
        failed.iter().map(|(target, failure)| format!("{target}: {failure}")).collect();
    reasons.join("; ")
}

/// Joins `targets` sequentially. With `ignore_old`, user events from before the join are not
/// delivered.
pub(super) async fn join(shared: &Shared, targets: &[JoinTarget], ignore_old: bool) -> JoinOutcome {
    let mut outcome = JoinOutcome::default();
    // Hold a permit until all targets have been tried. Acquiring it cannot fail, because the
    // semaphore is never closed.
    let _permit = shared.join_permits.acquire().await;
    for target in targets {
        // Strip the optional `NODE/` prefix.
        let host = target.rsplit('/').next().unwrap_or(target);
        let default_port = shared.address.port();
        let addresses = match resolve(host, default_port, shared.stream_timeout).await {
            Ok(addresses) => addresses,
            Err(error) => {
                let failure = JoinFailure::Lookup(error);
                outcome.failed.push((target.clone(), failure));
                continue;
            }
        };

        // Try every address, not just the first: one DNS name often stands for all servers.
        for address in addresses {
            match join_one(shared, address, ignore_old).await {
                Ok(()) => outcome.reached += 1,
                Err(error) => outcome.failed.push((target.clone(), error)),
            }
        }
    }
    outcome
}

/// Joins the agent at `to`.
async fn join_one(shared: &Shared, to: SocketAddr, ignore_old: bool) -> Result<(), JoinFailure> {
    if !is_allowed(&shared.allowed_networks, to.ip()) {
        return Err(JoinFailure::NotAllowed(to.ip()));
    }

    // First fetch and check the peer's members without revealing this node, so that a pool that may
    // not be joined never learns of this node.
    inspect_pool(shared, to).await?;
    push_pull(shared, to, PushPullOptions { join: true, ignore_old }).await
}

/// Tries to join the members that were saved before the restart.
///
/// One successful join is not enough, because the joined member may not know all the others:
///
/// - In the LAN pool, that member may have just restarted too. So this node also tries a few saved
///   members that are still missing from its member list.
/// - In the WAN pool, that member may know only its own datacenter. So this node tries every saved
///   member that it still lists as failed.
pub(super) async fn rejoin(shared: Arc<Shared>, saved_state: SavedState) {
    let pool = shared.scope.as_str();
    let ignore_old = false;
    // The attempts that remain once the LAN pool has been rejoined. Until then there is no limit.
    let mut attempts_left: Option<u32> = None;

    for (name, address) in rejoin_order(saved_state) {
        let has_rejoined = attempts_left.is_some();
        let should_join = match shared.scope {
            Scope::Lan => !has_rejoined || listed_status(&shared, &name).is_none(),
            // Saved WAN members are listed as failed from the start. Any other status means that
            // news of this member has arrived already, for example through an earlier join.
            Scope::Wan => listed_status(&shared, &name) == Some(MemberStatus::Failed),
        };
        if name == shared.name || !should_join {
            continue;
        }
        match &mut attempts_left {
            Some(0) => return,
            Some(left) => *left -= 1,
            None => {}
        }

        let _permit = shared.join_permits.acquire().await;
        match join_one(&shared, address, ignore_old).await {
            Ok(()) => {
                tracing::info!(pool, "rejoined the pool through {name} at {address}");
                if shared.scope == Scope::Lan && !has_rejoined {
                    attempts_left = Some(MAX_FURTHER_REJOINS);
                }
            }
            Err(error) => {
                tracing::info!(pool, "could not rejoin through {name} at {address}: {error}");
            }
        }
    }
}

/// Returns the name and address of each saved member. Those that were alive come first, since they
/// are the most likely to respond.
fn rejoin_order(saved_state: SavedState) -> Vec<(Name, SocketAddr)> {
    let mut failed = Vec::new();
    for (name, member) in saved_state.members {
        if !saved_state.alive.contains_key(name.as_str()) {
            failed.push((Name::from(name), member.address));
        }
    }
    saved_state.alive.into_iter().chain(failed).collect()
}

/// Returns the status of `name` in the published member list, or `None` if it is not listed.
fn listed_status(shared: &Shared, name: &str) -> Option<MemberStatus> {
    let members = shared.members.load();
    let member: &Member = members.iter().find(|member| *member.name == *name)?;
    Some(member.status)
}
