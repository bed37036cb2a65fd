//! `/v1/health`: checks, and instances with the checks that decide about them.

use axum::extract::State;
use axum::response::Response;

use crate::api::{HealthFilter, by_check, hides_doubted};
use crate::catalog::{self, CheckEntry, Instance, NodeEntry, WatchKey};
use crate::filter::{HealthRow, RowKind, check_row};
use crate::types::{NodeName, RequestContext, ServiceName, Status};

use super::Shared;
use super::error::ApiError;
use super::extract::Tail;
use super::query::Query;
use super::reply::{self, Size};
use super::routes::Routes;
use super::select::{Selection, instances_of, is_cached};
use super::shape::Sequence;
use crate::api::wire::{CheckServiceNode, HealthCheck};

/// Adds the paths of this group.
pub(crate) fn routes(routes: Routes) -> Routes {
    routes
        .read_below("/v1/health/service/", service)
        .read_below("/v1/health/node/", node)
        .read_below("/v1/health/checks/", checks)
        .read_below("/v1/health/state/", state)
}

/// `GET /v1/health/service/:service`: its instances with node and checks; blocks. With `?passing`
/// those of doubted nodes are left out where others pass.
async fn service(
    State(app): State<Shared>,
    context: RequestContext,
    query: Query,
    Tail(name): Tail,
) -> Result<Response, ApiError> {
    let selection = Selection::of(&query, RowKind::Health)?;
    let cached = is_cached(&query, &context)?;
    let Some(name) = asked_service(&name)? else {
        let answer = app.read(&context, &WatchKey::Services).await?;
        return Ok(reply::none(&answer, &context));
    };
    let key = WatchKey::ServiceHealth(name.clone());
    let answer = app.read(&context, &key).await?;
    let answer = app.located(&context, answer, &selection, true).await?;
    let size = selection.weigh(Size::of_service(&answer.state, &name));
    let (datacenter, own) = (app.datacenter_of(&context), app.local.node_name().clone());
    let age = cached.then_some(answer.last_contact);
    let response = reply::build(&app, answer, &context, size, move |state| {
        let all = || {
            instances_of(state, &name)
                .map(|(node, instance)| (&**node, &**instance))
                .filter(|(node, instance)| selection.takes_healthy(node, instance))
                .filter(|(node, instance)| {
                    let datacenter = &datacenter;
                    selection.takes_row(&HealthRow {
                        node,
                        instance,
                        datacenter,
                    })
                })
        };
        let hides = selection.health != HealthFilter::All && hides_doubted(state, all());
        let rows = || {
            let rows = all().filter(|(node, _)| !(hides && node.doubted));
            let rows = selection.in_order(state, Some(&own), rows, |(node, _)| node);
            rows.map(|(node, instance)| CheckServiceNode::new(node, instance, &datacenter))
        };
        super::json::to_vec(&Sequence(rows))
    });
    Ok(reply::mark_cached(response.await?, age))
}

/// `GET /v1/health/node/:node`: its checks and those of its services; blocks.
async fn node(
    State(app): State<Shared>,
    context: RequestContext,
    query: Query,
    Tail(name): Tail,
) -> Result<Response, ApiError> {
    let selection = Selection::of(&query, RowKind::Check)?;
    if name.is_empty() {
        return Err(ApiError::bad_request("Missing node name"));
    }
    let Ok(name) = name.parse::<NodeName>() else {
        let answer = app.read(&context, &WatchKey::Nodes).await?;
        return Ok(reply::none(&answer, &context));
    };
    let answer = app
        .read(&context, &WatchKey::NodeChecks(name.clone()))
        .await?;
    let size = selection.weigh(Size::Small);
    reply::build(&app, answer, &context, size, move |state| {
        let rows = || {
            let node = state.node(&name).into_iter();
            node.flat_map(|node| node.checks().map(move |entry| check_on(node, entry)))
                .filter(|(node, entry, owner)| takes_check(&selection, node, entry, *owner))
                .map(|(node, entry, owner)| HealthCheck::new(node, entry, owner))
        };
        super::json::to_vec(&Sequence(rows))
    })
    .await
}

