//! Load shedding: decides which queries to drop under overload, so that the rest are answered
//! promptly.
//!
//! A queue absorbs bursts, but a queue that never empties delays every query. A single query that
//! has waited long does not prove overload, because the process may just have been waiting for a
//! CPU. The client is still waiting, so such a query is answered.
//!
//! Two durations control shedding: `deadline` (100 ms by default) and `target` (5 ms). The queue is
//! *standing* if it was never empty during a whole `deadline`, and even the shortest wait in that
//! time exceeded `target`. From then on, queries that have waited longer than `target` are shed.
//! The kernel's receive buffer is also shrunk to what the worker can answer in half of `target`,
//! because a query that the kernel drops costs this thread nothing, whereas a queued one must be
//! read. Once the queue is seen empty, shedding stops and the buffer grows back step by step.
//!
//! This module does no I/O and reads no clock: the time is passed in with each batch of queries
//! that the worker thread reads. It is wall-clock time, because the kernel timestamps datagrams
//! with that clock. Waits are measured in consecutive time windows, and a clock jump spoils at most
//! one of them.

use std::time::Duration;

/// Minimum size of the receive buffer, as the kernel accounts for it: about 300 small queries.
const MIN_BUFFER_BYTES: usize = 128 * 1024;

/// While the buffer is shrunk, a measurement window lasts `deadline` divided by this number.
const WINDOWS_PER_DEADLINE: u32 = 4;

/// The load shedding state of one socket.
#[derive(Debug)]
pub(crate) struct LoadShedder {
    deadline: Duration,
    target: Duration,
    max_buffer_bytes: usize,
    buffer_bytes: usize,
    /// Whether the queue was never empty for a whole window, and its queries waited too long.
    is_standing: bool,
    /// When the last batch was read.
    last_read: Duration,
    window: Window,
}

/// The waiting times of the batches since `start`. The wait of a batch is that of its oldest query.
#[derive(Debug)]
struct Window {
    start: Duration,
    /// Number of batches recorded.
    batches: u32,
    /// Sum of their waiting times.
    total_wait: Duration,
    min_wait: Duration,
    /// Whether a batch emptied the queue.
    emptied: bool,
}

/// The decision about one batch.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct ShedDecision {
    /// Queries that have waited longer than this are shed. With `None`, none are.
    pub(crate) max_wait: Option<Duration>,
    /// The new size of the kernel's receive buffer, if it changes.
    pub(crate) resize: Option<usize>,
}

impl LoadShedder {
    /// Creates a shedder for a receive buffer of `max_bytes`. Once the queue has not been empty for
    /// `deadline`, queries that have waited longer than `target` are shed.
    pub(crate) fn new(deadline: Duration, target: Duration, max_bytes: usize) -> Self {
        Self {
            deadline,
            target: target.min(deadline),
            max_buffer_bytes: max_bytes,
            buffer_bytes: max_bytes,
            is_standing: false,
            last_read: Duration::ZERO,
            window: Window::new(Duration::ZERO),
        }
    }

    /// Records a batch read at `now` (time since the epoch) whose oldest query waited `wait`, and
    /// decides what to shed.
    pub(crate) fn observe(&mut self, now: Duration, wait: Duration) -> ShedDecision {
        let next_size = self.roll_window(now);
        let resize = next_size.filter(|bytes| *bytes != self.buffer_bytes);
        if let Some(bytes) = resize {
            self.buffer_bytes = bytes;
        }

        let received = now.saturating_sub(wait);
        // Queries arrive in order. If the oldest query of this batch arrived after the previous
        // batch was read, then the previous batch emptied the queue.
        if received >= self.last_read {
            self.is_standing = false;
            self.window.emptied = true;
        }
        self.last_read = now;
        // Queries that were queued before the buffer shrank say nothing about its current size.
        if !self.is_shrunk() || received >= self.window.start {
            self.window.record(wait);
        }

        let max_wait = self.is_standing.then_some(self.target);
        ShedDecision { max_wait, resize }
    }

    /// Returns whether the queue is standing.
    pub(crate) fn is_standing(&self) -> bool {
        self.is_standing
    }

    fn is_shrunk(&self) -> bool {
        self.buffer_bytes < self.max_buffer_bytes
    }

