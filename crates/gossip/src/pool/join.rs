//! Joins a pool, once or with retries.

use std::net::SocketAddr;
use std::sync::Arc;
use std::time::Duration;

use rand::RngExt;

use herald_types::{Member, MemberStatus};

use super::Pool;
use super::config::{Scope, is_allowed};
use super::exchange::{look, push_pull};
use super::outgoing::JoinFailure;
use super::shared::Shared;
use crate::serf::SavedState;
use crate::swim::Name;
use crate::transport::resolve;

/// Minimum delay before retrying a busy agent.
const BUSY_PAUSE: Duration = Duration::from_millis(750);

/// An agent to join: a host name or address with an optional port (`10.0.0.1`, `[::1]:8301`,
/// `agent.example:8301`). The port defaults to the pool's own. A prefix before `/` names the
/// expected node and is informational only.
pub type Target = String;

/// The result of a join.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct JoinOutcome {
    /// Number of agents that were joined.
    pub reached: usize,
    /// The targets that failed, each with its reason.
    pub failed: Vec<(Target, JoinFailure)>,
}

/// No agent was reached within the allowed number of attempts.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
#[error("no agent joined in {attempts} attempts, the last one: {}", reasons(.failed))]
pub struct RetryError {
    /// Attempts that were made.
    pub attempts: u32,
    /// The targets that the last attempt did not reach, each with its reason.
    pub failed: Vec<(Target, JoinFailure)>,
}

/// Formats each failed target and its reason on one line.
pub fn reasons(failed: &[(Target, JoinFailure)]) -> String {
    let reasons = failed.iter();
    let reasons = reasons.map(|(target, failure)| format!("{target}: {failure}"));
    reasons.collect::<Vec<_>>().join("; ")
}

/// Joins `targets` sequentially.
pub(super) async fn join(shared: &Shared, targets: &[Target], ignore_old: bool) -> JoinOutcome {
    let mut joined = JoinOutcome::default();
    // The semaphore is never closed, so the result can be ignored.
    let _turn = shared.joins.acquire().await;
    for target in targets {
        let host = target
            .rsplit_once('/')
            .map_or(target.as_str(), |(_, host)| host);
        let port = shared.address.port();
        let addresses = match resolve(host, port, shared.stream_deadline).await {
            Ok(addresses) => addresses,
            Err(error) => {
                let failure = JoinFailure::Lookup(error);
                joined.failed.push((target.clone(), failure));
                continue;
            }
        };
        for address in addresses {
            match join_one(shared, address, ignore_old).await {
                Ok(()) => joined.reached += 1,
                Err(error) => joined.failed.push((target.clone(), error)),
            }
        }
    }
    joined
}

async fn join_one(shared: &Shared, to: SocketAddr, ignore_old: bool) -> Result<(), JoinFailure> {
    if !is_allowed(&shared.allowed, to.ip()) {
        let reason = format!("address {} is not in the allowed networks", to.ip());
        return Err(JoinFailure::Join(reason));
    }
    // Inspect first, so that a pool that may not be joined never learns of this node.
    look(shared, to).await?;
    push_pull(shared, to, true, ignore_old).await
}

/// Tries the members known before the restart until one responds. The WAN pool then continues with
/// all that are still failed, because the first may know only its own datacenter.
pub(super) async fn rejoin(shared: Arc<Shared>, remembered: SavedState) {
    let saved = remembered.members.into_iter();
    let failed = saved.filter(|(name, _)| !remembered.alive.contains_key(name.as_str()));
    let failed: Vec<(Name, _)> = failed.map(|(name, it)| (name.into(), it.address)).collect();
    for (name, address) in remembered.alive.into_iter().chain(failed) {
        let is_failed = |it: &Member| *it.name == *name && it.status == MemberStatus::Failed;
        let is_wanted = shared.scope == Scope::Lan || shared.members.load().iter().any(is_failed);
        if name == shared.name || !is_wanted {
            continue;
        }
        let pool = shared.scope.as_str();
        let _turn = shared.joins.acquire().await;
        match join_one(&shared, address, false).await {
            Ok(()) => {
                tracing::info!(pool, "rejoined the pool through {name} at {address}");
                if shared.scope == Scope::Lan {
                    return;
                }
            }
            Err(error) => {
                tracing::info!(
                    pool,
                    "could not rejoin through {name} at {address}: {error}"
                );
            }
        }
    }
}

/// Retries joining `targets` until at least one is reached, and returns how many were.
///
/// `interval` is the delay between attempts. It is capped at about a second if a target was too
/// busy to respond, as when many agents start together. An `attempts_max` of 0 retries forever.
/// Each failed attempt is logged; reporting the final result is up to the caller.
///
/// # Errors
/// No target was reached in `attempts_max` attempts.
pub async fn retry_join(
    pool: &Pool,
    targets: &[Target],
    interval: Duration,
    attempts_max: u32,
) -> Result<usize, RetryError> {
    let scope = pool.shared.scope.as_str();
    let mut attempts: u32 = 0;
    loop {
        let joined = pool.join(targets, true).await;
        if joined.reached > 0 {
            return Ok(joined.reached);
        }
        let failed = joined.failed;
        attempts = attempts.saturating_add(1);
        if attempts_max != 0 && attempts >= attempts_max {
            return Err(RetryError { attempts, failed });
        }
        let pause = pause(interval, &failed);
        let reasons = reasons(&failed);
        tracing::warn!(
            pool = scope,
            "no agent joined, next attempt in {pause:?}: {reasons}"
        );
        tokio::time::sleep(pause).await;
    }
}

/// Returns the delay before the next attempt. Jitter spreads out agents that a busy target rejected
/// at the same time.
fn pause(interval: Duration, failed: &[(Target, JoinFailure)]) -> Duration {
    let closed = |(_, failure): &(Target, JoinFailure)| matches!(failure, JoinFailure::Closed(_));
    if !failed.iter().any(closed) {
        return interval;
    }
    let spread = u64::from(rand::rng().random::<u8>()) * 2;
    interval.min(BUSY_PAUSE + Duration::from_millis(spread))
}
