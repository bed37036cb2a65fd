//! `/v1/agent`: the services and checks of this node, and the agent itself.
//!
//! These endpoints work without a leader: reads come from the agent's own memory, and a
//! registration is accepted immediately and synced to the catalog as soon as possible.

pub(crate) mod about;
pub(crate) mod body;
pub(crate) mod filter;
pub(crate) mod health;
pub(crate) mod maintenance;
pub(crate) mod members;
pub(crate) mod metrics;
pub(crate) mod monitor;
pub(crate) mod rejection_log;
pub(crate) mod reports;
pub(crate) mod shape;

use std::collections::BTreeMap;

use axum::http::StatusCode;
use axum::http::header::{HeaderName, HeaderValue};
use axum::response::{IntoResponse, Response};
use serde::Serialize;

use herald_acl::{Access, Resource};
use herald_api::filter::{CheckRow, RowKind, ServiceRow};
use herald_api::methods::coordinate::CoordinateRecord;
use herald_api::wire::AgentService;
use herald_local::{
    ChangeError, CheckKind, PersistError, RegisterError, SyncRefused, UnknownCheck, UnknownService,
};
use herald_runtime::clock;
use herald_runtime::metrics::GaugeGuard;
use herald_types::Coordinate;

use self::body::{CheckBody, ServiceBody};
use self::filter::{parse_filter, respond_filtered};
use self::shape::{AgentCheck, AgentMember};
use crate::SharedApp;
use crate::authorize::can_read_check;
use crate::error::{ApiError, ApiResult};
use crate::extract::{Call, LocalCall};
use crate::json::{self, Json};
use crate::read::visible_rows;
use crate::request_body::RawBody;
use crate::routes::{RouteGroup, Routes};

const CONTENT_HASH: HeaderName = HeaderName::from_static("x-consul-contenthash");

const FNV_OFFSET_BASIS: u64 = 0xcbf2_9ce4_8422_2325;
const FNV_PRIME: u64 = 0x0100_0000_01b3;

/// The routes of the submodules.
const SUBGROUPS: [RouteGroup; 7] = [
    reports::routes,
    health::routes,
    about::routes,
    maintenance::routes,
    members::routes,
    metrics::routes,
    monitor::routes,
];

/// Adds this group's routes.
pub(crate) fn routes(mut routes: Routes) -> Routes {
    for add_routes in SUBGROUPS {
        routes = add_routes(routes);
    }
    routes
        .read("/v1/agent/self", agent_self)
        .read("/v1/agent/services", services)
        .read("/v1/agent/checks", checks)
        .read_prefix("/v1/agent/service/", service)
        .write("/v1/agent/service/register", register_service)
        .write_prefix("/v1/agent/service/deregister/", deregister_service)
        .write("/v1/agent/reload", reload)
        .write("/v1/agent/check/register", register_check)
        .write_prefix("/v1/agent/check/deregister/", deregister_check)
}

#[derive(Debug, Serialize)]
#[serde(rename_all = "PascalCase")]
struct SelfResponse<'a> {
    config: SelfConfig<'a>,
    debug_config: &'a serde_json::Value,
    coord: CoordinateRecord,
    member: Option<AgentMember<'a>>,
    stats: BTreeMap<String, BTreeMap<String, String>>,
    meta: BTreeMap<&'a str, &'a str>,
}

#[derive(Debug, Serialize)]
#[serde(rename_all = "PascalCase")]
struct SelfConfig<'a> {
    datacenter: &'a str,
    node_name: &'a str,
    #[serde(rename = "NodeID")]
    node_id: String,
    revision: &'a str,
    server: bool,
    /// The Consul release that herald is compatible with. This is not herald's own version, which
    /// is in `Stats`, because schedulers use this field to decide where jobs can run.
    version: &'a str,
}

