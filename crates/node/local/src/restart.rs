//! Planned restarts. Before it stops, the agent announces the restart to the servers. This begins a
//! grace period, in which the servers do not take the agent's silence for a failure. The next
//! process ends the grace period, so that the servers notice a real failure without extra delay.
//!
//! A file in the data directory passes the restart from one process to the next. If anything here
//! fails, the leader ends the grace period by itself.

use std::path::{Path, PathBuf};
use std::time::Duration;

use tokio::time::{sleep, timeout_at};

use herald_api::{Api, MethodError};
use herald_runtime::clock;
use herald_runtime::fs;
use herald_runtime::task::Tasks;
use herald_store::cluster::RESTART_GRACE;
use herald_types::{NodeId, NodeName, Timestamp};

use super::config::Config;

/// The name of the file that holds the end of the grace period, in milliseconds since 1970.
const FILE: &str = "restarting";
/// How long an announcement may delay the stop.
const ANNOUNCE_TIMEOUT: Duration = Duration::from_secs(3);
/// Delay before a failed call is retried.
const RETRY_DELAY: Duration = Duration::from_millis(200);

/// A call to the servers has failed and is not retried. It may have been applied.
#[derive(Debug, thiserror::Error)]
enum CallError {
    #[error(transparent)]
    Failed(#[from] MethodError),
    #[error("no response within {0:?}")]
    Timeout(Duration),
}

/// Reports this agent's restarts to the servers.
#[derive(Clone, Debug)]
pub struct RestartReporter {
    api: Api,
    node: NodeName,
    id: NodeId,
    file: PathBuf,
}

impl RestartReporter {
    /// Creates the reporter, and ends the grace period that the previous process has begun, if any.
    /// Returns `None` without a node ID or a data directory. Without a data directory, a restart
    /// loses the services anyway.
    pub fn start(config: &Config, api: Api, tasks: &Tasks) -> Option<Self> {
        let reporter = Self {
            api,
            node: config.node.name.clone(),
            id: config.node.id?,
            file: config.data_dir.as_ref()?.join(FILE),
        };
        if let Some(until) = take_file(&reporter.file) {
            tasks.spawn_named("restart", reporter.clone().end(until));
        }
        Some(reporter)
    }

    /// Begins a grace period. A failure is logged, and does not prevent the restart.
    pub async fn announce(&self) {
        let begin = || self.api.begin_restart(&self.node, self.id);
        match retry(ANNOUNCE_TIMEOUT, begin).await {
            Ok(Some(until)) => {
                tracing::info!("the servers expect this agent back within {RESTART_GRACE:?}");
                if let Err(error) = fs::write(&self.file, until.0.to_string()) {
                    tracing::warn!("cannot write {}: {error}", self.file.display());
                }
            }
            // The servers run Consul, which has no grace period.
            Ok(None) => {}
            Err(error) => tracing::warn!(
                "cannot announce the restart, so the servers will take it for a failure: {error}"
            ),
        }
    }

    /// Ends the grace period early. `until` is its scheduled end, which identifies it to the
    /// servers.
    async fn end(self, until: Timestamp) {
        let end = || self.api.end_restart(&self.node, self.id, until);
        match retry(RESTART_GRACE, end).await {
            Ok(()) => {
                tracing::info!("the servers know that this agent has restarted");
            }
            Err(error) => {
                tracing::warn!("cannot report the end of the restart: {error}");
            }
        }
    }
}

/// Reads the end of the grace period from the file, and removes the file.
fn take_file(path: &Path) -> Option<Timestamp> {
    let text = fs::read_to_string(path).ok()?;
    // If the file stays, the next start merely ends the same grace period again.
    drop(fs::remove_file(path));
    text.parse().ok().map(Timestamp)
}

/// Repeats `call` until it succeeds or is rejected, for at most `limit`.
async fn retry<T, F>(limit: Duration, call: impl Fn() -> F) -> Result<T, CallError>
where
    F: Future<Output = Result<T, MethodError>>,
{
    let deadline = clock::now() + limit;
    loop {
        let error = match timeout_at(deadline, call()).await {
            Ok(Ok(reply)) => return Ok(reply),
            Ok(Err(error)) => error,
            Err(_) => return Err(CallError::Timeout(limit)),
        };
        let is_final = error.is_rejection() || matches!(error, MethodError::Invalid(_));
        if is_final || clock::now() + RETRY_DELAY >= deadline {
            return Err(error.into());
        }
        sleep(RETRY_DELAY).await;
    }
}
