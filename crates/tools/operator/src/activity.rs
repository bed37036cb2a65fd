//! Counts DNS queries and catalog changes per minute, for the last hour.

use std::collections::VecDeque;
use std::sync::Arc;
use std::time::Duration;

use itertools::Itertools as _;
use parking_lot::Mutex;
use serde::Serialize;

use herald_runtime::task::Tasks;

const INTERVAL: Duration = Duration::from_secs(60);
const MAX_SAMPLES: usize = 60;

/// Numbers of events, either since the agent started or in one minute.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize)]
#[serde(rename_all = "PascalCase")]
pub struct Counts {
    /// DNS queries over UDP.
    pub queries: u64,
    /// Those that were shed, or got an RCODE other than NOERROR and NXDOMAIN.
    pub errors: u64,
    /// Entries added to the catalog's history of changes. `None` on a client agent, which has no
    /// history.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub changes: Option<u64>,
}

impl Counts {
    /// Returns the increase since `start`. If a total has decreased, as after a restore, its
    /// increase is zero.
    fn since(self, start: Self) -> Self {
        let changes = match (start.changes, self.changes) {
            (Some(start), Some(end)) => Some(end.saturating_sub(start)),
            (None, Some(_)) => Some(0),
            (_, None) => None,
        };
        Self {
            queries: self.queries.saturating_sub(start.queries),
            errors: self.errors.saturating_sub(start.errors),
            changes,
        }
    }
}

/// The totals at the start of each recent minute.
pub struct Activity {
    /// Returns the counts since the agent started.
    totals: Box<dyn Fn() -> Counts + Send + Sync>,
    /// Oldest first.
    samples: Mutex<VecDeque<Counts>>,
}

impl Activity {
    /// Starts to sample `totals`.
    pub fn start(totals: impl Fn() -> Counts + Send + Sync + 'static, tasks: &Tasks) -> Arc<Self> {
        let samples = Mutex::new([totals()].into());
        let activity = Arc::new(Self { totals: Box::new(totals), samples });

        let shared = Arc::clone(&activity);
        tasks.spawn_named("activity", async move {
            loop {
                tokio::time::sleep(INTERVAL).await;
                let mut samples = shared.samples.lock();
                samples.push_back((shared.totals)());
                if samples.len() > MAX_SAMPLES {
                    samples.pop_front();
                }
            }
        });
        activity
    }

    /// Returns the counts of up to 60 minutes, oldest first. The last minute is not over yet.
    pub fn minutes(&self) -> Vec<Counts> {
        let samples = self.samples.lock();
        let totals = samples.iter().copied().chain([(self.totals)()]);
        totals.tuple_windows().map(|(start, end): (Counts, Counts)| end.since(start)).collect()
    }
}

#[cfg(test)]
mod tests {
    use herald_runtime::clock;

    use super::*;

    #[tokio::test(start_paused = true)]
    async fn only_the_last_hour_is_kept() {
        let start = clock::now();
        let totals =
            move || Counts { queries: (clock::now() - start).as_secs(), ..Counts::default() };
        let activity = Activity::start(totals, &Tasks::new());

        tokio::time::sleep(Duration::from_secs(2 * 3_600 + 10)).await;

        // 59 whole minutes, and ten seconds of the current one.
        let queries: Vec<_> = activity.minutes().iter().map(|minute| minute.queries).collect();
        assert_eq!(queries, [vec![60; 59], vec![10]].concat());
    }

    #[tokio::test(start_paused = true)]
    async fn changes_are_counted_per_minute_and_never_negative() {
        let current = Arc::new(Mutex::new(Counts { queries: 9, errors: 0, changes: Some(100) }));
        let shared = Arc::clone(&current);
        let tasks = Tasks::new();
        let activity = Activity::start(move || *shared.lock(), &tasks);

        current.lock().changes = Some(103);
        tokio::time::sleep(Duration::from_secs(61)).await;
        // Restoring a snapshot lowers the total.
        current.lock().changes = Some(50);

        let changes: Vec<_> = activity.minutes().iter().map(|minute| minute.changes).collect();
        assert_eq!(changes, [Some(3), Some(0)]);
    }
}
