//! `/v1/operator/autopilot`: the settings of autopilot, and the health of the servers.

use std::time::Duration;

use axum::http::StatusCode;
use axum::response::{IntoResponse as _, Response};
use axum::routing::get;

use herald_api::methods::operator::{
    AutopilotChange, AutopilotConfig, AutopilotState, GetAutopilot, GetHealth, SetAutopilot,
};
use herald_document::{Dialect, Fields};

use crate::error::{ApiError, ApiResult};
use crate::extract::{Call, decode_body};
use crate::json::Json;
use crate::request_body::{ApiBody, RawBody};
use crate::routes::Routes;

/// Adds this group's routes.
pub(crate) fn routes(routes: Routes) -> Routes {
    let methods = get(configuration).put(set_configuration);
    routes
        .methods("/v1/operator/autopilot/configuration", methods, "OPTIONS,GET,PUT")
        .read("/v1/operator/autopilot/health", health)
        .read("/v1/operator/autopilot/state", state)
}

/// `GET /v1/operator/autopilot/configuration?dc`: Returns the settings of autopilot.
///
/// Answer: `AutopilotConfig`.
///
/// # Errors
/// 500: there is no leader.
async fn configuration(call: Call) -> ApiResult<Json<AutopilotConfig>> {
    Ok(Json(call.app.api.on_leader(&call.context, GetAutopilot::default()).await?))
}

/// `PUT /v1/operator/autopilot/configuration?dc`: Changes the settings of autopilot.
///
/// A field that is missing or `null` keeps its value. From then on, the `autopilot` block of the
/// servers' configuration has no effect.
///
/// - `cas`: Changes the settings only if this is their `ModifyIndex`, and otherwise returns `false`.
///
/// Body: `AutopilotBody`.
/// Answer: boolean.
///
/// # Errors
/// 400: a field is unknown or invalid. 500: there is no leader.
async fn set_configuration(call: Call, RawBody(body): RawBody) -> ApiResult<Json<bool>> {
    let mut change: AutopilotChange = decode_body(&body).map_err(|error| {
        // Replace the usual prefix of a decoding error with this endpoint's own.
        let reason = error.text().trim_start_matches("Request decode failed: ");
        ApiError::bad_request(format!("Bad request: Error parsing autopilot config: {reason}"))
    })?;
    change.modify_index = call.query.number("cas")?;
    let request = SetAutopilot { change, is_conditional: call.query.has("cas") };
    Ok(Json(call.app.api.on_leader(&call.context, request).await?))
}

/// `GET /v1/operator/autopilot/health?dc`: Returns the health of each server, and how many may fail.
///
/// Answer: `ClusterHealth`.
///
/// # Errors
/// 429: a server is unhealthy; the body is the same. 500: there is no leader.
async fn health(call: Call) -> ApiResult<Response> {
    let health = call.app.api.on_leader(&call.context, GetHealth::default()).await?;
    let status = if health.is_healthy { StatusCode::OK } else { StatusCode::TOO_MANY_REQUESTS };
    Ok((status, Json(health)).into_response())
}

/// `GET /v1/operator/autopilot/state?dc`: Returns the same as `health`, in the layout of newer Consul
/// releases.
///
/// Answer: object.
///
/// # Errors
/// 500: there is no leader.
async fn state(call: Call) -> ApiResult<Json<AutopilotState>> {
    let health = call.app.api.on_leader(&call.context, GetHealth::default()).await?;
    Ok(Json(AutopilotState::from(&health)))
}

impl ApiBody for AutopilotChange {
    const DIALECT: Dialect = Dialect::StrictBody;
    const READER: fn(&mut Fields<'_>) -> Self = |fields| {
        // Clients send back every field that they have read, including these.
        fields.skip(&["CreateIndex", "ModifyIndex"]);
        Self {
            cleanup_dead_servers: fields.get("CleanupDeadServers"),
            last_contact_threshold: nanoseconds(fields, "LastContactThreshold"),
            max_trailing_logs: fields.get("MaxTrailingLogs"),
            min_quorum: fields.get("MinQuorum"),
            stabilization_time: nanoseconds(fields, "ServerStabilizationTime"),
            redundancy_zone_tag: fields.get("RedundancyZoneTag"),
            disable_upgrade_migration: fields.get("DisableUpgradeMigration"),
            upgrade_version_tag: fields.get("UpgradeVersionTag"),
            // The handler sets this from `?cas`.
            modify_index: 0,
        }
    };
}

/// Reads the duration in the field `name`, and returns it in nanoseconds. Returns `None` if the
/// field is missing or invalid.
fn nanoseconds(fields: &mut Fields<'_>, name: &'static str) -> Option<u64> {
    let duration = fields.take(name)?.get::<Duration>()?;
    duration.as_nanos().try_into().ok()
}
