//! Spaces the first runs of new checks.

use std::time::Duration;

use tokio::time::Instant;

/// The minimum interval between the first runs of two checks.
const FIRST_RUN_SPACING: Duration = Duration::from_millis(20);

/// Grants new checks an early run, ahead of their regular schedule, so that new services are
/// discoverable quickly. It allows at most 50 early runs per second, since there may be thousands
/// of new checks at startup.
#[derive(Debug, Default)]
pub(super) struct FirstRunLimiter {
    /// The earliest time for the next early run.
    next: Option<Instant>,
}

impl FirstRunLimiter {
    /// Reserves a time for the early run of a new check. Returns `None` if that time would not
    /// precede `scheduled`, the check's first regular run.
    pub(super) fn reserve(&mut self, now: Instant, scheduled: Instant) -> Option<Instant> {
        let start = match self.next {
            Some(next) => next.max(now),
            None => now,
        };
        if start >= scheduled {
            return None;
        }
        self.next = Some(start + FIRST_RUN_SPACING);
        Some(start)
    }
}
