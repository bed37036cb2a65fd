//! Explains answers that come from a remote datacenter.

use std::sync::Arc;

use arc_swap::ArcSwap;
use itertools::Itertools as _;

use herald_types::{Datacenter, Failover};

use crate::answer::Sources;
use crate::answer::instances::lookup;
use crate::answer::query_name::{DatacenterMatch, QueryName, ServiceQuery, datacenter_label};
use crate::config::settings::ZoneMatch;
use crate::wire::encode::Rcode;
use crate::wire::name::Name;

/// Parses a name in the catalog's zone, or returns `None` for any other name. Also returns whether
/// the name specifies a datacenter, and the label that holds the datacenter's name if it does.
fn parse_name<'n>(
    sources: &Sources,
    name: &'n Name,
) -> Option<(QueryName, DatacenterMatch, &'n [u8])> {
    let settings = sources.settings.load();
    let ZoneMatch::Catalog(zone) = settings.match_zone(name) else {
        return None;
    };
    let zone_start = name.label_count() - zone.label_count;
    let (query_name, datacenter_match) = QueryName::parse(name, zone_start, &settings);
    let label = datacenter_label(name, zone_start);
    Some((query_name, datacenter_match, label))
}

/// Returns the `Sources` (catalog and settings) of the remote datacenter that `replies` came from,
/// or `None` if the replies are local. `failed_over` is the datacenter that the query failed over
/// to, if any.
pub(super) fn remote_sources(
    sources: &Sources,
    name: &Name,
    replies: &[Vec<u8>],
    failed_over: Option<Datacenter>,
) -> Option<Sources> {
    let (query_name, datacenter_match, label) = parse_name(sources, name)?;
    // The RCODE is the lower four bits of the fourth byte.
    let mut rcodes = replies.iter().filter_map(|it| Some(*it.get(3)? & 0xf));
    let is_answered = rcodes.any(|rcode| rcode != Rcode::ServFail as u8);
    let names_known_remote =
        datacenter_match == DatacenterMatch::Remote && sources.datacenters.contains(label);
    // If the named datacenter only produced SERVFAIL, none of its data is available to explain.
    let datacenter = match failed_over {
        None if names_known_remote && is_answered => str::from_utf8(label).ok()?.parse().ok()?,
        other => other?,
    };
    let settings = sources.settings.load().for_datacenter(&datacenter)?;
    let mut sources =
        Sources { settings: Arc::new(ArcSwap::from_pointee(settings)), ..sources.clone() };
    // Only node and service names are answered from the local copy of that datacenter's catalog.
    if query_name.needs_views() {
        let label = datacenter.as_str().as_bytes();
        let watched = sources.datacenters.watched(label)?;
        sources.catalog = watched.catalog.clone();
        sources.freshness = Arc::clone(&watched.freshness);
    }
    Some(sources)
}

/// Describes where the name fails over to, if its service lists failover datacenters in its
/// metadata. `answering` is the datacenter that it has currently failed over to, if any.
pub(super) fn failover_note(
    sources: &Sources,
    name: &Name,
    answering: Option<&Datacenter>,
) -> Option<String> {
    // A name with a datacenter label never fails over.
    let (QueryName::Service(ServiceQuery { labels, .. }), DatacenterMatch::Unspecified, _) =
        parse_name(sources, name)?
    else {
        return None;
    };
    let service = lookup::split_service_name(name, labels).service;
    let failover = sources.datacenters.failover(service)?;
    let describe = |it: &Datacenter| {
        if sources.datacenters.contains(it.as_str().as_bytes()) {
            it.to_string()
        } else {
            format!("{it} (no other datacenter of this name is known)")
        }
    };
    let datacenters = failover.iter().map(describe).join(", ");
    let rule = format!("meta {}: {datacenters}", Failover::KEY);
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