/// `GET /v1/health/checks/:service`: the checks of its instances; blocks.
async fn checks(
    State(app): State<Shared>,
    context: RequestContext,
    query: Query,
    Tail(name): Tail,
) -> Result<Response, ApiError> {
    let selection = Selection::of(&query, RowKind::Check)?;
    let Some(name) = asked_service(&name)? else {
        let answer = app.read(&context, &WatchKey::Services).await?;
        return Ok(reply::none(&answer, &context));
    };
    let key = WatchKey::ServiceChecks(name.clone());
    let answer = app.read_selected(&context, &key, &selection).await?;
    let answer = app.located(&context, answer, &selection, true).await?;
    let size = selection.weigh(Size::of_service(&answer.state, &name));
    let own = app.local.node_name().clone();
    reply::build(&app, answer, &context, size, move |state| {
        let rows = || {
            let rows = instances_of(state, &name)
                .filter(|(node, _)| selection.takes_node(&node.node))
                .flat_map(|(node, instance)| {
                    let checks = instance.checks.iter();
                    checks.map(move |entry| (node, entry, Some(&**instance)))
                })
                .filter(|(node, entry, owner)| takes_check(&selection, node, entry, *owner));
            let rows = by_check(rows, |(node, entry, _)| (node, entry));
            let rows = selection.in_order(state, Some(&own), rows, |(node, _, _)| node);
            rows.map(|(node, entry, owner)| HealthCheck::new(node, entry, owner))
        };
        super::json::to_vec(&Sequence(rows))
    })
    .await
}

/// `GET /v1/health/state/:state`: the checks in this state, or all for `any`; blocks. There are
/// none in a state that does not exist.
async fn state(
    State(app): State<Shared>,
    context: RequestContext,
    query: Query,
    Tail(name): Tail,
) -> Result<Response, ApiError> {
    let selection = Selection::of(&query, RowKind::Check)?;
    let status = match name.as_str() {
        "" => return Err(ApiError::bad_request("Missing check state")),
        "any" => Ok(None),
        name => name.parse::<Status>().map(Some),
    };
    let answer = app
        .read_selected(&context, &WatchKey::Checks, &selection)
        .await?;
    let answer = app.located(&context, answer, &selection, true).await?;
    let Ok(status) = status else {
        return Ok(reply::none(&answer, &context));
    };
    let own = app.local.node_name().clone();
    reply::build(
        &app,
        answer,
        &context,
        Size::Large,
        move |state: &catalog::State| {
            let rows = || {
                let rows = state
                    .checks_in(status)
                    .filter(|(node, _, _)| selection.takes_node(&node.node))
                    .map(|(node, entry, owner)| (node, entry, owner.map(|owner| &**owner)))
                    .filter(|(node, entry, owner)| takes_check(&selection, node, entry, *owner));
                let rows = selection.in_order(state, Some(&own), rows, |(node, _, _)| node);
                rows.map(|(node, entry, owner)| HealthCheck::new(node, entry, owner))
            };
            super::json::to_vec(&Sequence(rows))
        },
    )
    .await
}

/// A check on its node, with the instance it belongs to.
type Owned<'a> = (&'a NodeEntry, &'a CheckEntry, Option<&'a Instance>);

fn check_on<'a>(node: &'a NodeEntry, entry: &'a CheckEntry) -> Owned<'a> {
    (node, entry, node.owner_of(entry).map(AsRef::as_ref))
}

fn takes_check(
    selection: &Selection,
    node: &NodeEntry,
    entry: &CheckEntry,
    owner: Option<&Instance>,
) -> bool {
    selection.takes_row(&check_row(node, &entry.check, owner))
}

/// The service asked for; `None` for a name that no service can have.
///
/// # Errors
/// 400: no name at all.
pub(crate) fn asked_service(name: &str) -> Result<Option<ServiceName>, ApiError> {
    if name.is_empty() {
        return Err(ApiError::bad_request("Missing service name"));
    }
    Ok(name.parse().ok())
}
