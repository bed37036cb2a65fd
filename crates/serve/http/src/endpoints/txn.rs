//! `/v1/txn`: transactions over the KV store and the catalog.

use std::time::Duration;

use axum::http::StatusCode;
use axum::response::Response;
use serde::Serialize;

use herald_api::encode_limiter::TYPICAL_ROW_BYTES;
use herald_api::methods::kv::validate_size;
use herald_api::methods::txn::{
    Apply, ReadOnly, TxnOperation, TxnReply, TxnRequest, results_unavailable,
};
use herald_api::wire::Encoded;
use herald_api::{MethodError, Write as _};
use herald_document::{self as document, Decoded, Dialect, Entry, Fields, Node, Problem, Value};
use herald_types::Consistency;

use crate::error::{ApiError, ApiResult};
use crate::extract::Call;
use crate::request_body::{ApiBody, RawBody, read_body};
use crate::routes::Routes;
use crate::server::response_budget::OverBudget;
use crate::{json, reply};

/// Adds this group's route.
pub(crate) fn routes(routes: Routes) -> Routes {
    routes.write("/v1/txn", transact)
}

/// The list of operations in a request body. `read_operations` wraps the list in an object with the
/// field `Ops`, because `ApiBody::READER` can only read an object.
pub(crate) struct TxnBody(Vec<TxnOperation<'static>>);

impl ApiBody for TxnBody {
    const DIALECT: Dialect = Dialect::StrictBody;
    const READER: fn(&mut Fields<'_>) -> Self = |fields| Self(fields.get("Ops"));
}

fn read_operations(call: &Call, bytes: &[u8]) -> Result<TxnBody, Problem> {
    let node = document::json::parse_body(bytes)?;
    let value = Value::Object(vec![Entry {
        key: "Ops".to_owned(),
        location: node.location.clone(),
        node,
        replaces: None,
    }]);
    let body = Node { value, ..Node::default() };
    let Decoded { value: operations, ignored } = read_body(body)?;
    let log = &call.app.rejection_log;
    log.log_ignored_field(call.uri.path(), call.caller, ignored);
    Ok(operations)
}

/// `PUT /v1/txn?dc&stale&consistent`: Applies up to 128 operations atomically, in order.
///
/// A read-only transaction writes no Raft log entry, and may be `stale` or `consistent`.
///
/// Body: list of `TxnOperationBody`.
/// Answer: `TxnReply`.
///
/// # Errors
/// 400: the body is malformed. 409: operations failed; `Errors` lists them, and nothing changed.
/// 413: the body or a value is too large, or there are too many operations. 429: the store is full.
/// 500: there is no leader.
async fn transact(call: Call, RawBody(body): RawBody) -> ApiResult<Response> {
    let app = &call.app;
    let context = &call.context;
    let TxnBody(operations) = read_operations(&call, &body).map_err(|problem| {
        let message = problem.to_http_message();
        ApiError::bad_request(format!("Failed to parse body: {message}"))
    })?;

    // The server also validates the value sizes. But a client agent could not distinguish the
    // server's rejection from other errors, and so could not respond with 413.
    for key_operation in operations.iter().filter_map(|operation| operation.key.as_ref()) {
        let entry = &key_operation.entry;
        validate_size(&entry.key, &entry.value.0, app.api.limits())?;
    }

    let writes = operations.iter().any(TxnOperation::writes);
    let mut request = TxnRequest { operations, ..TxnRequest::default() };
    // A read-only transaction is also sent with `call.write`, so its consistency level has to be
    // set in the request's options.
    let reply = if writes {
        call.write(Apply::new(request)?).await?
    } else {
        request.options.allow_stale = context.consistency == Consistency::Stale;
        request.options.require_consistent = context.consistency == Consistency::Consistent;
        call.write(ReadOnly::new(request)?).await?
    };

    // The reply is still encoded, so estimate its row count from its size.
    // The limiter uses the row count to decide whether the response is large.
    let rows = reply.0.len().div_ceil(TYPICAL_ROW_BYTES);
    // The transaction has already run. The encode limiter may reject the response if too many large
    // responses are being encoded. The error must then say that the transaction ran, or the client
    // might repeat it.
    let encode = move || respond(&reply, writes);
    let responded = app.encode_limiter.run_sized(rows, encode).await;
    responded.map_err(|error| results_unavailable(writes, &error.to_string()))?
}

/// The response to a read-only transaction, with freshness metadata.
#[derive(Serialize)]
#[serde(rename_all = "PascalCase")]
struct ReadReply<'a> {
    #[serde(flatten)]
    reply: &'a TxnReply<'a>,
    /// Always 1, as in Consul: a transaction cannot be a blocking query.
    index: u64,
    last_contact: i64,
    known_leader: bool,
    consistency_level: &'static str,
}

/// Builds the response from a transaction's encoded reply. `writes` says whether the transaction
/// contains a write operation.
fn respond(reply: &Encoded, writes: bool) -> ApiResult<Response> {
    let reply: TxnReply<'_> = reply.decode().map_err(MethodError::from)?;
    let mut response = if writes {
        json::body_response(json::to_vec(&reply)?)
    } else {
        read_only_response(&reply)?
    };

    if reply.errors.is_some_and(|errors| !errors.is_empty()) {
        *response.status_mut() = StatusCode::CONFLICT;
    } else {
        // Results can be large, so they count against the memory budget for unsent responses.
        // `OverBudget` supplies the error for when that budget is exhausted, which must say whether
        // the transaction wrote anything. It holds a function pointer, which cannot capture
        // `writes`, so there are two closures.
        response.extensions_mut().insert(if writes {
            OverBudget(|reason| results_unavailable(true, reason).into())
        } else {
            OverBudget(|reason| results_unavailable(false, reason).into())
        });
    }
    Ok(response)
}

/// Builds the response to a read-only transaction, with the freshness in both body and headers.
fn read_only_response(reply: &TxnReply<'_>) -> ApiResult<Response> {
    let body = json::to_vec(&ReadReply {
        reply,
        index: 1,
        last_contact: reply.last_contact,
        known_leader: reply.known_leader,
        consistency_level: "",
    })?;
    let mut response = json::body_response(body);
    // The reply has a Go duration, which is a signed number of nanoseconds.
    let last_contact = Duration::from_nanos(reply.last_contact.unsigned_abs());
    reply::set_freshness_headers(response.headers_mut(), reply.known_leader, last_contact);
    Ok(response)
}
