//! Joins others, once or until it works.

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

/// Shortest pause before a busy agent is tried again.
const BUSY_PAUSE: Duration = Duration::from_millis(750);

/// An agent to join: a name or address with an optional port (`10.0.0.1`, `[::1]:8301`,
/// `agent.example:8301`), the pool's own port being the default. What stands before a `/` is the
/// name of the node that is expected there, for people to read.
pub type Target = String;

/// The result of a join.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct JoinOutcome {
    /// Agents that were reached.
    pub reached: usize,
    /// Why others were not.
    pub failed: Vec<(Target, JoinFailure)>,
}

/// No agent was reached within the allowed attempts. Nothing was changed.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
#[error("no agent joined in {attempts} attempts, the last one: {}", reasons(.failed))]
pub struct RetryError {
    /// Attempts that were made.
    pub attempts: u32,
    /// The targets that the last attempt did not reach, each with its reason.
    pub failed: Vec<(Target, JoinFailure)>,
}

/// Each target and why it was not joined, on one line.
pub fn reasons(failed: &[(Target, JoinFailure)]) -> String {
    let reasons = failed.iter();
    let reasons = reasons.map(|(target, failure)| format!("{target}: {failure}"));
    reasons.collect::<Vec<_>>().join("; ")
}

/// Joins `targets` one after the other.
pub(super) async fn join(shared: &Shared, targets: &[Target], ignore_old: bool) -> JoinOutcome {
    let mut joined = JoinOutcome::default();
    // Never closed; were it, there would be nothing to wait for.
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
    look(shared, to).await?;
    push_pull(shared, to, true, ignore_old).await
}

/// Joins those that were there before the restart, one after the other until one answers. The WAN
/// pool goes on with all that are still failed then: the first may know no more than its own datacenter.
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

/// Keeps trying to join `targets` until one is reached; how many were.
///
/// `interval` is the time between the end of an attempt and the next one, at most about a second
/// where a target was too busy to answer, as when many agents start together; `attempts_max` of 0
/// is for ever. Each attempt that fails is told in the log; what came of all of them is for the
/// caller to tell.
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

/// Time until the next attempt, after one that failed so. Jitter spreads the agents that were
/// turned away together.
fn pause(interval: Duration, failed: &[(Target, JoinFailure)]) -> Duration {
    let closed = |(_, failure): &(Target, JoinFailure)| matches!(failure, JoinFailure::Closed(_));
    if !failed.iter().any(closed) {
        return interval;
    }
    let spread = u64::from(rand::rng().random::<u8>()) * 2;
    interval.min(BUSY_PAUSE + Duration::from_millis(spread))
}