/// `GET /v1/agent/self`: Returns the agent's configuration, member entry, statistics and metadata.
///
/// Answer: object.
async fn agent_self(LocalCall(call): LocalCall) -> ApiResult<Response> {
    call.authorize_agent(Access::Read).await?;
    let app = call.app;
    let description = app.control.description();
    // `false` selects the LAN pool.
    let members = app.control.members(false);
    let local_member = members.iter().find(|member| member.name == description.node.as_str());
    let node = app.local.node();
    let configuration = app.control.configuration();
    let pools = app.membership.as_ref();
    let coordinate = pools.map_or(Coordinate::ORIGIN, |pools| pools.lan.coordinate());

    let mut stats = app.control.statistics();
    // `Control` does not know the local services and checks, so their counts are added here.
    let agent_stats = stats.entry("agent".to_owned()).or_default();
    for (name, count) in local_stats(&app) {
        agent_stats.insert(name.to_owned(), count.to_string());
    }

    let response = SelfResponse {
        config: SelfConfig {
            datacenter: description.datacenter.as_str(),
            node_name: description.node.as_str(),
            node_id: description.node_id.to_string(),
            revision: &description.revision,
            server: description.server,
            version: &description.consul_version,
        },
        debug_config: &configuration,
        coord: (&coordinate).into(),
        member: local_member.map(AgentMember::new),
        stats,
        meta: node.meta.iter().collect(),
    };
    Ok(Json(response).into_response())
}

