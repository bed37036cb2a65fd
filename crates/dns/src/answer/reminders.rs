//! Limits the log lines about partial answers to one an hour for each service.
//!
//! **Invariant**: a worker looks at what others have told only now and then, and never waits.

use std::collections::hash_map::DefaultHasher;
use std::hash::{Hash, Hasher};
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;

use herald_base::clock;
use herald_types::ServiceName;

/// Time between two lines of the log about one service.
const PAUSE: Duration = Duration::from_secs(3600);

/// Services that are told of within one pause, at most.
const PLACES: usize = 1024;

/// Places that one service may have.
const WAYS: usize = 4;

/// A worker checks one in this many partial answers for a log line that is due.
const LOOK_EVERY: u32 = 64;

/// The first partial answers of a worker, all of which it checks.
const FIRST_LOOKS: u32 = 1024;

/// Which services the log has told of in the last hour, for all workers of an agent.
#[derive(Debug, smart_default::SmartDefault)]
pub struct Reminders {
    #[default(clock::monotonic())]
    started: std::time::Instant,
    /// Half a hash of the service's name, and the second after the start at which it was told of,
    /// counted from 1.
    #[default((0..PLACES).map(|_| AtomicU64::new(0)).collect())]
    told: Box<[AtomicU64]>,
}

impl Reminders {
    /// Whether a service is to be told of now. If so, it counts as told.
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
        free.is_some_and(|(place, told)| {
            let taken = place.compare_exchange(told, entry, Ordering::Relaxed, Ordering::Relaxed);
            taken.is_ok()
        })
    }
}

/// Rations a worker's looks at [`Reminders`]: each costs as much as a small answer.
#[derive(Debug)]
pub(crate) struct Teller {
    reminders: Option<Arc<Reminders>>,
    /// Grows by 1 with each partial answer; a look takes [`LOOK_EVERY`].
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
