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
use crate::config::settings::{MAX_TTL_SECONDS, Settings};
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
    let (name, labels, results) = (question.name, question.labels, question.results);
    if !results.has_run_query
        && let Some(name) = prepared_query_name(name, labels)
    {
        // `fresh` requires the query to run on the Raft leader's state. That is needed if the local
        // data is too stale, or if `allow_stale` is off and the datacenter is remote.
        let fresh = state.completeness.mode == CatalogMode::Outdated
            || (context.settings.is_remote && !context.settings.allow_stale);
        let call = PreparedQueryCall::new(name, question.client, context.settings, fresh);
        state.query.miss = Some(LookupMiss::PreparedQuery(Box::new(call)));
        return None;
    }
    // `Near` may sort the result by the client's address.
    state.query.is_scoped = true;
    // A query without instances is answered like one that does not exist.
    let selected = results.query.as_ref().filter(|it| !it.views.is_empty());
    let Some((selected, service)) = selected.and_then(|it| Some((it, it.service.clone()?))) else {
        // `_tcp.query` is the parent of names that may exist (RFC 8020).
        let is_parent = labels == 1 && name.label(0).starts_with(b"_");
        let rcode = if is_parent { Rcode::NoError } else { Rcode::NxDomain };
        let owner = NameParts::question_suffix(name, labels);
        return Some(zone::write_negative(message, rcode, owner));
    };
    // A `ServiceView` (the snapshot of a service that answers are written from) sorts its instances
    // by address. So express the query's order as a list of positions in that snapshot.
    let view = ServiceView::untagged(service, selected.views.clone());
    let sorted = view.all.eligible(false).instances().iter();
    let positions: HashMap<_, _> = sorted.map(Arc::as_ptr).zip(0..).collect();
    let position = |instance| positions.get(&Arc::as_ptr(instance)).copied();
    let order: Vec<_> = selected.views.iter().filter_map(position).collect();
    let service_match = ServiceMatch::in_order(
        context,
        &view,
        &order,
        ttl(context.settings, &state.catalog, selected),
    );
    // `false`: unlike `_web._tcp.consul`, this name is not restricted to SRV records.
    let truncated = service::write_records(context, state, message, &service_match, false);
    Some(zone::finish_answer(context, message, name, labels, truncated))
}

/// Extracts a prepared query's name: the labels joined with dots, or the `name` of
/// `_name._protocol` (RFC 2782).
pub(crate) fn prepared_query_name(name: &Name, labels: usize) -> Option<String> {
    let mut dotted = DottedName::default();
    let joined = str::from_utf8(dotted.join(name.wire(0, labels))?).ok()?;
    let rfc2782 = joined.strip_prefix('_').and_then(|rest| rest.rsplit_once("._"));
    let rfc2782 = rfc2782.filter(|(_, protocol)| !protocol.contains('.'));
    Some(rfc2782.map_or(joined, |(query, _)| query).to_owned())
}

/// Returns the TTL of a prepared query's records in seconds: the query's TTL if it has one, or else
/// the TTL of its service.
pub(crate) fn ttl(settings: &Settings, catalog: &Reader, selected: &QueryInstances) -> u32 {
    match (selected.ttl, &selected.service) {
        (Some(ttl), _) => ttl.as_secs().min(MAX_TTL_SECONDS).try_into().unwrap_or(0),
        (None, Some(service)) => {
            // The result lacks the unhealthy instances, whose hints count too.
            let (folded, is_local) =
                (service.folded(), selected.datacenter.as_ref() == Some(&settings.datacenter));
            let slot = catalog.dns().service(&folded).filter(|_| is_local);
            let stated = slot.and_then(|it| it.load().as_ref()?.routing.hints.ttl);
            settings.service_ttls.resolve(&folded, stated.or(selected.stated_ttl))
        }
        (None, None) => 0,
    }
}
