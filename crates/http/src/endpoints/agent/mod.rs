//! `/v1/agent`: the services and checks of this node, and the agent itself.
//!
//! These endpoints work without a leader: reads come from `local`'s memory, and a registration is
//! accepted immediately and synced to the catalog as soon as possible.

pub(crate) mod about;
pub(crate) mod body;
pub(crate) mod filter;
pub(crate) mod health;
pub(crate) mod maintenance;
pub(crate) mod members;
pub(crate) mod metrics;
pub(crate) mod monitor;
pub(crate) mod refusals;
pub(crate) mod reports;
pub(crate) mod shape;

use std::collections::BTreeMap;

use axum::extract::State;
use axum::http::StatusCode;
use axum::http::header::{HeaderName, HeaderValue};
use axum::response::{IntoResponse, Response};
use serde::Serialize;

use herald_api::filter::{CheckRow, FilterError, RowKind, ServiceRow};
use herald_api::methods::coordinate::CoordinateRecord;
use herald_api::wire::AgentService;
use herald_base::clock;
use herald_base::metrics::GaugeGuard;
use herald_gossip::tags;
use herald_local::{
    ChangeError, KeepError, Mechanism, RegisterError, UnknownCheck, UnknownService,
};
use herald_types::Coordinate;

use self::body::{CheckBody, ServiceBody};
use self::filter::{filter_of, in_turn_if_costly};
use self::refusals::Caller;
use self::shape::{AgentCheck, AgentMember};
use crate::Shared;
use crate::error::ApiError;
use crate::extract::Context;
use crate::extract::{Octets, Tail};
use crate::json::{self, Json};
use crate::query::{Query, parse_bool};
use crate::routes::Routes;

const CONTENT_HASH: HeaderName = HeaderName::from_static("x-consul-contenthash");

/// Adds this group's routes.
pub(crate) fn routes(routes: Routes) -> Routes {
    let routes = routes
        .read("/v1/agent/self", itself)
        .read("/v1/agent/services", services)
        .read("/v1/agent/checks", checks)
        .read_below("/v1/agent/service/", service)
        .write("/v1/agent/service/register", register_service)
        .write_below("/v1/agent/service/deregister/", deregister_service)
        .write("/v1/agent/reload", reload)
        .write("/v1/agent/check/register", register_check)
        .write_below("/v1/agent/check/deregister/", deregister_check);
    let routes = about::routes(health::routes(reports::routes(routes)));
    let routes = members::routes(maintenance::routes(routes));
    monitor::routes(metrics::routes(routes))
}

#[derive(Debug, Serialize)]
#[serde(rename_all = "PascalCase")]
struct Itself<'a> {
    config: ItselfConfig<'a>,
    debug_config: &'a serde_json::Value,
    coord: CoordinateRecord,
    member: Option<AgentMember<'a>>,
    stats: BTreeMap<String, BTreeMap<String, String>>,
    meta: BTreeMap<&'a str, &'a str>,
}

#[derive(Debug, Serialize)]
#[serde(rename_all = "PascalCase")]
struct ItselfConfig<'a> {
    datacenter: &'a str,
    node_name: &'a str,
    #[serde(rename = "NodeID")]
    node_id: String,
    revision: &'a str,
    server: bool,
    /// The Consul release that herald is compatible with, because schedulers place jobs by it.
    /// herald's own version is in `Stats`.
    version: &'static str,
}

/// `GET /v1/agent/self`: Returns the agent's configuration, member entry, statistics and metadata.
///
/// Answer: object.
async fn itself(State(app): State<Shared>) -> Response {
    let description = app.control.description();
    let members = app.control.members(false);
    let own = members
        .iter()
        .find(|member| member.name == description.node.as_str());
    let node = app.local.node();
    let configuration = app.control.configuration();
    let pools = app.membership.as_ref();
    let coordinate = pools.map_or(Coordinate::START, |pools| pools.lan.coordinate());
    let mut stats = app.control.statistics();
    let own_stats = stats.entry("agent".to_owned()).or_default();
    for (name, count) in counts(&app) {
        own_stats.insert(name.to_owned(), count.to_string());
    }
    let shown = Itself {
        config: ItselfConfig {
            datacenter: description.datacenter.as_str(),
            node_name: description.node.as_str(),
            node_id: description.node_id.to_string(),
            revision: &description.revision,
            server: description.server,
            version: tags::release(),
        },
        debug_config: &configuration,
        coord: (&coordinate).into(),
        member: own.map(AgentMember::new),
        stats,
        meta: node.meta.iter().collect(),
    };
    Json(shown).into_response()
}

