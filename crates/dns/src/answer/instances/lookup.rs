//! Finds the instances that a service query name refers to.
//!
//! An exact match with a registration wins. Failing that, the lookup tries the names that clients
//! derive from a service name on their own.

use std::net::IpAddr;
use std::ops::Range;

use herald_store::catalog::index::{Eligible, InstanceView, ServiceView, Subset};
use herald_types::ServiceName;

use super::doubted;
use super::select::{Kind, Selection, Spans};
use super::tags::{self, Choice, Reasons, Tags};
use crate::answer::subject;
use crate::answer::tools::{Context, Tools};
use crate::wire::name::{self, Name};

/// The labels of a service query name, split into service and tags.
#[derive(Clone, Copy, Debug)]
struct Form<'n> {
    service: &'n [u8],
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

impl<'n> Form<'n> {
    /// Parses `[<tag>.]<service>`.
    fn plain(name: &'n Name, labels: &Range<usize>) -> Self {
        let service = labels.end.saturating_sub(1);
        Self {
            service: name.label(service),
            tags: TagLabels::Dotted(name.wire(labels.start, service)),
        }
    }

    /// Parses `_service._tag`: exactly two labels that start with `_` (RFC 2782). An empty tag, or
    /// `tcp` in any case, selects all instances.
    fn rfc2782(name: &'n Name, labels: &Range<usize>) -> Option<Self> {
        if labels.len() != 2 {
            return None;
        }
        let (b'_', service) = name.label(labels.start).split_first()? else {
            return None;
        };
        let (b'_', tag) = name.label(labels.start + 1).split_first()? else {
            return None;
        };
        let tag: &[u8] = if tag == b"tcp" { b"" } else { tag };
        Some(Self {
            service,
            tags: TagLabels::One(tag),
        })
    }

    fn tags(self) -> Vec<&'n [u8]> {
        match self.tags {
            TagLabels::One(b"") => Vec::new(),
            TagLabels::One(tag) => vec![tag],
            TagLabels::Dotted(wire) => name::labels(wire).collect(),
        }
    }
}

/// Why a name matches no instances.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Absence {
    /// The name does not exist.
    Missing,
    /// The name is an empty non-terminal: longer names below it exist (RFC 8020).
    Empty,
    /// The name encodes an address, like the SRV targets under [`ServiceMatch::below`].
    Address(IpAddr),
    /// Deciding would take a longer scan than [`Context::scan_max`] allows.
    Costly,
}

/// The instances that a name matches: a whole subset, or its members that have several tags.
#[derive(Clone, Copy)]
pub(crate) struct Pool<'v> {
    subset: &'v Subset,
    eligible: &'v Eligible,
    tags: Option<Tags<'v>>,
    /// Positions in the order chosen by a prepared query, or `None` to shuffle.
    order: Option<&'v [usize]>,
}

impl<'v> Pool<'v> {
    /// Returns the members of `subset` that have all `tags`.
    #[inline]
    fn new(context: &Context<'_>, subset: &'v Subset, tags: Option<Tags<'v>>) -> Self {
        let eligible = subset.undoubted();
        Self {
            subset,
            eligible: eligible.unwrap_or_else(|| doubted::choose_trusted(context, subset, tags)),
            tags,
            order: None,
        }
    }

