//! `/v1/query`: prepared queries, which select instances by a stored definition.

use std::net::IpAddr;

use axum::http::HeaderMap;
use axum::response::Response;
use axum::routing;
use serde::Serialize;
use serde_json::{Value, json};

use herald_api::ReadMeta;
use herald_api::Row as _;
use herald_api::methods::query::{self, Apply, ExecuteRequest, PreparedQuery, QueryIdRequest};
use herald_api::wire::{QueryMeta, QuerySource, Text, record};
use herald_document::{Dialect, Fields};
use herald_types::Consistency;

use crate::error::{ApiError, ApiResult};
use crate::extract::{ApiJson, Call};
use crate::json::{self, Json};
use crate::query::quote_truncated;
use crate::read::Get;
use crate::reply;
use crate::request_body::ApiBody;
use crate::routes::Routes;

/// Adds this group's routes.
pub(crate) fn routes(routes: Routes) -> Routes {
    let collection = routing::get(list).post(create);
    let by_id = routing::get(show).put(update).delete(delete);
    routes
        .methods("/v1/query", collection, "OPTIONS,GET,POST")
        .methods("/v1/query/{tail}", by_id, "OPTIONS,GET,PUT,DELETE")
        .read("/v1/query/{tail}/execute", execute)
        .read("/v1/query/{tail}/explain", explain)
}

impl ApiBody for PreparedQuery<'_> {
    const DIALECT: Dialect = Dialect::StrictBody;
    const READER: fn(&mut Fields<'_>) -> Self = Self::from_fields;
}

/// `GET /v1/query`: Lists all prepared queries.
///
/// Answer: list of `PreparedQuery`.
async fn list(get: Get) -> ApiResult<Response> {
    get.serve::<query::List>(&get.datacenter_request()?).await
}

/// `POST /v1/query?dc`: Creates a prepared query and returns its `ID`.
///
/// Body: `PreparedQueryBody`.
/// Answer: object.
///
/// # Errors
/// 400: the definition is invalid, its name is taken, or its session is unknown.
/// 429: there are too many queries.
async fn create(
    call: Call,
    ApiJson(query): ApiJson<PreparedQuery<'static>>,
) -> ApiResult<Json<Value>> {
    let id = call.write(Apply::create(query)?).await?;
    Ok(Json(json!({"ID": id})))
}

/// `GET /v1/query/:id`: Returns a prepared query.
///
/// Answer: list of `PreparedQuery`.
///
/// # Errors
/// 404: no query has this ID.
async fn show(get: Get) -> ApiResult<Response> {
    let request =
        QueryIdRequest { id: get.required_tail("query ID")?.into(), ..QueryIdRequest::default() };
    get.serve::<query::Get>(&request).await
}

/// `PUT /v1/query/:id?dc`: Replaces a prepared query.
///
/// Body: `PreparedQueryBody`.
///
/// # Errors
/// 400: no query has this ID, the definition is invalid, its name is taken, or its session is
/// unknown.
async fn update(call: Call, ApiJson(mut query): ApiJson<PreparedQuery<'static>>) -> ApiResult<()> {
    // The ID in the path takes precedence over an ID in the body.
    query.id = call.tail.clone().into();
    call.write(Apply::update(query)?).await?;
    Ok(())
}

/// `DELETE /v1/query/:id?dc`: Deletes a prepared query.
///
/// # Errors
/// 400: no query has this ID.
async fn delete(call: Call) -> ApiResult<()> {
    call.write(Apply::delete(&call.tail)).await?;
    Ok(())
}

