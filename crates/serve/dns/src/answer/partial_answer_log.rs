//! Limits log lines about partial answers (DNS answers that omit some of a service's instances) to
//! one per hour for each service.
//!
//! **Invariant**: a worker (a thread that answers queries) never blocks, and only occasionally
//! consults the table of logged services that all workers share.

use std::collections::hash_map::DefaultHasher;
use std::hash::{Hash, Hasher};
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;

use herald_runtime::clock;
use herald_types::ServiceName;

/// Minimum time between two log lines about one service.
const LOG_INTERVAL: Duration = Duration::from_secs(3600);

/// Maximum number of services logged per interval.
const TABLE_SIZE: usize = 1024;

/// Number of table entries that a service can hash to.
const WAYS: usize = 4;

/// A worker checks whether a log line is due only once per this many partial answers.
const CHECK_EVERY: u32 = 64;

/// A worker checks this many partial answers one by one, before `CHECK_EVERY` starts to apply.
const INITIAL_CHECKS: u32 = 1024;

/// Mask of the lower 32 bits of a hash or a table entry.
const LOWER_HALF: u64 = 0xffff_ffff;

/// The services whose partial answers were logged in the last hour, shared by all workers of an
/// agent.
#[derive(Debug, smart_default::SmartDefault)]
pub struct PartialAnswerLog {
    #[default(clock::monotonic())]
    started: std::time::Instant,
    /// Each entry holds the upper 32 bits of a service name's hash, and in its lower 32 bits the
    /// time when the service was logged. That time is in seconds since `started`, plus 1.
    #[default((0..TABLE_SIZE).map(|_| AtomicU64::new(0)).collect())]
    entries: Box<[AtomicU64]>,
}

impl PartialAnswerLog {
    /// Returns whether a line about `service` is due, and if so records it as logged.
    fn is_due(&self, service: &ServiceName, since_start: Duration) -> bool {
        let mut hasher = DefaultHasher::new();
        service.hash(&mut hasher);
        let hash = hasher.finish();
        // Count from 1, because 0 marks an unused entry.
        let now = since_start.as_secs() + 1;
        let new_entry = (hash & !LOWER_HALF) | (now & LOWER_HALF);

        // The lower half of the hash selects a group of `WAYS` entries.
        let group = usize::try_from(hash & LOWER_HALF).unwrap_or(0) % (TABLE_SIZE / WAYS);
        let start = group * WAYS;
        let slots = self.entries.get(start..start + WAYS).unwrap_or_default();

        let is_recent = |stored: u64| {
            let logged_at = stored & LOWER_HALF;
            logged_at != 0 && now.saturating_sub(logged_at) < LOG_INTERVAL.as_secs()
        };
        let mut free_slot = None;
        for slot in slots {
            let stored = slot.load(Ordering::Relaxed);
            let is_same_service = stored & !LOWER_HALF == hash & !LOWER_HALF;
            if !is_recent(stored) {
                free_slot = free_slot.or(Some((slot, stored)));
            } else if is_same_service {
                return false;
            }
        }
        // If other services fill the group, this service is not logged. That bounds the number of
        // lines.
        let Some((slot, stored)) = free_slot else {
            return false;
        };

        // If another worker claims the entry first, the current worker does not log.
        slot.compare_exchange(stored, new_entry, Ordering::Relaxed, Ordering::Relaxed).is_ok()
    }
}

/// Limits how often a worker checks the [`PartialAnswerLog`], because a check takes as long as a
/// small answer.
#[derive(Debug)]
pub(crate) struct LogThrottle {
    log: Option<Arc<PartialAnswerLog>>,
    /// A token bucket. Each partial answer adds 1, and each check takes [`CHECK_EVERY`].
    credit: u32,
}

impl LogThrottle {
    pub(crate) fn new(log: Option<Arc<PartialAnswerLog>>) -> Self {
        Self { log, credit: INITIAL_CHECKS * CHECK_EVERY }
    }

    /// Counts a partial answer, and returns whether to log a line about `service` now.
    pub(crate) fn is_due(&mut self, service: &ServiceName) -> bool {
        let Some(log) = &self.log else {
            return false;
        };
        self.credit += 1;
        let Some(credit) = self.credit.checked_sub(CHECK_EVERY) else {
            return false;
        };
        self.credit = credit;
        log.is_due(service, clock::monotonic() - log.started)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn numbered_service(number: u32) -> ServiceName {
        format!("web-{number}").parse().unwrap()
    }

    #[test]
    fn service_is_logged_once_per_hour() {
        let log = PartialAnswerLog::default();
        let [web, db]: [ServiceName; 2] = ["web", "db"].map(|name| name.parse().unwrap());
        let minutes = |minutes: u64| Duration::from_secs(60 * minutes);

        assert!(log.is_due(&web, minutes(0)));
        assert!(!log.is_due(&web, minutes(0)));
        assert!(log.is_due(&db, minutes(1)));
        // Service names are case-insensitive.
        assert!(!log.is_due(&"WEB".parse().unwrap(), minutes(59)));
        assert!(log.is_due(&web, minutes(60)));
        assert!(!log.is_due(&web, minutes(61)));
        assert!(!log.is_due(&db, minutes(60)));
    }

    #[test]
    fn worker_checks_all_initial_answers_then_samples() {
        let mut throttle = LogThrottle::new(Some(Arc::default()));
        // Counts the log lines due for one partial answer of each service in the range.
        let mut due = |numbers: std::ops::Range<u32>| {
            numbers.filter(|number| throttle.is_due(&numbered_service(*number))).count()
        };

        // At first every answer is checked. A few services may find their table entries taken.
        assert!(due(0..100) > 90);
        // Use up the initial credit. Afterwards only 10 of 640 answers are checked.
        due(100..2000);
        assert!(due(2000..2640) <= 10);
    }

    #[test]
    fn many_services_cannot_flood_the_log() {
        let log = PartialAnswerLog::default();

        let logged = (0..10_000)
            .filter(|number| log.is_due(&numbered_service(*number), Duration::ZERO))
            .count();

        assert!((TABLE_SIZE / 2..=TABLE_SIZE).contains(&logged));
    }
}