    /// Selects among the instances that can produce a record of `kind`. See [`Selection`].
    pub(crate) fn select<'t>(
        &self,
        context: &Context<'_>,
        tools: &'t mut Tools,
        kind: Kind,
        capacity: usize,
    ) -> Selection<'v, 't> {
        let spans = Spans::of(self.eligible, kind, context.settings.only_passing);
        let Tools {
            scratch, random, ..
        } = tools;
        if let Some(order) = self.order {
            return Selection::in_order(self.eligible, kind, order, scratch, random);
        }
        if let Some(tags) = self.tags {
            scratch.list(self.eligible, &spans, |view| tags.are_on(view));
        }
        let is_listed = self.tags.is_some();
        Selection::new(
            self.eligible,
            kind,
            spans,
            is_listed,
            capacity,
            scratch,
            random,
        )
    }

    /// Returns the only instance, if there is exactly one and it can produce a record of `kind`.
    /// Most services have one instance, so it pays to skip the shuffle.
    pub(crate) fn only(&self, context: &Context<'_>, kind: Kind) -> Option<&'v InstanceView> {
        let instances = self.eligible.instances();
        if instances.len() != 1 || self.tags.is_some() {
            return None;
        }
        let instance = instances.get(0)?;
        let fits = kind.fits(instance) && !(context.settings.only_passing && instance.warning);
        fits.then_some(&**instance)
    }

    /// Returns the instance at a position that [`Selection`] yielded.
    pub(crate) fn instance(&self, position: usize) -> Option<&'v InstanceView> {
        self.eligible.instances().get(position).map(|view| &**view)
    }

    /// Counts the instances that can produce a record of `kind`.
    pub(crate) fn count(&self, context: &Context<'_>, tools: &mut Tools, kind: Kind) -> usize {
        let spans = Spans::of(self.eligible, kind, context.settings.only_passing);
        match self.tags {
            None => spans.total(),
            Some(tags) => tools
                .scratch
                .list(self.eligible, &spans, |view| tags.are_on(view)),
        }
    }

    /// Checks whether an eligible instance has this address. Other addresses are reported as
    /// missing, because a removed tag, such as a commit hash prefix, can look like an address.
    fn find(&self, ip: IpAddr, scan_max: usize) -> Absence {
        if self.subset.registered() - self.subset.excluded() > scan_max {
            return Absence::Costly;
        }
        let has_address = |view: &InstanceView| match ip {
            IpAddr::V4(ip) => view.v4 == Some(ip),
            IpAddr::V6(ip) => view.v6 == Some(ip),
        };
        if self.subset.has(has_address) {
            Absence::Address(ip)
        } else {
            Absence::Missing
        }
    }

    /// Like [`Self::count`], but for address queries, instances that share an address count once.
    pub(crate) fn count_distinct(
        &self,
        context: &Context<'_>,
        tools: &mut Tools,
        kind: Kind,
    ) -> usize {
        let shared = match kind {
            Kind::Target | Kind::Host => 0,
            Kind::V4 | Kind::V6 | Kind::Any => self.eligible.duplicates(),
        };
        self.count(context, tools, kind).saturating_sub(shared)
    }
}

/// A service that was found, with the instances that the name matches.
#[derive(Clone, Copy)]
pub(crate) struct ServiceMatch<'v> {
    pub(crate) view: &'v ServiceView,
    pub(crate) pool: Pool<'v>,
    /// TTL of the service, in seconds.
    pub(crate) ttl: u32,
    /// The name, in wire format, that SRV targets must be subdomains of.
    pub(crate) below: Option<&'v [u8]>,
    form: Form<'v>,
}

impl<'v> ServiceMatch<'v> {
    /// Matches all instances of `view`, in the order given by the positions in `order`.
    pub(crate) fn in_order(
        context: &Context<'_>,
        view: &'v ServiceView,
        order: &'v [usize],
        ttl: u32,
    ) -> Self {
        let (order, tags) = (Some(order), TagLabels::One(b""));
        Self {
            view,
            pool: Pool {
                order,
                ..Pool::new(context, &view.all, None)
            },
            ttl,
            below: None,
            form: Form { service: b"", tags },
        }
    }

    /// Counts the excluded instances by reason.
    pub(crate) fn reasons(&self, tools: &Tools) -> Reasons {
        match self.pool.tags {
            Some(tags) => Reasons::of_all_tags(&tools.catalog.dns().state(), &self.view.name, tags),
            None => Reasons::of(self.pool.subset),
        }
    }

    /// Returns the tags that the name filters by.
    fn tags(&self) -> Vec<Box<[u8]>> {
        let tags = self.form.tags();
        match self.pool.tags {
            _ if std::ptr::eq(self.pool.subset, &raw const self.view.all) => Vec::new(),
            Some(_) => tags.into_iter().map(Box::from).collect(),
            None => vec![tags.join(&b'.').into()],
        }
    }
}

