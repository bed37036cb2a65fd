//! Rate-limits log lines that remote peers can trigger.

use herald_base::log::INTERVAL;

use crate::actions::Time;

pub(super) use herald_base::log::OncePerMinute;

/// Counts occurrences and reports their number at most once a minute.
#[derive(Debug, Default)]
pub(super) struct Tally {
    count: u64,
    told: Option<Time>,
}

impl Tally {
    /// Counts one occurrence. If a log line is due, returns the count since the previous one.
    pub(super) fn add(&mut self, now: Time) -> Option<u64> {
        self.count += 1;
        if self
            .told
            .is_some_and(|told| now.saturating_sub(told) < INTERVAL)
        {
            return None;
        }
        self.told = Some(now);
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
    fn what_happens_often_is_told_with_its_number() {
        let mut tally = Tally::default();
        assert_eq!(tally.add(at(0)), Some(1));
        assert_eq!(tally.add(at(1)), None);
        assert_eq!(tally.add(at(59)), None);
        assert_eq!(tally.add(at(60)), Some(3));
    }
}
