//! Asks the recursors in turn through hickory's resolver, and keeps their answers in its cache.
//!
//! Each recursor is a pool of its own. One pool of all would stop at the first SERVFAIL, and a silent
//! recursor would use up the time of the others.

use std::collections::HashSet;
use std::net::SocketAddr;
use std::sync::{Arc, Mutex, MutexGuard};
use std::time::Duration;

use hickory_proto::op::{DnsRequest, DnsRequestOptions, Message, OpCode, Query, ResponseCode};
use hickory_proto::rr::Name;
use hickory_resolver::config::{NameServerConfig, ResolverOpts};
use hickory_resolver::net::runtime::TokioRuntimeProvider;
use hickory_resolver::net::xfer::{DnsHandle as _, FirstAnswer as _};
use hickory_resolver::net::{DnsError, NetError};
use hickory_resolver::{NameServerPool, PoolContext, ResponseCache, TlsConfig, TtlConfig};
use prometheus_client::metrics::counter::Counter;
use rand::seq::SliceRandom as _;
use tokio::sync::Semaphore;
use tokio::time::Instant;

use crate::clock;
use crate::dns::options::{RecursorOptions, Strategy};
use crate::metrics::figures;

/// Most answers in each of the two caches.
const CACHED_MAX: u64 = 4_096;
/// Most octets of an answer that is cached. In memory it takes up to twenty times as many.
const CACHED_OCTETS_MAX: usize = 1_232;
/// Most targets of aliases that are remembered as late.
const LATE_MAX: usize = 1_024;
/// Time for which a recursor that has failed is asked last, before one query tries it in its place again.
const SILENCE: Duration = Duration::from_secs(10);

figures! {
    /// The figures of the recursors.
    pub(super) struct Figures {
        lookups: Counter[outcome] = "dns_recursor_lookups", "Lookups of outside names, by outcome";
        timeouts: Counter = "dns_recursor_timeouts", "Questions that a recursor did not answer";
    }
}

/// A question for the recursors, with the flags that change their answer.
#[derive(Clone, Debug)]
pub(super) struct Request {
    pub(super) question: Query,
    /// DO: the answer is to carry signatures (RFC 3225).
    pub(super) dnssec_ok: bool,
    /// CD: the answer need not be validated (RFC 4035 §3.2.2).
    pub(super) checking_disabled: bool,
    /// Whether it is for the target of an alias, which has no time to try a recursor that has failed.
    pub(super) is_alias: bool,
}

impl Request {
    pub(super) fn of_alias(question: Query) -> Self {
        Self {
            question,
            dnssec_ok: false,
            checking_disabled: false,
            is_alias: true,
        }
    }

    fn message(&self) -> DnsRequest {
        let mut options = DnsRequestOptions::default();
        options.use_edns = true;
        options.recursion_desired = true;
        options.edns_set_dnssec_ok = self.dnssec_ok;
        let mut request = DnsRequest::from_query(self.question.clone(), options);
        request.metadata.checking_disabled = self.checking_disabled;
        request.metadata.authentic_data = true;
        request
    }
}

/// The recursors of one configuration, and their answers.
#[derive(derive_more::Debug)]
pub(super) struct Resolver {
    pub(super) options: RecursorOptions,
    #[debug(skip)]
    recursors: Vec<Recursor>,
    cache: ResponseCache,
    /// Answers with signatures: hickory's key is the question alone.
    signed_cache: ResponseCache,
    /// The targets that an alias has waited for in vain, until they are answered.
    late: Mutex<HashSet<Query>>,
    in_flight: Arc<Semaphore>,
    figures: Figures,
}

impl Resolver {
    pub(super) fn new(
        options: &RecursorOptions,
        in_flight: Arc<Semaphore>,
        figures: Figures,
    ) -> Self {
        let mut pool = ResolverOpts::default();
        pool.timeout = options.timeout;
        pool.max_active_requests = usize::from(u16::MAX);
        let tls = TlsConfig::new().expect("without TLS there is nothing to fail");
        let context = Arc::new(PoolContext::new(pool, tls));
        let recursor = |address: &SocketAddr| Recursor::new(*address, Arc::clone(&context));
        let cache = || ResponseCache::new(CACHED_MAX, TtlConfig::default());
        Self {
            options: options.clone(),
            recursors: options.addresses.iter().map(recursor).collect(),
            cache: cache(),
            signed_cache: cache(),
            late: Mutex::default(),
            in_flight,
            figures,
        }
    }

    /// Whether an answer to `question` is unlikely: it was late the last time, or all recursors are silent.
    pub(super) fn is_hopeless(&self, question: &Query) -> bool {
        self.late().contains(question) || self.recursors.iter().all(|it| it.health().is_silent)
    }

    /// Remembers that an alias has waited for `question` in vain.
    pub(super) fn note_late(&self, question: Query) {
        let mut late = self.late();
        if late.len() >= LATE_MAX {
            late.clear();
        }
        late.insert(question);
    }

