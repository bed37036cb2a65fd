//! Explains answers that come from a remote datacenter.

use std::sync::Arc;

use arc_swap::ArcSwap;
use itertools::Itertools as _;

use herald_types::{Datacenter, Failover};

use super::answers::Replies;
use crate::answer::Sources;
use crate::answer::instances::lookup;
use crate::answer::query_name::{DatacenterMatch, QueryName, ServiceQuery, datacenter_label};
use crate::config::settings::ZoneMatch;
use crate::wire::encode::Rcode;
use crate::wire::name::Name;

/// Mask of the RCODE, in the fourth byte of a message.
const RCODE_MASK: u8 = 0x0f;

/// A name in the catalog's zone.
struct ParsedName<'n> {
    query_name: QueryName,
    datacenter: DatacenterMatch,
    /// The datacenter's name. It is meaningful only if `datacenter` is [`DatacenterMatch::Remote`].
    label: &'n [u8],
}

/// Parses a name in the catalog's zone, or returns `None` for any other name.
fn parse_name<'n>(sources: &Sources, name: &'n Name) -> Option<ParsedName<'n>> {
    let settings = sources.settings.load();
    let ZoneMatch::Catalog(zone) = settings.match_zone(name) else {
        return None;
    };
    let zone_start = name.label_count() - zone.label_count;
    let (query_name, datacenter) = QueryName::parse(name, zone_start, &settings);
    Some(ParsedName { query_name, datacenter, label: datacenter_label(name, zone_start) })
}

/// Returns the `Sources` (catalog and settings) of the remote datacenter that `replies` came from,
/// or `None` if the replies are local.
pub(super) fn remote_sources(sources: &Sources, name: &Name, replies: &Replies) -> Option<Sources> {
    let parsed = parse_name(sources, name)?;
    let is_known_remote =
        parsed.datacenter == DatacenterMatch::Remote && sources.datacenters.contains(parsed.label);
    // If the named datacenter only produced SERVFAIL, none of its data is available to explain.
    let is_answered = replies.messages.iter().any(|message| is_answer(message));
    let datacenter: Datacenter = match &replies.failed_over {
        Some(datacenter) => datacenter.clone(),
        None if is_known_remote && is_answered => {
            str::from_utf8(parsed.label).ok()?.parse().ok()?
        }
        None => return None,
    };

    let settings = sources.settings.load().for_datacenter(&datacenter)?;
    let mut sources =
        Sources { settings: Arc::new(ArcSwap::from_pointee(settings)), ..sources.clone() };
    // Only node and service names are answered from the local copy of that datacenter's catalog.
    if parsed.query_name.needs_views() {
        let label = datacenter.as_str().as_bytes();
        let watched = sources.datacenters.watched(label)?;
        sources.catalog = watched.catalog.clone();
        sources.freshness = Arc::clone(&watched.freshness);
    }
    Some(sources)
}

/// Returns whether `message` is a reply other than SERVFAIL.
fn is_answer(message: &[u8]) -> bool {
    message.get(3).is_some_and(|flags| flags & RCODE_MASK != Rcode::ServFail as u8)
}

/// Describes where the name fails over to, if its service lists failover datacenters in its
/// metadata. `answering` is the datacenter that it has currently failed over to, if any.
pub(super) fn failover_note(
    sources: &Sources,
    name: &Name,
    answering: Option<&Datacenter>,
) -> Option<String> {
    let parsed = parse_name(sources, name)?;
    let QueryName::Service(ServiceQuery { labels, .. }) = parsed.query_name else {
        return None;
    };
    // A name with a datacenter label never fails over.
    if parsed.datacenter != DatacenterMatch::Unspecified {
        return None;
    }
    let service = lookup::split_service_name(name, labels).service;
    let failover = sources.datacenters.failover(service)?;

    let describe = |datacenter: &Datacenter| {
        if sources.datacenters.contains(datacenter.as_str().as_bytes()) {
            datacenter.to_string()
        } else {
            format!("{datacenter} (no other datacenter of this name is known)")
        }
    };
    let list = failover.iter().map(describe).join(", ");
    let rule = format!("meta {}: {list}", Failover::KEY);
    let local = &sources.settings.load().datacenter;
    Some(match answering {
        Some(other) => format!(
            "the name has failed over to {other}, since no instance is eligible in {local} ({rule})"
        ),
        None => format!(
            "the name fails over while no instance is eligible in {local} and a failover datacenter has one ({rule})"
        ),
    })
}
