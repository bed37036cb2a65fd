//! Load shedding: decides which queries to drop under overload, so that the rest are answered
//! promptly.
//!
//! A queue absorbs bursts, but one that never empties delays every query. A single late query does
//! not prove overload, because the process may just have been waiting for a CPU. Its client is
//! still waiting, so it is answered. The queue is *standing* if, for a whole deadline, it was never
//! empty and the shortest wait exceeded the target. From then on, queries older than the target are
//! shed, and the kernel's receive buffer is shrunk to what can be answered in half the target: a
//! query that the kernel drops costs this thread nothing, while a queued one costs a receive. Once
//! the queue is seen empty, shedding stops and the buffer grows back step by step.
//!
//! This module is pure: the time is passed in with each batch. It is wall-clock time, the only kind
//! that the kernel stamps datagrams with. A clock jump costs at most one wrong window.

use std::time::Duration;

/// Minimum size of the receive buffer, as the kernel accounts for it: about 300 small queries.
const OCTETS_MIN: usize = 128 * 1024;

/// Measurement windows per deadline while the buffer is shrunk.
const WINDOWS: u32 = 4;

/// The load shedding state of one socket.
#[derive(Debug)]
pub(crate) struct Queue {
    deadline: Duration,
    target: Duration,
    octets_max: usize,
    octets: usize,
    /// Whether the queue was never empty for a whole window, and its queries waited too long.
    stands: bool,
    /// When the last batch was read.
    read: Duration,
    window: Window,
}

/// The waiting times of the batches since `start`.
#[derive(Debug)]
struct Window {
    start: Duration,
    batches: u32,
    sum: Duration,
    least: Duration,
    /// Whether a batch emptied the queue.
    emptied: bool,
}

/// The decision about one batch.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct Verdict {
    /// Queries that have waited longer than this are shed. With `None`, none are.
    pub(crate) wait_max: Option<Duration>,
    /// The new size of the kernel's receive buffer, if it changes.
    pub(crate) resize: Option<usize>,
}

impl Queue {
    /// Creates a shedder for a buffer of `max_bytes`. Once the queue has been standing for
    /// `deadline`, no query waits longer than `target`.
    pub(crate) fn new(deadline: Duration, target: Duration, octets_max: usize) -> Self {
        Self {
            deadline,
            target: target.min(deadline),
            octets_max,
            octets: octets_max,
            stands: false,
            read: Duration::ZERO,
            window: Window::new(Duration::ZERO),
        }
    }

    /// Records a batch read at `now` (time since the epoch) whose oldest query waited `wait`, and
    /// decides what to shed.
    pub(crate) fn observe(&mut self, now: Duration, wait: Duration) -> Verdict {
        let resize = self.turn(now).filter(|octets| *octets != self.octets);
        if let Some(octets) = resize {
            self.octets = octets;
        }
        let received = now.saturating_sub(wait);
        // Queries arrive in order. If the oldest arrived after the previous batch was read, that
        // batch emptied the queue.
        if received >= self.read {
            self.stands = false;
            self.window.emptied = true;
        }
        self.read = now;
        // Queries that were queued before the buffer shrank say nothing about its current size.
        if !self.is_cut() || received >= self.window.start {
            self.window.note(wait);
        }
        let wait_max = self.stands.then_some(self.target);
        Verdict { wait_max, resize }
    }

    fn is_cut(&self) -> bool {
        self.octets < self.octets_max
    }

    /// Closes the window if its time is up, and returns the buffer size that follows from it.
    fn turn(&mut self, now: Duration) -> Option<usize> {
        let length = if self.is_cut() {
            self.deadline / WINDOWS
        } else {
            self.deadline
        };
        let past = now.checked_sub(self.window.start);
        if past.is_some_and(|past| past < length) {
            return None;
        }
        let window = std::mem::replace(&mut self.window, Window::new(now));
        match past {
            None => return None, // the clock was set back
            Some(past) if past > 2 * self.deadline => {
                // The process was idle or stopped, so the old measurements no longer apply.
                self.stands = false;
                return Some(self.octets_max);
            }
            Some(_) => {}
        }
        let wait = window.sum.checked_div(window.batches)?;
        self.stands = !window.emptied && (self.is_cut() || window.least > self.target);
        match (self.stands, self.is_cut()) {
            (true, true) => Some(self.adjust(wait)),
            (true, false) => Some(self.scale(wait)),
            (false, _) => Some(self.grow()),
        }
    }

    /// Returns the next size of a shrunk buffer in which queries waited `wait` on average.
    fn adjust(&self, wait: Duration) -> usize {
        if wait > self.target * 3 / 4 {
            self.scale(wait)
        } else if wait < self.target / 4 {
            self.grow()
        } else {
            self.octets
        }
    }

    /// Returns twice the current size, up to the maximum.
    fn grow(&self) -> usize {
        self.octets.saturating_mul(2).min(self.octets_max)
    }

    /// Returns the size at which a query would wait half the target, given that it waits `wait`
    /// now. Waiting time is proportional to the buffer size.
    fn scale(&self, wait: Duration) -> usize {
        let wanted = u128::try_from(self.octets).unwrap_or(u128::MAX) * self.target.as_nanos();
        let octets = wanted / (2 * wait.as_nanos()).max(1);
        let octets = usize::try_from(octets).unwrap_or(usize::MAX);
        octets.clamp(OCTETS_MIN.min(self.octets), self.octets)
    }
}

