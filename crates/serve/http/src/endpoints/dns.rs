//! Reports about DNS: the live query log, the callers of services, and the guarded services (those
//! whose critical instances stay in DNS answers).

use std::collections::BTreeMap;

use axum::extract::Extension;
use axum::response::{IntoResponse, Response};

use herald_acl::{Access, Resource};
use herald_dns::Explainer;
use herald_dns_tap::Filter;
use herald_reports::callers::List;

use super::agent::monitor;
use crate::App;
use crate::error::{ApiError, ApiResult};
use crate::extensions::ClientAddr;
use crate::extract::{Call, LocalCall};
use crate::json::Json;
use crate::routes::Routes;

/// Adds this group's routes.
pub(crate) fn routes(routes: Routes) -> Routes {
    routes
        .read("/v1/agent/dns/queries", queries)
        .read("/v1/agent/dns/guarded", guarded)
        .read("/v1/dns/callers", callers)
}

fn explainer(app: &App) -> ApiResult<&Explainer> {
    app.explainer
        .as_ref()
        .ok_or_else(|| ApiError::not_found("this agent does not answer DNS (ports.dns)"))
}

/// `GET /v1/agent/dns/queries`: Streams this agent's DNS answers, each as a line of JSON.
///
/// The stream ends when the client disconnects or the agent stops. If a client reads too slowly, lines are
/// dropped, and a line with the field `Lost` reports how many.
///
/// - `name`: Selects the names that match this pattern, which may have `*` and `?`.
/// - `client`: Selects the clients with this address, or in this network.
/// - `status`: Selects the answers with this status, such as `nxdomain`.
///
/// Answer: text.
///
/// # Errors
/// 400: a parameter is invalid. 404: DNS is disabled on this agent. 429: too many clients are streaming a
/// log.
async fn queries(
    LocalCall(call): LocalCall,
    Extension(ClientAddr(peer)): Extension<ClientAddr>,
) -> ApiResult<Response> {
    call.authorize_agent(Access::Read).await?;
    let name = call.query.get("name").unwrap_or_default();
    let client = call.query.get("client").unwrap_or_default();
    let status = call.query.get("status").unwrap_or_default();
    let filter = Filter::parse(name, client, status)
        .map_err(|error| ApiError::bad_request(format!("query parameter {error}")))?;

    let permit = monitor::acquire_permit(&call.app, peer)?;
    let mut tail = explainer(&call.app)?.tap().tail(filter);
    Ok(monitor::stream(call, permit, move |context| {
        tail.poll_lines(context).map(|lines| lines.map(Into::into))
    }))
}

/// `GET /v1/agent/dns/guarded`: Lists the services whose critical instances this agent keeps in DNS answers.
///
/// The response maps the name of each service to the reason. A client agent knows only the services that it
/// has been asked for.
///
/// Answer: object.
///
/// # Errors
/// 404: DNS is disabled on this agent.
async fn guarded(LocalCall(call): LocalCall) -> ApiResult<Response> {
    let viewer = call.viewer().await?;
    let mut reasons = BTreeMap::new();
    for (service, reason) in explainer(&call.app)?.guarded() {
        // The reason counts the instances on all nodes, so the caller must be able to read all
        // nodes.
        if viewer.allows(Resource::Service.read(service.as_str()))
            && viewer.allows(Resource::Node.read_all())
        {
            reasons.insert(service.to_string(), reason.to_string());
        }
    }
    Ok(Json(reasons).into_response())
}

/// `GET /v1/dns/callers`: Lists the clients that have asked DNS for services, across the datacenter.
///
/// Only agents with `dns_config.callers.enabled` count them, and the response has the counts of those agents
/// whose log the token may read. It has the 1,000 most recent callers.
///
/// - `service`: Selects the callers of this service.
/// - `missing`: Lists the names that were asked for and do not exist instead.
/// - `graph`: Lists the 10,000 busiest `Edges` instead. Each leads `From` a service, node or address, as
///   its `Kind` says, `To` a service. It is `Ambiguous` if other services share the caller's addresses.
///
/// Answer: object.
async fn callers(call: Call) -> ApiResult<Response> {
    call.authorize_agent(Access::Read).await?;
    let service = call.query.get("service").unwrap_or_default().to_owned();
    let list = List {
        service,
        is_missing: call.query.flag("missing")?,
        is_graph: call.query.flag("graph")?,
    };

    if let Some(explainer) = &call.app.explainer {
        // Send this agent's counts to the servers first, so that the list includes the latest. A
        // failure is ignored here, because the periodic report logs it.
        drop(Box::pin(explainer.tap().report_callers()).await);
    }
    // The method is sent like a write, but it changes nothing.
    let callers = Box::pin(call.app.api.write(&call.context, list)).await?;
    Ok(Json(callers).into_response())
}
