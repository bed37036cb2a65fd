//! The leader's observations of other servers: how long each has been silent or caught up, and
//! which server responds at an address from gossip.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use futures_util::future::join_all;
use tokio::time::Instant;

use herald_base::clock;
use herald_raft::{Contact, Identity, Raft, ServerId};
use herald_types::Index;

use super::plan::{Answer, Calls, Place, Record};

/// Maximum log entries that a learner may lag behind to count as caught up.
const LAG_MAX: u64 = 1_000;
/// Timeout of a probe.
const ANSWER: Duration = Duration::from_secs(3);
/// Maximum concurrent probes. Silent addresses must not delay the others for long.
const CALLS_MAX: usize = 16;
/// Maximum endpoints tracked. Evicted ones are probed again.
const PLACES_MAX: usize = 1_024;
/// How long a response stays valid.
const FRESH: Duration = Duration::from_secs(2);
/// Initial and maximum backoff before a silent endpoint is probed again.
const RETRY: [Duration; 2] = [Duration::from_millis(500), Duration::from_secs(30)];

/// Tracks since when each server has been in its current state, as seen by this leader.
#[derive(Debug, Default)]
pub(super) struct History {
    /// When this leader first saw each server in the cluster.
    known: BTreeMap<ServerId, Instant>,
    close: BTreeMap<ServerId, Instant>,
}

impl History {
    /// Updates the history from the current Raft contacts, and returns an observation for each
    /// server.
    pub(super) fn update(
        &mut self,
        servers: impl Iterator<Item = ServerId>,
        contacts: &BTreeMap<ServerId, Contact>,
        last: Index,
        now: Instant,
    ) -> BTreeMap<ServerId, Record> {
        let servers: BTreeSet<_> = servers.collect();
        self.known.retain(|id, _| servers.contains(id));
        self.close.retain(|id, _| servers.contains(id));
        let record = |id| {
            let since = *self.known.entry(id).or_insert(now);
            let contact = contacts.get(&id);
            let near = |at: &Index| last.0.saturating_sub(at.0) <= LAG_MAX;
            let answers = contact.is_some_and(|contact| contact.answers);
            let is_close = answers && contact.and_then(|it| it.matched).as_ref().is_some_and(near);
            if !is_close {
                self.close.remove(&id);
            }
            let close = is_close.then(|| *self.close.entry(id).or_insert(now));
            // This leader knows nothing about the time before it took over.
            let led = now.saturating_duration_since(since);
            let silent = contact.and_then(|contact| contact.silent).unwrap_or(led);
            let record = Record {
                silent: if answers {
                    Duration::ZERO
                } else {
                    silent.min(led)
                },
                close: close.map_or(Duration::ZERO, |from| now.saturating_duration_since(from)),
            };
            (id, record)
        };
        servers.iter().copied().map(record).collect()
    }
}

/// The cached result of a probe.
#[derive(Debug)]
struct Call {
    answer: Answer,
    /// When the result expires.
    until: Instant,
}

impl Call {
    /// Returns the number of unanswered probes since the last response.
    fn in_vain(&self) -> u32 {
        match self.answer {
            Answer::Identity(_) => 0,
            Answer::Silence(calls) => calls,
        }
    }
}

/// Probes endpoints for their identity, and caches the results.
#[derive(Debug, Default)]
pub(super) struct CallHistory(BTreeMap<Place, Call>);

impl CallHistory {
    /// Returns the results that have not expired.
    pub(super) fn answers(&self, now: Instant) -> Calls {
        let fresh = self.0.iter().filter(|(_, call)| now < call.until);
        fresh
            .map(|(place, call)| (*place, call.answer.clone()))
            .collect()
    }

