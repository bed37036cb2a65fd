//! The table of the blocking queries in flight, through which `coalesce` finds an equal one.

use std::collections::HashMap;
use std::sync::Arc;

use bytes::Bytes;
use parking_lot::Mutex;
use tokio::sync::OnceCell;
use tokio::time::Instant;

use herald_types::{Consistency, Datacenter, Index, TokenSecret};

use crate::{MethodError, ReadMeta};

pub(super) type ReadResult = Result<(Bytes, ReadMeta), MethodError>;

/// The blocking queries in flight.
#[derive(Debug, Default)]
pub(super) struct SharedQueries(Mutex<HashMap<Arc<Key>, Arc<OnceCell<Outcome>>>>);

/// What must be equal for callers to share a query.
#[derive(Debug, PartialEq, Eq, Hash)]
pub(super) struct Key {
    pub(super) method: &'static str,
    pub(super) request: Vec<u8>,
    pub(super) token: Option<TokenSecret>,
    pub(super) consistency: Consistency,
    pub(super) datacenter: Option<Datacenter>,
    pub(super) index: Index,
}

/// How a shared query has ended.
#[derive(Debug)]
pub(super) struct Outcome {
    pub(super) result: ReadResult,
    pub(super) sent_at: Instant,
    /// Whether the query returned only because its sender's wait was over.
    pub(super) has_timed_out: bool,
}

/// One caller's share of a query. Dropping the last share removes the query from the table.
pub(super) struct Share<'a> {
    queries: &'a SharedQueries,
    key: &'a Arc<Key>,
    /// The caller that initializes this cell sends the query. The others wait for the value.
    pub(super) outcome: Arc<OnceCell<Outcome>>,
}

impl SharedQueries {
    /// Joins the query in flight for `key`. If there is none, or it has finished, registers a new one.
    pub(super) fn join<'a>(&'a self, key: &'a Arc<Key>) -> Share<'a> {
        let mut queries = self.0.lock();
        let outcome = queries.entry(Arc::clone(key)).or_default();
        if outcome.initialized() {
            *outcome = Arc::default();
        }
        Share { queries: self, key, outcome: Arc::clone(outcome) }
    }
}

impl Drop for Share<'_> {
    fn drop(&mut self) {
        // Release the reference under the lock, so that exactly one caller finds itself the last.
        let mut queries = self.queries.0.lock();
        drop(std::mem::take(&mut self.outcome));
        // A count of 1 is the table's own reference.
        if queries.get(self.key).is_some_and(|outcome| Arc::strong_count(outcome) == 1) {
            queries.remove(self.key);
        }
    }
}

impl Outcome {
    /// Returns whether the response is fresh enough for a caller who arrived at `arrived_at`. An
    /// error has no rows that could be outdated, so it counts as fresh.
    pub(super) fn is_fresh_for(&self, consistency: Consistency, arrived_at: Instant) -> bool {
        arrived_at <= self.sent_at || consistency == Consistency::Stale || self.result.is_err()
    }
}
