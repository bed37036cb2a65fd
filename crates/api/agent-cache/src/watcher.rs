//! Keeps one entry (a cached copy of a service, node, address owner or API response) up to date with
//! a loop of blocking queries. Names need this only where there is no subscription.

use std::time::Duration;

use rand::RngExt;
use tokio::sync::watch;

use herald_api::MIN_READ_INTERVAL;
use herald_runtime::retry::Backoff;
use herald_subscription::protocol::HEARTBEAT_INTERVAL;
use herald_types::{Consistency, Index};

use super::config::Config;
use super::key::CacheKey;
use super::shared::{MAX_REGRESSIONS, READ_TIMEOUT, ReadReport, Shared};
use super::source::{EntryUpdate, ReadOptions};

/// How long each query waits for a change.
const MAX_WAIT: Duration = Duration::from_secs(60);
/// Minimum delay before the next read after a regression: a response whose Raft index is lower than
/// that of the cached data.
const REGRESSION_DELAY: Duration = Duration::from_secs(3);
/// How often a polled entry, such as that of an address, is read again.
const POLL_INTERVAL: Duration = Duration::from_secs(5);
/// Initial backoff after a failure. It doubles with each further failure.
const MIN_BACKOFF: Duration = Duration::from_millis(100);
/// Maximum delay between a wake-up and the next read, so that the entries do not all read at once. A
/// wake-up is a signal to all watchers that the server to use may have changed.
const WAKEUP_JITTER: Duration = Duration::from_millis(500);

/// Returns the exponential backoff after consecutive `failures`, with jitter. `is_heartbeat` says
/// whether the entry is that of `consul`, which has a lower maximum.
fn backoff(config: &Config, failures: u32, is_heartbeat: bool) -> Duration {
    let max = if is_heartbeat { config.max_heartbeat_backoff } else { config.max_backoff };
    jittered(Backoff::new(MIN_BACKOFF, max).delay_after(failures))
}

/// The task that keeps one entry up to date.
#[derive(Debug)]
pub(super) struct EntryWatcher {
    pub(super) shared: Shared,
    pub(super) key: CacheKey,
    /// Distinguishes the successive entries of one name.
    pub(super) generation: u64,
    /// The Raft index of the latest known data.
    pub(super) index: Index,
    /// Number of consecutive responses with an index older than `index`. Responses from a server
    /// without a leader do not count.
    pub(super) regressions: u8,
    /// Whether this is the entry of the `consul` service, whose reads serve as the heartbeat that
    /// shows whether servers are reachable.
    pub(super) is_heartbeat: bool,
}

/// The result of one read.
enum Outcome {
    /// The read succeeded, and its result was sent to the cache task.
    Reported,
    Failed,
    /// The read was cancelled and is to be sent again.
    Interrupted,
    /// The cache task has stopped.
    Stopped,
}

impl EntryWatcher {
    /// Runs until the future is dropped or the cache task stops.
    pub(super) async fn run(mut self) {
        let mut wakeup = self.shared.wakeup.subscribe();
        let mut failures = 0_u32;
        loop {
            // Sleep before the first poll too, if a fetch has just read the entry. After a failure,
            // the backoff replaces this delay.
            if self.key.is_polled() && failures == 0 && self.index > Index::ZERO {
                tokio::time::sleep(jittered(POLL_INTERVAL)).await;
            }

            // Only wake-ups that arrive from here on concern this read.
            wakeup.mark_unchanged();
            match self.read(&mut wakeup).await {
                Outcome::Reported => {
                    // Servers are reachable again, so wake the watchers that are backing off.
                    if self.is_heartbeat && failures > 0 {
                        self.shared.wakeup.send_replace(());
                    }
                    failures = 0;
                    self.wait_before_next_read().await;
                }
                Outcome::Failed => {
                    failures = failures.saturating_add(1);
                    self.wait_before_retry(failures, &mut wakeup).await;
                }
                Outcome::Interrupted => {}
                Outcome::Stopped => return,
            }
        }
    }

