//! Completes the answers that a UDP worker thread cannot finish from memory: those for external
//! names, which go to the recursors, and those that end in an alias (a CNAME record).
//!
//! A stub resolver treats a CNAME without its target as "no such host". Each target is therefore
//! looked up as if the client had queried it: in the catalog of any datacenter, in a static zone
//! (one loaded from a file), or at the recursors. A worker thread may already have followed the
//! first few aliases within the catalog.
//!
//! **Invariant**: a chain of aliases ends in the target's records, in a negative answer, or in
//! SERVFAIL. It ends in a CNAME only if the chain loops, or leads to an external name that herald
//! does not resolve for this client.

use std::time::Duration;

use hickory_proto::op::{Edns, Message, OpCode, Query, ResponseCode};
use hickory_proto::rr::rdata::opt::{EdnsCode, EdnsOption};
use hickory_proto::rr::{Name, Record, RecordType};

use herald_runtime::clock;

use super::handler_pool::{InMemoryResolver, MemoryAnswer};
use super::slow_path::SlowPathSources;
use crate::config::settings::{Settings, ZoneMatch};
use crate::handler::{Action, ReceivedQuery};
use crate::upstream::{ResolveError, UpstreamResults};
use crate::wire::edns::EdeCode;
use crate::wire::response::{self, TcPolicy, alias_target, has_type};

/// Timeout for a whole chain. It is long enough to wait out one dead recursor, and shorter than the
/// 5 s after which stub resolvers give up.
const CHAIN_TIMEOUT: Duration = Duration::from_secs(4);
/// Maximum wait for this datacenter's servers, per name.
const UPSTREAM_TIMEOUT: Duration = Duration::from_millis(900);
/// Maximum number of CNAME records in an answer. A longer chain gets SERVFAIL.
const MAX_ALIASES: usize = 32;

/// Resolves the alias chain of one query, using every source of answers.
pub(crate) struct AliasResolver<'a> {
    pub(crate) memory: &'a dyn InMemoryResolver,
    pub(crate) sources: &'a SlowPathSources,
    pub(crate) settings: &'a Settings,
    pub(crate) received: &'a ReceivedQuery,
}

/// Where a response came from.
#[derive(Clone, Copy, PartialEq, Eq)]
enum Source {
    Catalog,
    StaticZone,
    Recursors,
}

/// The response for one name of a chain.
struct Step {
    source: Source,
    response: Message,
}

/// The aliases from the query name to the name that is looked up next.
struct Chain {
    aliases: Vec<Record>,
    /// The question for the name that is looked up next.
    end: Query,
    /// Whether any response came from the catalog. If so, TC is set only if the setting
    /// `enable_truncate` allows it.
    has_catalog: bool,
}

impl SlowPathSources {
    /// Forwards a query to the recursors ([`Action::Forward`]) or follows the CNAME at the end of
    /// an answer ([`Action::Alias`]), and returns the complete answer.
    pub async fn complete(
        &self,
        memory: &dyn InMemoryResolver,
        action: Action,
        message: &[u8],
        received: &ReceivedQuery,
    ) -> Option<Vec<u8>> {
        let settings = self.settings.load_full();
        let resolver = AliasResolver { memory, sources: self, settings: &settings, received };
        // The future is boxed, so that the slow path's tasks for other queries stay small.
        Box::pin(resolver.complete(action, message)).await
    }
}

