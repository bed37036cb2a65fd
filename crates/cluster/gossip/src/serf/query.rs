//! Query state: deduplication and filters for inbound queries, and tracking of responses to
//! outbound ones.

use std::collections::{BTreeMap, BTreeSet, VecDeque};
use std::net::SocketAddr;
use std::time::Duration;

use herald_msgpack::{Reader, Writer, read_map};
use herald_types::Pattern;

use super::clock::LamportClock;
use super::message::MessageError;
use super::{LamportTime, QueryId, Tags};
use crate::actions::Time;
use crate::swim::Name;

/// Number of Lamport times whose queries are retained. Older queries are dropped.
const SLOTS: u64 = 512;
/// Maximum number of distinct queries per Lamport time. Further ones are dropped.
const MAX_QUERIES_PER_SLOT: usize = 1_024;
/// The type byte of a filter that lists node names.
const FILTER_NODES: u8 = 0;
/// The type byte of a filter that matches a tag against a regular expression.
const FILTER_TAG: u8 = 1;
/// Maximum number of filters per query. A query that exceeds this or one of the next two limits
/// matches no node, so that one packet cannot keep the whole pool busy.
const MAX_FILTERS: usize = 16;
/// Maximum length of a filter's regular expression.
const MAX_EXPRESSION_BYTES: usize = 1_024;
/// Maximum size of a filter's compiled regular expression.
const MAX_COMPILED_BYTES: usize = 1 << 16;
/// Maximum number of inbound queries awaiting this node's response.
const MAX_INBOUND_QUERIES: usize = 64;
/// Maximum number of outbound queries in flight.
pub(super) const MAX_OUTBOUND_QUERIES: usize = 128;
/// The default query timeout in gossip intervals, per decimal digit of the number of nodes.
const TIMEOUT_INTERVALS_PER_DIGIT: u32 = 16;

/// Recently seen queries, for deduplication.
#[derive(Debug)]
pub(super) struct RecentQueries {
    /// The query IDs seen at each Lamport time, for at most the last [`SLOTS`] times.
    slots: BTreeMap<LamportTime, BTreeSet<u32>>,
    /// Queries before this time are ignored.
    min_time: LamportTime,
}

impl RecentQueries {
    pub(super) fn new(min_time: LamportTime) -> Self {
        Self { slots: BTreeMap::new(), min_time }
    }

    /// Records a query and returns whether it is new. `clock` must already have advanced past the
    /// query's time.
    pub(super) fn insert(&mut self, clock: LamportClock, query: QueryId) -> bool {
        let oldest = clock.time().saturating_sub(SLOTS);
        while self.slots.keys().next().is_some_and(|time| *time < oldest) {
            self.slots.pop_first();
        }
        // A query this old cannot be checked for being a duplicate, so it is dropped.
        if query.time < self.min_time || query.time < oldest {
            return false;
        }

        let seen = self.slots.entry(query.time).or_default();
        if seen.len() >= MAX_QUERIES_PER_SLOT {
            return false;
        }
        seen.insert(query.id)
    }
}

/// Whether a query's filters match this node. A malformed filter matches no node.
pub(super) fn filters_match(filters: &[&[u8]], local_name: &str, tags: &Tags) -> bool {
    if filters.len() > MAX_FILTERS {
        return false;
    }
    filters.iter().all(|filter| filter_matches(filter, local_name, tags).unwrap_or(false))
}

/// Whether one encoded filter matches this node.
fn filter_matches(filter: &[u8], local_name: &str, tags: &Tags) -> Result<bool, MessageError> {
    let (kind, body) = filter.split_first().ok_or(MessageError::Empty)?;
    let mut reader = Reader::new(body);
    match *kind {
        FILTER_NODES => {
            // Read the whole list even after a match, so that a malformed list is an error.
            let mut is_listed = false;
            for _ in 0..reader.array()? {
                if reader.bytes()? == local_name.as_bytes() {
                    is_listed = true;
                }
            }
            Ok(is_listed)
        }
        FILTER_TAG => {
            read_map!(reader {
                b"Tag" => tag = reader.string()?,
                b"Expr" => expression = reader.string()?,
            });
            if expression.len() > MAX_EXPRESSION_BYTES {
                return Err(MessageError::Field("expression of a filter"));
            }

            // As in Go, a missing tag reads as an empty string, which the expression may still
            // match.
            let value = tags.get(tag).map_or("", String::as_str);
            // Matching is linear in the value's length, and the compiled size is bounded.
            let pattern = Pattern::with_limit(expression, MAX_COMPILED_BYTES)
                .map_err(|_| MessageError::Field("expression of a filter"))?;
            Ok(pattern.is_match(value))
        }
        kind => Err(MessageError::Type(kind)),
    }
}

