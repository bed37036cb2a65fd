//! Answers prepared query names. The slow path (the tasks that may wait for I/O) executes the query
//! on a server, and the answer keeps the result's order.

use std::collections::HashMap;
use std::net::IpAddr;
use std::sync::Arc;

use herald_store::catalog::index::ServiceView;
use herald_store::{QueryInstances, Reader};

use super::completeness::CatalogMode;
use super::instances::lookup::ServiceMatch;
use super::records::{service, zone};
use super::state::{Context, Outcome, WorkerState};
use crate::config::options::MAX_TTL_SECONDS;
use crate::config::settings::Settings;
use crate::upstream::{LookupMiss, PreparedQueryCall, UpstreamResults};
use crate::wire::compress::NameParts;
use crate::wire::encode::Rcode;
use crate::wire::message::Message;
use crate::wire::name::{DottedName, Name};

/// A question for a prepared query.
pub(crate) struct PreparedQuestion<'a> {
    pub(crate) name: &'a Name,
    /// Number of labels before the `query` label.
    pub(crate) labels: usize,
    /// The client's address, which replaces `_ip` in the query's `Near` field.
    pub(crate) client: IpAddr,
    /// What the slow path has fetched so far, including the query's result once it has run.
    pub(crate) results: &'a UpstreamResults,
}

/// Answers a prepared query name. Returns `None`, having written nothing, until a server has
/// executed the query.
#[cold]
#[inline(never)]
pub(crate) fn answer(
    context: &Context<'_>,
    state: &mut WorkerState,
    message: &mut Message<'_>,
    question: &PreparedQuestion<'_>,
) -> Option<Outcome> {
    let PreparedQuestion { name, labels, client, results } = *question;
    if !results.has_run_query
        && let Some(query_name) = prepared_query_name(name, labels)
    {
        // `fresh` requires the query to run on the Raft leader's state. That is needed if the local
        // data is too stale, or if `allow_stale` is off and the datacenter is remote.
        let fresh = state.completeness.mode == CatalogMode::Outdated
            || (context.settings.is_remote && !context.settings.allow_stale);
        let call = PreparedQueryCall::new(query_name, client, context.settings, fresh);
        state.query.miss = Some(LookupMiss::PreparedQuery(Box::new(call)));
        return None;
    }

    // `Near` may sort the result by the client's address, so resolvers may cache the answer only
    // for the client's subnet.
    state.query.is_scoped = true;
    let Some(selected) = &results.query else {
        return Some(write_missing(message, name, labels));
    };
    // A query without instances is answered like one that does not exist.
    let service_name = match &selected.service {
        Some(service_name) if !selected.views.is_empty() => service_name.clone(),
        _ => return Some(write_missing(message, name, labels)),
    };

    let view = ServiceView::untagged(service_name, selected.views.clone());
    let order = positions_in(&view, selected);
    let ttl_seconds = ttl(context.settings, &state.catalog, selected);
    let service_match = ServiceMatch::in_order(context, &view, &order, ttl_seconds);
    // Unlike `_web._tcp.consul`, this name is not restricted to SRV records.
    let is_srv_only = false;
    let truncated = service::write_records(context, state, message, &service_match, is_srv_only);
    Some(zone::finish_answer(context, message, name, labels, truncated))
}

/// Writes the negative answer for a prepared query that does not exist.
fn write_missing(message: &mut Message<'_>, name: &Name, labels: usize) -> Outcome {
    // `_tcp.query` is the parent of names that may exist (RFC 8020).
    let is_parent = labels == 1 && name.label(0).starts_with(b"_");
    let rcode = if is_parent { Rcode::NoError } else { Rcode::NxDomain };
    zone::write_negative(message, rcode, NameParts::question_suffix(name, labels))
}

/// Returns the position in `view` of each selected instance, in the query's order. The view itself
/// loses that order, because it sorts its instances by address.
fn positions_in(view: &ServiceView, selected: &QueryInstances) -> Vec<usize> {
    let only_passing = false;
    let sorted = view.all.eligible(only_passing).instances().iter();
    let positions: HashMap<_, usize> = sorted.map(Arc::as_ptr).zip(0..).collect();
    selected
        .views
        .iter()
        .filter_map(|instance| positions.get(&Arc::as_ptr(instance)).copied())
        .collect()
}

/// Extracts a prepared query's name: the labels joined with dots, or the `name` of
/// `_name._protocol` (RFC 2782).
pub(crate) fn prepared_query_name(name: &Name, labels: usize) -> Option<String> {
    let mut dotted = DottedName::default();
    let joined = str::from_utf8(dotted.join(name.wire(0, labels))?).ok()?;
    if let Some(rest) = joined.strip_prefix('_')
        && let Some((query, protocol)) = rest.rsplit_once("._")
        && !protocol.contains('.')
    {
        return Some(query.to_owned());
    }
    Some(joined.to_owned())
}

/// Returns the TTL of a prepared query's records in seconds: the query's TTL if it has one, or else
/// the TTL of its service.
pub(crate) fn ttl(settings: &Settings, catalog: &Reader, selected: &QueryInstances) -> u32 {
    if let Some(ttl) = selected.ttl {
        return u32::try_from(ttl.as_secs()).unwrap_or(u32::MAX).min(MAX_TTL_SECONDS);
    }
    let Some(service) = &selected.service else {
        return 0;
    };

    // Instances may state a TTL in the meta key `dns-ttl`, and unhealthy instances count too. The
    // query's result lacks those, so prefer the TTL that is stated in the catalog.
    let folded = service.folded();
    let is_local = selected.datacenter.as_ref() == Some(&settings.datacenter);
    let slot = if is_local { catalog.dns().service(&folded) } else { None };
    let stated = slot.and_then(|slot| slot.load().as_ref()?.routing.hints.ttl);
    settings.service_ttls.resolve(&folded, stated.or(selected.stated_ttl))
}