impl AliasResolver<'_> {
    /// Performs `action` and returns the complete answer. `message` is the query for
    /// [`Action::Forward`], and the answer so far for [`Action::Alias`]. Returns `None` if a
    /// message cannot be decoded or encoded.
    pub(crate) async fn complete(&self, action: Action, message: &[u8]) -> Option<Vec<u8>> {
        let settings = self.settings;
        let decoded = Message::from_vec(message).ok()?;
        let question = decoded.queries.first()?.clone();

        if let Action::Alias { max_bytes, .. } = action {
            let source = match response::match_zone(&question.name, settings) {
                ZoneMatch::Static => Source::StaticZone,
                _ => Source::Catalog,
            };
            let first_step = Step { source, response: decoded };
            return self.complete_chain(question, first_step, max_bytes).await;
        }

        // The action is `Action::Forward`, so `decoded` is the client's query.
        let edns_size = decoded.edns.as_ref().map(Edns::max_payload);
        let max_bytes = self.received.max_answer_bytes(edns_size, settings);
        let found = self.query_recursors(&decoded).await;
        let forwarded = response::for_query(&decoded, found, self.received.source.ip(), settings);

        // Unless the chain leads back into herald's zones, the recursor's answer is already
        // complete.
        let has_local_target = forwarded
            .answers
            .iter()
            .filter_map(alias_target)
            .any(|target| self.is_authoritative_for(target));
        if has_local_target && response::follows_aliases(question.query_type) {
            let first_step = Step { source: Source::Recursors, response: forwarded };
            return self.complete_chain(question, first_step, max_bytes).await;
        }
        // `enable_truncate` does not apply to a recursor's answer.
        response::encode(forwarded, max_bytes, TcPolicy::OnAnyOmission, settings)
    }

    /// Follows the chain that starts with `first_step`, the response to `question`, and encodes the
    /// complete answer.
    async fn complete_chain(
        &self,
        question: Query,
        first_step: Step,
        max_bytes: u16,
    ) -> Option<Vec<u8>> {
        let mut answer = first_step.response.clone();
        // A recursor's AD bit does not cover records merged in from other sources.
        answer.metadata.authentic_data = false;
        let mut chain = Chain {
            aliases: Vec::new(),
            end: Query::query(question.name, question.query_type),
            has_catalog: false,
        };

        let following = self.follow(&mut chain, &mut answer, first_step, max_bytes);
        let last = tokio::time::timeout(CHAIN_TIMEOUT, following)
            .await
            .unwrap_or_else(|_| response::servfail(EdeCode::NoReachableAuthority));

        let tc_policy = if chain.has_catalog && !self.settings.enable_truncate {
            TcPolicy::OnlyIfUnusable
        } else {
            TcPolicy::OnAnyOmission
        };
        chain.finish(&mut answer, last);
        response::encode(answer, max_bytes, tc_policy, self.settings)
    }

    /// Extends `chain` until a source gives a final response, and returns that response. If the
    /// chain loops or cannot be followed, returns an empty response, so that the client gets only
    /// the aliases. The EDNS options of earlier steps are merged into `answer`.
    async fn follow(
        &self,
        chain: &mut Chain,
        answer: &mut Message,
        mut step: Step,
        max_bytes: u16,
    ) -> Message {
        loop {
            chain.has_catalog |= step.source == Source::Catalog;
            let mut has_advanced = false;
            while let Some(target) = chain.advance(&step.response) {
                // The chain loops, so return the aliases collected so far and nothing else.
                if chain.aliases.iter().any(|alias| alias.name == target) {
                    return empty_response();
                }
                if chain.aliases.len() > MAX_ALIASES {
                    return response::servfail(EdeCode::Other);
                }
                // Never trust a recursor about one of herald's own names. Discarding the rest of
                // its response makes the next lookup ask herald's own source.
                if step.source == Source::Recursors && self.is_authoritative_for(&target) {
                    step.response = empty_response();
                }
                has_advanced = true;
            }

            // The response is final if it has no further alias, or if it also answers the last
            // target.
            if !has_advanced || chain.ends_in(&step.response) {
                // Of a recursor's authority and additional records, retain only the SOA, which a
                // negative answer needs.
                if step.source == Source::Recursors {
                    let is_soa = |record: &Record| record.record_type() == RecordType::SOA;
                    step.response.authorities.retain(is_soa);
                    step.response.additionals.clear();
                }
                return step.response;
            }

            merge_options(answer, &step.response);
            let query = next_query(answer, chain.end.clone(), max_bytes);
            match self.lookup(&query).await {
                Some(next_step) => step = next_step,
                None => return empty_response(),
            }
        }
    }

    /// Sends `query` to the source responsible for its name. Returns `None` if there is none for
    /// this client.
    async fn lookup(&self, query: &Message) -> Option<Step> {
        let question = query.queries.first()?;
        // A client that does not set RD (recursion desired) is a resolver that follows aliases
        // itself, so herald asks no recursor for it.
        let may_recurse =
            query.recursion_desired && self.settings.recurses_for(self.received.source.ip());

        match response::match_zone(&question.name, self.settings) {
            // An arm that does not return falls through to the recursors.
            ZoneMatch::External => {}
            ZoneMatch::Static => {
                let found = self.sources.zones.lookup(question)?;
                // A referral is of no use to a stub resolver, so it falls through to the recursors.
                if !may_recurse || !response::is_referral(&found) {
                    return Some(Step { source: Source::StaticZone, response: found });
                }
            }
            ZoneMatch::Catalog(_) | ZoneMatch::Reverse(_) => match self.query_memory(query).await {
                // A reverse name whose address is not in the catalog falls through to the
                // recursors.
                Ok(MemoryAnswer { action: Action::Forward, .. }) => {}
                Ok(MemoryAnswer {
                    action: Action::Send(_) | Action::Alias { .. },
                    message,
                    ..
                }) => {
                    let found = Message::from_vec(&message)
                        .unwrap_or_else(|_| response::servfail(EdeCode::Other));
                    return Some(Step { source: Source::Catalog, response: found });
                }
                Ok(_) => return None,
                Err(code) => {
                    return Some(Step {
                        source: Source::Catalog,
                        response: response::servfail(code),
                    });
                }
            },
        }

        if !may_recurse {
            return None;
        }
        let found = self.query_recursors(query).await;
        Some(Step { source: Source::Recursors, response: found })
    }

    /// Answers `query` from the catalog, asking the servers for whatever is missing from memory.
    /// The error is the extended error for a SERVFAIL.
    async fn query_memory(&self, query: &Message) -> Result<MemoryAnswer, EdeCode> {
        let sources = self.sources;
        let encoded = query.to_vec().map_err(|_| EdeCode::Other)?;
        let received = ReceivedQuery { length: encoded.len(), ..*self.received };
        let deadline = clock::now() + UPSTREAM_TIMEOUT;

        sources.freshness.wait_until_loaded(deadline).await;
        let attempt = |results: &UpstreamResults| self.memory.answer(&encoded, &received, results);
        let resolved = sources.upstream.resolve(&sources.datacenters, deadline, attempt).await;
        resolved.map_err(ResolveError::code)
    }

    async fn query_recursors(&self, query: &Message) -> Message {
        let options = &self.settings.recursors;
        self.sources.recursors.resolve(query, self.received.transport, options).await
    }

    fn is_authoritative_for(&self, name: &Name) -> bool {
        let zone_match = response::match_zone(name, self.settings);
        matches!(zone_match, ZoneMatch::Catalog(_) | ZoneMatch::Static)
    }
}