/// `GET /v1/query/:name/execute?cached`: Executes the prepared query with this name or ID.
///
/// The response has `Service`, `DNS` and `Nodes`, which lists instances in the format of
/// `/v1/health/service`. Blocking queries are not supported.
///
/// - `near`: Sorts by round-trip time from the named node. `_agent` means the agent's own node.
///   `_ip` means the node that has the address in `X-Forwarded-For` or, without that header, the
///   client's address.
/// - `limit`: Maximum number of instances.
/// - `connect`: Requests service mesh proxies. herald has no service mesh.
///
/// Answer: object.
///
/// # Errors
/// 400: a parameter is invalid, or the ID belongs to a template. 404: no query has this name or ID.
async fn execute(get: Get, headers: HeaderMap) -> ApiResult<Response> {
    let get = get.cacheable()?;
    let app = &get.app;
    let context = &get.context;
    let request = execute_request(&get, &headers)?;

    let consistency = get.reported_consistency();
    // `local_dc` is `Some` only if WAN addresses are translated. It is cloned because the closure
    // that encodes the result may run on another thread and cannot borrow `app`.
    let translates_wan = app.api.translates_wan_addresses();
    let local_dc = translates_wan.then(|| app.api.datacenter().clone());
    let outcome =
        app.api.execute_query(context, &request, &app.encode_limiter, move |mut result, meta| {
            // Only results from a remote datacenter get WAN addresses.
            if local_dc.is_some_and(|local_dc| result.datacenter != local_dc.as_str()) {
                result.nodes.translate();
            }
            (with_meta(result, meta, consistency), meta)
        });
    let (body, meta) = outcome.await.map_err(ApiError::from_read)?;
    Ok(get.with_read_headers(json::body_response(body?), meta))
}

/// Builds the request to execute the query that the path names.
fn execute_request<'a>(get: &'a Get, headers: &HeaderMap) -> ApiResult<ExecuteRequest<'a>> {
    let name = get.required_tail("query name")?;
    // A limit of 0 means no limit.
    let limit_text = get.query.get_non_empty("limit").unwrap_or("0");
    let limit = limit_text.parse().map_err(|_| {
        let quoted = quote_truncated(limit_text);
        ApiError::bad_request(format!("Bad limit: {quoted} is not an integer"))
    })?;
    let connect = get.query.flag("connect")?;

    // The client's address is needed for `?near=_ip`.
    let client_ip = match forwarded_client(headers).or(get.context.source) {
        Some(ip) => Text::from(ip.to_string()),
        None => Text::default(),
    };
    let datacenter = get.app.api.datacenter().as_str();
    // `source` is the node or address to sort by. `agent` is this agent's node, which
    // `?near=_agent` refers to.
    let source = QuerySource {
        datacenter: datacenter.into(),
        node: get.query.get("near").unwrap_or_default().into(),
        ip: client_ip,
        ..QuerySource::default()
    };
    let agent = QuerySource {
        datacenter: datacenter.into(),
        node: get.app.local.node_name().as_str().into(),
        ..QuerySource::default()
    };
    Ok(ExecuteRequest {
        name: name.into(),
        limit,
        connect,
        source,
        agent,
        ..ExecuteRequest::default()
    })
}

/// Returns the address of the original client in `X-Forwarded-For`.
fn forwarded_client(headers: &HeaderMap) -> Option<IpAddr> {
    let addresses = headers.get("x-forwarded-for")?.to_str().ok()?;
    // The first entry is the original client; the others are proxies.
    addresses.split(',').next()?.trim().parse().ok()
}

record! {
    /// The prepared query that a name resolves to.
    Explanation<'a> {
        "Query" query: Option<PreparedQuery<'a>>,
    }
}

/// `GET /v1/query/:name/explain`: Returns the prepared query that a name or ID resolves to.
///
/// The definition is in `Query`. A template is returned fully rendered.
///
/// Answer: object.
///
/// # Errors
/// 400: the ID belongs to a template. 404: no query has this name or ID.
async fn explain(get: Get) -> ApiResult<Response> {
    let request = ExecuteRequest {
        name: get.required_tail("query name")?.into(),
        ..ExecuteRequest::default()
    };
    let outcome = get.read::<query::Explain>(&request).await?;

    let meta = outcome.meta;
    let consistency = get.context.consistency;
    let response = get.respond(outcome, move |mut rows| {
        with_meta(Explanation { query: rows.next() }, meta, consistency).map(json::body_response)
    });
    response.await
}

/// Encodes the fields of `body`, followed by the read's metadata (index, freshness and
/// consistency), which the response headers also carry.
fn with_meta(
    body: impl Serialize,
    meta: ReadMeta,
    consistency: Consistency,
) -> serde_json::Result<Vec<u8>> {
    #[derive(Serialize)]
    struct BodyWithMeta<A, B> {
        #[serde(flatten)]
        body: A,
        #[serde(flatten)]
        meta: B,
    }
    let meta =
        QueryMeta { consistency_level: reply::consistency_name(consistency).into(), ..meta.into() };
    json::to_vec(&BodyWithMeta { body, meta })
}
