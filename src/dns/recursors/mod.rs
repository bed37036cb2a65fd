//! Answers names outside herald's zones through the recursors, and follows aliases that lead there.
//!
//! Owns the messages to the client; `resolver` asks the recursors and keeps their answers. All of it
//! runs on the slow path, in places of its own.
//!
//! **Invariant**: an alias of the catalog waits in vain for its target only once, until that is answered.

mod resolver;

use std::sync::{Arc, Mutex};
use std::time::Duration;

use futures_util::future::{self, BoxFuture, FutureExt as _};
use hickory_proto::op::{Edns, Message, OpCode, Query, ResponseCode};
use hickory_proto::rr::{self, RData, Record, RecordType};
use hickory_proto::serialize::binary::BinEncodable as _;
use tokio::sync::Semaphore;

use self::resolver::{Figures, Request, Resolver};
use super::handler::{ReceivedQuery, Reply};
use super::name::Name;
use super::options::RecursorOptions;
use super::settings::{Home, Settings};
use crate::metrics::Metrics;

/// Longest wait of an alias for the addresses of its target.
const ALIAS_WAIT: Duration = Duration::from_secs(1);
/// That wait where no answer is expected: enough for a recursor that is back and has the name cached.
const ALIAS_WAIT_SHORT: Duration = Duration::from_millis(2);

/// The way to the recursors. Clones share the cache and the bound.
#[derive(Clone, Debug)]
pub struct Recursors {
    /// Made by the first query, and again after a reload has changed the options.
    resolver: Arc<Mutex<Option<Arc<Resolver>>>>,
    in_flight: Arc<Semaphore>,
    figures: Figures,
}

/// The part that the recursors have added to a query.
#[derive(Default)]
pub(super) struct Completion {
    /// The whole answer; `None` if they have given nothing.
    pub(super) answer: Option<Vec<u8>>,
    /// The lookup, if the answer did not wait for it. Its end fills the cache.
    pub(super) unfinished: Option<BoxFuture<'static, Option<Message>>>,
}

impl Recursors {
    /// Allows `in_flight_max` queries to wait for recursors at a time.
    pub fn new(in_flight_max: usize, metrics: &Metrics) -> Self {
        Self {
            resolver: Arc::default(),
            in_flight: Arc::new(Semaphore::new(in_flight_max)),
            figures: Figures::new(metrics),
        }
    }

    fn resolver(&self, options: &RecursorOptions) -> Arc<Resolver> {
        let mut current = self.resolver.lock().expect("no holder of this lock panics");
        current.take_if(|resolver| resolver.options != *options);
        let (in_flight, figures) = (&self.in_flight, &self.figures);
        let new = || Arc::new(Resolver::new(options, in_flight.clone(), figures.clone()));
        Arc::clone(current.get_or_insert_with(new))
    }

    /// Takes the `step` that memory has left to the recursors. `message` is the query, or the answer so far.
    pub(super) async fn complete(
        &self,
        step: Reply,
        message: &[u8],
        received: &ReceivedQuery,
        settings: &Settings,
    ) -> Completion {
        match step {
            Reply::Alias { octets_max, .. } => self.follow(message, octets_max, settings).await,
            Reply::Forward => Completion {
                answer: self.answer(message, received, settings).await,
                unfinished: None,
            },
            _ => Completion::default(),
        }
    }

