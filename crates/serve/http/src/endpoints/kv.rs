//! `/v1/kv`: the KV store and its locks.

use std::iter::Peekable;
use std::sync::Arc;
use std::sync::atomic::AtomicUsize;

use axum::body::Body;
use axum::http::StatusCode;
use axum::http::header::{CONTENT_SECURITY_POLICY, CONTENT_TYPE};
use axum::response::{IntoResponse, Response};
use axum::routing::get;
use itertools::Itertools as _;

use herald_api::methods::kv::{self, Apply, ApplyRequest, KeyRecord, KeyRequest, ListKeysRequest};
use herald_api::wire::Blob;
use herald_api::{RowIter, Write as _};
use herald_store::kv::Verb;
use herald_types::duration;

use crate::error::{ApiError, ApiResult};
use crate::extract::Call;
use crate::json::{self, Json};
use crate::query::{Query, parse_bool};
use crate::read::Get;
use crate::request_body::RawBody;
use crate::routes::Routes;

/// Response header with the remaining lock-delay of a rejected lock attempt. The lock-delay is the
/// time for which a key cannot be locked again after the session that held it was invalidated.
const LOCK_DELAY: &str = "x-herald-lock-delay";

/// Adds this group's routes.
pub(crate) fn routes(routes: Routes) -> Routes {
    let methods = get(read).put(write).delete(delete);
    routes.methods_prefix("/v1/kv/", methods, "OPTIONS,GET,PUT,DELETE")
}

/// `GET /v1/kv/:key`: Reads a key, or all keys with a prefix.
///
/// For an existing key, `X-Consul-Index` is the key's `ModifyIndex`. A blocking query wakes only
/// when one of the requested keys changes.
///
/// - `raw`: Returns only the value, without JSON encoding.
/// - `recurse`: Treats the key as a prefix and returns all matching entries.
/// - `keys`: Treats the key as a prefix and returns only the matching key names.
/// - `separator`: With `keys`, truncates each name after the first separator that follows the
///   prefix.
///
/// Answer: list of `KeyRecord`.
///
/// # Errors
/// 404: there is no such key; the response still has an index.
async fn read(get: Get) -> ApiResult<Response> {
    let get = get.without_consistency_header();
    if get.query.has("keys") {
        list_key_names(&get).await
    } else if get.query.has("recurse") {
        list_entries(&get).await
    } else {
        read_entry(&get).await
    }
}

/// Responds with the names of the keys that start with the prefix in the request's path.
async fn list_key_names(get: &Get) -> ApiResult<Response> {
    let prefix = get.tail.as_str();
    // Consul also accepts this misspelling.
    let separator = get.query.get("separator").or_else(|| get.query.get("seperator"));
    let request = ListKeysRequest {
        prefix: prefix.into(),
        separator: separator.unwrap_or_default().into(),
        ..ListKeysRequest::default()
    };
    let result = get.read::<kv::ListKeys>(&request).await?;

    let is_root = prefix.is_empty();
    let encode = move |rows: RowIter<'_, kv::ListKeys>| {
        if is_root {
            // Listing the root of an empty store returns `[]` rather than 404.
            json::list(rows).map(json::body_response)
        } else {
            list_or_not_found(rows, json::list)
        }
    };
    get.respond(result, encode).await
}

/// Responds with the entries whose keys start with the prefix in the request's path.
async fn list_entries(get: &Get) -> ApiResult<Response> {
    let request = KeyRequest { key: get.tail.as_str().into(), ..KeyRequest::default() };
    let result = get.read::<kv::List>(&request).await?;

    let app = Arc::clone(&get.app);
    let encode = move |rows: RowIter<'_, kv::List>| {
        list_or_not_found(rows, |rows| json::record_list(rows, &app.key_list_bytes))
    };
    get.respond(result, encode).await
}

/// Responds with the entry whose key is in the path, or with only its value for `?raw`.
async fn read_entry(get: &Get) -> ApiResult<Response> {
    let key = get.required_tail("key name")?;
    let request = KeyRequest { key: key.into(), ..KeyRequest::default() };
    let result = get.read::<kv::Get>(&request).await?;

    let is_raw = get.query.has("raw");
    let encode = move |rows: RowIter<'_, kv::Get>| {
        if is_raw {
            Ok(raw_response(rows))
        } else {
            // A single entry must not use or overwrite the size hint of the large lists.
            let no_size_hint = AtomicUsize::new(0);
            list_or_not_found(rows, |rows| json::record_list(rows, &no_size_hint))
        }
    };
    get.respond(result, encode).await
}

/// Responds with the rows as a JSON list, or with 404 if there are none.
fn list_or_not_found<I: Iterator>(
    rows: I,
    encode: impl FnOnce(Peekable<I>) -> serde_json::Result<Vec<u8>>,
) -> serde_json::Result<Response> {
    let mut rows = rows.peekable();
    // Consul returns 404 rather than an empty list.
    if rows.peek().is_none() {
        return Ok(StatusCode::NOT_FOUND.into_response());
    }
    encode(rows).map(json::body_response)
}