    /// Ends the measurement window if its time is up, and returns the buffer size that its
    /// measurements call for. Returns `None` if the window goes on, or if it has no usable
    /// measurements.
    fn roll_window(&mut self, now: Duration) -> Option<usize> {
        // Measure more often while the buffer is shrunk, so that its size adapts and recovers
        // quickly.
        let length =
            if self.is_shrunk() { self.deadline / WINDOWS_PER_DEADLINE } else { self.deadline };
        let elapsed = now.checked_sub(self.window.start);
        if elapsed.is_some_and(|elapsed| elapsed < length) {
            return None;
        }

        let window = std::mem::replace(&mut self.window, Window::new(now));
        // `elapsed` is `None` if the clock was set back.
        let elapsed = elapsed?;
        if elapsed > 2 * self.deadline {
            // The process was idle or stopped, so the old measurements no longer apply.
            self.is_standing = false;
            return Some(self.max_buffer_bytes);
        }

        // The division fails for a window without batches. Such a window says nothing, so the size
        // stays.
        let mean_wait = window.total_wait.checked_div(window.batches)?;
        // A shrunk buffer keeps waits short by itself. So while it is shrunk, only an empty queue
        // proves that the overload is over.
        self.is_standing = !window.emptied && (self.is_shrunk() || window.min_wait > self.target);
        if !self.is_standing {
            Some(self.grow())
        } else if self.is_shrunk() {
            Some(self.adjust(mean_wait))
        } else {
            Some(self.shrink(mean_wait))
        }
    }

    /// Returns the next size of a shrunk buffer in which queries waited `wait` on average.
    fn adjust(&self, wait: Duration) -> usize {
        // Keep the size while the wait is between 1/4 and 3/4 of the target, so that the size
        // settles instead of oscillating.
        if wait > self.target * 3 / 4 {
            self.shrink(wait)
        } else if wait < self.target / 4 {
            self.grow()
        } else {
            self.buffer_bytes
        }
    }

    /// Returns twice the current size, up to the maximum.
    fn grow(&self) -> usize {
        let doubled = self.buffer_bytes.saturating_mul(2);
        doubled.min(self.max_buffer_bytes)
    }

    /// Returns the size at which a query would wait half the target, given that it waits `wait`
    /// now. Waiting time is proportional to the buffer size.
    fn shrink(&self, wait: Duration) -> usize {
        let current_bytes = u128::try_from(self.buffer_bytes).unwrap_or(u128::MAX);
        let scaled_bytes = current_bytes * self.target.as_nanos() / (2 * wait.as_nanos()).max(1);
        let bytes = usize::try_from(scaled_bytes).unwrap_or(usize::MAX);
        // Never grow the buffer here, even if it was configured below the minimum.
        bytes.clamp(MIN_BUFFER_BYTES.min(self.buffer_bytes), self.buffer_bytes)
    }
}

impl Window {
    fn new(start: Duration) -> Self {
        Self {
            start,
            batches: 0,
            total_wait: Duration::ZERO,
            min_wait: Duration::MAX,
            emptied: false,
        }
    }

