//! Finds the instances that a service query name refers to.
//!
//! A name that exactly matches a registration takes precedence. Otherwise the lookup tries the
//! forms that client libraries derive from a service name, such as `_mongodb._tcp.<service>`, and
//! the spelling with `_` in place of `-`.
//!
//! An instance is *eligible* if it may appear in answers. The `resolve` functions pass a match to a
//! closure, `on_match`, because the match borrows from a snapshot that they hold. Those that return
//! `Err((NoMatch, F))` hand the unused closure back for the next fallback.
//!
//! This file is long because the fallbacks are only correct in this order.

use std::net::IpAddr;
use std::ops::Range;
use std::sync::Arc;

use herald_store::catalog::index::{Eligible, InstanceView, ServiceView, Subset};
use herald_types::ServiceName;

use super::select::{DrawFrom, RecordKind, Selection, Spans};
use super::tags::{self, Exclusions, TagMatch, Tags};
use super::unreachable;
use crate::answer::query_name;
use crate::answer::state::{Context, WorkerState};
use crate::wire::name::{self, Name};

/// How many times more it costs to build a service's routes, or the view of one of its ports, than
/// to scan the service's instances.
pub(super) const BUILD_COST: usize = 8;

/// The labels of a service query name, split into service and tags.
#[derive(Clone, Copy, Debug)]
pub(crate) struct ServiceLabels<'n> {
    pub(crate) service: &'n [u8],
    tags: TagLabels<'n>,
}

/// The tags in a service query name.
#[derive(Clone, Copy, Debug)]
enum TagLabels<'n> {
    /// A single tag, or none if it is empty.
    One(&'n [u8]),
    /// Labels in wire format: one dotted tag, or several tags.
    Dotted(&'n [u8]),
}

impl<'n> ServiceLabels<'n> {
    /// Parses `[<tag>.]<service>`.
    fn plain(name: &'n Name, labels: &Range<usize>) -> Self {
        let service_index = labels.end.saturating_sub(1);
        Self {
            service: name.label(service_index),
            tags: TagLabels::Dotted(name.wire(labels.start, service_index)),
        }
    }

    /// Parses `_service._tag`: exactly two labels that start with `_` (RFC 2782). An empty tag, or
    /// `tcp` in any case, selects all instances.
    fn rfc2782(name: &'n Name, labels: &Range<usize>) -> Option<Self> {
        if labels.len() != 2 {
            return None;
        }
        let service = name.label(labels.start).strip_prefix(b"_")?;
        let protocol = name.label(labels.start + 1).strip_prefix(b"_")?;
        let tag: &[u8] = if protocol == b"tcp" { b"" } else { protocol };
        Some(Self { service, tags: TagLabels::One(tag) })
    }

    /// Returns the tag labels.
    pub(crate) fn tags(self) -> Vec<&'n [u8]> {
        match self.tags {
            TagLabels::One(b"") => Vec::new(),
            TagLabels::One(tag) => vec![tag],
            TagLabels::Dotted(wire) => name::labels(wire).collect(),
        }
    }
}

/// Why a name matches no instances.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum NoMatch {
    /// The name does not exist.
    Missing,
    /// The name is an empty non-terminal: longer names below it exist (RFC 8020).
    EmptyNonTerminal,
    /// The name encodes an address, like the SRV targets under [`ServiceMatch::target_parent`].
    Address(IpAddr),
    /// Deciding would take a longer scan than [`Context::max_scan`] allows.
    TooExpensive,
}

/// The instances that a name matches: a whole subset of a service (all its instances, or those with
/// one tag), or the members of that subset that have all of several tags.
#[derive(Clone, Copy)]
pub(crate) struct Candidates<'v> {
    subset: &'v Subset,
    /// The eligible members of `subset`: those on reachable nodes, or else those on unreachable
    /// nodes.
    eligible: &'v Eligible,
    /// Set only if the name has several tags, so that the members must be filtered.
    tags: Option<Tags<'v>>,
    /// Positions in the order chosen by a prepared query, or `None` to shuffle.
    order: Option<&'v [usize]>,
}

impl<'v> Candidates<'v> {
    /// Returns the members of `subset` that have all `tags`.
    #[inline]
    pub(super) fn new(context: &Context<'_>, subset: &'v Subset, tags: Option<Tags<'v>>) -> Self {
        // The instances on reachable nodes and those on unreachable nodes (whose agents the servers
        // cannot reach) form two groups. Usually all nodes are reachable, so there is no group to
        // choose.
        let eligible = subset
            .if_all_reachable()
            .unwrap_or_else(|| unreachable::prefer_reachable(context, subset, tags));
        Self { subset, eligible, tags, order: None }
    }