/// Looks up the service named by the first `labels` labels of `name`, and passes it to `on_match`.
pub(crate) fn resolve<R>(
    context: &Context<'_>,
    tools: &mut Tools,
    name: &Name,
    labels: usize,
    then: impl FnOnce(&mut Tools, ServiceMatch<'_>) -> R,
) -> Result<R, Absence> {
    if labels == 0 {
        return Err(Absence::Empty);
    }
    match spelled(context, tools, name, &(0..labels), then) {
        Ok(result) => Ok(result),
        Err((Absence::Missing, then)) if labels > 1 => prefixed(context, tools, name, labels, then),
        Err((absence, _)) => Err(absence),
    }
}

/// Looks up a service as written or, if that is not registered, with each `-` replaced by `_`.
fn spelled<R, F: FnOnce(&mut Tools, ServiceMatch<'_>) -> R>(
    context: &Context<'_>,
    tools: &mut Tools,
    name: &Name,
    labels: &Range<usize>,
    then: F,
) -> Result<R, (Absence, F)> {
    match registered(context, tools, name, labels, then) {
        Err((Absence::Missing, then)) if name.wire(labels.start, labels.end).contains(&b'-') => {
            respelled(context, tools, name, labels, then)
        }
        done => done,
    }
}

/// Looks up a service or tags registered with `_` where the query has `-`. This is needed because
/// gRPC for Java and `java.net.http` reject names with `_`.
#[cold]
#[inline(never)]
fn respelled<R, F: FnOnce(&mut Tools, ServiceMatch<'_>) -> R>(
    context: &Context<'_>,
    tools: &mut Tools,
    name: &Name,
    labels: &Range<usize>,
    mut then: F,
) -> Result<R, (Absence, F)> {
    let last = labels.end.saturating_sub(1);
    let (service, tags) = (last..labels.end, labels.start..last);
    // A service registered with the hyphens takes precedence.
    let there = tools.service(name.label(last), context.settings);
    let is_there = there.is_some_and(|(view, _)| view.is_some());
    let with_service = (!is_there)
        .then(|| name.with_underscores(service))
        .flatten();
    let with_both = with_service.as_ref();
    let with_both = with_both.and_then(|name| name.with_underscores(tags.clone()));
    let others = [with_service, name.with_underscores(tags), with_both];
    for other in others.iter().flatten() {
        then = match registered(context, tools, other, labels, then) {
            Err((Absence::Missing, then)) => then,
            done => return done,
        };
    }
    Err((Absence::Missing, then))
}

/// Looks up names with labels that clients prepend: `_mongodb._tcp.<service>`, and the address
/// names used as SRV targets in its answer. MongoDB drivers reject targets that are not below the
/// name they were given.
#[cold]
#[inline(never)]
fn prefixed<R>(
    context: &Context<'_>,
    tools: &mut Tools,
    name: &Name,
    labels: usize,
    then: impl FnOnce(&mut Tools, ServiceMatch<'_>) -> R,
) -> Result<R, Absence> {
    let is_protocol = |label: &[u8]| matches!(label, b"_tcp" | b"_udp");
    let (first, second) = (name.label(0), name.label(1));
    if labels > 2 && first.starts_with(b"_") && is_protocol(second) {
        let found = spelled(context, tools, name, &(2..labels), |tools, found| {
            let mut found = ServiceMatch {
                below: Some(name.suffix(2)),
                ..found
            };
            // `_udp` acts as a filter only if the service has instances tagged `udp`.
            if labels == 3
                && second == b"_udp"
                && let Some(subset) = found.view.tagged(b"udp")
            {
                found.pool = Pool::new(context, subset, None);
                found.form.tags = TagLabels::One(b"udp");
            }
            then(tools, found)
        });
        match found {
            Ok(result) => return Ok(result),
            Err((Absence::Costly, _)) => return Err(Absence::Costly),
            Err(_) => {}
        }
    }
    let ip = subject::hexadecimal(first);
    if ip.is_none() && !is_protocol(first) {
        return Err(Absence::Missing);
    }
    let service = spelled(context, tools, name, &(1..labels), |_, found| match ip {
        Some(ip) => found.pool.find(ip, context.scan_max),
        // RFC 8020: the parent of existing names exists.
        None => Absence::Empty,
    });
    Err(match service {
        Ok(absence) => absence,
        Err((Absence::Costly, _)) => Absence::Costly,
        Err(_) => Absence::Missing,
    })
}

/// Looks up exactly these labels. If nothing matches, `on_match` is handed back for another
/// attempt.
fn registered<R, F: FnOnce(&mut Tools, ServiceMatch<'_>) -> R>(
    context: &Context<'_>,
    tools: &mut Tools,
    name: &Name,
    labels: &Range<usize>,
    then: F,
) -> Result<R, (Absence, F)> {
    let rfc2782 = Form::rfc2782(name, labels);
    if let Some(form) = rfc2782
        && let TagLabels::One(tag) = form.tags
        && let Some((guard, ttl)) = tools.service(form.service, context.settings)
        && let Some(view) = guard.as_deref()
        && let Some(subset) = match tag {
            b"" => Some(&view.all),
            tag => view.tagged(tag),
        }
    {
        let found = ServiceMatch {
            view,
            pool: Pool::new(context, subset, None),
            ttl,
            below: None,
            form,
        };
        return Ok(then(tools, found));
    }
    let form = Form::plain(name, labels);
    let found = tools.service(form.service, context.settings);
    let Some((view, ttl)) = found
        .as_ref()
        .and_then(|(guard, ttl)| Some((guard.as_deref()?, *ttl)))
    else {
        let is_tag = labels.len() == 1 && is_tag_label(tools, form.service);
        let absence = if is_tag {
            Absence::Empty
        } else {
            Absence::Missing
        };
        return Err((absence, then));
    };
    let pool = match choose(
        context,
        tools,
        view,
        name.wire(labels.start, labels.end - 1),
    ) {
        Choice::Missing => return Err((Absence::Missing, then)),
        Choice::Empty => return Err((Absence::Empty, then)),
        Choice::Costly => return Err((Absence::Costly, then)),
        // `_web._tag` matches only instances of `web`, but may be the parent of names with more
        // tags.
        _ if rfc2782.is_some() => return Err((Absence::Empty, then)),
        Choice::Subset(subset) => Pool::new(context, subset, None),
        Choice::AllTags(subset, tags) => Pool::new(context, subset, Some(tags)),
    };
    let found = ServiceMatch {
        view,
        pool,
        ttl,
        below: None,
        form,
    };
    Ok(then(tools, found))
}

/// Returns whether `label` is the `_tag` parent of a `_service._tag` name (RFC 2782): a tag in use,
/// or one that means "no tag".
fn is_tag_label(tools: &Tools, label: &[u8]) -> bool {
    match label.split_first() {
        Some((b'_', b"" | b"tcp")) => true,
        Some((b'_', tag)) => tools.is_tag(tag),
        _ => false,
    }
}

fn choose<'v>(
    context: &Context<'_>,
    tools: &mut Tools,
    view: &'v ServiceView,
    labels: &'v [u8],
) -> Choice<'v> {
    if labels.is_empty() {
        return Choice::Subset(&view.all);
    }
    let dns = tools.catalog.dns();
    match tools.dotted.join(labels) {
        Some(tag) => tags::choose(view, tag, labels, context.scan_max, |tags| {
            Reasons::of_all_tags(&dns.state(), &view.name, tags).any()
        }),
        None => Choice::Missing,
    }
}