fn raw_response(mut rows: RowIter<'_, kv::Get>) -> Response {
    // The value is untrusted, so a browser must not execute it.
    let headers = [(CONTENT_TYPE, "text/plain"), (CONTENT_SECURITY_POLICY, "sandbox")];
    match rows.next() {
        Some(row) => (headers, Body::from(row.value.0.into_owned())).into_response(),
        None => StatusCode::NOT_FOUND.into_response(),
    }
}

/// `PUT /v1/kv/:key?dc`: Stores the request body as the value of a key.
///
/// Returns `false` if a condition is not met. `cas`, `acquire` and `release` are mutually
/// exclusive.
///
/// - `flags`: A number from 0 to 2^64 - 1 to store with the value; 0 by default.
/// - `cas`: Writes only if the key has this `ModifyIndex`; with 0, only if the key does not exist.
/// - `acquire`: Writes only if this session acquires or already holds the lock.
/// - `release`: Writes only if this session holds the lock, and releases it.
/// - `X-Herald-Lock-Delay`: If `acquire` failed because of a lock-delay, the remaining time of that
///   delay, such as `12.3s`.
///
/// Body: `bytes`.
/// Answer: `boolean`.
///
/// # Errors
/// 400: the key or a parameter is invalid. 413: the value is too large. 429: the store is full.
/// 500: the session of `acquire` does not exist, or there is no leader.
async fn write(call: Call, RawBody(value): RawBody) -> ApiResult<Response> {
    let query = &call.query;
    let key = &call.tail;
    let conditions = [("acquire", Verb::Lock), ("cas", Verb::Cas), ("release", Verb::Unlock)];
    let verb = select_verb(query, &conditions)?.unwrap_or(Verb::Set);
    let session = query.get("acquire").or_else(|| query.get("release"));
    let entry = KeyRecord {
        key: key.as_str().into(),
        value: Blob(value.into()),
        flags: query.number("flags")?,
        modify_index: query.number("cas")?,
        session: session.unwrap_or_default().into(),
        ..KeyRecord::default()
    };
    let succeeded = apply(&call, verb, entry).await?;

    // A bare `false` does not say whether another session holds the lock or a lock-delay is in
    // effect. In the second case, the response gets a header with the remaining delay.
    if verb == Verb::Lock && !succeeded {
        let api = &call.app.api;
        let delays = api.remaining_lock_delay_or_session_ttls(&call.context, key);
        // For a key, the map has at most one entry: that key's delay.
        if let Some(remaining) = delays.await.into_values().next() {
            return Ok(([(LOCK_DELAY, duration::format(remaining))], Json(false)).into_response());
        }
    }
    Ok(Json(succeeded).into_response())
}

/// `DELETE /v1/kv/:key?dc`: Deletes a key and its lock, or all keys with a prefix.
///
/// Deleting a missing key is not an error.
///
/// - `recurse`: Treats the key as a prefix and deletes all matching keys, unless set to `false` or
///   `0`.
/// - `cas`: Returns `false` and deletes nothing if the key exists with a different `ModifyIndex`.
///
/// Answer: `boolean`.
///
/// # Errors
/// 400: the key or a parameter is invalid. 500: there is no leader.
async fn delete(call: Call) -> ApiResult<Json<bool>> {
    let query = &call.query;
    // Other flags are true whenever they are present, but `?recurse=false` must not delete a whole
    // tree.
    let recurse_disabled = query.get("recurse").and_then(parse_bool) == Some(false);
    let choices: &[(&str, Verb)] = if recurse_disabled {
        &[("cas", Verb::DeleteCas)]
    } else {
        &[("cas", Verb::DeleteCas), ("recurse", Verb::DeleteTree)]
    };
    let verb = select_verb(query, choices)?.unwrap_or(Verb::Delete);

    let entry = KeyRecord {
        key: call.tail.as_str().into(),
        modify_index: query.number("cas")?,
        ..KeyRecord::default()
    };
    apply(&call, verb, entry).await.map(Json)
}

/// Applies a write and returns whether it took effect.
async fn apply(call: &Call, verb: Verb, entry: KeyRecord<'_>) -> ApiResult<bool> {
    // An empty prefix is valid: it deletes every key.
    if entry.key.is_empty() && verb != Verb::DeleteTree {
        return Err(ApiError::bad_request("Missing key name"));
    }

    let verb_name: &str = verb.into();
    let method = Apply::new(ApplyRequest { entry, verb: verb_name.into() })?;
    let condition_held = call.write(method).await?;
    // The server replies `false` to a write that has no condition, but HTTP clients must get
    // `true`.
    Ok(condition_held || !verb.has_condition())
}

/// Returns the verb whose parameter is in the query, or `None` if the query has none of the
/// parameters in `choices`. Fails if the query has more than one of them.
fn select_verb(query: &Query, choices: &[(&str, Verb)]) -> ApiResult<Option<Verb>> {
    let present = choices.iter().filter(|(name, _)| query.has(name));
    let choice = present.at_most_one().map_err(|present| {
        let mut pairs = present.map(|(name, _)| {
            let value = query.get(name).map(herald_document::escape_truncated);
            format!("{name}={}", value.unwrap_or_default())
        });
        ApiError::bad_request(format!("Conflicting flags: {}", pairs.join("&")))
    })?;
    Ok(choice.map(|(_, verb)| *verb))
}