    /// Selects among the instances that can produce a record of `kind`. See [`Selection`].
    pub(crate) fn select<'t>(
        &self,
        context: &Context<'_>,
        state: &'t mut WorkerState,
        kind: RecordKind,
        capacity: usize,
    ) -> Selection<'v, 't> {
        let eligible = self.eligible;
        let spans = Spans::for_kind(eligible, kind, context.settings.only_passing);
        let scratch = &mut state.buffers.scratch;
        let random = &mut state.random;
        if let Some(order) = self.order {
            return Selection::in_order(eligible, kind, order, scratch, random);
        }

        // A subset exists only for a single tag. For several tags, first list the instances that
        // have them all.
        let draw_from = if let Some(tags) = self.tags {
            scratch.list(eligible, &spans, |view| tags.matches(view));
            DrawFrom::List
        } else {
            DrawFrom::Spans
        };
        Selection::new(eligible, kind, spans, draw_from, capacity, scratch, random)
    }

    /// Returns the only instance, if there is exactly one and it can produce a record of `kind`.
    /// Most services have one instance, so it pays to skip the shuffle.
    pub(crate) fn single(
        &self,
        context: &Context<'_>,
        kind: RecordKind,
    ) -> Option<&'v InstanceView> {
        let instances = self.eligible.instances();
        if instances.len() != 1 || self.tags.is_some() {
            return None;
        }
        let instance = instances.get(0)?;
        let qualifies =
            kind.is_produced_by(instance) && !(context.settings.only_passing && instance.warning);
        qualifies.then_some(&**instance)
    }

    /// Returns the instance at a position that [`Selection`] yielded.
    pub(crate) fn instance(&self, position: usize) -> Option<&'v InstanceView> {
        self.eligible.instances().get(position).map(|view| &**view)
    }

    /// Returns the subset, or `None` if its members are filtered by several tags.
    pub(crate) fn whole_subset(&self) -> Option<&'v Subset> {
        self.tags.is_none().then_some(self.subset)
    }

    /// Returns whether any instance can produce a record of `kind`, whatever its tags.
    pub(super) fn has(&self, context: &Context<'_>, kind: RecordKind) -> bool {
        Spans::for_kind(self.eligible, kind, context.settings.only_passing).total() > 0
    }

    /// Counts the instances that can produce a record of `kind`.
    pub(crate) fn count(
        &self,
        context: &Context<'_>,
        state: &mut WorkerState,
        kind: RecordKind,
    ) -> usize {
        let spans = Spans::for_kind(self.eligible, kind, context.settings.only_passing);
        match self.tags {
            None => spans.total(),
            Some(tags) => {
                state.buffers.scratch.list(self.eligible, &spans, |view| tags.matches(view))
            }
        }
    }

    /// Returns [`NoMatch::Address`] if an eligible instance (one that may appear in answers) has
    /// this address. Any other address is reported as missing, because the label may really be a
    /// tag that no longer exists. For example, the prefix of a commit hash looks like a hex-encoded
    /// address.
    fn find_address(&self, ip: IpAddr, max_scan: usize) -> NoMatch {
        if self.subset.registered() > max_scan {
            return NoMatch::TooExpensive;
        }
        if self.subset.has(|instance| instance.has_address(ip)) {
            NoMatch::Address(ip)
        } else {
            NoMatch::Missing
        }
    }

    /// Like [`Self::count`], but for address queries, instances that share an address count once.
    pub(crate) fn count_distinct(
        &self,
        context: &Context<'_>,
        state: &mut WorkerState,
        kind: RecordKind,
    ) -> usize {
        let duplicates = match kind {
            // SRV records on a shared address still differ by port.
            RecordKind::Target | RecordKind::Host => 0,
            RecordKind::V4 | RecordKind::V6 | RecordKind::Any => self.eligible.duplicates(),
        };
        self.count(context, state, kind).saturating_sub(duplicates)
    }
}