impl Window {
    fn new(start: Duration) -> Self {
        Self {
            start,
            batches: 0,
            sum: Duration::ZERO,
            least: Duration::MAX,
            emptied: false,
        }
    }

    fn note(&mut self, wait: Duration) {
        self.batches += 1;
        self.sum = self.sum.saturating_add(wait);
        self.least = self.least.min(wait);
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const DEADLINE: Duration = Duration::from_millis(100);
    const TARGET: Duration = Duration::from_millis(5);
    const FULL: usize = 4 << 20;

    fn ms(millis: u64) -> Duration {
        Duration::from_secs(1_000) + Duration::from_millis(millis)
    }

    /// Feeds one batch per millisecond in `times`. `wait` maps the buffer size to the oldest
    /// query's wait.
    fn run(
        queue: &mut Queue,
        times: std::ops::Range<u64>,
        wait: impl Fn(usize) -> Duration,
    ) -> Verdict {
        let mut last = None;
        for time in times {
            let waited = wait(queue.octets);
            last = Some(queue.observe(ms(time), waited));
        }
        last.unwrap()
    }

    fn queue() -> Queue {
        Queue::new(DEADLINE, TARGET, FULL)
    }

    /// Models a server that takes 80 ms to drain a full buffer.
    fn standing(octets: usize) -> Duration {
        let (octets, full) = (u32::try_from(octets).unwrap(), u32::try_from(FULL).unwrap());
        Duration::from_millis(80) * (octets / 4_096) / (full / 4_096)
    }

    /// Answer everything and leave the buffer size unchanged.
    const ALL: Verdict = Verdict {
        wait_max: None,
        resize: None,
    };

    #[test]
    fn a_burst_that_drains_is_answered_whole() {
        let mut queue = queue();
        run(&mut queue, 0..200, |_| Duration::from_micros(10));
        let verdict = run(&mut queue, 200..290, |_| Duration::from_millis(60));
        assert_eq!(verdict, ALL);
        let verdict = run(&mut queue, 290..400, |_| Duration::from_micros(10));
        assert_eq!(verdict, ALL);
    }

    #[test]
    fn queries_that_wait_alone_are_answered_however_late() {
        // As in a container that may run for 10 ms of every 100 ms.
        let mut queue = queue();
        for turn in 1..100 {
            assert_eq!(
                queue.observe(ms(turn * 100), Duration::from_millis(90)),
                ALL
            );
        }
        // The same holds if more queries are waiting than fit in one batch.
        for turn in 100..200 {
            for batch in 0..5 {
                let waited = Duration::from_millis(90 - 10 * batch);
                assert_eq!(queue.observe(ms(turn * 100 + batch), waited), ALL);
            }
        }
    }

    #[test]
    fn a_late_query_after_an_overload_is_answered() {
        let mut queue = queue();
        let verdict = run(&mut queue, 0..1_000, standing);
        assert_eq!(verdict.wait_max, Some(TARGET));
        let verdict = queue.observe(ms(1_060), Duration::from_millis(50));
        assert_eq!(verdict.wait_max, None);
    }

    #[test]
    fn a_standing_queue_is_cut_to_less_than_the_target() {
        let mut queue = queue();
        let verdict = run(&mut queue, 0..250, standing);
        assert_eq!(verdict.wait_max, Some(TARGET));
        assert!(standing(queue.octets) <= TARGET / 2, "{}", queue.octets);
        // It settles there.
        let settled = queue.octets;
        run(&mut queue, 250..5_000, standing);
        assert_eq!(queue.octets, settled);
    }

    #[test]
    fn the_queue_is_whole_again_within_a_second_after_the_load() {
        let mut queue = queue();
        run(&mut queue, 0..1_000, standing);
        let verdict = run(&mut queue, 1_000..2_000, |_| Duration::from_micros(50));
        assert_eq!(queue.octets, FULL);
        assert_eq!(verdict, ALL);
    }

    #[test]
    fn a_pause_or_a_set_clock_sheds_and_cuts_nothing() {
        let mut queue = queue();
        run(&mut queue, 0..150, |_| Duration::from_micros(10));
        // Stopped for half a second: everything queued is old, but it drains.
        assert_eq!(queue.observe(ms(650), Duration::from_millis(499)), ALL);
        let verdict = run(&mut queue, 651..740, |_| Duration::from_millis(400));
        assert_eq!(verdict, ALL);
        let back = queue.observe(Duration::from_secs(1), Duration::ZERO);
        assert_eq!(back, ALL);
    }

    #[test]
    fn an_idle_time_makes_the_queue_whole() {
        let mut queue = queue();
        run(&mut queue, 0..1_000, standing);
        assert!(queue.octets < FULL);
        queue.observe(ms(1_500), Duration::from_micros(10));
        assert_eq!(queue.octets, FULL);
    }

    #[test]
    fn an_outlier_never_closes_the_queue() {
        let mut queue = queue();
        run(&mut queue, 0..10_000, |_| Duration::from_secs(3_600));
        assert_eq!(queue.octets, OCTETS_MIN);
    }
}
