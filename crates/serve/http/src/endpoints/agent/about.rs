//! `/v1/agent/host`, `version`, `diagnosis` and `activity`: information about the host, the herald
//! binary and how the agent is doing.

use axum::extract::State;
use axum::response::{IntoResponse, Response};
use serde::Serialize;

use herald_api::Resource;

use crate::app::SharedApp;
use crate::blocking::run_blocking;
use crate::error::ApiResult;
use crate::extract::LocalCall;
use crate::json::Json;
use crate::routes::Routes;

/// Adds this group's routes.
pub(crate) fn routes(routes: Routes) -> Routes {
    routes
        .read("/v1/agent/host", host)
        .read("/v1/agent/version", version)
        .read("/v1/agent/diagnosis", diagnosis)
        .read("/v1/agent/activity", activity)
}

/// `GET /v1/agent/diagnosis`: Checks ports, clocks, descriptors, the disk, certificates, voters,
/// backups and the production checklist.
///
/// Each finding has a `Check`, a `Status` (`ok`, `info`, `warning` or `failure`), a `Text` and, unless all is
/// well, a `Fix`. The request pings other agents and syncs a file, which takes a few seconds at most.
///
/// Answer: list of object.
async fn diagnosis(LocalCall(call): LocalCall) -> ApiResult<Json<serde_json::Value>> {
    // The findings mention other members by name, so the caller must be able to read all nodes.
    call.authorize(&[Resource::Operator.read(""), Resource::Node.read_all()]).await?;
    Ok(Json(call.app.control.diagnose(call.context).await))
}

/// `GET /v1/agent/activity`: Counts this agent's DNS queries and the catalog's changes in each minute
/// of the last hour.
///
/// Each entry has `Queries` over UDP, the `Errors` among them (NXDOMAIN is none) and, on a server,
/// `Changes`. The last is the current minute.
///
/// Answer: list of object.
async fn activity(LocalCall(call): LocalCall) -> ApiResult<Json<serde_json::Value>> {
    call.authorize(&[Resource::Operator.read("")]).await?;
    Ok(Json(call.app.control.activity()))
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
    herald_version: &'a str,
}

/// `GET /v1/agent/version`: Returns the version, revision and build date of the binary.
///
/// `HumanVersion` is the Consul version that the agent reports, and `HeraldVersion` its own.
///
/// Answer: object.
async fn version(State(app): State<SharedApp>) -> Response {
    let description = app.control.description();
    let response = VersionResponse {
        sha: &description.revision,
        build_date: &description.build_date,
        human_version: &description.consul_version,
        fips: "",
        herald_version: &description.version,
    };
    Json(response).into_response()
}