/// A service that was found, with the instances that the name matches.
#[derive(Clone, Copy)]
pub(crate) struct ServiceMatch<'v> {
    /// The catalog's immutable snapshot of the service.
    pub(crate) view: &'v ServiceView,
    pub(crate) candidates: Candidates<'v>,
    /// TTL of the service, in seconds.
    pub(crate) ttl: u32,
    /// The name, in wire format, that SRV targets must be subdomains of. It is set only for names
    /// like `_mongodb._tcp.<service>`.
    pub(crate) target_parent: Option<&'v [u8]>,
    /// The labels of the query name, split into service and tags.
    form: ServiceLabels<'v>,
}

impl<'v> ServiceMatch<'v> {
    /// Matches all instances of `view`, in the order given by the positions in `order`.
    pub(crate) fn in_order(
        context: &Context<'_>,
        view: &'v ServiceView,
        order: &'v [usize],
        ttl: u32,
    ) -> Self {
        let all = Candidates::new(context, &view.all, None);
        Self {
            view,
            candidates: Candidates { order: Some(order), ..all },
            ttl,
            target_parent: None,
            // The name of a prepared query has no labels for a service or tags.
            form: ServiceLabels { service: b"", tags: TagLabels::One(b"") },
        }
    }

    /// Keeps only the instances that have the port named `port`. Does nothing if that is `None`.
    /// The view of those instances is stored in `port_view`, from which `self` then borrows.
    ///
    /// # Errors
    /// The reason why none of the matched instances is left.
    pub(crate) fn select_port(
        &mut self,
        context: &Context<'_>,
        state: &mut WorkerState,
        port: Option<&[u8]>,
        port_view: &'v mut Option<Arc<ServiceView>>,
    ) -> Result<(), NoMatch> {
        let Some(port) = port else {
            return Ok(());
        };
        let shared_view = view_of_port(context, self.view, port)?.ok_or(NoMatch::Missing)?;
        let view: &'v ServiceView = port_view.insert(shared_view);
        *self = self.within(context, state, view)?;
        Ok(())
    }

    /// Matches the same tags among the instances of `view`, which is a part of the service.
    fn within(
        self,
        context: &Context<'_>,
        state: &mut WorkerState,
        view: &'v ServiceView,
    ) -> Result<Self, NoMatch> {
        let tag_match = match self.form.tags {
            TagLabels::One(tag) => {
                subset_for_tag(view, tag).map_or(TagMatch::Missing, TagMatch::Subset)
            }
            TagLabels::Dotted(wire) => match_tags(context, state, view, wire),
        };
        let candidates = match tag_match {
            TagMatch::Missing => return Err(NoMatch::Missing),
            TagMatch::EmptyNonTerminal => return Err(NoMatch::EmptyNonTerminal),
            TagMatch::TooExpensive => return Err(NoMatch::TooExpensive),
            TagMatch::Subset(subset) => Candidates::new(context, subset, None),
            TagMatch::AllTags(subset, tags) => Candidates::new(context, subset, Some(tags)),
        };
        Ok(Self { view, candidates, ..self })
    }

    /// Counts the excluded instances by reason.
    pub(crate) fn exclusions(&self, state: &WorkerState) -> Exclusions {
        match self.candidates.tags {
            Some(tags) => Exclusions::from_tags(
                &state.catalog.dns().state(),
                &self.view.name,
                tags,
                state.restriction.as_deref(),
            ),
            None => Exclusions::from_subset(self.candidates.subset),
        }
    }

    /// Returns the tags that the name filters by.
    pub(super) fn tags(&self) -> Vec<Box<[u8]>> {
        let tags = self.form.tags();
        match self.candidates.tags {
            // The name matched the whole service, so no tag filters it.
            _ if std::ptr::eq(self.candidates.subset, &raw const self.view.all) => Vec::new(),
            Some(_) => tags.into_iter().map(Box::from).collect(),
            // The labels matched as a single tag that contains dots.
            None => vec![tags.join(&b'.').into()],
        }
    }
}

