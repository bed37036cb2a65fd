//! Assembles the explanation of a question from its parts.

use prometheus_client::metrics::counter::Counter;

use herald_wire::explanation::Explanation;

use super::{
    Explainer, NOT_LOADED, Question, answers, dotted, instances, negative_ttl, remote, rule,
};
use crate::answer::Sources;
use crate::answer::state::{ClientKind, Context, WorkerState};
use crate::config::settings::Settings;

/// The note for a client agent, whose catalog is only a cache of the names that have been queried.
/// The index in its explanations is the version number of that cache, not the servers' Raft index.
const PARTIAL_CATALOG_NOTE: &str = "this client agent caches the names that have been queried, and \
    asks a server for other names; the index shown is that of its cache, not a Raft index";

impl Explainer {
    /// Explains the current answer to `question`. The cost grows with the size of the service, so
    /// do not call this on a thread that must not block.
    pub async fn explain(&self, question: &Question) -> Explanation {
        // An explanation is not a real query. So unencodable records go to a private counter, and
        // answers that omit instances are not logged (`partial_answer_log`).
        let sources = Sources {
            unencodable: Counter::default(),
            partial_answer_log: None,
            ..self.sources.clone()
        };
        // Run the queries first, so that the steps below find in memory whatever the queries have
        // fetched from the servers.
        let replies = answers::query_all(&sources, &self.slow_sources, question).await;
        let name = question.name();
        let failover_note = remote::failover_note(&sources, &name, replies.failed_over.as_ref());
        // If another datacenter answered, the explanation must use its catalog and settings.
        let sources = remote::remote_sources(&sources, &name, &replies).unwrap_or(sources);
        let settings = sources.settings.load_full();

        // Lift the limits, so that the lookup considers every instance.
        let context = Context {
            settings: &settings,
            qtype: question.qtype(),
            client: ClientKind::Tcp,
            source: &question.client,
            edns: None,
            max_answers: usize::MAX,
            max_scan: usize::MAX,
        };
        let mut worker_state =
            WorkerState::new(sources.catalog.clone(), sources.unencodable.clone(), None);
        worker_state.datacenters = sources.datacenters.clone();
        let state = sources.catalog.state();
        let loaded_catalog = sources.freshness.is_loaded().then_some(&*state.catalog);
        let mut rule = rule::find(&context, &mut worker_state, loaded_catalog, &name);
        let upstream = &self.slow_sources.upstream;
        rule::run_prepared_query(&mut rule, &settings, &sources.catalog, upstream).await;

        let instances = rule.service.as_ref().and_then(|named_service| {
            let service_question = instances::ServiceQuestion {
                service: named_service,
                routed: &rule.routed,
                settings: &settings,
                qtype: question.qtype(),
                type_name: question.record_type.to_string(),
            };
            instances::report(&state.catalog, &service_question)
        });
        let unlimited_records = instances.as_ref().map(instances::record_count);
        let (answers, records) =
            answers::describe(&replies.messages, &settings, question.qtype(), unlimited_records);
        // RFC 2308 §5: the SOA record determines how long a negative answer may be cached.
        let is_negative = records.answer.is_empty() && !records.authority.is_empty();
        let ttl = match rule.ttl {
            Some(_) if is_negative => Some(negative_ttl(&settings)),
            ttl => ttl,
        };

        let mut notes = [rule.notes, rule.routed.notes].concat();
        notes.extend(failover_note);
        // The servers of a remote datacenter apply the DNS token themselves.
        if !settings.is_remote {
            let service = rule.service.as_ref().map(|service| service.name.as_str());
            notes.extend(settings.access.explain(service, rule.node.as_deref()));
        }
        notes.extend(data_notes(&sources, &settings));

        Explanation {
            name: dotted(&question.wire) + ".",
            record_type: question.record_type.to_string(),
            rule: rule.keyword.to_owned(),
            meaning: rule.meaning,
            service: rule.service.as_ref().map(|service| service.name.clone()),
            tags: rule.service.map_or_else(Vec::new, |service| service.tags),
            node: rule.node,
            index: state.latest_index().0,
            ttl,
            instances,
            answers,
            records,
            notes,
        }
    }
}

/// Returns the notes on the data that the answer was built from.
fn data_notes(sources: &Sources, settings: &Settings) -> Vec<String> {
    let mut notes = Vec::new();
    if sources.unencodable.get() > 0 {
        notes.push("records that cannot be encoded were omitted".to_owned());
    }
    notes.extend(staleness_note(sources, settings));
    notes.extend(origin_note(sources, settings));
    notes
}

/// Returns a note on how current the data is, or `None` on the leader.
fn staleness_note(sources: &Sources, settings: &Settings) -> Option<String> {
    let freshness = &sources.freshness;
    if !freshness.is_loaded() {
        return Some(NOT_LOADED.to_owned());
    }
    if freshness.is_leader() {
        return None;
    }
    if !settings.allow_stale {
        return Some("dns_config.allow_stale is off, so the leader is consulted first".to_owned());
    }

    let age = freshness.age();
    let limit = settings.max_stale;
    if age > limit {
        return Some(format!(
            "the leader was last heard from {age:?} ago, longer than dns_config.max_stale ({limit:?})"
        ));
    }
    Some(format!("the leader was last heard from {age:?} ago"))
}

/// Returns a note if the data comes from another datacenter, or from a client agent's cache of the
/// catalog.
fn origin_note(sources: &Sources, settings: &Settings) -> Option<String> {
    if settings.is_remote {
        let remote = &settings.datacenter;
        return Some(format!("all of this was reported by the servers of {remote}"));
    }
    (!sources.catalog.is_complete()).then(|| PARTIAL_CATALOG_NOTE.to_owned())
}
