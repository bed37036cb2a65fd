//! `/v1/health`: checks, and service instances with the checks that determine their health.

use axum::response::Response;

use herald_api::methods::changes::{Changes, ChangesRequest};
use herald_api::methods::health::{ChecksInState, NodeChecks, ServiceChecks, ServiceNodes};
use herald_api::wire::StateRequest;

use crate::error::ApiResult;
use crate::read::Get;
use crate::routes::Routes;

/// Adds this group's routes.
pub(crate) fn routes(routes: Routes) -> Routes {
    routes
        .read_prefix("/v1/health/service/", service)
        .read_prefix("/v1/health/node/", node)
        .read_prefix("/v1/health/checks/", checks)
        .read_prefix("/v1/health/state/", state)
        .read("/v1/health/changes", changes)
}

/// `GET /v1/health/service/:service?filter&near&node-meta&tag&cached`: Lists the instances of a
/// service with their nodes and checks.
///
/// - `passing`: Returns only instances whose checks are all passing.
///
/// Answer: list of `CheckServiceNode`.
async fn service(get: Get) -> ApiResult<Response> {
    let get = get.cacheable()?;
    get.serve::<ServiceNodes>(&get.service_request()?).await
}

/// `GET /v1/health/node/:node?filter`: Lists the checks of a node and of its services.
///
/// Answer: list of `HealthCheck`.
async fn node(get: Get) -> ApiResult<Response> {
    get.serve::<NodeChecks>(&get.node_request()?).await
}

/// `GET /v1/health/checks/:service?filter&near&node-meta`: Lists the checks of a service.
///
/// Answer: list of `HealthCheck`.
async fn checks(get: Get) -> ApiResult<Response> {
    get.serve::<ServiceChecks>(&get.service_request()?).await
}

/// `GET /v1/health/state/:state?filter&near&node-meta`: Lists the checks in a given state.
///
/// The state is `passing`, `warning`, `critical` or `any`.
///
/// Answer: list of `HealthCheck`.
async fn state(get: Get) -> ApiResult<Response> {
    // Reuse the common parsing of `filter`, `near` and `node-meta`.
    let common = get.datacenter_request()?;
    let request = StateRequest {
        state: get.required_tail("check state")?.into(),
        node_meta: common.node_meta,
        source: common.source,
        options: common.options,
        ..StateRequest::default()
    };
    get.serve::<ChecksInState>(&request).await
}

/// `GET /v1/health/changes?filter`: Lists the instances that have changed or gone since `index`.
///
/// Without an index, or with one that is too old, `Reset` is true and all instances are listed. Only
/// herald's servers have this; see [Follow the catalog](changes.md).
///
/// Answer: `HealthChanges`.
async fn changes(get: Get) -> ApiResult<Response> {
    let since = get.context.index.unwrap_or_default().0;
    let request = ChangesRequest { since, options: get.datacenter_request()?.options };
    get.serve::<Changes>(&request).await
}
