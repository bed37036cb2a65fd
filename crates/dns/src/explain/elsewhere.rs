//! Explains answers that come from a remote datacenter.

use std::sync::Arc;

use arc_swap::ArcSwap;
use itertools::Itertools as _;

use herald_types::{Datacenter, Failover};

use crate::answer::Sources;
use crate::answer::instances::lookup;
use crate::answer::subject::{Place, Subject, datacenter_label};
use crate::config::settings::Home;
use crate::wire::encode::Rcode;
use crate::wire::name::Name;

/// Parses a catalog name, and also returns the label that may name a datacenter.
fn read<'n>(sources: &Sources, name: &'n Name) -> Option<(Subject, Place, &'n [u8])> {
    let settings = sources.settings.load();
    let Home::Catalog(zone) = settings.home(name) else {
        return None;
    };
    let zone_label = name.labels() - zone.labels;
    let (subject, place) = Subject::of(name, zone_label, &settings);
    Some((subject, place, datacenter_label(name, zone_label)))
}

/// Returns the sources of the remote datacenter that `replies` came from, or `None` if they are
/// local.
pub(super) fn sources(
    sources: &Sources,
    name: &Name,
    replies: &[Vec<u8>],
    failed_over: Option<Datacenter>,
) -> Option<Sources> {
    let (subject, place, label) = read(sources, name)?;
    let is_answered = |reply: &Vec<u8>| {
        reply
            .get(3)
            .is_some_and(|it| it & 0xf != Rcode::ServFail as u8)
    };
    let is_named = place == Place::Elsewhere && sources.datacenters.knows(label);
    let datacenter = match failed_over {
        None if is_named && replies.iter().any(is_answered) => {
            str::from_utf8(label).ok()?.parse().ok()?
        }
        other => other?,
    };
    let settings = sources.settings.load().of_datacenter(&datacenter)?;
    let mut sources = Sources {
        settings: Arc::new(ArcSwap::from_pointee(settings)),
        ..sources.clone()
    };
    if matches!(subject, Subject::Node { .. } | Subject::Service { .. }) {
        let followed = sources
            .datacenters
            .followed(datacenter.as_str().as_bytes())?;
        (sources.catalog, sources.freshness) =
            (followed.catalog.clone(), Arc::clone(&followed.freshness));
    }
    Some(sources)
}

/// Describes where the name fails over to, if it has a failover.
pub(super) fn failover(
    sources: &Sources,
    name: &Name,
    answering: Option<&Datacenter>,
) -> Option<String> {
    let (Subject::Service { labels, .. }, Place::Unnamed, _) = read(sources, name)? else {
        return None;
    };
    let failover = sources
        .datacenters
        .failover(lookup::parts(name, labels).0)?;
    let describe = |it: &Datacenter| {
        if sources.datacenters.knows(it.as_str().as_bytes()) {
            it.to_string()
        } else {
            format!("{it} (no other datacenter of this name is known)")
        }
    };
    let rule = format!(
        "meta {}: {}",
        Failover::KEY,
        failover.iter().map(describe).join(", ")
    );
    let here = &sources.settings.load().datacenter;
    Some(match answering {
        Some(other) => format!(
            "the name has failed over to {other}, since no instance is eligible in {here} ({rule})"
        ),
        None => format!(
            "the name fails over while no instance is eligible in {here} and one is elsewhere ({rule})"
        ),
    })
}
