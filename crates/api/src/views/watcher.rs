//! Keeps one view up to date with a loop of blocking queries.

use std::sync::atomic::Ordering;
use std::time::Duration;

use rand::RngExt;
use tokio::sync::watch;

use herald_types::{Consistency, Index};

use super::shared::{MAX_REGRESSIONS, ReadReport, Shared, WatchTiming};
use super::{ReadOptions, ViewKey, heartbeat};

impl WatchTiming {
    /// Returns how long each blocking query waits. With more `views` than permits the wait is
    /// shortened, so that all get a turn.
    fn wait_time(&self, views: usize) -> Duration {
        if views <= self.max_blocking_queries {
            return self.wait;
        }
        let permits = u32::try_from(self.max_blocking_queries).unwrap_or(u32::MAX);
        let views = u32::try_from(views).unwrap_or(u32::MAX);
        self.wait.min(self.round_time * permits / views.max(1))
    }

    /// Returns the exponential backoff after consecutive `failures`, with jitter.
    fn backoff(&self, failures: u32, is_heartbeat: bool) -> Duration {
        let max = if is_heartbeat {
            self.max_heartbeat_backoff
        } else {
            self.max_backoff
        };
        let factor = 2_u32.saturating_pow(failures.saturating_sub(1));
        jittered(self.min_backoff.saturating_mul(factor).min(max))
    }
}

/// The task that keeps one view up to date.
#[derive(Debug)]
pub(super) struct ViewWatcher {
    pub(super) shared: Shared,
    pub(super) key: ViewKey,
    /// Distinguishes the successive views of one name.
    pub(super) generation: u64,
    /// The index of the latest known data.
    pub(super) index: Index,
    /// Number of consecutive responses with an older index.
    pub(super) regressions: u8,
    /// Whether this is the view of `consul`, whose heartbeat shows whether servers are reachable.
    pub(super) is_heartbeat: bool,
}

/// The result of one read.
enum Outcome {
    Reported,
    Failed,
    /// The read was cancelled and is to be sent again.
    Interrupted,
    /// The view task has stopped.
    Stopped,
}

impl ViewWatcher {
    /// Runs until the future is dropped or the view task stops.
    pub(super) async fn run(mut self) {
        let mut wakeup = self.shared.wakeup.subscribe();
        let mut failures = 0_u32;
        let is_polled = self.key.is_polled();
        loop {
            // Sleep before the first poll too, because the initial fetch has just read the view.
            // After a failure, the backoff replaces this delay.
            if is_polled && failures == 0 {
                tokio::time::sleep(jittered(self.shared.timing.poll_interval)).await;
            }
            // Only wake-ups that arrive from here on concern this read.
            wakeup.mark_unchanged();
            match self.read(is_polled, &mut wakeup).await {
                Outcome::Reported => {
                    // Servers are reachable again, so wake the watchers that are backing off.
                    if self.is_heartbeat && failures > 0 {
                        self.shared.wakeup.send_replace(());
                    }
                    failures = 0;
                    let timing = &self.shared.timing;
                    let is_lagging = self.regressions > 0;
                    tokio::time::sleep(if is_lagging {
                        timing.regression_delay
                    } else {
                        timing.min_interval
                    })
                    .await;
                    // Once the data is current, cheap heartbeats replace full reads until it
                    // changes.
                    if self.is_heartbeat && !is_lagging {
                        heartbeat::run_until_change(&self.shared, self.index).await;
                    }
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

    /// Performs one read and reports the result to the view task.
    async fn read(&mut self, is_polled: bool, wakeup: &mut watch::Receiver<()>) -> Outcome {
        let timing = &self.shared.timing;
        // The heartbeat needs no permit, so that other views cannot starve it.
        let _permit = if self.is_heartbeat {
            None
        } else {
            self.shared.permits.acquire().await.ok()
        };
        let options = ReadOptions {
            consistency: Consistency::Stale,
            // If the last response had an older index, the server's indexes may have been reset. Do
            // not block then, because they may never reach this view's index.
            index: if self.regressions > 0 {
                Index::ZERO
            } else {
                self.index
            },
            wait: if self.is_heartbeat {
                timing.heartbeat_interval
            } else {
                timing.wait_time(self.shared.view_count.load(Ordering::Relaxed))
            },
            timeout: timing.timeout,
            is_watch: true,
        };
        let interrupted = async {
            // `shared` holds the sender, so this cannot fail.
            drop(wakeup.changed().await);
            tokio::time::sleep(jittered(timing.wakeup_jitter)).await;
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
        // After a response with an older index, the view task may have accepted the older data. It
        // must then see this update, even if the index seems unchanged.
        let has_changed = is_polled || update.index != self.index || self.regressions > 0;
        // This mirrors the rule in `ViewTask::apply_update`, so that both agree on the index.
        if update.index < self.index && !(update.has_leader && self.regressions >= MAX_REGRESSIONS)
        {
            self.regressions += u8::from(update.has_leader);
        } else {
            (self.index, self.regressions) = (update.index, 0);
        }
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

    /// Waits after a failure, until the backoff ends or shortly after a server comes back.
    async fn wait_before_retry(&self, failures: u32, wakeup: &mut watch::Receiver<()>) {
        let timing = &self.shared.timing;
        let delay = tokio::time::sleep(timing.backoff(failures, self.is_heartbeat));
        tokio::select! {
            () = delay => {}
            Ok(()) = wakeup.changed() => {
                // The heartbeat view retries immediately, because it wakes all the others.
                if !self.is_heartbeat {
                    tokio::time::sleep(jittered(timing.wakeup_jitter)).await;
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
    fn wait_shrinks_when_views_exceed_permits() {
        let timing = WatchTiming::default();
        assert_eq!(timing.wait_time(1), timing.wait);
        assert_eq!(timing.wait_time(1_000), timing.wait);
        assert_eq!(timing.wait_time(2_000), Duration::from_secs(10));
        assert!(timing.wait_time(8_192) * 8_192 / 1_000 <= timing.round_time);
    }

    #[test]
    fn backoff_grows_up_to_its_limit() {
        let timing = WatchTiming::default();
        for (failures, is_heartbeat, max) in [
            (1, true, 100),
            (2, true, 200),
            (3, false, 400),
            (30, true, 5_000),
            (33, true, 5_000),
            (u32::MAX, false, 60_000),
        ] {
            let (delay, max) = (
                timing.backoff(failures, is_heartbeat),
                Duration::from_millis(max),
            );
            assert!(delay >= max / 2 && delay <= max, "{failures}: {delay:?}");
        }
    }
}
