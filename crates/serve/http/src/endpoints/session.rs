//! `/v1/session`: sessions, which hold locks.

use std::collections::HashMap;
use std::time::Duration;

use axum::response::{IntoResponse, Response};
use serde_json::json;

use herald_api::methods::health::ServiceNodes;
use herald_api::methods::session::{
    self, Apply, ApplyRequest, Renew, RenewReply, ServiceCheck, SessionRecord, SessionRequest,
};
use herald_api::wire::{ServiceRequest, Text, discard_common_fields, nanoseconds};
use herald_api::{HealthFilter, MethodError, RowIter, Write as _};
use herald_document::{self as document, Decoded, Dialect, Field, Fields, Value};
use herald_types::{Consistency, RequestContext, SERF_HEALTH, SERVERS_SERVICE};

use crate::SharedApp;
use crate::error::{ApiError, ApiResult};
use crate::extract::Call;
use crate::json::{self, Json};
use crate::query::escape_truncated;
use crate::read::Get;
use crate::request_body::{ApiBody, RawBody, read_body};
use crate::routes::Routes;

/// The default lock-delay of a session: the time for which its keys cannot be locked again after
/// the session has been invalidated.
const DEFAULT_LOCK_DELAY: Duration = Duration::from_secs(15);
/// A numeric lock-delay below this value is in seconds; otherwise it is in nanoseconds.
const SECONDS_THRESHOLD: u64 = 1_000;

/// Adds this group's routes.
pub(crate) fn routes(routes: Routes) -> Routes {
    routes
        .write("/v1/session/create", create)
        .write_prefix("/v1/session/destroy/", destroy)
        .write_prefix("/v1/session/renew/", renew)
        .read_prefix("/v1/session/info/", info)
        .read_prefix("/v1/session/node/", node)
        .read("/v1/session/list", list)
}

/// The body of a request to create a session, with the HTTP API's defaults applied. The handler
/// chooses the default for `node`.
pub(crate) struct SessionBody {
    node: Option<Text<'static>>,
    session: SessionRecord<'static>,
}