    fn record(&mut self, wait: Duration) {
        self.batches += 1;
        self.total_wait = self.total_wait.saturating_add(wait);
        self.min_wait = self.min_wait.min(wait);
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const DEADLINE: Duration = Duration::from_millis(100);
    const TARGET: Duration = Duration::from_millis(5);
    /// The configured size of the receive buffer, 4 MiB.
    const FULL: usize = 4 << 20;

    /// Returns the wall-clock time `millis` ms after an arbitrary start.
    fn ms(millis: u64) -> Duration {
        Duration::from_secs(1_000) + Duration::from_millis(millis)
    }

    /// Feeds one batch per millisecond in `times`, and returns the last decision. `wait` maps the
    /// buffer size to the oldest query's wait.
    fn run(
        queue: &mut LoadShedder,
        times: std::ops::Range<u64>,
        wait: impl Fn(usize) -> Duration,
    ) -> ShedDecision {
        let mut last = None;
        for time in times {
            let waited = wait(queue.buffer_bytes);
            last = Some(queue.observe(ms(time), waited));
        }
        last.unwrap()
    }

    fn queue() -> LoadShedder {
        LoadShedder::new(DEADLINE, TARGET, FULL)
    }

    /// Returns the wait under overload with a buffer of `bytes`, for a server that takes 80 ms to
    /// drain a full buffer.
    fn overloaded(bytes: usize) -> Duration {
        let pages = |size: usize| u32::try_from(size / 4_096).unwrap();
        Duration::from_millis(80) * pages(bytes) / pages(FULL)
    }

    /// Answer everything and leave the buffer size unchanged.
    const ANSWER_ALL: ShedDecision = ShedDecision { max_wait: None, resize: None };

    #[test]
    fn burst_that_drains_is_fully_answered() {
        let mut queue = queue();
        run(&mut queue, 0..200, |_| Duration::from_micros(10));
        // The burst lasts 90 ms, which is less than the deadline.
        let decision = run(&mut queue, 200..290, |_| Duration::from_millis(60));
        assert_eq!(decision, ANSWER_ALL);
        let decision = run(&mut queue, 290..400, |_| Duration::from_micros(10));
        assert_eq!(decision, ANSWER_ALL);
    }

    #[test]
    fn late_queries_without_standing_queue_are_answered() {
        // These waits occur in a container that may run for only 10 ms of every 100 ms.
        let mut queue = queue();
        for round in 1..100 {
            assert_eq!(queue.observe(ms(round * 100), Duration::from_millis(90)), ANSWER_ALL);
        }
        // The same holds if more queries are waiting than fit in one batch.
        for round in 100..200 {
            for batch in 0..5 {
                let waited = Duration::from_millis(90 - 10 * batch);
                assert_eq!(queue.observe(ms(round * 100 + batch), waited), ANSWER_ALL);
            }
        }
    }

    #[test]
    fn late_query_after_overload_is_answered() {
        let mut queue = queue();
        let decision = run(&mut queue, 0..1_000, overloaded);
        assert_eq!(decision.max_wait, Some(TARGET));
        // This query arrived after the last batch was read, so the queue was empty in between.
        let decision = queue.observe(ms(1_060), Duration::from_millis(50));
        assert_eq!(decision.max_wait, None);
    }

    #[test]
    fn standing_queue_shrinks_the_buffer_until_waits_are_below_target() {
        let mut queue = queue();
        let decision = run(&mut queue, 0..250, overloaded);
        assert_eq!(decision.max_wait, Some(TARGET));
        assert!(overloaded(queue.buffer_bytes) <= TARGET / 2, "{}", queue.buffer_bytes);
        // The buffer size then stays the same.
        let settled = queue.buffer_bytes;
        run(&mut queue, 250..5_000, overloaded);
        assert_eq!(queue.buffer_bytes, settled);
    }

    #[test]
    fn buffer_recovers_within_a_second_after_overload() {
        let mut queue = queue();
        run(&mut queue, 0..1_000, overloaded);
        let decision = run(&mut queue, 1_000..2_000, |_| Duration::from_micros(50));
        assert_eq!(queue.buffer_bytes, FULL);
        assert_eq!(decision, ANSWER_ALL);
    }

    #[test]
    fn pause_or_clock_jump_neither_sheds_nor_shrinks() {
        let mut queue = queue();
        run(&mut queue, 0..150, |_| Duration::from_micros(10));
        // The process was stopped for half a second: every queued query is old, but the queue
        // drains.
        assert_eq!(queue.observe(ms(650), Duration::from_millis(499)), ANSWER_ALL);
        let decision = run(&mut queue, 651..740, |_| Duration::from_millis(400));
        assert_eq!(decision, ANSWER_ALL);
        // The clock is set back.
        let back = queue.observe(Duration::from_secs(1), Duration::ZERO);
        assert_eq!(back, ANSWER_ALL);
    }

    #[test]
    fn idle_period_restores_full_buffer() {
        let mut queue = queue();
        run(&mut queue, 0..1_000, overloaded);
        assert!(queue.buffer_bytes < FULL);
        queue.observe(ms(1_500), Duration::from_micros(10));
        assert_eq!(queue.buffer_bytes, FULL);
    }

    #[test]
    fn outlier_never_shrinks_buffer_below_minimum() {
        let mut queue = queue();
        run(&mut queue, 0..10_000, |_| Duration::from_secs(3_600));
        assert_eq!(queue.buffer_bytes, MIN_BUFFER_BYTES);
    }
}