/// Looks up the service named by the first `labels` labels of `name`, and passes it to `on_match`.
/// `has_port` says that later labels name a port. Selecting that port is left to `on_match`.
pub(crate) fn resolve<R>(
    context: &Context<'_>,
    state: &mut WorkerState,
    name: &Name,
    labels: usize,
    has_port: bool,
    on_match: impl FnOnce(&mut WorkerState, ServiceMatch<'_>) -> R,
) -> Result<R, NoMatch> {
    if labels == 0 {
        return Err(NoMatch::EmptyNonTerminal);
    }
    match resolve_any_spelling(context, state, name, &(0..labels), on_match) {
        Ok(result) => Ok(result),
        // Leading labels such as `_mongodb._tcp` are stripped only after the exact name has failed
        // to match, so that they never shadow a registered tag.
        Err((NoMatch::Missing, on_match)) if labels > 1 => {
            resolve_prefixed(context, state, name, labels, has_port, on_match)
        }
        Err((no_match, _)) => Err(no_match),
    }
}

/// Looks up a service as written or, if that is not registered, with each `-` replaced by `_`.
fn resolve_any_spelling<R, F: FnOnce(&mut WorkerState, ServiceMatch<'_>) -> R>(
    context: &Context<'_>,
    state: &mut WorkerState,
    name: &Name,
    labels: &Range<usize>,
    on_match: F,
) -> Result<R, (NoMatch, F)> {
    match resolve_exact(context, state, name, labels, on_match) {
        Err((NoMatch::Missing, on_match))
            if name.wire(labels.start, labels.end).contains(&b'-') =>
        {
            resolve_with_underscores(context, state, name, labels, on_match)
        }
        result => result,
    }
}

/// Looks up a service or tags registered with `_` where the query has `-`. This is needed because
/// gRPC for Java and `java.net.http` reject names with `_`.
#[cold]
#[inline(never)]
fn resolve_with_underscores<R, F: FnOnce(&mut WorkerState, ServiceMatch<'_>) -> R>(
    context: &Context<'_>,
    state: &mut WorkerState,
    name: &Name,
    labels: &Range<usize>,
    mut on_match: F,
) -> Result<R, (NoMatch, F)> {
    let last = labels.end.saturating_sub(1);
    let service_labels = last..labels.end;
    let tag_labels = labels.start..last;
    // A service registered with the hyphens takes precedence.
    let exact = state.service(name.label(last), context.settings);
    let has_exact_match = exact.is_some_and(|(view, _)| view.is_some());

    // The service and the tags may each be registered with either spelling. Each variable is named
    // for the labels in which `-` is replaced by `_`.
    let in_service = if has_exact_match { None } else { name.with_underscores(service_labels) };
    let in_both = in_service.as_ref().and_then(|name| name.with_underscores(tag_labels.clone()));
    let in_tags = name.with_underscores(tag_labels);
    let spellings = [in_service, in_tags, in_both];
    for spelling in spellings.iter().flatten() {
        on_match = match resolve_exact(context, state, spelling, labels, on_match) {
            Err((NoMatch::Missing, on_match)) => on_match,
            result => return result,
        };
    }
    Err((NoMatch::Missing, on_match))
}

/// Looks up names with labels that clients prepend: `_mongodb._tcp.<service>`, and the address
/// names used as SRV targets in its answer. MongoDB drivers reject targets that are not below the
/// name they were given.
#[cold]
#[inline(never)]
fn resolve_prefixed<R>(
    context: &Context<'_>,
    state: &mut WorkerState,
    name: &Name,
    labels: usize,
    has_port: bool,
    on_match: impl FnOnce(&mut WorkerState, ServiceMatch<'_>) -> R,
) -> Result<R, NoMatch> {
    let first = name.label(0);
    let second = name.label(1);
    let has_srv_prefix = labels > 2 && first.starts_with(b"_") && is_protocol(second);
    if !has_srv_prefix {
        return Err(classify_prefixed(context, state, name, labels));
    }

    let outcome = resolve_any_spelling(context, state, name, &(2..labels), |state, unprefixed| {
        let mut found = ServiceMatch { target_parent: Some(name.suffix(2)), ..unprefixed };
        // `_udp` acts as a filter only if the name has no tags (its three labels are the prefix and
        // the service), and the service has instances tagged `udp`.
        if labels == 3
            && second == b"_udp"
            && let Some(subset) = found.view.tagged(b"udp")
        {
            found.candidates = Candidates::new(context, subset, None);
            found.form.tags = TagLabels::One(b"udp");
        }
        // If later labels name a port, the first label selects none. With two ports in one name,
        // the view of each port could cache a view of every other port.
        if has_port {
            return Ok(on_match(state, found));
        }

        // The first label, without its `_`, selects a port only if the service has a port of that
        // name.
        let port_view = view_of_port(context, found.view, &first[1..])?;
        let selected = match &port_view {
            Some(view) => found.within(context, state, view)?,
            None => found,
        };
        Ok(on_match(state, selected))
    });
    match outcome {
        Ok(result) => result,
        // Without the full scan the name might exist, so it must not be reported as missing.
        Err((NoMatch::TooExpensive, _)) => Err(NoMatch::TooExpensive),
        Err(_) => Err(classify_prefixed(context, state, name, labels)),
    }
}

/// Recognizes the two prefixed forms that match no instances: `<hex>.<service>`, which is an SRV
/// target, and `_tcp.<service>`, which is the parent of `_mongodb._tcp.<service>`.
fn classify_prefixed(
    context: &Context<'_>,
    state: &mut WorkerState,
    name: &Name,
    labels: usize,
) -> NoMatch {
    let first = name.label(0);
    let address = query_name::parse_hex_address(first);
    if address.is_none() && !is_protocol(first) {
        return NoMatch::Missing;
    }

    let outcome = resolve_any_spelling(context, state, name, &(1..labels), |_, found| {
        let Some(ip) = address else {
            // RFC 8020: the parent of existing names exists.
            return NoMatch::EmptyNonTerminal;
        };
        // The guard (`dns-min-healthy`) may add a critical instance to answers. Such an instance is
        // not eligible, but can be an SRV target too.
        if found.view.all.excluded() <= context.max_scan && found.view.routing.may_guard(ip) {
            return NoMatch::Address(ip);
        }
        found.candidates.find_address(ip, context.max_scan)
    });
    match outcome {
        Ok(no_match) => no_match,
        Err((NoMatch::TooExpensive, _)) => NoMatch::TooExpensive,
        Err(_) => NoMatch::Missing,
    }
}

fn is_protocol(label: &[u8]) -> bool {
    matches!(label, b"_tcp" | b"_udp")
}

/// Looks up exactly these labels. If nothing matches, `on_match` is handed back for another
/// attempt.
fn resolve_exact<R, F: FnOnce(&mut WorkerState, ServiceMatch<'_>) -> R>(
    context: &Context<'_>,
    state: &mut WorkerState,
    name: &Name,
    labels: &Range<usize>,
    on_match: F,
) -> Result<R, (NoMatch, F)> {
    // Try `_service._tag` first. If that fails, the underscores may be part of the registered
    // names.
    let rfc2782 = ServiceLabels::rfc2782(name, labels);
    if let Some(form) = rfc2782
        && let TagLabels::One(tag) = form.tags
        && let Some((held_view, ttl)) = state.service(form.service, context.settings)
        && let Some(view) = held_view.as_deref()
        && let Some(subset) = subset_for_tag(view, tag)
    {
        let service_match = ServiceMatch {
            view,
            candidates: Candidates::new(context, subset, None),
            ttl,
            target_parent: None,
            form,
        };
        return Ok(on_match(state, service_match));
    }

    let form = ServiceLabels::plain(name, labels);
    let cached_service = state.service(form.service, context.settings);
    let Some((view, ttl)) =
        cached_service.as_ref().and_then(|(held_view, ttl)| Some((held_view.as_deref()?, *ttl)))
    else {
        // There is no such service. But `_tag.service` exists as the parent of
        // `_<service>._tag.service`.
        let is_tag = labels.len() == 1 && is_tag_label(state, form.service);
        let no_match = if is_tag { NoMatch::EmptyNonTerminal } else { NoMatch::Missing };
        return Err((no_match, on_match));
    };

    let tag_labels = name.wire(labels.start, labels.end - 1);
    let candidates = match match_tags(context, state, view, tag_labels) {
        TagMatch::Missing => return Err((NoMatch::Missing, on_match)),
        TagMatch::EmptyNonTerminal => return Err((NoMatch::EmptyNonTerminal, on_match)),
        TagMatch::TooExpensive => return Err((NoMatch::TooExpensive, on_match)),
        // A name like `_web._tag` can match only instances of `web`, so it does not match the
        // service `_tag`. But it may be the parent of names with more tags.
        _ if rfc2782.is_some() => return Err((NoMatch::EmptyNonTerminal, on_match)),
        TagMatch::Subset(subset) => Candidates::new(context, subset, None),
        TagMatch::AllTags(subset, tags) => Candidates::new(context, subset, Some(tags)),
    };
    let service_match = ServiceMatch { view, candidates, ttl, target_parent: None, form };
    Ok(on_match(state, service_match))
}

/// Returns the instances that have `tag`, or all instances if `tag` is empty.
#[inline]
fn subset_for_tag<'v>(view: &'v ServiceView, tag: &[u8]) -> Option<&'v Subset> {
    if tag.is_empty() { Some(&view.all) } else { view.tagged(tag) }
}

