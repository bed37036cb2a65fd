//! Explains the two routing rules: the guard (`dns-min-healthy`), which adds critical instances if
//! too few are healthy, and zone-aware answers. Also determines which service a name refers to.

use std::collections::HashSet;
use std::sync::Arc;

use herald_dns_tap::Called;
use herald_store::catalog::index::{GuardReason, InstanceView};
use herald_types::{NodeName, ServiceId, ServiceName};

use super::{Explainer, dotted};
use crate::answer::instances::{lookup, routing};
use crate::answer::prepared::prepared_query_name;
use crate::answer::query_name::{DatacenterMatch, QueryName, ServiceQuery};
use crate::answer::state::{Context, WorkerState};
use crate::config::settings::ZoneMatch;
use crate::handler::LocalityStep;
use crate::wire::name::Name;

/// What routing does to the answer for one name.
#[derive(Debug, Default)]
pub(super) struct Routed {
    pub(super) notes: Vec<String>,
    /// The critical instances that the guard has added.
    pub(super) added: Vec<Arc<InstanceView>>,
    /// The instances near the client, or `None` if the answer is not limited to those.
    pub(super) near: Option<HashSet<(NodeName, ServiceId)>>,
}

/// Applies the routing rules to a service name as the answering code does. Returns `None` if the
/// name matches no instances.
pub(super) fn find(
    context: &Context<'_>,
    state: &mut WorkerState,
    name: &Name,
    labels: usize,
    port: Option<&[u8]>,
) -> Option<Routed> {
    let has_port = port.is_some();
    let resolved = lookup::resolve(context, state, name, labels, has_port, |state, matched| {
        let mut port_view = None;
        let mut routes = None;
        // The match will borrow from `port_view` and `routes`, so it needs a copy with a shorter
        // lifetime.
        let mut found = matched;
        found.select_port(context, state, port, &mut port_view).ok()?;
        routing::apply(context, state, &mut found, &mut routes).ok()?;

        let mut effects =
            Routed { notes: found.view.routing.hints.problems().collect(), ..Routed::default() };
        if let Some(step) = state.query.step {
            effects.notes.push(locality_note(context, state, step));
            if matches!(step, LocalityStep::Zone | LocalityStep::Region)
                && let Some(subset) = found.candidates.whole_subset()
            {
                let near = subset.views().map(|view| (view.node.name.clone(), view.id.clone()));
                effects.near = Some(near.collect());
            }
        }
        if let Some(guard) = routes.as_ref().and_then(|routes| routes.guard.as_ref()) {
            effects.notes.push(format!(
                "guard: {}, and dns-min-healthy keeps {} of them",
                guard.reason,
                guard.added.len()
            ));
            effects.added.clone_from(&guard.added);
        }
        Some(effects)
    });
    resolved.ok()?
}

/// Describes where the client is, and which instances it gets as a result.
fn locality_note(context: &Context<'_>, state: &mut WorkerState, step: LocalityStep) -> String {
    let client = context.source.ip();
    let locality = state
        .caches
        .localities
        .get(client, &context.settings.routing, &state.catalog)
        .map_or("an unknown locality".to_owned(), ToString::to_string);
    let result = match step {
        LocalityStep::Zone => "the instances of its zone",
        LocalityStep::Region => {
            "the instances of its region, since its zone has too few healthy ones"
        }
        LocalityStep::All => {
            "all instances, since its zone and its region have too few healthy ones"
        }
        LocalityStep::Unknown => "all instances",
    };
    format!("locality: the client {client} is in {locality}, and gets {result}")
}

impl Explainer {
    /// Returns the services for which the guard is adding critical instances, each with the reason.
    /// A client agent knows only the services that it has cached.
    pub fn guarded(&self) -> Vec<(ServiceName, GuardReason)> {
        let policy = self.sources.settings.load().route_policy;
        let views = self.sources.catalog.dns().service_views();
        views.iter().filter_map(|view| Some((view.name.clone(), view.guard(policy)?))).collect()
    }

    /// Returns the tap that gets this agent's answers.
    pub fn tap(&self) -> &herald_dns_tap::Tap {
        &self.sources.tap
    }

    /// Returns what a query for the name `wire` asks for, or `None` if the name is not in a catalog
    /// zone or repeats the zone.
    pub fn classify(&self, wire: &[u8]) -> Option<Called> {
        let settings = self.sources.settings.load();
        let mut name = Name::default();
        name.parse(wire)?;
        let ZoneMatch::Catalog(zone) = settings.match_zone(&name) else {
            return None;
        };
        let zone_start = name.label_count() - zone.label_count;
        // Ignore names like `web.service.consul.consul`, which resolvers with a search list query
        // all the time.
        if settings.repeats_zone(&name, zone_start) {
            return None;
        }

        let (query_name, datacenter) = QueryName::parse(&name, zone_start, &settings);
        if datacenter == DatacenterMatch::Remote {
            return Some(Called::Service(dotted(name.wire(0, zone_start))));
        }
        match query_name {
            QueryName::Service(ServiceQuery { labels, .. }) if labels > 0 => {
                let service = lookup::split_service_name(&name, labels).service;
                Some(Called::Service(service.escape_ascii().to_string()))
            }
            QueryName::PreparedQuery { labels } => {
                let query = prepared_query_name(&name, labels)?;
                Some(Called::Service(format!("{}.query", query.as_bytes().escape_ascii())))
            }
            _ => Some(Called::Other),
        }
    }
}