    fn late(&self) -> MutexGuard<'_, HashSet<Query>> {
        self.late.lock().expect("no holder of this lock panics")
    }

    /// Gives a NOERROR or NXDOMAIN; `None` if no recursor has one, or too many queries wait already.
    pub(super) async fn resolve(&self, request: Request) -> Option<Message> {
        let answer = self.find(&request).await?;
        if request.is_alias {
            self.late().remove(&request.question);
        }
        Some(answer)
    }

    async fn find(&self, request: &Request) -> Option<Message> {
        let count = |outcome| self.figures.lookups.with([outcome]).inc();
        let cache = match request {
            // Data that fails validation must not reach other clients.
            _ if request.checking_disabled => None,
            _ if request.dnssec_ok => Some(&self.signed_cache),
            _ => Some(&self.cache),
        };
        if let Some(found) = cache.and_then(|it| it.get(&request.question, clock::monotonic())) {
            count("cached");
            return final_answer(found);
        }
        let Ok(_place) = self.in_flight.try_acquire() else {
            count("busy");
            return None;
        };
        for recursor in self.order(!request.is_alias) {
            let result = recursor.ask(request, self.options.timeout).await;
            if matches!(result, Err(NetError::Timeout)) {
                self.figures.timeouts.inc();
            }
            let Some(answer) = final_answer(result.clone()) else {
                continue;
            };
            if let Some(cache) = cache.filter(|_| is_cacheable(request, &answer, result.is_err())) {
                cache.insert(request.question.clone(), result, clock::monotonic());
            }
            count("answered");
            return Some(answer);
        }
        count("failed");
        None
    }

    fn order(&self, may_retry: bool) -> Vec<&Recursor> {
        let mut order: Vec<_> = self.recursors.iter().collect();
        if self.options.strategy == Strategy::Random {
            order.shuffle(&mut rand::rng());
        }
        order.sort_by_cached_key(|recursor| recursor.goes_last(may_retry));
        order
    }
}

/// Gives the answer if it ends the search. hickory reports one without records as an error.
fn final_answer(result: Result<Message, NetError>) -> Option<Message> {
    let message = match result {
        Ok(message) => message,
        Err(NetError::Dns(DnsError::NoRecordsFound(denial))) => {
            let mut message = Message::error_msg(0, OpCode::Query, denial.response_code);
            message.authorities = denial.authorities.unwrap_or_default().to_vec();
            message
        }
        Err(_) => return None,
    };
    let code = message.response_code;
    matches!(code, ResponseCode::NoError | ResponseCode::NXDomain).then_some(message)
}

/// Whether the answer is small, and hickory knows its lifetime. A denial behind an alias would live as
/// long as the alias.
fn is_cacheable(request: &Request, answer: &Message, is_denial: bool) -> bool {
    let asked = request.question.query_type;
    (is_denial || answer.answers.iter().any(|it| it.record_type() == asked))
        && answer
            .to_vec()
            .is_ok_and(|it| it.len() <= CACHED_OCTETS_MAX)
}

/// One name server.
struct Recursor {
    address: SocketAddr,
    pool: NameServerPool<TokioRuntimeProvider>,
    health: Mutex<Health>,
}

#[derive(Default)]
struct Health {
    /// Time of its last response.
    heard: Option<Instant>,
    /// The name that it has not answered since, and the time at which it was last tried.
    failed: Option<(Name, Instant)>,
    /// Whether it has failed for two names in a row. One alone may be the fault of that name's servers.
    is_silent: bool,
}

impl Recursor {
    fn new(address: SocketAddr, context: Arc<PoolContext>) -> Self {
        let mut config = NameServerConfig::udp_and_tcp(address.ip());
        for connection in &mut config.connections {
            connection.port = address.port();
        }
        Self {
            address,
            pool: NameServerPool::from_config([config], context, TokioRuntimeProvider::new()),
            health: Mutex::default(),
        }
    }

    fn health(&self) -> MutexGuard<'_, Health> {
        self.health.lock().expect("no holder of this lock panics")
    }

    /// Whether it has failed, unless this query is the one to try it again.
    fn goes_last(&self, may_retry: bool) -> bool {
        let now = clock::now();
        match &mut self.health().failed {
            Some((_, tried)) if may_retry && now - *tried >= SILENCE => {
                *tried = now;
                false
            }
            failed => failed.is_some(),
        }
    }

    async fn ask(&self, request: &Request, timeout: Duration) -> Result<Message, NetError> {
        let sent = clock::now();
        let response = self.pool.send(request.message()).first_answer();
        let response = tokio::time::timeout(timeout, response).await;
        let response = response.unwrap_or(Err(NetError::Timeout));
        let (address, mut health) = (self.address, self.health());
        match &response {
            Ok(_) | Err(NetError::Dns(_)) => {
                (health.heard, health.failed) = (Some(clock::now()), None);
                if std::mem::take(&mut health.is_silent) {
                    tracing::info!("recursor {address} answers again");
                }
            }
            // It has answered other questions meanwhile: only this name is slow.
            Err(_) if health.heard > Some(sent) => {}
            Err(error) => {
                let name = &request.question.name;
                let before = health.failed.replace((name.clone(), clock::now()));
                if before.is_some_and(|(other, _)| other != *name) && !health.is_silent {
                    health.is_silent = true;
                    tracing::warn!("recursor {address} does not answer: {error}");
                }
            }
        }
        response.map(hickory_proto::op::DnsResponse::into_message)
    }
}