/// Counts the local services and checks, under the names that they have in `Stats`.
fn local_stats(app: &SharedApp) -> [(&'static str, usize); 4] {
    let state = app.local.state();
    let kinds = state.checks().map(|local| &local.definition.kind);
    let ttl_count = kinds.filter(|kind| matches!(kind, CheckKind::Ttl(_))).count();
    let checks = state.checks().count();
    [
        // Consul's names: a monitor is any check that the agent runs itself.
        ("check_monitors", checks - ttl_count),
        ("check_ttls", ttl_count),
        ("checks", checks),
        ("services", state.services().count()),
    ]
}

/// `GET /v1/agent/services?filter`: Lists the services registered with this agent, keyed by ID.
///
/// Answer: map of `AgentService`.
async fn services(LocalCall(call): LocalCall) -> ApiResult<Response> {
    let app = &call.app;
    let viewer = call.viewer().await?;
    let filter = parse_filter(&call.query, RowKind::Service)?;

    // The state is an immutable snapshot, so it can move to another thread if the filter is
    // expensive.
    let state = app.local.state();
    let datacenter = app.control.description().datacenter.clone();
    respond_filtered(app, filter, move |filter| {
        let matching = state
            .services()
            .filter(|service| viewer.allows(Resource::Service.read(service.name.as_str())))
            .filter(|service| filter.is_none_or(|filter| filter.matches(&ServiceRow(service))));
        let response: BTreeMap<_, _> = matching
            .map(|service| (service.id.as_str(), AgentService::new(service, &datacenter)))
            .collect();
        visible_rows(response, &viewer, &[Resource::Service.read_all()])
    })
    .await
}

/// `GET /v1/agent/checks?filter`: Lists the checks registered with this agent, keyed by ID.
///
/// Answer: map of object.
async fn checks(LocalCall(call): LocalCall) -> ApiResult<Response> {
    let app = &call.app;
    let viewer = call.viewer().await?;
    let filter = parse_filter(&call.query, RowKind::Check)?;

    let local = app.local.clone();
    let state = app.local.state();
    respond_filtered(app, filter, move |filter| {
        let node = local.node_name().as_str();
        let matching = state.checks().filter(|entry| {
            let service_name = entry.service_name.as_ref();
            let row = CheckRow {
                node,
                check: &entry.check,
                service_name: service_name.map_or("", |name| name.as_str()),
                service_tags: &entry.service_tags,
            };
            can_read_check(&viewer, node, entry) && filter.is_none_or(|filter| filter.matches(&row))
        });
        let response: BTreeMap<_, _> =
            matching.map(|entry| (entry.check.id.as_str(), AgentCheck::new(node, entry))).collect();
        visible_rows(response, &viewer, &[Resource::Service.read_all(), Resource::Node.read(node)])
    })
    .await
}

/// `GET /v1/agent/service/:id?wait`: Returns one service registered with this agent.
///
/// - `hash`: Blocks until the service's content hash differs from this value.
/// - `X-Consul-ContentHash`: Content hash of the returned service.
///
/// Answer: `AgentService`.
///
/// # Errors
/// 404: the agent has no such service.
async fn service(call: Call) -> ApiResult<Response> {
    let app = &call.app;
    let id = &call.tail;
    let unknown = || ApiError::not_found(format!("unknown service ID: {id}"));
    let known_hash = call.query.get_non_empty("hash");
    // The deadline is computed only once, so that changes to other services do not extend the wait.
    let deadline = clock::now() + app.api.wait_time(&call.context);
    // The guard counts this request in the gauge of blocking queries until the function returns.
    let _blocked =
        known_hash.is_some().then(|| GaugeGuard::new(&app.http_metrics.blocking_queries));

    let mut changed = app.local.services_changed();
    loop {
        // Mark the watch channel as seen before reading the state, or a change between these two
        // steps would be missed.
        changed.mark_unchanged();
        let state = app.local.state();
        // An invalid ID cannot be registered, so it is reported as unknown.
        let registered = id.parse().ok().and_then(|id| state.service(&id).cloned());
        let needed = registered
            .as_ref()
            .map(|service| Resource::Service.read(service.name.as_str()).stored());
        if call.authorize_entry(needed, Access::Read).await?.is_none() {
            return Err(unknown());
        }
        let service = registered.as_ref().ok_or_else(unknown)?;

        let mut response = AgentService::new(service, &app.control.description().datacenter);
        // Local services have no Raft index, so blocking queries compare a hash of the content.
        let hash = content_hash(&response)?;
        // The caller already has this content, so wait for a change of any local service.
        if known_hash == Some(&hash) {
            let stopped = app.stopping.cancelled();
            let next = tokio::time::timeout_at(deadline, changed.changed());
            let timed_out = tokio::select! {
                () = stopped => return Err(ApiError::stopping().with_connection_close()),
                refusal = Box::pin(call.revoked(needed.as_slice())) => return Err(refusal),
                next = next => next.is_err(),
            };
            // On timeout, fall through and return the unchanged service.
            if !timed_out {
                continue;
            }
        }

        let header = HeaderValue::from_str(&hash).expect("hex digits are a valid header value");
        response.content_hash = Some(hash);
        return Ok(([(CONTENT_HASH, header)], Json(response)).into_response());
    }
}

/// Hashes the JSON response, without its hash field, with 64-bit FNV-1a. Returns 16 hex digits.
fn content_hash(response: &AgentService<'_>) -> ApiResult<String> {
    let mut hash = FNV_OFFSET_BASIS;
    for byte in json::to_vec(response)? {
        hash = (hash ^ u64::from(byte)).wrapping_mul(FNV_PRIME);
    }
    Ok(format!("{hash:016x}"))
}

/// `PUT /v1/agent/service/register`: Registers a service and its checks with this agent.
///
/// - `replace-existing-checks`: Removes existing checks of the service that are missing from the
///   body.
///
/// Body: `ServiceBody`.
///
/// # Errors
/// 400: the definition is invalid. 429: the agent has too many services or checks, or is busy. 500:
/// script checks are disabled, or a disk write failed.
async fn register_service(LocalCall(call): LocalCall, body: ApiResult<RawBody>) -> ApiResult<()> {
    let register = |body| apply_service_registration(&call, body);
    let log = &call.app.rejection_log;
    log.run_registration("registration of service", call.caller, body, register).await
}

async fn apply_service_registration(call: &Call, body: ServiceBody) -> ApiResult<()> {
    let mut definition = body.validate()?;

    call.catch_up_for_change().await?;
    call.authorize(&[Resource::Service.write(definition.service.name.as_str())]).await?;
    // The registration may replace another service, or take over the ID of another service's check.
    // An invalid check ID is ignored here, because `register_service` rejects it below.
    let checks = definition.check_ids().unwrap_or_default();
    call.authorize_replacing(Some(&definition.service.id), &checks).await?;

    // Existing checks are replaced only if the parameter is true or has no value.
    let replace_checks = call.query.flag("replace-existing-checks").unwrap_or(false);
    // Store only a token that the request itself carries, never the agent's default token.
    definition.token = call.own_token.clone();
    call.app.local.register_service(definition, replace_checks).await?;
    Ok(())
}

/// `PUT /v1/agent/service/deregister/:id`: Deregisters a service and its checks from this agent.
///
/// # Errors
/// 404: the agent has no such service. 500: the servers have refused the change; the agent retries it.
async fn deregister_service(LocalCall(call): LocalCall) -> ApiResult<()> {
    let id = &call.tail;
    if id.is_empty() {
        return Err(ApiError::bad_request("ServiceID missing"));
    }
    let unknown = || UnknownService { id: id.clone() };
    // An invalid ID cannot be registered, so it is reported as unknown.
    let service_id = id.parse().map_err(|_| unknown())?;
    call.catch_up_for_change().await?;
    if !call.authorize_service(&service_id).await? {
        return Err(unknown().into());
    }

    let local = call.local_as_caller();
    local.deregister_service(&service_id).await?;
    Ok(local.ensure_service_not_refused(&service_id)?)
}

/// `PUT /v1/agent/reload`: Reloads the agent's configuration.
///
/// # Errors
/// 500: the configuration was rejected; nothing changed.
async fn reload(LocalCall(call): LocalCall) -> ApiResult<()> {
    call.authorize_agent(Access::Write).await?;
    Ok(call.app.control.reload().await?)
}

/// `PUT /v1/agent/check/register`: Registers a check with this agent.
///
/// Body: `CheckBody`.
///
/// # Errors
/// 400: the definition is invalid or names an unknown service. 429: the agent has too many checks,
/// or is busy. 500: script checks are disabled, or a disk write failed.
async fn register_check(LocalCall(call): LocalCall, body: ApiResult<RawBody>) -> ApiResult<()> {
    let register = |body| apply_check_registration(&call, body);
    let log = &call.app.rejection_log;
    log.run_registration("registration of check", call.caller, body, register).await
}

async fn apply_check_registration(call: &Call, body: CheckBody) -> ApiResult<()> {
    let mut definition = body.validate()?;

    call.catch_up_for_change().await?;
    if let Some(id) = &definition.service_id {
        if !call.authorize_service(id).await? {
            return Err(RegisterError::UnknownService { id: id.to_string() }.into());
        }
    } else {
        call.authorize_node().await?;
    }
    // The registration may replace a check that belongs to another service or to the node. The
    // check's ID defaults to its name.
    if let Some(id) = definition.id.clone().or_else(|| definition.name.parse().ok()) {
        call.authorize_replacing(None, &[id]).await?;
    }

    // Store only a token that the request itself carries, never the agent's default token.
    definition.token = call.own_token.clone();
    let local = call.local_as_caller();
    local.register_check(definition).await?;
    Ok(())
}

/// `PUT /v1/agent/check/deregister/:id`: Deregisters a check from this agent.
///
/// # Errors
/// 404: the agent has no such check. 500: the servers have refused the change; the agent retries it.
async fn deregister_check(LocalCall(call): LocalCall) -> ApiResult<()> {
    let id = &call.tail;
    if id.is_empty() {
        return Err(ApiError::bad_request("CheckID missing"));
    }
    let unknown = || UnknownCheck { id: id.clone() };
    let check_id = id.parse().map_err(|_| unknown())?;
    call.catch_up_for_change().await?;
    if !call.authorize_check(&check_id).await? {
        return Err(unknown().into());
    }

    let local = call.local_as_caller();
    local.deregister_check(&check_id).await?;
    Ok(local.resend_check_if_refused(&check_id).await?)
}

impl From<SyncRefused> for ApiError {
    fn from(error: SyncRefused) -> Self {
        // The servers have refused the change, but this agent has applied it. So the status is 500,
        // because a 403 would mean that nothing has changed.
        Self::internal(error.to_string())
    }
}

impl<E: Into<ApiError>> From<ChangeError<E>> for ApiError {
    fn from(error: ChangeError<E>) -> Self {
        match error {
            ChangeError::Rejected(error) => error.into(),
            ChangeError::Persist(error) => error.into(),
        }
    }
}

impl From<PersistError> for ApiError {
    fn from(error: PersistError) -> Self {
        let text = error.to_string();
        match error {
            PersistError::Disk { .. } | PersistError::Stopping => Self::internal(text),
            // Too many changes are waiting to be written to disk, which is temporary.
            PersistError::Busy { .. } | PersistError::Backlog { .. } => {
                Self::new(StatusCode::TOO_MANY_REQUESTS, text).with_retry_after()
            }
        }
    }
}

impl From<RegisterError> for ApiError {
    fn from(error: RegisterError) -> Self {
        let text = error.to_string();
        match error {
            RegisterError::ServiceAddress
            | RegisterError::UnknownService { .. }
            | RegisterError::Reserved { .. }
            | RegisterError::CheckName
            | RegisterError::Id(_) => Self::bad_request(text),
            RegisterError::TooMany { .. } => Self::new(StatusCode::TOO_MANY_REQUESTS, text),
            // The request is valid, but the agent's configuration does not allow it.
            RegisterError::ScriptsDisabled | RegisterError::LocalScriptsDisabled { .. } => {
                Self::internal(text)
            }
        }
    }
}
