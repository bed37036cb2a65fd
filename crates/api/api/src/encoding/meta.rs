//! What a response reports besides its rows.

use std::time::Duration;

use herald_subscription::protocol::MAX_LAST_CONTACT;
use herald_types::Index;
use herald_wire::QueryMeta;

/// The `last_contact` of a server that has never heard from a leader: the longest duration that
/// agents can decode.
const NO_CONTACT: Duration = Duration::from_nanos(i64::MAX.unsigned_abs());

/// The Raft index and freshness of a response.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct ReadMeta {
    /// The last Raft index at which the result changed; at least 1.
    pub index: Index,
    /// Whether the server knew a leader.
    pub known_leader: bool,
    /// Time since the server last heard from the leader; zero on the leader.
    pub last_contact: Duration,
    /// An upper bound on the response's age, if it came from the agent's cache.
    pub cache_age: Option<Duration>,
    /// Whether the rules of the caller's token could hide rows of the response.
    pub is_filtered: bool,
}

impl ReadMeta {
    /// The metadata of a server that has no state and has never heard from a leader.
    pub const NEVER_CONTACTED: Self = Self {
        index: Index(1),
        known_leader: false,
        last_contact: NO_CONTACT,
        cache_age: None,
        is_filtered: false,
    };

    /// The metadata of a server that has just caught up with the leader.
    pub const FRESH: Self =
        Self { known_leader: true, last_contact: Duration::ZERO, ..Self::NEVER_CONTACTED };

    /// Returns whether the server knew a leader, and had heard from it recently. A server may
    /// still name a leader that it has not heard from for a long time.
    pub fn has_leader(&self) -> bool {
        self.known_leader && self.last_contact <= MAX_LAST_CONTACT
    }
}

impl From<QueryMeta<'_>> for ReadMeta {
    fn from(meta: QueryMeta<'_>) -> Self {
        Self {
            // Clients treat 0 as "no index" and would never block.
            index: Index(meta.index.max(1)),
            known_leader: meta.known_leader,
            // A negative duration from a peer counts as zero.
            last_contact: Duration::from_nanos(meta.last_contact.try_into().unwrap_or(0)),
            cache_age: None,
            is_filtered: meta.is_filtered,
        }
    }
}

/// Leaves out `is_filtered`, because whether that may be sent depends on the request.
impl From<ReadMeta> for QueryMeta<'_> {
    fn from(meta: ReadMeta) -> Self {
        Self {
            index: meta.index.0,
            known_leader: meta.known_leader,
            last_contact: meta.last_contact.as_nanos().try_into().unwrap_or(i64::MAX),
            ..Self::default()
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn index_of_a_server_is_at_least_one() {
        for (sent, expected) in [(0, 1), (1, 1), (2, 2)] {
            let meta = ReadMeta::from(QueryMeta { index: sent, ..QueryMeta::default() });
            assert_eq!(meta.index, Index(expected));
        }
    }

    #[test]
    fn negative_last_contact_counts_as_zero() {
        let meta = ReadMeta::from(QueryMeta { last_contact: -1, ..QueryMeta::default() });
        assert_eq!(meta.last_contact, Duration::ZERO);
    }

    #[test]
    fn metadata_is_passed_on_without_the_mark_of_filtering() {
        let received = QueryMeta {
            index: 7,
            known_leader: true,
            last_contact: 1_500,
            is_filtered: true,
            ..QueryMeta::default()
        };
        let meta = ReadMeta::from(received.clone());
        assert_eq!(meta.last_contact, Duration::from_nanos(1_500));
        assert!(meta.is_filtered);
        assert_eq!(QueryMeta::from(meta), QueryMeta { is_filtered: false, ..received });
    }

    #[test]
    fn last_contact_is_capped_at_the_longest_duration_of_go() {
        let beyond = ReadMeta { last_contact: Duration::MAX, ..ReadMeta::FRESH };
        assert_eq!(QueryMeta::from(beyond).last_contact, i64::MAX);
        assert_eq!(QueryMeta::from(ReadMeta::NEVER_CONTACTED).last_contact, i64::MAX);
    }
}
