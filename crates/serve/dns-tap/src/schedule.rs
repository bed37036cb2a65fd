//! Decides when an agent reports its callers.
//!
//! **Invariant**: the leader gets about [`REPORTS_PER_INTERVAL`] reports in an interval, until there
//! are so many agents that each has reached [`MAX_DELAY`].

use std::time::Duration;

const REPORTS_PER_INTERVAL: usize = 20;
/// An agent without news reports after this many intervals, because the leader may have changed.
const IDLE_INTERVALS: u32 = 30;
/// Maximum time between two reports.
pub(crate) const MAX_DELAY: Duration = Duration::from_secs(600);

#[derive(Debug)]
pub(crate) struct Schedule {
    interval: Duration,
    /// The time since the last report.
    waited: Duration,
    /// The share of the delay after which the next report is due. It is 1 after the first report.
    phase: f64,
}

impl Schedule {
    /// `phase` is from 0 to 1.
    pub(crate) fn new(interval: Duration, phase: f64) -> Self {
        Self { interval, waited: Duration::ZERO, phase }
    }

    /// Lets one interval pass, and returns whether a report is due.
    pub(crate) fn tick(&mut self, agents: usize, has_news: bool) -> bool {
        let turns = u32::try_from(agents.div_ceil(REPORTS_PER_INTERVAL)).unwrap_or(u32::MAX);
        let intervals = if has_news { turns } else { turns.max(IDLE_INTERVALS) };
        let delay = self.interval.saturating_mul(intervals).min(MAX_DELAY);

        self.waited += self.interval;
        if self.waited < delay.mul_f64(self.phase) {
            return false;
        }
        *self = Self::new(self.interval, 1.0);
        true
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Returns the seconds at which the first two reports are due.
    fn reports(agents: usize, has_news: bool) -> Vec<u64> {
        let mut schedule = Schedule::new(Duration::from_secs(10), 0.5);
        let ticks = (10..3_600).step_by(10);
        ticks.filter(|_second| schedule.tick(agents, has_news)).take(2).collect()
    }

    #[test]
    fn delay_grows_with_the_agents_up_to_ten_minutes() {
        assert_eq!(reports(20, true), [10, 20]);
        assert_eq!(reports(200, true), [50, 150]);
        assert_eq!(reports(10_000, true), [300, 900]);
    }

    #[test]
    fn agent_without_news_reports_every_five_minutes() {
        assert_eq!(reports(3, false), [150, 450]);
    }
}
