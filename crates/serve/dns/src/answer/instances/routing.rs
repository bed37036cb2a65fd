//! Applies two routing rules to the instances that a name matches. The guard (`dns-min-healthy`)
//! adds critical instances if too few are healthy, and a zone-aware answer keeps only the instances
//! near the client. The store's `Routes` has the details.
//!
//! **Invariant**: locality never empties an answer.

use std::net::IpAddr;
use std::sync::Arc;

use herald_store::catalog::index::{RouteKey, Routes, Subset};
use herald_types::LocalityMode;

use super::lookup::{BUILD_COST, Candidates, NoMatch, ServiceMatch};
use super::select::RecordKind;
use crate::answer::state::{Context, WorkerState};
use crate::handler::LocalityStep;
use crate::wire::encode::rtype;

/// Returns whether [`apply`] may change anything.
#[inline]
pub(crate) fn applies(context: &Context<'_>, found: &ServiceMatch<'_>) -> bool {
    mode(context, found) != LocalityMode::Off || found.view.routing.hints.has_guard()
}

/// Returns the service's own locality mode, or else the configured one.
#[inline]
fn mode(context: &Context<'_>, found: &ServiceMatch<'_>) -> LocalityMode {
    found.view.routing.hints.locality.unwrap_or(context.settings.routing.mode)
}

/// Narrows or widens the candidates of `found`. The service's routes (its instances, grouped for
/// the two rules) are stored in `held_routes`, from which the candidates may then borrow.
///
/// # Errors
/// [`NoMatch::TooExpensive`] if the routes must first be built on the slow path.
pub(crate) fn apply<'v>(
    context: &Context<'_>,
    state: &mut WorkerState,
    found: &mut ServiceMatch<'v>,
    held_routes: &'v mut Option<Arc<Routes>>,
) -> Result<(), NoMatch> {
    let settings = context.settings;
    let view = found.view;
    let required_mode =
        if context.qtype == rtype::SRV { LocalityMode::ZoneAndSrv } else { LocalityMode::Zone };
    // The modes are ordered `Off < Zone < ZoneAndSrv`, and each includes the one before it.
    let is_zone_aware = mode(context, found) >= required_mode && !settings.is_remote;
    let may_add_critical = view.all.critical > 0 && view.routing.hints.has_guard();
    if !is_zone_aware && !may_add_critical {
        return Ok(());
    }

    let key = match found.candidates.whole_subset() {
        Some(subset) => RouteKey::subset(subset),
        None => RouteKey::tags(&found.tags()),
    };
    let shared_routes = match view.routes(key, &settings.route_policy) {
        Some(saved) => saved,
        None if view.all.registered() > context.max_scan / BUILD_COST => {
            return Err(NoMatch::TooExpensive);
        }
        None => view.build_routes(key, &found.tags(), settings.route_policy),
    };
    let routes: &Routes = held_routes.insert(shared_routes);

    if let Some(guard) = &routes.guard {
        found.candidates = Candidates::new(context, &guard.subset, None);
        state.query.guard = Some(guard.reason);
    }
    if is_zone_aware {
        let (step, near) = nearest(context, state, routes, &found.candidates);
        found.candidates = near.unwrap_or(found.candidates);
        state.query.step = Some(step);
    }
    Ok(())
}

/// Returns the instances of the client's zone or else of its region, if they can answer the query
/// alone. Otherwise returns `None`, and the answer uses `all`.
fn nearest<'v>(
    context: &Context<'_>,
    state: &mut WorkerState,
    routes: &'v Routes,
    all: &Candidates<'_>,
) -> (LocalityStep, Option<Candidates<'v>>) {
    let client = client_address(context, state);
    let Some(locality) =
        state.caches.localities.get(client, &context.settings.routing, &state.catalog)
    else {
        return (LocalityStep::Unknown, None);
    };

    let kind = match context.qtype {
        rtype::A => RecordKind::V4,
        rtype::AAAA => RecordKind::V6,
        _ => RecordKind::Target,
    };
    // If no instance has an IP address, the answer is a CNAME to a host name, which any near
    // instance can provide.
    let has_only_hosts = || !all.has(context, RecordKind::V4) && !all.has(context, RecordKind::V6);
    let if_sufficient = |subset: &'v Subset| {
        let near = Candidates::new(context, subset, None);
        let can_answer = near.has(context, kind) || has_only_hosts();
        can_answer.then_some(near)
    };

    if let Some(zone) = routes.zone(locality).and_then(if_sufficient) {
        return (LocalityStep::Zone, Some(zone));
    }
    if let Some(region) = routes.region(locality).and_then(if_sufficient) {
        return (LocalityStep::Region, Some(region));
    }
    (LocalityStep::All, None)
}

/// Returns the client subnet if a trusted resolver has sent one, and otherwise the source address.
/// If it returns the subnet, it records in `state` that the answer depends on it.
fn client_address(context: &Context<'_>, state: &mut WorkerState) -> IpAddr {
    let source = context.source.ip();
    let trusted = &context.settings.routing.trusted_resolvers;
    if let Some(subnet) = context.edns.and_then(|edns| edns.subnet.as_ref()?.address())
        && trusted.iter().any(|network| network.contains(source))
    {
        state.query.is_scoped = true;
        return subnet;
    }
    source
}