/// The service and tags that a name refers to, for `explain`.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) struct NameMeaning {
    /// The service name as registered.
    pub(crate) service: ServiceName,
    /// The tags that an instance must all have, in ASCII lower case. Empty means all instances.
    pub(crate) tags: Vec<Box<[u8]>>,
    /// Whether the form is `_service._tag`, or `_any._tcp` before the name of a service.
    pub(crate) is_rfc2782: bool,
}

/// Returns the service and tags that an answer for `name` is selected from.
///
/// # Errors
/// The reason why the name matches no instances.
pub(crate) fn describe(
    context: &Context<'_>,
    tools: &mut Tools,
    name: &Name,
    labels: usize,
) -> Result<NameMeaning, Absence> {
    resolve(context, tools, name, labels, |_, found| NameMeaning {
        service: found.view.name.clone(),
        tags: found.tags(),
        is_rfc2782: found.below.is_some() || matches!(found.form.tags, TagLabels::One(_)),
    })
}

/// Splits a name of either form into its service label and a closure that returns its tags.
pub(crate) fn parts<'n>(
    name: &'n Name,
    labels: usize,
) -> (&'n [u8], impl FnOnce() -> Vec<&'n [u8]>) {
    let labels = 0..labels;
    let form = Form::rfc2782(name, &labels).unwrap_or_else(|| Form::plain(name, &labels));
    (form.service, move || form.tags())
}