/// Returns the view of those instances of `service` that have the port named `port` (in lower
/// case), or `None` if there are none.
///
/// # Errors
/// [`NoMatch::TooExpensive`] if the view must first be built on the slow path.
fn view_of_port(
    context: &Context<'_>,
    service: &ServiceView,
    port: &[u8],
) -> Result<Option<Arc<ServiceView>>, NoMatch> {
    if !service.has_port(port) {
        return Ok(None);
    }
    let view = match service.port_view(port) {
        Some(saved) => saved,
        None if service.all.registered() > context.max_scan / BUILD_COST => {
            return Err(NoMatch::TooExpensive);
        }
        None => service.build_port_view(port),
    };
    // The view is empty if the DNS token may read none of the instances with that port.
    Ok((view.all.registered() > 0).then_some(view))
}

/// Returns whether `label` can be the `_tag` in a `_service._tag` name (RFC 2782). That is the case
/// for a tag that is in use, and for `_` and `_tcp`, which both mean "no tag".
fn is_tag_label(state: &WorkerState, label: &[u8]) -> bool {
    match label.split_first() {
        Some((b'_', b"" | b"tcp")) => true,
        Some((b'_', tag)) => state.is_tag(tag),
        _ => false,
    }
}

/// Finds the instances of `view` that match the tag `labels`, which are in wire format.
fn match_tags<'v>(
    context: &Context<'_>,
    state: &mut WorkerState,
    view: &'v ServiceView,
    labels: &'v [u8],
) -> TagMatch<'v> {
    if labels.is_empty() {
        return TagMatch::Subset(&view.all);
    }
    let dns = state.catalog.dns();
    let restriction = state.restriction.as_deref();
    match state.buffers.dotted.join(labels) {
        Some(tag) => tags::find_tagged(view, tag, labels, context.max_scan, |tags| {
            Exclusions::from_tags(&dns.state(), &view.name, tags, restriction).has_instances()
        }),
        None => TagMatch::Missing,
    }
}