fn counts(app: &Shared) -> [(&'static str, usize); 4] {
    let state = app.local.state();
    let ttls = state
        .checks()
        .filter(|local| matches!(local.definition.mechanism, Mechanism::Ttl(_)))
        .count();
    let checks = state.checks().count();
    [
        ("check_monitors", checks - ttls),
        ("check_ttls", ttls),
        ("checks", checks),
        ("services", state.services().count()),
    ]
}

/// `GET /v1/agent/services?filter`: Lists the services registered with this agent, keyed by ID.
///
/// Answer: map of `AgentService`.
async fn services(State(app): State<Shared>, query: Query) -> Result<Response, ApiError> {
    let filter = filter_of(&query, RowKind::Service)?;
    let state = app.local.state();
    in_turn_if_costly(&app, filter, move |filter| {
        let taken = state
            .services()
            .filter(|service| filter.is_none_or(|filter| filter.takes(&ServiceRow(service))));
        let shown: BTreeMap<_, _> = taken
            .map(|service| (service.id.as_str(), AgentService::new(service)))
            .collect();
        Json(shown).into_response()
    })
    .await
}

/// `GET /v1/agent/checks?filter`: Lists the checks registered with this agent, keyed by ID.
///
/// Answer: map of object.
async fn checks(State(app): State<Shared>, query: Query) -> Result<Response, ApiError> {
    let filter = filter_of(&query, RowKind::Check)?;
    let (local, state) = (app.local.clone(), app.local.state());
    in_turn_if_costly(&app, filter, move |filter| {
        let node = local.node_name().as_str();
        let taken = state.checks().filter(|local| {
            let service_name = local.service_name.as_ref();
            let row = CheckRow {
                node,
                check: &local.check,
                service_name: service_name.map_or("", |name| name.as_str()),
                service_tags: &local.service_tags,
            };
            filter.is_none_or(|filter| filter.takes(&row))
        });
        let shown: BTreeMap<_, _> = taken
            .map(|local| (local.check.id.as_str(), AgentCheck::new(node, local)))
            .collect();
        Json(shown).into_response()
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
async fn service(
    State(app): State<Shared>,
    Context(context): Context,
    query: Query,
    Tail(id): Tail,
) -> Result<Response, ApiError> {
    let seen = query.get_filled("hash");
    let deadline = clock::now() + app.api.wait(&context);
    let _blocked = seen.map(|_| GaugeGuard::new(&app.counts.blocked));
    let mut changed = app.local.services_changed();
    loop {
        // Mark as seen before reading the state, or a change between the two would be missed.
        changed.mark_unchanged();
        let state = app.local.state();
        let found = id.parse().ok().and_then(|id| state.service(&id).cloned());
        let Some(service) = found else {
            return Err(ApiError::not_found(format!("unknown service ID: {id}")));
        };
        let mut shown = AgentService::new(&service);
        let hash = content_hash(&shown)?;
        if seen == Some(&hash) {
            let stopped = app.stopping.cancelled();
            let next = tokio::time::timeout_at(deadline, changed.changed());
            let timed_out = tokio::select! {
                () = stopped => {
                    return Err(ApiError::internal("agent is stopping").retry().close());
                }
                next = next => next.is_err(),
            };
            // On timeout, fall through and return the unchanged service.
            if !timed_out {
                continue;
            }
        }
        let header = HeaderValue::from_str(&hash).expect("hex digits are a valid header value");
        shown.content_hash = Some(hash);
        return Ok(([(CONTENT_HASH, header)], Json(shown)).into_response());
    }
}

/// Hashes the JSON response, without its hash field, with 64-bit FNV-1a. Returns 16 hex digits.
fn content_hash(shown: &AgentService<'_>) -> Result<String, ApiError> {
    let text = json::to_vec(shown)
        .map_err(|error| ApiError::internal(format!("cannot encode response: {error}")))?;
    let hash = text.iter().fold(0xcbf2_9ce4_8422_2325_u64, |hash, octet| {
        (hash ^ u64::from(*octet)).wrapping_mul(0x0100_0000_01b3)
    });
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
async fn register_service(
    State(app): State<Shared>,
    caller: Caller,
    query: Query,
    body: Result<Octets, ApiError>,
) -> Result<StatusCode, ApiError> {
    let register = |body| put_service(&app, &query, body);
    let registered = app
        .refusals
        .registration("registration of service", caller, body, register);
    registered.await
}

async fn put_service(
    app: &Shared,
    query: &Query,
    body: ServiceBody,
) -> Result<StatusCode, ApiError> {
    let definition = body.validate()?;
    // Existing checks stay unless the parameter is clearly true.
    let replace = query
        .get("replace-existing-checks")
        .is_some_and(|value| value.is_empty() || parse_bool(value) == Some(true));
    app.local.register_service(definition, replace).await?;
    Ok(StatusCode::OK)
}

/// `PUT /v1/agent/service/deregister/:id`: Deregisters a service and its checks from this agent.
///
/// # Errors
/// 404: the agent has no such service.
async fn deregister_service(
    State(app): State<Shared>,
    Tail(id): Tail,
) -> Result<StatusCode, ApiError> {
    if id.is_empty() {
        return Err(ApiError::bad_request("ServiceID missing"));
    }
    let parsed = id.parse().map_err(|_| UnknownService { id })?;
    app.local.deregister_service(&parsed).await?;
    Ok(StatusCode::OK)
}

/// `PUT /v1/agent/reload`: Reloads the agent's configuration.
///
/// # Errors
/// 500: the configuration was rejected; nothing changed.
async fn reload(State(app): State<Shared>) -> Result<StatusCode, ApiError> {
    match app.control.reload().await {
        Ok(()) => Ok(StatusCode::OK),
        Err(error) => Err(ApiError::internal(error.to_string())),
    }
}

/// `PUT /v1/agent/check/register`: Registers a check with this agent.
///
/// Body: `CheckBody`.
///
/// # Errors
/// 400: the definition is invalid or names an unknown service. 429: the agent has too many checks,
/// or is busy. 500: script checks are disabled, or a disk write failed.
async fn register_check(
    State(app): State<Shared>,
    caller: Caller,
    body: Result<Octets, ApiError>,
) -> Result<StatusCode, ApiError> {
    let register = |body| put_check(&app, body);
    let registered = app
        .refusals
        .registration("registration of check", caller, body, register);
    registered.await
}

async fn put_check(app: &Shared, body: CheckBody) -> Result<StatusCode, ApiError> {
    app.local.register_check(body.validate()?).await?;
    Ok(StatusCode::OK)
}

/// `PUT /v1/agent/check/deregister/:id`: Deregisters a check from this agent.
///
/// # Errors
/// 404: the agent has no such check.
async fn deregister_check(
    State(app): State<Shared>,
    Tail(id): Tail,
) -> Result<StatusCode, ApiError> {
    if id.is_empty() {
        return Err(ApiError::bad_request("CheckID missing"));
    }
    let parsed = id.parse().map_err(|_| UnknownCheck { id })?;
    app.local.deregister_check(&parsed).await?;
    Ok(StatusCode::OK)
}

impl From<FilterError> for ApiError {
    fn from(error: FilterError) -> Self {
        Self::bad_request(error.to_string())
    }
}

impl<E: Into<ApiError>> From<ChangeError<E>> for ApiError {
    fn from(error: ChangeError<E>) -> Self {
        match error {
            ChangeError::Refused(error) => error.into(),
            ChangeError::Keep(error) => error.into(),
        }
    }
}

impl From<KeepError> for ApiError {
    fn from(error: KeepError) -> Self {
        let text = error.to_string();
        match error {
            KeepError::Disk { .. } | KeepError::Stopping => Self::internal(text),
            KeepError::Busy { .. } | KeepError::Backlog { .. } => {
                Self::new(StatusCode::TOO_MANY_REQUESTS, text).retry()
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

impl From<UnknownService> for ApiError {
    fn from(error: UnknownService) -> Self {
        Self::not_found(error.to_string())
    }
}

impl From<UnknownCheck> for ApiError {
    fn from(error: UnknownCheck) -> Self {
        Self::not_found(error.to_string())
    }
}
