//! `/v1/agent/health/service/…`: the health of this agent's services, reported as the HTTP status.

use axum::http::header::{ACCEPT, CONTENT_TYPE, HeaderName, HeaderValue};
use axum::http::{HeaderMap, StatusCode};
use axum::response::{IntoResponse, Response};
use serde::Serialize;

use herald_acl::Access;
use herald_api::wire::AgentService;
use herald_api::{Resource, Viewer};
use herald_local::{Health, LocalState};
use herald_types::Service;

use super::shape::AgentCheck;
use crate::App;
use crate::authorize::can_read_check;
use crate::error::{ApiError, ApiResult};
use crate::extract::LocalCall;
use crate::json::Json;
use crate::query::Query;
use crate::routes::Routes;

const TEXT: HeaderValue = HeaderValue::from_static("text/plain");
const REASON: HeaderName = HeaderName::from_static("x-consul-reason");

/// Adds this group's routes.
pub(crate) fn routes(routes: Routes) -> Routes {
    routes
        .read_prefix("/v1/agent/health/service/id/", by_id)
        .read_prefix("/v1/agent/health/service/name/", by_name)
}

/// Health of one instance.
#[derive(Debug, Serialize)]
#[serde(rename_all = "PascalCase")]
struct ServiceHealth<'a> {
    aggregated_status: &'static str,
    /// `None`, like `checks`, if the instance was not found.
    service: Option<AgentService<'a>>,
    checks: Option<Vec<AgentCheck<'a>>>,
}

impl<'a> ServiceHealth<'a> {
    fn new(app: &'a App, state: &'a LocalState, service: &'a Service, viewer: &Viewer) -> Self {
        let node = app.local.node_name().as_str();
        // The node's checks count towards the status. But they are listed only if the caller may
        // read the node, because permission to read the service does not cover their output.
        let checks = state
            .checks_affecting(&service.id)
            .into_iter()
            .filter(|check| can_read_check(viewer, node, check))
            .map(|check| AgentCheck::new(node, check).into_health_form())
            .collect();
        Self {
            aggregated_status: state.health(&service.id).as_str(),
            service: Some(AgentService::new(service, &app.control.description().datacenter)),
            checks: Some(checks),
        }
    }
}

/// `GET /v1/agent/health/service/id/:id`: Reports the health of one local instance as an HTTP
/// status code.
///
/// - `format`: `text` returns only the health status, as one word.
/// - `X-Consul-Reason`: The health status, or a message that the service was not found.
///
/// Answer: object.
///
/// # Errors
/// 404: the agent has no such service. 429: the status is warning. 503: the status is critical, or
/// the service is in maintenance. These responses have the same body as a 200.
async fn by_id(LocalCall(call): LocalCall, headers: HeaderMap) -> ApiResult<Response> {
    let app = &call.app;
    let id = &call.tail;
    if id.is_empty() {
        return Err(ApiError::bad_request("Bad request: Missing serviceID"));
    }
    let as_text = wants_text(&call.query, &headers);

    let state = app.local.state();
    let registered = id.parse().ok().and_then(|id| state.service(&id).cloned());
    // A service that the caller may not read gets the same 404 as a missing one.
    let needed = registered.as_ref().map(|service| Resource::Service.read(service.name.as_str()));
    let permissions = call.authorize_entry(needed, Access::Read).await?;
    if let Some(service) = &registered
        && let Some(permissions) = permissions
    {
        let health = state.health(&service.id);
        let reason = health.as_str().to_owned();
        let body = ServiceHealth::new(app, &state, service, &Viewer::new(permissions));
        return Ok(health_response(status_code(health), reason, as_text, body));
    }

    // The 404 has the same JSON shape as any other response, so clients can always decode it.
    let body =
        ServiceHealth { aggregated_status: Health::Critical.as_str(), service: None, checks: None };
    let reason = format!("ServiceId {id} not found");
    Ok(health_response(StatusCode::NOT_FOUND, reason, as_text, body))
}

/// `GET /v1/agent/health/service/name/:name`: Reports the worst health among a service's local
/// instances as an HTTP status code.
///
/// - `format`: `text` returns only the health status, as one word.
/// - `X-Consul-Reason`: The health status, or a message that the service was not found.
///
/// Answer: list of object.
///
/// # Errors
/// 404: the agent has no such service. 429: the status is warning. 503: the status is critical, or
/// the service is in maintenance. These responses have the same body as a 200.
async fn by_name(LocalCall(call): LocalCall, headers: HeaderMap) -> ApiResult<Response> {
    let app = &call.app;
    let name = &call.tail;
    if name.is_empty() {
        return Err(ApiError::bad_request("Bad request: Missing service Name"));
    }
    let as_text = wants_text(&call.query, &headers);

    let viewer = Viewer::new(call.authorize(&[Resource::Service.read(name)]).await?);
    let state = app.local.state();
    // Names match regardless of case, so an instance may spell the name differently from the
    // request. The caller must also be allowed to read that spelling.
    let instances: Vec<_> = state
        .services()
        .filter(|service| service.name.as_str().eq_ignore_ascii_case(name))
        .filter(|service| viewer.allows(Resource::Service.read(service.name.as_str())))
        .collect();

    // `Health` is ordered from best to worst.
    let worst = instances.iter().map(|service| state.health(&service.id)).max();
    let status = worst.map_or(StatusCode::NOT_FOUND, status_code);
    let reason = match worst {
        Some(worst) => worst.as_str().to_owned(),
        None => format!("ServiceName {name} Not Found"),
    };
    let body: Vec<_> = instances
        .into_iter()
        .map(|service| ServiceHealth::new(app, &state, service, &viewer))
        .collect();
    Ok(health_response(status, reason, as_text, body))
}

/// Builds the response: `reason` as plain text if `as_text` is set, otherwise `body` as JSON. The
/// reason is also sent as a header.
fn health_response(
    status: StatusCode,
    reason: String,
    as_text: bool,
    body: impl Serialize,
) -> Response {
    // A name taken from the path may contain characters that are invalid in a header.
    let header = HeaderValue::from_str(&reason);
    let mut response = if as_text {
        (status, [(CONTENT_TYPE, TEXT)], reason).into_response()
    } else {
        (status, Json(body)).into_response()
    };
    if let Ok(header) = header {
        response.headers_mut().insert(REASON, header);
    }
    response
}

fn status_code(health: Health) -> StatusCode {
    match health {
        Health::Passing => StatusCode::OK,
        // Consul's mapping, which lets a load balancer use this endpoint as a health check.
        Health::Warning => StatusCode::TOO_MANY_REQUESTS,
        Health::Critical | Health::Maintenance => StatusCode::SERVICE_UNAVAILABLE,
    }
}

/// Returns whether the client wants plain text. As in Consul, `Accept` takes precedence over
/// `?format`.
fn wants_text(query: &Query, headers: &HeaderMap) -> bool {
    let accepted = headers.get(ACCEPT).and_then(|value| value.to_str().ok());
    accepted.is_some_and(|accepted| accepted.starts_with("text/plain"))
        || query.get("format") == Some("text")
}