    /// Probes a bounded number of these endpoints, those with the fewest failures first.
    pub(super) async fn call(&mut self, raft: &Raft, places: BTreeSet<Place>) {
        let mut places: Vec<_> = places.into_iter().collect();
        places.sort_by_cached_key(|place| {
            let before = self.0.get(place);
            (before.map_or(0, Call::in_vain), rand::random::<u32>())
        });
        places.truncate(CALLS_MAX);
        let call = |place: Place| async move {
            let identity = raft.identify(place.0, place.1);
            let identity = tokio::time::timeout(ANSWER, identity).await;
            (place, identity.ok().and_then(Result::ok))
        };
        let answers = join_all(places.into_iter().map(call)).await;
        let now = clock::now();
        self.0.retain(|_, call| now < call.until + RETRY[1]);
        for (place, answer) in answers {
            self.note(place, answer, now);
        }
    }

    fn note(&mut self, place: Place, answer: Option<Identity>, now: Instant) {
        let before = self.0.remove(&place).map_or(0, |call| call.in_vain());
        if self.0.len() >= PLACES_MAX {
            self.0.pop_first();
        }
        let (answer, holds) = if let Some(identity) = answer {
            (Answer::Identity(identity), FRESH)
        } else {
            let pause = RETRY[0] * 2_u32.saturating_pow(before.min(10));
            (Answer::Silence(before + 1), pause.min(RETRY[1]))
        };
        let until = now + holds;
        self.0.insert(place, Call { answer, until });
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const ID: ServerId = ServerId(2);

    fn contact(matched: Option<u64>, silent: Option<u64>) -> BTreeMap<ServerId, Contact> {
        let contact = Contact {
            answers: silent == Some(0),
            silent: silent.map(Duration::from_secs),
            matched: matched.map(Index),
        };
        BTreeMap::from([(ID, contact)])
    }

    #[tokio::test(start_paused = true)]
    async fn a_learner_is_close_while_it_lacks_few_entries_and_answers() {
        let (mut history, start) = (History::default(), clock::now());
        let mut close = |contact, last, second| {
            let now = start + Duration::from_secs(second);
            let records = history.update([ID].into_iter(), &contact, Index(last), now);
            records[&ID].close.as_secs()
        };
        assert_eq!(close(contact(Some(4_000), Some(0)), 5_001, 1), 0);
        assert_eq!(close(contact(Some(5_000), Some(0)), 5_001, 2), 0);
        assert_eq!(close(contact(Some(5_000), Some(0)), 5_001, 9), 7);
        // Both silence and lag reset the time.
        assert_eq!(close(contact(Some(5_000), Some(1)), 5_001, 10), 0);
        assert_eq!(close(contact(Some(5_000), Some(0)), 5_001, 11), 0);
        assert_eq!(close(contact(Some(5_000), Some(0)), 9_001, 12), 0);
        assert_eq!(close(contact(None, Some(0)), 9_001, 13), 0);
    }

    #[tokio::test(start_paused = true)]
    async fn a_new_leader_has_missed_nobody_for_longer_than_it_leads() {
        let (mut history, start) = (History::default(), clock::now());
        let mut silent = |contacts, second| {
            let now = start + Duration::from_secs(second);
            let records = history.update([ID].into_iter(), &contacts, Index(1), now);
            records[&ID].silent.as_secs()
        };
        assert_eq!(silent(contact(None, Some(90)), 0), 0);
        assert_eq!(silent(BTreeMap::new(), 7), 7);
        assert_eq!(silent(contact(None, Some(3)), 8), 3);
        assert_eq!(silent(contact(None, Some(0)), 9), 0);
    }

    #[tokio::test(start_paused = true)]
    async fn a_place_without_an_answer_is_called_again_after_longer_and_longer_pauses() {
        let (mut called, place) = (CallHistory::default(), (ID, ([127, 0, 0, 1], 1).into()));
        let mut pauses = Vec::new();
        for calls in 1..=8 {
            let now = clock::now();
            called.note(place, None, now);
            let until = called.0[&place].until;
            let silence = Answer::Silence(calls);
            assert_eq!(called.answers(now), Calls::from([(place, silence)]));
            assert_eq!(called.answers(until), Calls::new());
            pauses.push((until - now).as_millis());
            tokio::time::advance(until - now).await;
        }
        assert_eq!(
            pauses,
            [500, 1_000, 2_000, 4_000, 8_000, 16_000, 30_000, 30_000]
        );
    }
}
