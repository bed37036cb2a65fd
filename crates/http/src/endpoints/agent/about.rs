//! `/v1/agent/host` and `/v1/agent/version`: information about the host and the herald binary.

use axum::extract::State;
use axum::response::{IntoResponse, Response};
use serde::Serialize;

use herald_api::Resource;

use crate::app::{SharedApp, run_blocking};
use crate::error::ApiResult;
use crate::extract::LocalCall;
use crate::json::Json;
use crate::routes::Routes;

/// Adds this group's routes.
pub(crate) fn routes(routes: Routes) -> Routes {
    routes
        .read("/v1/agent/host", host)
        .read("/v1/agent/version", version)
}

/// `GET /v1/agent/host`: Returns memory, CPU, operating system and disk information about the
/// agent's host.
///
/// Answer: object.
///
/// # Errors
/// 500: the agent is stopping.
async fn host(LocalCall(call): LocalCall) -> ApiResult<Response> {
    call.authorize(&[Resource::Operator.read("")]).await?;
    let control = call.app.control.clone();
    // This reads many files, so keep it off the async workers.
    let info = run_blocking(move || control.host_info()).await?;
    Ok(Json(info).into_response())
}

#[derive(Debug, Serialize)]
#[serde(rename_all = "PascalCase")]
struct VersionResponse<'a> {
    #[serde(rename = "SHA")]
    sha: &'a str,
    build_date: &'a str,
    human_version: &'a str,
    #[serde(rename = "FIPS")]
    fips: &'static str,
}

/// `GET /v1/agent/version`: Returns the version, revision and build date of the binary.
///
/// Answer: object.
async fn version(State(app): State<SharedApp>) -> Response {
    let description = app.control.description();
    let response = VersionResponse {
        sha: &description.revision,
        build_date: &description.build_date,
        human_version: &description.version,
        fips: "",
    };
    Json(response).into_response()
}
