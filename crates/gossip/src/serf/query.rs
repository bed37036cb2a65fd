//! Queries: those that others ask, each heard once, and those of this node that wait for answers.

use std::collections::{BTreeMap, BTreeSet, VecDeque};
use std::net::SocketAddr;
use std::time::Duration;

use herald_base::msgpack::{Reader, Writer, read_map};
use herald_types::Pattern;

use super::clock::Clock;
use super::message::MessageError;
use super::{LamportTime, QueryId, Tags};
use crate::actions::Time;
use crate::swim::Name;

/// Points in time whose queries are remembered; what is older is dropped unread.
const SLOTS: u64 = 512;
/// Queries of one time that are told apart; further ones are dropped.
const EACH_TIME_MAX: usize = 1_024;
/// Type octets of filters.
const FILTER_NODES: u8 = 0;
const FILTER_TAG: u8 = 1;
/// Filters of one query, octets of the expression of one, and octets that it may take compiled.
/// With more the query matches no node: one packet must not keep the pool busy.
const FILTERS_MAX: usize = 16;
const EXPRESSION_OCTETS_MAX: usize = 1_024;
const COMPILED_OCTETS_MAX: usize = 1 << 16;
/// Queries of others that wait for this node's answer, at most.
const PENDING_MAX: usize = 64;
/// Queries of this node that wait for answers, at most.
pub(super) const ASKED_MAX: usize = 128;

/// Queries that were heard of late.
#[derive(Debug)]
pub(super) struct RecentQueries {
    /// Ascending in time, none older than [`SLOTS`].
    slots: VecDeque<(LamportTime, BTreeSet<u32>)>,
    /// What is older than this is of no interest.
    minimum: LamportTime,
}

impl RecentQueries {
    pub(super) fn new(minimum: LamportTime) -> Self {
        let slots = VecDeque::new();
        Self { slots, minimum }
    }

    /// Takes a query that `clock` has witnessed: whether it is news.
    pub(super) fn take(&mut self, clock: Clock, query: QueryId) -> bool {
        let oldest = clock.time().saturating_sub(SLOTS);
        while self.slots.front().is_some_and(|slot| slot.0 < oldest) {
            self.slots.pop_front();
        }
        if query.time < self.minimum || query.time < oldest {
            return false;
        }
        let place = match self.slots.binary_search_by_key(&query.time, |slot| slot.0) {
            Ok(place) => place,
            Err(place) => {
                self.slots.insert(place, (query.time, BTreeSet::new()));
                place
            }
        };
        self.slots
            .get_mut(place)
            .is_some_and(|(_, heard)| heard.len() < EACH_TIME_MAX && heard.insert(query.id))
    }
}

/// Whether the filters of a query match this node. A filter that cannot be read matches no node.
pub(super) fn is_asked(filters: &[&[u8]], own: &str, tags: &Tags) -> bool {
    let mut all = filters.iter();
    filters.len() <= FILTERS_MAX && all.all(|filter| matches(filter, own, tags).unwrap_or(false))
}

fn matches(filter: &[u8], own: &str, tags: &Tags) -> Result<bool, MessageError> {
    let (kind, body) = filter.split_first().ok_or(MessageError::Empty)?;
    let mut reader = Reader::new(body);
    match *kind {
        FILTER_NODES => {
            let mut named = false;
            for _ in 0..reader.array()? {
                named |= reader.octets()? == own.as_bytes();
            }
            Ok(named)
        }
        FILTER_TAG => {
            read_map!(reader {
                b"Tag" => tag = reader.text()?,
                b"Expr" => expression = reader.text()?,
            });
            if expression.len() > EXPRESSION_OCTETS_MAX {
                return Err(MessageError::Field("expression of a filter"));
            }
            let value = tags.get(tag).map_or("", String::as_str);
            // Matching takes time linear in the value, and what is built is bounded.
            let expression = Pattern::with_limit(expression, COMPILED_OCTETS_MAX)
                .map_err(|_| MessageError::Field("expression of a filter"))?;
            Ok(expression.is_match(value))
        }
        kind => Err(MessageError::Type(kind)),
    }
}

