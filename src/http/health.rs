//! `/v1/health`: checks, and instances with the checks that decide about them.

use axum::response::Response;

use super::error::ApiError;
use super::read::Get;
use super::routes::Routes;
use crate::api::methods::health::{ChecksInState, NodeChecks, ServiceChecks, ServiceNodes};
use crate::api::wire::StateRequest;

/// Adds the paths of this group.
pub(crate) fn routes(routes: Routes) -> Routes {
    routes
        .read_below("/v1/health/service/", service)
        .read_below("/v1/health/node/", node)
        .read_below("/v1/health/checks/", checks)
        .read_below("/v1/health/state/", state)
}

/// `GET /v1/health/service/:service`.
async fn service(get: Get) -> Result<Response, ApiError> {
    let get = get.cacheable()?;
    get.answer::<ServiceNodes>(&get.service()?).await
}

/// `GET /v1/health/node/:node`.
async fn node(get: Get) -> Result<Response, ApiError> {
    get.answer::<NodeChecks>(&get.node()?).await
}

/// `GET /v1/health/checks/:service`.
async fn checks(get: Get) -> Result<Response, ApiError> {
    get.answer::<ServiceChecks>(&get.service()?).await
}

/// `GET /v1/health/state/:state`.
async fn state(get: Get) -> Result<Response, ApiError> {
    let all = get.datacenter()?;
    let request = StateRequest {
        state: get.tail("check state")?.into(),
        node_meta: all.node_meta,
        source: all.source,
        options: all.options,
        ..StateRequest::default()
    };
    get.answer::<ChecksInState>(&request).await
}
