//! Logs on a client agent that the servers have lost their leader, and that they have one again.
//!
//! It needs no timer or request of its own: a server without a leader sends a heartbeat every 2 s.

use std::time::Duration;

use tokio::time::Instant;

use herald_api::MAX_LAST_CONTACT;
use herald_runtime::clock;

/// How long all responses must be stale before that is logged. A single one may come from an
/// isolated server, which the agent then leaves.
const CONFIRMATION_TIME: Duration = Duration::from_secs(3);

/// Logs the start and the end of each period without a leader.
#[derive(Debug, Default)]
pub(super) struct LeaderLog {
    /// Whether any server has had a leader since this agent started.
    has_seen_leader: bool,
    /// When the first of the current run of stale responses arrived.
    stale_since: Option<Instant>,
    /// Whether that run has been logged.
    is_logged: bool,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Event {
    /// There has been no leader since this agent started, which is normal in a new cluster.
    Waiting,
    Lost,
    Elected,
}

impl LeaderLog {
    /// Records the response of a server that has last heard from the leader `last_contact` ago.
    pub(super) fn record(&mut self, last_contact: Duration) {
        match self.update(clock::now(), last_contact) {
            Some(Event::Waiting) => tracing::info!("waiting for the servers to elect a leader"),
            Some(Event::Lost) => tracing::warn!(
                "the servers have no leader, and may have lost their quorum: writes fail, and DNS \
                 answers may be stale; run `herald status`"
            ),
            Some(Event::Elected) => tracing::info!("the servers have a leader now"),
            None => {}
        }
    }

    fn update(&mut self, now: Instant, last_contact: Duration) -> Option<Event> {
        if last_contact <= MAX_LAST_CONTACT {
            let was_logged = self.is_logged;
            *self = Self { has_seen_leader: true, stale_since: None, is_logged: false };
            return was_logged.then_some(Event::Elected);
        }

        let stale_since = *self.stale_since.get_or_insert(now);
        if self.is_logged || now < stale_since + CONFIRMATION_TIME {
            return None;
        }
        self.is_logged = true;
        Some(if self.has_seen_leader { Event::Lost } else { Event::Waiting })
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Returns the events for heartbeats that are 2 s apart and report these last contacts.
    fn events(last_contact_seconds: &[u64]) -> Vec<Event> {
        let mut log = LeaderLog::default();
        let mut now = clock::now();
        let mut events = Vec::new();
        for seconds in last_contact_seconds {
            now += Duration::from_secs(2);
            events.extend(log.update(now, Duration::from_secs(*seconds)));
        }
        events
    }

    #[test]
    fn each_outage_is_logged_at_its_start_and_its_end() {
        let outages = [0, 2, 4, 6, 8, 10, 12, 14, 0].repeat(2);
        assert_eq!(events(&outages), [Event::Lost, Event::Elected].repeat(2));
    }

    #[test]
    fn elections_and_isolated_servers_are_not_logged() {
        assert!(events(&[0, 2, 4, 0]).is_empty());
        assert!(events(&[0, 60, 62, 0, 66, 0]).is_empty());
    }

    #[test]
    fn new_cluster_causes_no_warning() {
        let never = u64::MAX;
        assert_eq!(events(&[never, never, never, never, 0]), [Event::Waiting, Event::Elected]);
    }
}
