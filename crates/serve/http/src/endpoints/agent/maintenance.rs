//! Maintenance mode and drains: the `/v1/agent` endpoints that take this node or a service out of
//! query results. A drain is a maintenance mode that also ends when the service is registered
//! again.

use std::time::Duration;

use herald_api::TokenKind;
use herald_local::{ChangeError, MaintenanceError, ServiceMaintenance};
use herald_runtime::clock;
use herald_types::{CheckId, NODE_MAINTENANCE, RequestContext, duration};
use herald_wire::drain::{DEFAULT_WAIT, DrainReport, MAX_WAIT};

use crate::error::{ApiError, ApiResult};
use crate::extract::{Call, LocalCall};
use crate::json::Json;
use crate::query::{Query, parse_bool, quote_truncated};
use crate::routes::Routes;

/// The text in the `Notes` field of the maintenance check that a drain adds. `herald maint` and
/// `herald explain` show it.
const DRAIN_REASON: &str = "drained until it is registered again, or `herald services drain -undo`";

/// Adds this group's routes.
pub(crate) fn routes(routes: Routes) -> Routes {
    routes
        .write("/v1/agent/maintenance", node_maintenance)
        .write_prefix("/v1/agent/service/maintenance/", service_maintenance)
        .write_prefix("/v1/agent/service/drain/", drain)
}

/// `PUT /v1/agent/maintenance`: Enables or disables maintenance mode for this node.
///
/// - `enable` (required): `true` enables maintenance mode, `false` disables it.
/// - `reason`: Text for the notes of the maintenance check.
///
/// # Errors
/// 400: `enable` is missing or invalid. 500: the servers have refused the change; the agent retries it.
async fn node_maintenance(LocalCall(call): LocalCall) -> ApiResult<()> {
    call.catch_up_for_change().await?;
    call.authorize_node().await?;
    let reason = maintenance_reason(&call.query)?;

    let local = call.local_as_caller();
    // A change of node maintenance is never rejected; only writing it to disk can fail.
    match local.set_node_maintenance(reason).await {
        Ok(()) => {}
        Err(ChangeError::Persist(error)) => return Err(error.into()),
    }
    // Repeating a request changes nothing locally and so causes no sync. If the servers have
    // refused the change, send it again, and report an error if they still refuse it.
    let check = NODE_MAINTENANCE.parse().expect("it is a valid check ID");
    Ok(local.resend_check_if_refused(&check).await?)
}

/// `PUT /v1/agent/service/maintenance/:id`: Enables or disables maintenance mode for a service.
///
/// - `enable` (required): `true` enables maintenance mode, `false` disables it.
/// - `reason`: Text for the notes of the maintenance check.
///
/// # Errors
/// 400: `enable` is missing or invalid. 404: the agent has no such service.
/// 500: the servers have refused the change; the agent retries it.
async fn service_maintenance(LocalCall(call): LocalCall) -> ApiResult<()> {
    let id = call.required_tail("service ID")?;
    let reason = maintenance_reason(&call.query)?;
    set_maintenance(&call, id, ServiceMaintenance::Manual, reason).await?;
    Ok(())
}

/// `PUT /v1/agent/service/drain/:id`: Removes an instance from lookups (drains it) or ends the
/// drain, and waits for the servers to confirm.
///
/// A drain is a maintenance mode that also ends when the service is registered again. The change
/// stays in effect even if some servers do not confirm it in time.
///
/// - `enable` (required): `true` starts the drain, `false` stops it.
/// - `wait`: Maximum time to wait for the servers, such as `30s`.
///
/// Answer: object.
///
/// # Errors
/// 400: `enable` is missing or invalid, or `wait` is too long. 404: the agent has no such service.
/// 500: the servers have refused the change; the agent retries it.
async fn drain(call: Call) -> ApiResult<Json<DrainReport>> {
    let app = &call.app;
    let context = &call.context;
    let id = call.required_tail("service ID")?;
    // A drain changes this agent's own service, so it cannot be forwarded.
    app.api.require_local(context)?;
    // Validate both parameters before anything changes.
    let enable = is_enabled(&call.query)?;
    let deadline = clock::now() + drain_wait(context)?;

    let reason = enable.then_some(DRAIN_REASON);
    let check = set_maintenance(&call, id, ServiceMaintenance::Drain, reason).await?;
    // Decide whether the servers must confirm that the check is present or that it is absent. The
    // check remains after a drain has ended if an operator has also enabled maintenance.
    let is_present = enable || app.local.state().check(&check).is_some();

    // The caller may lack the permission to read the node, which the agent's own token has.
    let token = app.api.access().tokens.get(TokenKind::Agent).or_else(|| context.token.clone());
    let read_context = RequestContext::with_token(token);
    let node = app.local.node_name();
    // Wait until each live server has applied the change, since any of them may answer DNS queries.
    let (confirmed, unconfirmed) =
        app.api.confirm_check(&read_context, node, &check, is_present, deadline).await;
    Ok(Json(DrainReport { confirmed, unconfirmed }))
}

/// Enables a service's maintenance if `reason` is `Some`, and disables it otherwise. Returns the ID
/// that the maintenance check has in the catalog.
async fn set_maintenance(
    call: &Call,
    id: &str,
    kind: ServiceMaintenance,
    reason: Option<&str>,
) -> ApiResult<CheckId> {
    let unknown_service = || ApiError::not_found(format!("No service registered with ID {id:?}"));
    let requested = id.parse().map_err(|_| unknown_service())?;
    call.catch_up_for_change().await?;
    if !call.authorize_service(&requested).await? {
        return Err(unknown_service());
    }

    // The maintenance check's ID is built from the service ID as it was registered, not as it is
    // written in the request.
    let state = call.app.local.state();
    let service = state.service(&requested).ok_or_else(unknown_service)?.id.clone();
    let local = call.local_as_caller();
    let change = local.set_service_maintenance(&service, kind, reason);
    change.await.map_err(|error| match error {
        ChangeError::Rejected(MaintenanceError::Unknown(_)) => unknown_service(),
        ChangeError::Rejected(MaintenanceError::Id(error)) => {
            ApiError::bad_request(error.to_string())
        }
        ChangeError::Persist(error) => error.into(),
    })?;

    // In the catalog, a drain has the same check ID as manual maintenance, so `kind` does not
    // matter.
    let check =
        ServiceMaintenance::Manual.check_id(&service).expect("the check ID was just validated");
    local.resend_check_if_refused(&check).await?;
    Ok(check)
}

/// Returns the (possibly empty) reason if the request enables maintenance, or `None` if it disables
/// it.
fn maintenance_reason(query: &Query) -> ApiResult<Option<&str>> {
    if !is_enabled(query)? {
        return Ok(None);
    }
    Ok(Some(query.get("reason").unwrap_or_default()))
}

fn is_enabled(query: &Query) -> ApiResult<bool> {
    let Some(text) = query.get("enable") else {
        return Err(ApiError::bad_request("Missing value for enable"));
    };
    parse_bool(text).ok_or_else(|| {
        ApiError::bad_request(format!("Invalid value for enable: {}", quote_truncated(text)))
    })
}

fn drain_wait(context: &RequestContext) -> ApiResult<Duration> {
    let wait = context.wait.unwrap_or(DEFAULT_WAIT);
    if wait > MAX_WAIT {
        let requested = duration::format(wait);
        let max = duration::format(MAX_WAIT);
        let text = format!("wait is {requested}, but at most {max} is allowed");
        return Err(ApiError::bad_request(text));
    }
    Ok(wait)
}
