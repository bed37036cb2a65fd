//! Rate-limits log lines that remote peers can trigger.

use herald_runtime::log::INTERVAL;

use crate::actions::Time;

pub(super) use herald_runtime::log::OncePerMinute;

/// Counts occurrences and reports their number at most once a minute.
#[derive(Debug, Default)]
pub(super) struct ThrottledCounter {
    count: u64,
    last_logged: Option<Time>,
}

impl ThrottledCounter {
    /// Counts one occurrence. If a log line is due, returns the number of occurrences since the
    /// previous log line.
    pub(super) fn add(&mut self, now: Time) -> Option<u64> {
        self.count += 1;
        let is_recent = |last: Time| now.saturating_sub(last) < INTERVAL;
        if self.last_logged.is_some_and(is_recent) {
            return None;
        }
        self.last_logged = Some(now);
        Some(std::mem::take(&mut self.count))
    }
}

#[cfg(test)]
mod tests {
    use std::time::Duration;

    use super::*;

    fn at(seconds: u64) -> Time {
        Duration::from_secs(seconds)
    }

    #[test]
    fn reports_count_at_most_once_a_minute() {
        let mut counter = ThrottledCounter::default();
        assert_eq!(counter.add(at(0)), Some(1));
        assert_eq!(counter.add(at(1)), None);
        assert_eq!(counter.add(at(59)), None);
        // The count covers the two unreported occurrences and this one.
        assert_eq!(counter.add(at(60)), Some(3));
    }
}