    /// Answers `query` from the cache or a recursor; `None` if no recursor gives an answer.
    async fn answer(
        &self,
        query: &[u8],
        received: &ReceivedQuery,
        settings: &Settings,
    ) -> Option<Vec<u8>> {
        let query = Message::from_vec(query).ok()?;
        let question = query.queries.first()?;
        let dnssec_ok = query.edns.as_ref().is_some_and(|it| it.flags().dnssec_ok);
        let request = Request {
            question: Query::query(question.name.clone(), question.query_type),
            dnssec_ok,
            checking_disabled: query.checking_disabled,
            is_alias: false,
        };
        let found = self.resolver(&settings.recursors).resolve(request).await?;

        let mut answer = Message::response(query.id, OpCode::Query);
        answer.metadata.response_code = found.response_code;
        answer.metadata.recursion_desired = query.recursion_desired;
        answer.metadata.recursion_available = true;
        answer.metadata.checking_disabled = query.checking_disabled;
        // RFC 6840 §5.8: only a client that has set DO or AD is told that the data is authentic.
        answer.metadata.authentic_data =
            found.authentic_data && (dnssec_ok || query.authentic_data);
        answer.answers = found.answers;
        answer.authorities = found.authorities;
        answer.additionals = found.additionals;
        let accepted = query.edns.as_ref().map(Edns::max_payload);
        if accepted.is_some() {
            let edns = answer.edns.insert(Edns::new());
            edns.set_max_payload(settings.edns_size);
            edns.set_dnssec_ok(dnssec_ok);
        }
        answer.queries = query.queries;
        fit(answer, received.answer_max(accepted, settings), true)
    }

    /// Appends the addresses of the outside name that `answer` ends in: stub resolvers follow no CNAME
    /// themselves.
    async fn follow(&self, answer: &[u8], octets_max: u16, settings: &Settings) -> Completion {
        let mut followed = Completion::default();
        let parsed = Message::from_vec(answer).ok();
        let Some((question, mut message)) =
            parsed.and_then(|it| Some((outside_question(&it, settings)?, it)))
        else {
            return followed;
        };
        let resolver = self.resolver(&settings.recursors);
        let wait = if resolver.is_hopeless(&question) {
            ALIAS_WAIT_SHORT
        } else {
            ALIAS_WAIT
        };
        let asked = question.query_type;
        let (asking, request) = (Arc::clone(&resolver), Request::of_alias(question.clone()));
        let lookup = async move { asking.resolve(request).await }.boxed();
        match future::select(lookup, tokio::time::sleep(wait).boxed()).await {
            future::Either::Left((Some(found), _))
                if found.response_code == ResponseCode::NoError =>
            {
                let is_wanted =
                    |it: &Record| [asked, RecordType::CNAME].contains(&it.record_type());
                message
                    .answers
                    .extend(found.answers.into_iter().filter(is_wanted));
                followed.answer = fit(message, octets_max, settings.enable_truncate);
            }
            future::Either::Left(_) => {}
            future::Either::Right(((), lookup)) => {
                resolver.note_late(question);
                followed.unfinished = Some(lookup);
            }
        }
        followed
    }
}

/// Makes the question for the name that `answer` ends in, if that is outside all zones.
fn outside_question(answer: &Message, settings: &Settings) -> Option<Query> {
    let RData::CNAME(rr::rdata::CNAME(target)) = &answer.answers.last()?.data else {
        return None;
    };
    let mut name = Name::default();
    name.read(&target.to_bytes().ok()?)?;
    let question = Query::query(target.clone(), answer.queries.first()?.query_type);
    matches!(settings.home(&name), Home::Outside).then_some(question)
}

/// Encodes as much of `message` as fits. TC is set if answers are left out and `may_truncate`.
fn fit(mut message: Message, octets_max: u16, may_truncate: bool) -> Option<Vec<u8>> {
    loop {
        let octets = message.to_vec().ok()?;
        if octets.len() <= octets_max.into() {
            return Some(octets);
        }
        // RFC 2181 §9: a missing additional section is no reason for TC.
        if !message.additionals.is_empty() {
            message.additionals.clear();
            continue;
        }
        message.metadata.truncation |= may_truncate;
        match (message.authorities.len(), message.answers.len()) {
            (0, 0) => return None,
            (0, answers) => message.answers.truncate(answers * 3 / 4),
            _ => message.authorities.clear(),
        }
    }
}