impl Chain {
    /// Appends the CNAME that `step_response` has for the end of the chain, and returns its target,
    /// the new end. Returns `None` if there is no such CNAME.
    fn advance(&mut self, step_response: &Message) -> Option<Name> {
        let records = step_response.answers.iter().filter(|record| record.name == self.end.name);
        let target = records.clone().find_map(alias_target)?.clone();
        // Any other record with this name can only be the CNAME's signature, so it is copied too.
        self.aliases.extend(records.cloned());
        self.end.name = target.clone();
        Some(target)
    }

    /// Returns whether `step_response` is final for the end of the chain: an answer, a negative
    /// answer or an error.
    fn ends_in(&self, step_response: &Message) -> bool {
        step_response.response_code != ResponseCode::NoError
            || has_type(&step_response.authorities, RecordType::SOA)
            || step_response.answers.iter().any(|record| self.is_wanted(record))
    }

    /// Returns whether `record` answers the question at the end of the chain.
    fn is_wanted(&self, record: &Record) -> bool {
        record.name == self.end.name && record.record_type() == self.end.query_type
    }

    /// Writes the chain and the final response, `last`, into `answer`.
    fn finish(mut self, answer: &mut Message, mut last: Message) {
        merge_options(answer, &last);
        if response::is_conclusive(&last) {
            // The aliases in `last` are already part of the chain, so they must not be added twice.
            last.answers.retain(|record| self.is_wanted(record));
            last.answers.splice(..0, self.aliases.drain(..));
        } else {
            // The target could not be resolved, so send SERVFAIL without the aliases. A client
            // would mistake an answer with only aliases for a negative answer, and cache it.
            last = Message::error_msg(0, OpCode::Query, ResponseCode::ServFail);
            answer.metadata.authoritative = false;
        }

        // RFC 6604: the AA flag refers to the first name of the chain, and the RCODE to the last.
        answer.metadata.response_code = last.response_code;
        answer.metadata.truncation = last.truncation;
        answer.answers = last.answers;
        answer.authorities = last.authorities;
        answer.additionals = last.additionals;
    }
}

/// Builds a NOERROR response without records.
fn empty_response() -> Message {
    Message::response(0, OpCode::Query)
}

/// Builds the query that the client would send for `question`. The client's RD and CD flags and its
/// subnet are copied from `answer`, which echoes them.
fn next_query(answer: &Message, question: Query, max_bytes: u16) -> Message {
    let mut query = Message::query();
    query.metadata.recursion_desired = answer.recursion_desired;
    query.metadata.checking_disabled = answer.checking_disabled;
    query.add_query(question);
    if let Some(answer_edns) = &answer.edns {
        let edns = query.edns.insert(Edns::new()).set_max_payload(max_bytes);
        // A prepared query may sort by the distance from this subnet.
        if let Some(subnet) = answer_edns.option(EdnsCode::Subnet) {
            edns.options_mut().insert(subnet.clone());
        }
    }
    query
}

/// Adds the extended errors of `step`, the response for one name of the chain, to `answer`. If
/// `step` is scoped to the client's subnet, `answer` gets that scope too.
fn merge_options(answer: &mut Message, step: &Message) {
    let Some(options) = answer.edns.as_mut().map(Edns::options_mut) else {
        return;
    };
    for error in response::extended_errors(step) {
        if !options.options.contains(&error) {
            options.options.push(error);
        }
    }

    // A non-zero scope means that the answer depends on the client's subnet (RFC 7871).
    if let Some(edns) = &step.edns
        && let Some(option @ EdnsOption::Subnet(subnet)) = edns.option(EdnsCode::Subnet)
        && subnet.scope_prefix() > 0
    {
        options.remove(EdnsCode::Subnet);
        options.insert(option.clone());
    }
}