impl ApiBody for SessionBody {
    const DIALECT: Dialect = Dialect::LenientBody;
    const READER: fn(&mut Fields<'_>) -> Self = Self::from_fields;
}

impl SessionBody {
    fn from_fields(fields: &mut Fields<'_>) -> Self {
        discard_common_fields(fields);
        // A client may send back a session that it has read, which has these fields. The new
        // session gets its own ID.
        fields.skip(&["ID", "ExpiresIn"]);

        let checks: Option<Vec<_>> = fields.get("Checks");
        // By default a session depends on `serfHealth`. An empty list in the legacy `Checks` field
        // turns that default off.
        let default_checks = if checks.as_ref().is_some_and(Vec::is_empty) {
            Vec::new()
        } else {
            vec![SERF_HEALTH.into()]
        };

        let name = fields.get("Name");
        let delay = fields.get_with("LockDelay", lock_delay).unwrap_or(DEFAULT_LOCK_DELAY);
        let session = SessionRecord {
            name,
            lock_delay: nanoseconds(Some(delay)),
            behavior: fields.get("Behavior"),
            ttl: fields.get("TTL"),
            node_checks: fields.get::<Option<_>>("NodeChecks").or(Some(default_checks)),
            service_checks: fields
                .get_with("ServiceChecks", |field| field.list(service_check).map(Some)),
            checks,
            ..SessionRecord::default()
        };
        let node = fields.get("Node");
        Self { node, session }
    }
}

/// Reads one item of `ServiceChecks`.
fn service_check(field: &mut Field<'_>) -> Option<ServiceCheck<'static>> {
    field.object(|fields| {
        discard_common_fields(fields);
        ServiceCheck { id: fields.get("ID"), ..ServiceCheck::default() }
    })
}

/// Reads `LockDelay`. The outer `None` means that the value is invalid. The inner `Option` lets
/// `get_with` return `None` for a missing field, rather than a delay of zero.
#[expect(clippy::option_option, reason = "every field reader returns the outer Option")]
fn lock_delay(field: &mut Field<'_>) -> Option<Option<Duration>> {
    // As in Consul, a small number means seconds. As nanoseconds, it would be less than a
    // microsecond, which is useless as a lock-delay.
    if let Value::Number(number) = &field.node.value
        && let Some(seconds) = number.as_u64()
        && seconds < SECONDS_THRESHOLD
    {
        return Some(Some(Duration::from_secs(seconds)));
    }
    field.get()
}

/// Parses a session creation body. The body may be empty, and `null` for `Checks` or `NodeChecks`
/// means an empty list.
fn read_session(call: &Call, bytes: &[u8]) -> ApiResult<SessionBody> {
    let is_empty = bytes.trim_ascii().is_empty();
    let mut body = document::json::parse_body(if is_empty { b"{}" } else { bytes })?;

    // Replace `null` with `[]` before decoding. `SessionBody::READER` treats `null` as a missing
    // field, which would bring back the default `serfHealth` check.
    if let Value::Object(entries) = &mut body.value {
        for entry in entries.iter_mut().filter(|entry| entry.node.value == Value::Null) {
            if matches!(&*entry.key.to_ascii_lowercase(), "checks" | "nodechecks") {
                entry.node.value = Value::List(Vec::new());
            }
        }
    }

    let Decoded { value: session, ignored } = read_body(body)?;
    let log = &call.app.rejection_log;
    log.log_ignored_field(call.uri.path(), call.caller, ignored);
    Ok(session)
}

/// `PUT /v1/session/create?dc`: Creates a session and returns its `ID`.
///
/// The session is invalidated when its node is removed, when one of its checks turns critical or is
/// removed, or when it has not been renewed for twice its `TTL`. By default, a session belongs to
/// this agent's node, depends on the `serfHealth` check, has no `TTL`, has a `LockDelay` of 15 s,
/// and has the `Behavior` `release`. Send `"Checks": []` to create a session without checks. In a
/// remote datacenter, the default node is a healthy server of that datacenter.
///
/// Body: `SessionBody`.
/// Answer: `object`.
///
/// # Errors
/// 400: a field is invalid, the node or a check does not exist, or a check is critical. 429: there
/// are too many sessions. 500: the `TTL` is out of range, or there is no leader.
async fn create(call: Call, RawBody(body): RawBody) -> ApiResult<Json<serde_json::Value>> {
    let app = &call.app;
    let context = &call.context;
    let SessionBody { node, mut session } = read_session(&call, &body)?;
    session.node = match node {
        Some(node) => node,
        None if app.api.is_remote(context) => healthy_server(app, context).await?.into(),
        None => app.local.node_name().to_string().into(),
    };

    let method = Apply::new(ApplyRequest { verb: "create".into(), session })?;
    let id = call.write(method).await?;
    Ok(Json(json!({"ID": id})))
}

/// Returns the name of a healthy server in a remote datacenter. That server is the default node for
/// a session there, because the remote catalog does not have this agent's node.
async fn healthy_server(app: &SharedApp, context: &RequestContext) -> ApiResult<String> {
    let request = ServiceRequest {
        service_name: SERVERS_SERVICE.into(),
        health_filter: HealthFilter::Passing as i64,
        ..ServiceRequest::default()
    };
    // Clear the caller's `?index`, so that this read does not block.
    let context = RequestContext { index: None, ..context.clone() };
    let result = app.api.read::<ServiceNodes>(&context, &request).await?;
    let node = result
        .encode(&app.encode_limiter, |mut rows| rows.find_map(|row| Some(row.node?.node.into())));
    node.await?.ok_or_else(|| {
        ApiError::internal("the datacenter has no healthy server").with_retry_after()
    })
}

/// `PUT /v1/session/destroy/:id?dc`: Destroys a session. Its locks can be acquired again after the
/// lock-delay.
///
/// Destroying a missing session is not an error.
///
/// Answer: `boolean`.
///
/// # Errors
/// 400: the ID is missing. 500: there is no leader.
async fn destroy(call: Call) -> ApiResult<Json<bool>> {
    let session =
        SessionRecord { id: call.required_tail("session")?.into(), ..SessionRecord::default() };
    let method = Apply::new(ApplyRequest { verb: "destroy".into(), session })?;
    call.write(method).await?;
    Ok(Json(true))
}

/// `PUT /v1/session/renew/:id?dc`: Renews a session, restarting its TTL.
///
/// Answer: list of `SessionRecord`.
///
/// # Errors
/// 400: the ID is missing. 404: the session no longer exists. 500: there is no leader.
async fn renew(call: Call) -> ApiResult<Response> {
    let id = call.required_tail("session")?;
    let method = Renew::new(SessionRequest::new(id))?;
    let encoded = call.write(method).await?;
    let reply: RenewReply<'_> = encoded.decode().map_err(MethodError::from)?;

    // An empty reply means the session is gone. Clients rely on the 404 to learn that.
    let sessions = reply.sessions.unwrap_or_default();
    if sessions.is_empty() {
        let text = format!("Session id '{}' not found", escape_truncated(id));
        return Err(ApiError::not_found(text));
    }
    Ok(Json(sessions).into_response())
}

/// `GET /v1/session/info/:id`: Returns a session, or an empty list if it no longer exists.
///
/// Answer: list of `SessionRecord`.
async fn info(get: Get) -> ApiResult<Response> {
    let get = get.without_consistency_header();
    let request = SessionRequest::new(get.required_tail("session")?);
    get.serve::<session::Get>(&request).await
}

/// `GET /v1/session/node/:node`: Lists the sessions of a node.
///
/// Answer: list of `SessionRecord`.
async fn node(get: Get) -> ApiResult<Response> {
    let get = get.without_consistency_header();
    let request = get.node_request()?;
    get.serve::<session::NodeSessions>(&request).await
}

/// `GET /v1/session/list`: Lists all sessions.
///
/// A session with a `TTL` has an `ExpiresIn` field: the time until it expires unless renewed. Only
/// the leader knows this, so a `stale` read omits it.
///
/// Answer: list of `SessionRecord`.
async fn list(get: Get) -> ApiResult<Response> {
    let get = get.without_consistency_header();
    let request = SessionRequest::default();
    let result = get.read::<session::List>(&request).await?;

    let time_left = if get.context.consistency == Consistency::Stale {
        HashMap::new()
    } else {
        // With an empty string as the KV key, this returns the remaining TTL of each session, by
        // session ID.
        get.app.api.remaining_lock_delay_or_session_ttls(&get.context, "").await
    };

    let encode = move |rows: RowIter<'_, session::List>| {
        let rows = rows.map(|row| SessionRecord {
            expires_in: nanoseconds(time_left.get(&*row.id).copied()),
            ..row
        });
        json::list(rows).map(json::body_response)
    };
    get.respond(result, encode).await
}
