//! Limits the rate and the concurrency of fetches: the one-time reads with which an agent asks the
//! servers about a name, usually one that it has not cached.

use std::time::Duration;

use tokio::time::Instant;

/// A token bucket combined with a limit on fetches in flight.
#[derive(Debug)]
pub(super) struct FetchLimiter {
    per_second: f64,
    tokens: f64,
    last_refill: Instant,
    in_flight: usize,
    max_in_flight: usize,
}

impl FetchLimiter {
    /// Creates a limiter whose bucket is full at `now`.
    pub(super) fn new(per_second: u32, max_in_flight: usize, now: Instant) -> Self {
        let per_second = f64::from(per_second);
        Self { per_second, tokens: per_second, last_refill: now, in_flight: 0, max_in_flight }
    }

    /// Admits a fetch if both limits allow it, and returns whether it did.
    pub(super) fn try_acquire(&mut self, now: Instant) -> bool {
        if self.in_flight >= self.max_in_flight {
            return false;
        }
        self.refill(now);
        if self.tokens < 1.0 {
            return false;
        }
        self.tokens -= 1.0;
        self.in_flight += 1;
        true
    }

    /// Admits a fetch if the limit on fetches in flight allows it, and returns whether it did.
    pub(super) fn try_acquire_ignoring_rate(&mut self) -> bool {
        if self.in_flight >= self.max_in_flight {
            return false;
        }
        self.in_flight += 1;
        true
    }

    /// Records that a fetch has finished.
    pub(super) fn release(&mut self) {
        self.in_flight = self.in_flight.saturating_sub(1);
    }

    fn refill(&mut self, now: Instant) {
        let elapsed = now.saturating_duration_since(self.last_refill);
        // The bucket holds one second's worth of tokens, which bounds a burst.
        let seconds = elapsed.min(Duration::from_secs(1)).as_secs_f64();
        self.tokens = (self.tokens + seconds * self.per_second).min(self.per_second);
        self.last_refill = now;
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use herald_runtime::clock;

    const PER_SECOND: u32 = 500;

    /// Attempts 2,000 fetches that finish at once, and returns how many were admitted.
    fn admitted_of_burst(limiter: &mut FetchLimiter) -> usize {
        let mut admitted = 0;
        for _ in 0..2_000 {
            if limiter.try_acquire(clock::now()) {
                limiter.release();
                admitted += 1;
            }
        }
        admitted
    }

    #[tokio::test(start_paused = true)]
    async fn rate_is_limited() {
        let max_in_flight = 64;
        let mut limiter = FetchLimiter::new(PER_SECOND, max_in_flight, clock::now());
        assert_eq!(admitted_of_burst(&mut limiter), 500);

        tokio::time::advance(Duration::from_millis(100)).await;
        assert_eq!(admitted_of_burst(&mut limiter), 50);

        // However long the pause, the bucket holds only 500 tokens.
        tokio::time::advance(Duration::from_secs(60)).await;
        assert_eq!(admitted_of_burst(&mut limiter), 500);
        assert!(limiter.try_acquire_ignoring_rate(), "a repeated fetch is not rate-limited");
    }

    #[tokio::test(start_paused = true)]
    async fn concurrency_is_limited() {
        let max_in_flight = 2;
        let mut limiter = FetchLimiter::new(PER_SECOND, max_in_flight, clock::now());
        // Both kinds of fetch count against the limit of two.
        assert!(limiter.try_acquire(clock::now()));
        assert!(limiter.try_acquire_ignoring_rate());
        assert!(!limiter.try_acquire(clock::now()));
        assert!(!limiter.try_acquire_ignoring_rate());

        limiter.release();
        assert!(limiter.try_acquire(clock::now()));
    }
}
