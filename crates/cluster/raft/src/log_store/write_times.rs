//! Measures the log's writes, to distinguish a slow disk from other problems.

use std::collections::VecDeque;
use std::time::{Duration, Instant};

/// A write of the log that takes this long is slow. Each command that a caller proposes waits for
/// one or two writes of the log.
const SLOW_WRITE: Duration = Duration::from_millis(100);
/// A single write that has been in flight for this long is enough to count the disk as slow.
const STALLED_WRITE: Duration = Duration::from_secs(2);
/// The number of recent writes that are considered. The disk is slow if most of them were slow.
const RECENT_WRITES: usize = 5;
/// How long after its end a write is still considered.
const MAX_AGE: Duration = Duration::from_secs(30);

/// The durations of the latest writes.
#[derive(Debug, Default)]
pub(super) struct WriteTimes {
    in_flight_since: Option<Instant>,
    recent: VecDeque<FinishedWrite>,
}

#[derive(Debug)]
struct FinishedWrite {
    ended_at: Instant,
    duration: Duration,
}

impl WriteTimes {
    pub(super) fn begin(&mut self, now: Instant) {
        self.in_flight_since = Some(now);
    }

    pub(super) fn end(&mut self, now: Instant) {
        let Some(start) = self.in_flight_since.take() else {
            return;
        };
        if self.recent.len() == RECENT_WRITES {
            self.recent.pop_front();
        }
        self.recent.push_back(FinishedWrite { ended_at: now, duration: now - start });
    }

    pub(super) fn is_writing(&self) -> bool {
        self.in_flight_since.is_some()
    }

    /// Returns `None` unless the disk is slow. Otherwise returns how long a stalled write has been
    /// in flight, or else the duration of the fastest of the recent slow writes.
    pub(super) fn slow_write(&self, now: Instant) -> Option<Duration> {
        if let Some(start) = self.in_flight_since {
            let in_flight = now.saturating_duration_since(start);
            if in_flight >= STALLED_WRITE {
                return Some(in_flight);
            }
        }

        let slow: Vec<_> = self
            .recent
            .iter()
            .filter(|write| write.duration >= SLOW_WRITE && now < write.ended_at + MAX_AGE)
            .collect();
        if slow.len() <= RECENT_WRITES / 2 {
            return None;
        }
        slow.iter().map(|write| write.duration).min()
    }
}

#[cfg(test)]
mod tests {
    use herald_runtime::clock;

    use super::*;

    /// Returns the record of consecutive writes that take these times in ms, and when the last
    /// ends.
    fn after_writes(durations: &[u64]) -> (WriteTimes, Instant) {
        let mut times = WriteTimes::default();
        let mut now = clock::monotonic();
        for millis in durations {
            times.begin(now);
            now += Duration::from_millis(*millis);
            times.end(now);
        }
        (times, now)
    }

    #[test]
    fn disk_is_slow_while_most_recent_writes_are() {
        for (durations, expected) in [
            (&[][..], None),
            (&[900, 1, 900, 1, 1], None),
            // Three of five are slow, and the fastest of the three is reported.
            (&[900, 1, 150, 1, 300], Some(150)),
            // The first write is no longer among the last five.
            (&[900, 900, 900, 1, 1, 1], None),
        ] {
            let (times, now) = after_writes(durations);
            assert_eq!(times.slow_write(now), expected.map(Duration::from_millis));
            assert_eq!(times.slow_write(now + MAX_AGE), None);
        }
    }

    #[test]
    fn write_that_does_not_end_makes_the_disk_slow() {
        let (mut times, start) = after_writes(&[1, 1]);
        times.begin(start);
        assert_eq!(times.slow_write(start + SLOW_WRITE), None);
        assert_eq!(times.slow_write(start + MAX_AGE), Some(MAX_AGE));
    }
}
