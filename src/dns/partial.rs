//! Answers that leave instances out, and who is told of that: the client in an extended error where
//! it fits, the operator in the log.
//!
//! **Invariant**: a worker looks at what others have told only now and then, and never waits.

use std::collections::hash_map::DefaultHasher;
use std::fmt;
use std::hash::{Hash, Hasher};
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;

use crate::clock;
use crate::types::ServiceName;

use super::answer::{Context, Tools};
use super::lookup::ServiceMatch;
use super::select::Kind;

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
/// Octets that an extended error with the shortest portion takes.
const ERROR_OCTETS_MIN: usize = 6 + "1 of 2 instances".len();

/// What a client has said of the answers that it takes.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Client {
    /// It asks over TCP.
    Tcp,
    /// It asks over UDP without an OPT record.
    Plain,
    /// It asks over UDP and takes this many octets.
    Edns(u16),
}

impl fmt::Display for Client {
    fn fmt(&self, formatter: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Tcp => formatter.write_str("clients over TCP"),
            Self::Plain => formatter.write_str("clients without EDNS"),
            Self::Edns(octets) => write!(formatter, "clients that announce {octets} octets"),
        }
    }
}

/// How much of a service an answer has.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) struct Portion {
    answered: usize,
    instances: usize,
}

impl fmt::Display for Portion {
    fn fmt(&self, formatter: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(
            formatter,
            "{} of {} instances",
            self.answered, self.instances
        )
    }
}

/// What leaves instances out of an answer.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Limit {
    /// `dns_config.a_record_limit`.
    Addresses,
    /// `dns_config.udp_answer_limit`.
    Answers,
    /// The octets of a message.
    Octets,
}

/// Where an answer was cut off.
#[derive(Clone, Copy, Debug)]
pub(super) struct Cut {
    /// The records that were asked for.
    pub(super) kind: Kind,
    /// Instances that are in the answer.
    pub(super) answered: usize,
    /// What left out the others.
    pub(super) limit: Limit,
    /// Octets that the message has left.
    pub(super) room: usize,
}

/// Which services the log has told of in the last hour, for all workers of an agent.
#[derive(Debug)]
pub struct Reminders {
    started: std::time::Instant,
    /// Half a hash of the service's name, and the second after the start at which it was told of,
    /// counted from 1.
    told: Box<[AtomicU64]>,
}

impl Default for Reminders {
    fn default() -> Self {
        Self {
            started: clock::monotonic(),
            told: (0..PLACES).map(|_| AtomicU64::new(0)).collect(),
        }
    }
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

/// What one worker looks at [`Reminders`] with: seldom, since that costs as much as a small answer.
#[derive(Debug)]
pub(super) struct Teller {
    reminders: Option<Arc<Reminders>>,
    /// Grows by 1 with each partial answer; a look takes [`LOOK_EVERY`].
    credit: u32,
}

impl Teller {
    pub(super) fn new(reminders: Option<Arc<Reminders>>) -> Self {
        Self {
            reminders,
            credit: FIRST_LOOKS * LOOK_EVERY,
        }
    }

    fn is_due(&mut self, service: &ServiceName) -> bool {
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

/// Notes that an answer leaves instances out, and tells of it where that is due.
pub(super) fn note(context: &Context<'_>, tools: &mut Tools, found: &ServiceMatch<'_>, cut: Cut) {
    tools.is_partial = true;
    // With TC, clients know and can ask over TCP.
    let is_told = context.settings.enable_truncate
        && cut.limit != Limit::Addresses
        && context.client != Client::Tcp;
    let is_due = !is_told && tools.teller.is_due(&found.view.name);
    // Without an OPT record there is no extended error.
    let fits = context.client != Client::Plain && cut.room >= ERROR_OCTETS_MIN;
    if !is_due && !fits {
        return;
    }
    let instances = found.pool.count_distinct(context, tools, cut.kind);
    let portion = Portion {
        answered: cut.answered,
        instances: instances.max(cut.answered + 1),
    };
    tools.portion = fits.then_some(portion);
    if is_due {
        tell(context.client, &found.view.name, portion, cut.limit);
    }
}

#[cold]
fn tell(client: Client, service: &ServiceName, portion: Portion, limit: Limit) {
    let key = match (limit, client) {
        (Limit::Addresses, _) => "dns_config.a_record_limit",
        (Limit::Answers, _) => "dns_config.udp_answer_limit",
        (Limit::Octets, Client::Tcp) => "no message can be longer",
        (Limit::Octets, _) => "dns_config.enable_truncate",
    };
    let line = format!("{client} see {portion} of {service}: {key}");
    // A worker never waits: the log may be a pipe that nobody reads just now.
    let write = move || tracing::info!("{line}");
    drop(
        std::thread::Builder::new()
            .name("dns-log".to_owned())
            .spawn(write),
    );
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
