//! `/v1/internal/ui`: data for the web console. Four endpoints are Consul's; the rest are specific
//! to herald.

use axum::http::StatusCode;
use axum::response::{IntoResponse, Response};

use herald_api::methods::internal::{NodeDump, NodeInfo, ServiceDump};
use herald_api::methods::status::Peers;
use herald_api::wire::{DatacenterRequest, ServiceDumpRequest, decode, encode};
use herald_api::{MethodError, ReadMeta, RowIter};
use herald_reports::console::{
    self, CatalogSummary, GetCatalogOverview, GetOverview, HistoryRequest, ListChanges, ListLocks,
    ListNodes, ListServices, Overview, ServiceSummary, ServicesRequest,
};
use herald_types::{Consistency, MemberStatus};

use crate::error::{ApiError, ApiResult};
use crate::json;
use crate::read::Get;
use crate::routes::Routes;

/// Adds this group's routes.
pub(crate) fn routes(routes: Routes) -> Routes {
    routes
        .read("/v1/internal/ui/services", services)
        .read("/v1/internal/ui/nodes", nodes)
        .read_prefix("/v1/internal/ui/node/", node)
        .read("/v1/internal/ui/catalog-overview", catalog_overview)
        .read("/v1/internal/ui/overview", overview)
        .read("/v1/internal/ui/overview/catalog", catalog_health)
        .read("/v1/internal/ui/overview/services", service_health)
        .read("/v1/internal/ui/overview/nodes", node_health)
        .read("/v1/internal/ui/locks", locks)
        .read("/v1/internal/ui/history", history)
}

/// `GET /v1/internal/ui/services?filter`: Lists all services with their nodes and check counts.
///
/// The filter selects instances, as in `/v1/health/service`.
///
/// Answer: list of `ServiceSummary`.
async fn services(get: Get) -> ApiResult<Response> {
    let get = get.without_consistency_header();
    let request = ServiceDumpRequest {
        options: get.datacenter_request()?.options,
        ..ServiceDumpRequest::default()
    };
    get.serve_with::<ServiceDump>(&request, |rows| json::list(ServiceSummary::all(rows))).await
}

/// `GET /v1/internal/ui/nodes?filter`: Lists all nodes with their services and checks.
///
/// Answer: list of `NodeInfo`.
async fn nodes(get: Get) -> ApiResult<Response> {
    let get = get.without_consistency_header();
    get.serve::<NodeDump>(&get.datacenter_request()?).await
}

/// `GET /v1/internal/ui/node/:node`: Returns a node with its services and checks.
///
/// Answer: `NodeInfo`.
///
/// # Errors
/// 404: there is no such node; the response still has an index.
async fn node(get: Get) -> ApiResult<Response> {
    let get = get.without_consistency_header();
    let result = get.read::<NodeInfo>(&get.node_request()?).await?;
    let encode = |mut rows: RowIter<'_, NodeInfo>| match rows.next() {
        Some(row) => json::to_vec(&row).map(json::body_response),
        None => Ok(StatusCode::NOT_FOUND.into_response()),
    };
    get.respond(result, encode).await
}

/// `GET /v1/internal/ui/catalog-overview`: Counts nodes, instances and checks by status.
///
/// Answer: `CatalogSummary`.
async fn catalog_overview(get: Get) -> ApiResult<Response> {
    let get = get.without_consistency_header();
    let request = DatacenterRequest::default();
    get.serve_with::<NodeDump>(&request, |rows| json::to_vec(&CatalogSummary::from_nodes(rows)))
        .await
}

