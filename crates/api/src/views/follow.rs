//! Keeps one view up to date with a loop of blocking queries.

use std::sync::atomic::Ordering;
use std::time::Duration;

use rand::RngExt;
use tokio::sync::watch;

use herald_types::{Consistency, Index};

use super::shared::{Pace, REGRESSIONS_MAX, ReadReport, Shared};
use super::{ReadOptions, ViewKey, heartbeat};

impl Pace {
    /// Returns how long each blocking query waits. With more `views` than permits the wait is
    /// shortened, so that all get a turn.
    fn wait(&self, views: usize) -> Duration {
        if views <= self.reads_max {
            return self.wait;
        }
        let share = u32::try_from(self.reads_max).unwrap_or(u32::MAX);
        let views = u32::try_from(views).unwrap_or(u32::MAX);
        self.wait.min(self.round * share / views.max(1))
    }

    /// Returns the exponential backoff after consecutive `failures`, with jitter.
    fn pause(&self, failures: u32, beats: bool) -> Duration {
        let most = if beats {
            self.beat_retry_max
        } else {
            self.retry_max
        };
        let factor = 2_u32.saturating_pow(failures.saturating_sub(1));
        staggered(self.retry_min.saturating_mul(factor).min(most))
    }
}

/// The task that keeps one view up to date.
#[derive(Debug)]
pub(super) struct Follower {
    pub(super) shared: Shared,
    pub(super) wanted: ViewKey,
    /// Distinguishes the successive views of one name.
    pub(super) life: u64,
    /// The index of the latest known data.
    pub(super) index: Index,
    /// Number of consecutive responses with an older index.
    pub(super) regressions: u8,
    /// Whether this is the heartbeat view, which shows whether servers are reachable.
    pub(super) beats: bool,
}

/// The result of one read.
enum Outcome {
    Told,
    Failed,
    /// The read was cancelled and is to be sent again.
    Interrupted,
    /// The view task has stopped.
    Ended,
}

impl Follower {
    /// Runs until the future is dropped or the view task stops.
    pub(super) async fn run(mut self) {
        let mut woken = self.shared.woken.subscribe();
        let mut failures = 0_u32;
        let is_polled = self.wanted.is_polled();
        loop {
            if is_polled && failures == 0 {
                tokio::time::sleep(staggered(self.shared.pace.address)).await;
            }
            woken.mark_unchanged();
            match self.read(is_polled, &mut woken).await {
                Outcome::Told => {
                    // Servers are reachable again, so wake the watchers that are backing off.
                    if self.beats && failures > 0 {
                        self.shared.woken.send_replace(());
                    }
                    failures = 0;
                    let pace = &self.shared.pace;
                    let behind = self.regressions > 0;
                    tokio::time::sleep(if behind { pace.behind } else { pace.gap }).await;
                    if self.beats && !behind {
                        heartbeat::until_change(&self.shared, self.index).await;
                    }
                }
                Outcome::Failed => {
                    failures = failures.saturating_add(1);
                    self.rest(failures, &mut woken).await;
                }
                Outcome::Interrupted => {}
                Outcome::Ended => return,
            }
        }
    }

    /// Performs one read and reports the result to the view task.
    async fn read(&mut self, is_polled: bool, woken: &mut watch::Receiver<()>) -> Outcome {
        let pace = &self.shared.pace;
        // The heartbeat needs no permit, so that other views cannot starve it.
        let _place = if self.beats {
            None
        } else {
            self.shared.places.acquire().await.ok()
        };
        let how = ReadOptions {
            consistency: Consistency::Stale,
            // After a regression the server's indexes may have been reset, so do not wait for the
            // old one.
            index: if self.regressions > 0 {
                Index::ZERO
            } else {
                self.index
            },
            wait: if self.beats {
                pace.beat
            } else {
                pace.wait(self.shared.views.load(Ordering::Relaxed))
            },
            limit: pace.limit,
            follows: true,
        };
        let interrupted = async {
            // `shared` holds the sender, so this cannot fail.
            drop(woken.changed().await);
            tokio::time::sleep(staggered(pace.stagger)).await;
        };
        let answer = tokio::select! {
            answer = self.shared.source.read(&self.wanted, &how) => answer,
            () = interrupted, if !self.beats => return Outcome::Interrupted,
        };
        let picture = match answer {
            Ok(picture) => picture,
            Err(error) => {
                tracing::debug!("failed to refresh {}: {error}", self.wanted);
                return Outcome::Failed;
            }
        };
        // After a regression the view task may have accepted older data, so it must see this
        // update.
        let is_news = is_polled || picture.index != self.index || self.regressions > 0;
        if picture.index < self.index && !(picture.follows && self.regressions >= REGRESSIONS_MAX) {
            self.regressions += u8::from(picture.follows);
        } else {
            (self.index, self.regressions) = (picture.index, 0);
        }
        let told = ReadReport::Followed {
            wanted: self.wanted.clone(),
            life: self.life,
            last_contact: picture.last_contact,
            picture: is_news.then_some(picture),
        };
        match self.shared.told.send(told).await {
            Ok(()) => Outcome::Told,
            Err(_) => Outcome::Ended,
        }
    }

    /// Waits after a failure, until the backoff ends or shortly after a server comes back.
    async fn rest(&self, failures: u32, woken: &mut watch::Receiver<()>) {
        let pace = &self.shared.pace;
        let pause = tokio::time::sleep(pace.pause(failures, self.beats));
        tokio::select! {
            () = pause => {}
            Ok(()) = woken.changed() => {
                if !self.beats {
                    tokio::time::sleep(staggered(pace.stagger)).await;
                }
            }
        }
    }
}

/// Returns a random duration between half of `time` and all of it.
fn staggered(time: Duration) -> Duration {
    time / 2 + (time / 2).mul_f64(rand::rng().random())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn more_views_than_places_wait_for_a_shorter_time_each() {
        let pace = Pace::default();
        assert_eq!(pace.wait(1), pace.wait);
        assert_eq!(pace.wait(1_000), pace.wait);
        assert_eq!(pace.wait(2_000), Duration::from_secs(10));
        assert!(pace.wait(8_192) * 8_192 / 1_000 <= pace.round);
    }

    #[test]
    fn pauses_grow_up_to_their_bound() {
        let pace = Pace::default();
        for (failures, beats, most) in [
            (1, true, 100),
            (2, true, 200),
            (3, false, 400),
            (30, true, 5_000),
            (33, true, 5_000),
            (u32::MAX, false, 60_000),
        ] {
            let (pause, most) = (pace.pause(failures, beats), Duration::from_millis(most));
            assert!(pause >= most / 2 && pause <= most, "{failures}: {pause:?}");
        }
    }
}