/// Encodes a filter that matches only `nodes`.
pub(super) fn nodes_filter(nodes: &[String]) -> Vec<u8> {
    let mut filter = vec![FILTER_NODES];
    let mut writer = Writer::old_dialect(&mut filter);
    writer.array(nodes.len());
    for node in nodes {
        writer.string(node);
    }
    filter
}

/// Where to send the response to a query, and until when.
#[derive(Clone, Debug)]
pub(super) struct QueryOrigin {
    /// The sender's address, or `None` if this node sent the query.
    pub(super) address: Option<SocketAddr>,
    pub(super) name: Box<str>,
    pub(super) relay_factor: u8,
    pub(super) deadline: Time,
}

/// Inbound keyring queries, which wait for a response from outside the serf layer. If the queue is
/// full, a new query evicts the oldest.
#[derive(Debug, Default)]
pub(super) struct InboundQueries(VecDeque<(QueryId, QueryOrigin)>);

impl InboundQueries {
    pub(super) fn push(&mut self, query: QueryId, origin: QueryOrigin) {
        if self.0.len() >= MAX_INBOUND_QUERIES {
            self.0.pop_front();
        }
        self.0.push_back((query, origin));
    }

    /// Removes a query and returns its origin. Returns `None` if the query is unknown or its
    /// deadline has passed.
    pub(super) fn take(&mut self, query: QueryId, now: Time) -> Option<QueryOrigin> {
        self.0.retain(|(_, origin)| now <= origin.deadline);
        let index = self.0.iter().position(|(known, _)| *known == query)?;
        self.0.remove(index).map(|(_, origin)| origin)
    }
}

/// An outbound query and the nodes that have responded to it.
#[derive(Debug)]
struct PendingQuery {
    deadline: Time,
    acknowledged: BTreeSet<Name>,
    responded: BTreeSet<Name>,
}

/// Outbound queries that are awaiting responses.
#[derive(Debug, Default)]
pub(super) struct OutboundQueries(BTreeMap<QueryId, PendingQuery>);

impl OutboundQueries {
    /// Whether another query may be started.
    pub(super) fn has_capacity(&self) -> bool {
        self.0.len() < MAX_OUTBOUND_QUERIES
    }

    pub(super) fn start(&mut self, query: QueryId, deadline: Time) {
        let pending =
            PendingQuery { deadline, acknowledged: BTreeSet::new(), responded: BTreeSet::new() };
        self.0.insert(query, pending);
    }

    /// Records a response, or an acknowledgement, from the node `from`. Returns whether to deliver
    /// it, which requires three things: it is the first of its kind from that node, it has arrived
    /// before the deadline, and fewer than `max_names` nodes have sent that kind.
    pub(super) fn record_response(
        &mut self,
        query: QueryId,
        from: &Name,
        acknowledgement: bool,
        now: Time,
        max_names: usize,
    ) -> bool {
        let Some(pending) = self.0.get_mut(&query) else {
            return false;
        };
        // A node may send one acknowledgement and one response. Relays deliver further copies of
        // both.
        let names =
            if acknowledgement { &mut pending.acknowledged } else { &mut pending.responded };
        if now > pending.deadline || names.len() >= max_names {
            return false;
        }
        names.insert(from.clone())
    }

    /// Returns the earliest deadline of any query.
    pub(super) fn deadline(&self) -> Option<Time> {
        self.0.values().map(|pending| pending.deadline).min()
    }

    /// Removes and returns a query whose deadline has passed.
    pub(super) fn pop_expired(&mut self, now: Time) -> Option<QueryId> {
        let (&query, _) = self.0.iter().find(|(_, pending)| pending.deadline <= now)?;
        self.0.remove(&query);
        Some(query)
    }
}

/// Returns the default query timeout for a pool of `nodes`.
pub(super) fn default_timeout(gossip_interval: Duration, nodes: usize) -> Duration {
    // This is `ceil(log10(nodes + 1))`, without floating point.
    let digits = nodes.checked_ilog10().map_or(0, |power| power + 1);
    gossip_interval.saturating_mul(TIMEOUT_INTERVALS_PER_DIGIT * digits)
}