/// `GET /v1/internal/ui/overview`: Reports what is down, why and since when, and whether there is a
/// quorum.
///
/// The response lists at most 20 `Causes` and 200 `Troubled` services, worst first. With `stale`,
/// the request needs no leader and gets an immediate response even before the cluster has
/// bootstrapped. A blocking query does not wake if only the Raft voters or the agents' `Problems`
/// change.
///
/// Answer: `Overview`.
async fn overview(get: Get) -> ApiResult<Response> {
    let app = &get.app;
    let context = &get.context;
    let datacenter = context.datacenter.as_ref().unwrap_or(app.api.datacenter());
    // The argument selects the WAN pool, which is the only pool that contains the servers of a
    // remote datacenter.
    let pool_members = || app.control.members(app.api.is_remote(context));

    // Before bootstrap there is no state, not even a stale one, and a read would wait for a leader.
    if context.consistency == Consistency::Stale && !has_bootstrapped(&get).await? {
        // No token can be resolved yet, so none is needed. The response only counts the servers,
        // which `/v1/status/peers` lists for anyone later.
        let overview = Overview::before_bootstrap(datacenter, &pool_members());
        return overview_response(&get, &overview, ReadMeta::NEVER_CONTACTED);
    }

    let request = DatacenterRequest::default();
    let result = get.read::<GetOverview>(&request).await?;
    // The result has a single row, the overview. That row borrows from the replicated state, which
    // must not be held during the calls to other servers below. Encoding and decoding the row makes
    // an independent copy.
    let meta = result.meta;
    let encoding =
        result.encode(&app.encode_limiter, |mut rows| encode(&rows.next().unwrap_or_default()));
    let row = encoding.await.map_err(ApiError::from_read)?;
    let mut overview: Overview<'_> = decode(&row).map_err(MethodError::from)?;

    // Problems, failover targets and voters are not part of the replicated state.
    let problems = app.api.list_problems(context, None).await;
    if !problems.is_clear() {
        overview.problems = Some(problems);
    }
    app.api.resolve_failover_targets(context, &mut overview.failing_over).await;
    let members = pool_members();
    let voters = console::voters(&app.api, context, &members).await?;
    let failed_members = members.iter().filter(|member| {
        // The WAN pool also contains the servers of other datacenters.
        let tag = member.tags.get("dc");
        tag.is_some_and(|tag| tag == datacenter.as_str()) && member.status == MemberStatus::Failed
    });
    let completed = overview.with_voters(voters, failed_members.count() as u64);
    overview_response(&get, &completed, meta)
}

/// Returns whether the requested datacenter has any Raft peers.
async fn has_bootstrapped(get: &Get) -> ApiResult<bool> {
    let peers = get.app.api.lookup::<Peers>(&get.context).await.map_err(ApiError::from_read)?;
    Ok(!peers.is_empty())
}

fn overview_response(get: &Get, overview: &Overview<'_>, meta: ReadMeta) -> ApiResult<Response> {
    let body = json::to_vec(overview)?;
    Ok(get.with_read_headers(json::body_response(body), meta))
}

/// `GET /v1/internal/ui/overview/catalog`: Reports what is down, for a token without `operator:read`.
///
/// The fields about the servers and the agents' problems are empty.
///
/// Answer: `Overview`.
async fn catalog_health(get: Get) -> ApiResult<Response> {
    let request = DatacenterRequest::default();
    get.serve_with::<GetCatalogOverview>(&request, |mut rows| {
        json::to_vec(&rows.next().unwrap_or_default())
    })
    .await
}

/// `GET /v1/internal/ui/overview/services`: Lists each service with the number of its instances
/// that are up, and the reason if it is unhealthy.
///
/// - `meta`: Lists only the services that have this text in a `key=value` of an instance's metadata.
///
/// Answer: list of `ServiceHealth`.
async fn service_health(get: Get) -> ApiResult<Response> {
    let meta = get.query.get("meta").unwrap_or_default().to_owned().into();
    get.serve::<ListServices>(&ServicesRequest { meta, ..ServicesRequest::default() }).await
}

/// `GET /v1/internal/ui/overview/nodes`: Lists each node with the number of its instances that are
/// up, and the reason if it is unhealthy.
///
/// Answer: list of `NodeHealth`.
async fn node_health(get: Get) -> ApiResult<Response> {
    get.serve::<ListNodes>(&DatacenterRequest::default()).await
}

/// `GET /v1/internal/ui/locks`: Lists locked keys with the sessions that hold them.
///
/// Answer: list of `LockHolder`.
async fn locks(get: Get) -> ApiResult<Response> {
    get.serve::<ListLocks>(&DatacenterRequest::default()).await
}

/// `GET /v1/internal/ui/history`: Lists status, registration, membership and leadership changes,
/// newest first.
///
/// The servers retain the latest 10,000 changes. Any change wakes a blocking query, even one that
/// the parameters exclude.
///
/// - `service`: Returns only changes of this service, and health changes of the nodes that
///   run or ran it.
/// - `node`: Returns only changes of this node and of what is registered on it.
/// - `kind`: `status`, `registration`, `deregistration`, `membership`, `leadership` or `restore`.
/// - `since`: Returns only changes from this time on, in Unix milliseconds.
/// - `until`: Returns only changes up to this time, in Unix milliseconds.
/// - `limit`: Maximum number of changes, up to 10,000; 100 by default.
///
/// Answer: list of `Change`.
async fn history(get: Get) -> ApiResult<Response> {
    let param = |name| get.query.get(name).unwrap_or_default().into();
    let request = HistoryRequest {
        service: param("service"),
        node: param("node"),
        kind: param("kind"),
        since: get.query.number("since")?,
        until: get.query.number("until")?,
        limit: get.query.number("limit")?,
        ..HistoryRequest::default()
    };
    get.serve::<ListChanges>(&request).await
}