/// The filter that lets only `nodes` answer.
pub(super) fn nodes_filter(nodes: &[String]) -> Vec<u8> {
    let mut filter = vec![FILTER_NODES];
    let mut writer = Writer::old(&mut filter);
    writer.array(nodes.len());
    for node in nodes {
        writer.text(node);
    }
    filter
}

/// Where the answer to a query goes, and for how long it is of use.
#[derive(Clone, Debug)]
pub(super) struct Asker {
    /// `None` if it is this node.
    pub(super) address: Option<SocketAddr>,
    pub(super) name: Box<str>,
    pub(super) relay_factor: u8,
    pub(super) deadline: Time,
}

/// Queries that the rest of the agent is to answer. The oldest makes room.
#[derive(Debug, Default)]
pub(super) struct InboundQueries(VecDeque<(QueryId, Asker)>);

impl InboundQueries {
    pub(super) fn push(&mut self, query: QueryId, asker: Asker) {
        if self.0.len() >= PENDING_MAX {
            self.0.pop_front();
        }
        self.0.push_back((query, asker));
    }

    /// Removes a query and returns its sender, unless its deadline has passed.
    pub(super) fn take(&mut self, query: QueryId, now: Time) -> Option<Asker> {
        self.0.retain(|(_, asker)| now <= asker.deadline);
        let place = self.0.iter().position(|(known, _)| *known == query)?;
        self.0.remove(place).map(|(_, asker)| asker)
    }
}

/// One query of this node.
#[derive(Debug)]
struct Question {
    deadline: Time,
    acknowledged: BTreeSet<Name>,
    answered: BTreeSet<Name>,
}

/// Queries of this node that wait for answers.
#[derive(Debug, Default)]
pub(super) struct OwnQueries(BTreeMap<QueryId, Question>);

impl OwnQueries {
    /// Whether one more may be asked.
    pub(super) fn has_room(&self) -> bool {
        self.0.len() < ASKED_MAX
    }

    pub(super) fn begin(&mut self, query: QueryId, deadline: Time) {
        let question = Question {
            deadline,
            acknowledged: BTreeSet::new(),
            answered: BTreeSet::new(),
        };
        self.0.insert(query, question);
    }

    /// Takes an answer (or acknowledgement): whether it is the first of `from`, in time, and one
    /// of at most `names_max`.
    pub(super) fn take(
        &mut self,
        query: QueryId,
        from: &Name,
        acknowledgement: bool,
        now: Time,
        names_max: usize,
    ) -> bool {
        let Some(question) = self.0.get_mut(&query) else {
            return false;
        };
        let names = if acknowledgement {
            &mut question.acknowledged
        } else {
            &mut question.answered
        };
        now <= question.deadline && names.len() < names_max && names.insert(from.clone())
    }

    /// When the time of the next one is over.
    pub(super) fn deadline(&self) -> Option<Time> {
        self.0.values().map(|question| question.deadline).min()
    }

    /// One whose time is over.
    pub(super) fn take_over(&mut self, now: Time) -> Option<QueryId> {
        let (&query, _) = self.0.iter().find(|(_, it)| it.deadline <= now)?;
        self.0.remove(&query).map(|_| query)
    }
}

/// Time for answers where the asker sets none: 16 rounds of gossip for each digit of the number of
/// nodes.
pub(super) fn default_timeout(gossip_interval: Duration, nodes: usize) -> Duration {
    gossip_interval.saturating_mul(16 * digits(nodes))
}

/// `ceil(log10(nodes + 1))`, without floats: how often ten must be multiplied to pass `nodes`.
fn digits(nodes: usize) -> u32 {
    nodes.checked_ilog10().map_or(0, |power| power + 1)
}
