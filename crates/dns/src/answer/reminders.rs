//! Limits log lines about partial answers to one per hour for each service.
//!
//! **Invariant**: a worker consults the shared table only occasionally, and never blocks.

use std::collections::hash_map::DefaultHasher;
use std::hash::{Hash, Hasher};
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;

use herald_base::clock;
use herald_types::ServiceName;

/// Minimum time between two log lines about one service.
const PAUSE: Duration = Duration::from_secs(3600);

/// Maximum number of services logged per interval.
const PLACES: usize = 1024;

/// Number of table entries that a service can hash to.
const WAYS: usize = 4;

/// A worker checks whether a log line is due for one in this many partial answers.
const LOOK_EVERY: u32 = 64;

/// Number of initial partial answers for which a worker always checks.
const FIRST_LOOKS: u32 = 1024;

/// The services whose partial answers were logged in the last hour, shared by all workers of an
/// agent.
#[derive(Debug, smart_default::SmartDefault)]
pub struct Reminders {
    #[default(clock::monotonic())]
    started: std::time::Instant,
    /// Each entry packs half the hash of a service name with the time it was logged, in seconds
    /// since `started`, counted from 1.
    #[default((0..PLACES).map(|_| AtomicU64::new(0)).collect())]
    told: Box<[AtomicU64]>,
}

impl Reminders {
    /// Returns whether a line about `service` is due, and if so records it as logged.
    fn is_due(&self, service: &ServiceName, since_start: Duration) -> bool {
        let mut hasher = DefaultHasher::new();
        service.hash(&mut hasher);
        let hash = hasher.finish();
        let now = since_start.as_secs() + 1;
        let entry = (hash & !u64::from(u32::MAX)) | (now & u64::from(u32::MAX));
        let start =
            usize::try_from(hash & u64::from(u32::MAX)).unwrap_or(0) % (PLACES / WAYS) * WAYS;
        let places = self.told.get(start..start + WAYS).unwrap_or_default();
        let is_recent = |told: u64| {
            let at = told & u64::from(u32::MAX);
            at != 0 && now.saturating_sub(at) < PAUSE.as_secs()
        };
        let mut free = None;
        for place in places {
            let told = place.load(Ordering::Relaxed);
            if !is_recent(told) {
                free = free.or(Some((place, told)));
            } else if told >> 32 == entry >> 32 {
                return false;
            }
        }
        // If another worker claims the entry first, this one does not log.
        free.is_some_and(|(place, told)| {
            let taken = place.compare_exchange(told, entry, Ordering::Relaxed, Ordering::Relaxed);
            taken.is_ok()
        })
    }
}

/// Throttles a worker's checks of [`Reminders`], each of which costs as much as a small answer.
#[derive(Debug)]
pub(crate) struct Teller {
    reminders: Option<Arc<Reminders>>,
    /// Grows by 1 with each partial answer. A check costs [`LOOK_EVERY`].
    credit: u32,
}

impl Teller {
    pub(crate) fn new(reminders: Option<Arc<Reminders>>) -> Self {
        Self {
            reminders,
            credit: FIRST_LOOKS * LOOK_EVERY,
        }
    }

    pub(crate) fn is_due(&mut self, service: &ServiceName) -> bool {
        let Some(reminders) = &self.reminders else {
            return false;
        };
        self.credit += 1;
        let Some(credit) = self.credit.checked_sub(LOOK_EVERY) else {
            return false;
        };
        self.credit = credit;
        reminders.is_due(service, clock::monotonic() - reminders.started)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_service_is_told_of_once_an_hour() {
        let reminders = Reminders::default();
        let [web, db]: [ServiceName; 2] = ["web", "db"].map(|name| name.parse().unwrap());
        let minutes = |minutes: u64| Duration::from_secs(60 * minutes);
        assert!(reminders.is_due(&web, minutes(0)));
        assert!(!reminders.is_due(&web, minutes(0)));
        assert!(reminders.is_due(&db, minutes(1)));
        assert!(!reminders.is_due(&"WEB".parse().unwrap(), minutes(59)));
        assert!(reminders.is_due(&web, minutes(60)));
        assert!(!reminders.is_due(&web, minutes(61)));
        assert!(!reminders.is_due(&db, minutes(60)));
    }

    #[test]
    fn a_worker_looks_at_every_first_answer_and_then_at_few() {
        let mut teller = Teller::new(Some(Arc::default()));
        let mut due = |names: std::ops::Range<u32>| {
            let names =
                names.map(|number| -> ServiceName { format!("web-{number}").parse().unwrap() });
            names.filter(|name| teller.is_due(name)).count()
        };
        assert!(due(0..100) > 90);
        due(100..2000);
        assert!(due(2000..2640) <= 10);
    }

    #[test]
    fn no_flood_of_services_floods_the_log() {
        let reminders = Reminders::default();
        let due = (0..10_000).filter(|number| {
            let name = format!("web-{number}").parse().unwrap();
            reminders.is_due(&name, Duration::ZERO)
        });
        assert!((PLACES / 2..=PLACES).contains(&due.count()));
    }
}
