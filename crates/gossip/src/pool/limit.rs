//! Keeps the log short where others decide how often something happens.

use herald_base::log::INTERVAL;

use crate::actions::Time;

pub(super) use herald_base::log::OncePerMinute;

/// Counts what happens and says once a minute how often.
#[derive(Debug, Default)]
pub(super) struct Tally {
    count: u64,
    told: Option<Time>,
}

impl Tally {
    /// Counts one more. How many there were since the last line, if another is due.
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