    /// Performs one read and reports the result to the cache task.
    async fn read(&mut self, wakeup: &mut watch::Receiver<()>) -> Outcome {
        let options = self.read_options();
        let interrupted = async {
            // `shared` holds the sender, so this cannot fail.
            drop(wakeup.changed().await);
            tokio::time::sleep(jittered(WAKEUP_JITTER)).await;
        };
        let response = tokio::select! {
            response = self.shared.source.read(&self.key, &options) => response,
            // After a wake-up, this query may be waiting on the wrong server; send it again.
            () = interrupted, if !self.is_heartbeat => return Outcome::Interrupted,
        };
        let update = match response {
            Ok(update) => update,
            Err(error) => {
                tracing::debug!("failed to refresh {}: {error}", self.key);
                return Outcome::Failed;
            }
        };

        // Some results can change although their index stays the same: those that are polled, and
        // the response to a `?cached` read when its token's permissions change.
        let may_change_at_same_index = self.key.is_polled() || self.key.is_read();
        // After a response with an older index, the cache task may have accepted the older data.
        // The cache task must then see this update, even if the index seems unchanged.
        let has_changed =
            may_change_at_same_index || update.index != self.index || self.regressions > 0;
        self.record_index(&update);

        let report = ReadReport::Watched {
            key: self.key.clone(),
            generation: self.generation,
            last_contact: update.last_contact,
            update: has_changed.then_some(update),
        };
        match self.shared.reports.send(report).await {
            Ok(()) => Outcome::Reported,
            Err(_) => Outcome::Stopped,
        }
    }

    fn read_options(&self) -> ReadOptions {
        // If the last response had an older index, the servers' indexes may have been reset, and
        // may never reach this entry's index again. So read with index zero, which does not block.
        let index = if self.regressions > 0 { Index::ZERO } else { self.index };
        let wait = if self.is_heartbeat { HEARTBEAT_INTERVAL } else { MAX_WAIT };
        ReadOptions {
            consistency: Consistency::Stale,
            index,
            wait,
            timeout: READ_TIMEOUT,
            is_watch: true,
        }
    }

    /// Adopts the Raft index of a response, or counts the response as a regression.
    fn record_index(&mut self, update: &EntryUpdate) {
        // The cache task decides in the same way whether to accept an older index (see
        // `CacheTask::apply_update`), so that both tasks agree on the entry's index.
        let is_reset = update.has_leader && self.regressions >= MAX_REGRESSIONS;
        if update.index >= self.index || is_reset {
            self.index = update.index;
            self.regressions = 0;
        } else if update.has_leader {
            self.regressions += 1;
        }
    }

    /// Waits after a successful read, until the next one is due.
    async fn wait_before_next_read(&self) {
        if self.regressions > 0 {
            tokio::time::sleep(REGRESSION_DELAY).await;
            return;
        }
        tokio::time::sleep(MIN_READ_INTERVAL).await;
        if self.is_heartbeat && self.shared.source.take_server_changed() {
            // Wake the other watchers, so that their blocking queries move to the new server too.
            // The heartbeat now goes to that server, and says nothing about the previous one.
            self.shared.wakeup.send_replace(());
        }
    }

    /// Waits after a failure, until the backoff ends or shortly after a server comes back.
    async fn wait_before_retry(&self, failures: u32, wakeup: &mut watch::Receiver<()>) {
        let delay = tokio::time::sleep(backoff(&self.shared.config, failures, self.is_heartbeat));
        tokio::select! {
            () = delay => {}
            Ok(()) = wakeup.changed() => {
                // The heartbeat entry retries immediately, because it wakes all the others.
                if !self.is_heartbeat {
                    tokio::time::sleep(jittered(WAKEUP_JITTER)).await;
                }
            }
        }
    }
}

/// Returns a random duration between half of `time` and all of it.
fn jittered(time: Duration) -> Duration {
    time / 2 + (time / 2).mul_f64(rand::rng().random())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn backoff_grows_up_to_its_limit() {
        let config = Config::default();
        for (failures, is_heartbeat, max_millis) in [
            (1, true, 100),
            (2, true, 200),
            (3, false, 400),
            (30, true, 5_000),
            // This many doublings would overflow 32 bits.
            (33, true, 5_000),
            (u32::MAX, false, 60_000),
        ] {
            let delay = backoff(&config, failures, is_heartbeat);
            let max = Duration::from_millis(max_millis);
            assert!(delay >= max / 2 && delay <= max, "{failures}: {delay:?}");
        }
    }
}