/// The service and tags that a name refers to. Used to explain an answer to the operator.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) struct NameMeaning {
    /// The service name as registered.
    pub(crate) service: ServiceName,
    /// The tags that an instance must all have, in ASCII lower case. Empty means all instances.
    pub(crate) tags: Vec<Box<[u8]>>,
    /// Whether the name has the form `_<service>._<tag>`, or a form like `_mongodb._tcp.<service>`.
    pub(crate) is_rfc2782: bool,
    /// The port that an instance must have, in ASCII lower case.
    pub(crate) port: Option<Box<[u8]>>,
    /// The service's TTL, in seconds.
    pub(crate) ttl: u32,
}

/// Returns the service and tags that an answer for `name` is selected from. `port` is the name of
/// the port, if `name` contains `<port>.port`.
///
/// # Errors
/// The reason why the name matches no instances.
pub(crate) fn describe(
    context: &Context<'_>,
    state: &mut WorkerState,
    name: &Name,
    labels: usize,
    port: Option<&[u8]>,
) -> Result<NameMeaning, NoMatch> {
    resolve(context, state, name, labels, port.is_some(), |_, found| {
        // In `_mongodb._tcp.<service>`, the first label may name a port.
        let prefix_port = if port.is_none()
            && found.target_parent.is_some()
            && let Some(prefix) = name.label(0).strip_prefix(b"_")
            && matches!(view_of_port(context, found.view, prefix), Ok(Some(_)))
        {
            Some(prefix)
        } else {
            None
        };
        NameMeaning {
            service: found.view.name.clone(),
            tags: found.tags(),
            port: port.or(prefix_port).map(Box::from),
            ttl: found.ttl,
            is_rfc2782: found.target_parent.is_some()
                || matches!(found.form.tags, TagLabels::One(_)),
        }
    })
}

/// Splits the first `labels` labels of `name`, which are `[<tag>.]<service>` or
/// `_<service>._<tag>`, into service and tags.
pub(crate) fn split_service_name(name: &Name, labels: usize) -> ServiceLabels<'_> {
    let range = 0..labels;
    ServiceLabels::rfc2782(name, &range).unwrap_or_else(|| ServiceLabels::plain(name, &range))
}
