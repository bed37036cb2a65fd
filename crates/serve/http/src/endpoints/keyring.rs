//! `/v1/operator/keyring`: manages the gossip encryption keys on all members of the LAN and WAN
//! pools.

use std::collections::BTreeMap;

use axum::response::{IntoResponse, Response};
use axum::routing::get;
use serde::Serialize;

use herald_api::{KeyQueryOptions, PoolKeys, RelayFactorError, keyring_errors, multi_error};
use herald_document::{Dialect, Fields};
use herald_gossip::keyring::Key;
use herald_gossip::serf::KeyOperation;

use crate::error::{ApiError, ApiResult};
use crate::extract::{ApiJson, Call, LocalCall};
use crate::json::Json;
use crate::query::{Query, parse_bool, quote_truncated};
use crate::request_body::ApiBody;
use crate::routes::Routes;

/// Adds this group's route.
pub(crate) fn routes(routes: Routes) -> Routes {
    let methods = get(list).post(install).put(make_primary).delete(remove);
    let allow = "OPTIONS,GET,POST,PUT,DELETE";
    routes.methods("/v1/operator/keyring", methods, allow)
}

/// The keyring state reported by the members of one pool.
#[derive(Debug, Serialize)]
#[serde(rename_all = "PascalCase")]
struct PoolResponse<'a> {
    #[serde(rename = "WAN")]
    wan: bool,
    datacenter: &'a str,
    segment: &'static str,
    #[serde(skip_serializing_if = "BTreeMap::is_empty")]
    messages: &'a BTreeMap<String, String>,
    /// Number of members that have each key.
    keys: &'a BTreeMap<String, usize>,
    /// Number of members that use each key as their primary key.
    primary_keys: BTreeMap<&'a str, usize>,
    #[serde(rename = "NumNodes")]
    members: usize,
    /// Why a remote datacenter's response is incomplete.
    #[serde(skip_serializing_if = "Option::is_none")]
    error: Option<&'a str>,
}

impl<'a> PoolResponse<'a> {
    fn new(result: &'a PoolKeys) -> Self {
        // A member that reports no primary key is counted under the empty string.
        let named = result.primary_keys.iter().filter(|(key, _)| !key.is_empty());
        Self {
            wan: result.wan,
            datacenter: result.datacenter.as_str(),
            segment: "",
            messages: &result.messages,
            keys: &result.keys,
            primary_keys: named.map(|(key, count)| (key.as_str(), *count)).collect(),
            members: result.members,
            error: result.error.as_deref(),
        }
    }
}

/// A request body that contains a gossip key.
pub(crate) struct KeyBody {
    text: String,
}

impl ApiBody for KeyBody {
    const DIALECT: Dialect = Dialect::StrictBody;
    const READER: fn(&mut Fields<'_>) -> Self = |fields| Self { text: fields.get("Key") };
}

impl KeyBody {
    /// Decodes the key into bytes.
    ///
    /// # Errors
    /// 400: the key is invalid.
    fn validate(&self) -> ApiResult<Vec<u8>> {
        match self.text.parse::<Key>() {
            Ok(key) => Ok(key.as_bytes().to_owned()),
            Err(error) => Err(ApiError::bad_request(format!("Bad request: {error}"))),
        }
    }
}

/// Parses `?relay-factor=` and `?local-only=`.
///
/// # Errors
/// 400: the relay factor is not a number from 0 to 5, or `local-only` is not a boolean.
fn query_options(query: &Query) -> ApiResult<KeyQueryOptions> {
    KeyQueryOptions::new(relay_factor(query)?, local_only(query)?).map_err(out_of_range)
}

/// Parses the options for a key change, which must apply to both pools.
///
/// # Errors
/// 400: an option is invalid, or `local-only` is set.
fn change_options(query: &Query) -> ApiResult<KeyQueryOptions> {
    let options = query_options(query)?;
    if local_only(query)? {
        let text = "Bad request: local-only is only allowed when listing keys";
        return Err(ApiError::bad_request(text));
    }
    Ok(options)
}

fn local_only(query: &Query) -> ApiResult<bool> {
    let Some(text) = query.get_non_empty("local-only") else {
        return Ok(false);
    };
    parse_bool(text).ok_or_else(|| {
        let text = quote_truncated(text);
        ApiError::bad_request(format!("Bad request: Error parsing local-only: {text}"))
    })
}

fn relay_factor(query: &Query) -> ApiResult<u8> {
    let Some(text) = query.get_non_empty("relay-factor") else {
        return Ok(0);
    };
    let number: i64 = text.parse().map_err(|_| {
        ApiError::bad_request(format!(
            // Imitates Consul, which passes on the error text of Go's `strconv`.
            "Bad request: Error parsing relay factor: strconv.Atoi: parsing {}: invalid syntax",
            quote_truncated(text)
        ))
    })?;
    u8::try_from(number).map_err(|_| out_of_range(RelayFactorError))
}

fn out_of_range(error: RelayFactorError) -> ApiError {
    ApiError::bad_request(format!("Bad request: Invalid relay-factor: {error}"))
}

/// `GET /v1/operator/keyring?relay-factor`: Lists the gossip keys of each pool, with the number of
/// members that have each key.
///
/// Remote datacenters are queried only over TLS with verified certificates. If the response of a
/// remote datacenter is incomplete, its entry has an `Error` field.
///
/// - `local-only`: `true` queries only the LAN pool.
///
/// Answer: list of object.
///
/// # Errors
/// 400: a parameter is invalid. 500: the agent is not a server, or not all members responded.
async fn list(LocalCall(call): LocalCall) -> ApiResult<Response> {
    let options = query_options(&call.query)?;
    let results = query_keyring(&call, &KeyOperation::List, options).await?;

    // Only failures in the local datacenter, whose pools come first in `results`, fail the request.
    // Failures in remote datacenters are reported in `Error`.
    let local_dc = call.app.api.datacenter();
    // `partition_point` counts the leading pools that belong to the local datacenter.
    let local_count = results.partition_point(|pool| pool.datacenter == *local_dc);
    if let Some(message) = failure_message(&results[..local_count]) {
        return Err(ApiError::internal(message));
    }

    let pools: Vec<_> = results.iter().map(PoolResponse::new).collect();
    Ok(Json(pools).into_response())
}

/// `POST /v1/operator/keyring?relay-factor`: Installs a gossip key on all members.
///
/// Body: `KeyBody`.
///
/// # Errors
/// 400: the key is invalid. 500: the agent is not a server, or not all members applied the change;
/// some may have.
async fn install(LocalCall(call): LocalCall, ApiJson(body): ApiJson<KeyBody>) -> ApiResult<()> {
    change_keyring(&call, &KeyOperation::Install(body.validate()?)).await
}

/// `PUT /v1/operator/keyring?relay-factor`: Makes an installed key the primary key, which all
/// members encrypt with.
///
/// Body: `KeyBody`.
///
/// # Errors
/// 400: the key is invalid. 500: the agent is not a server, or not all members applied the change;
/// some may have.
async fn make_primary(
    LocalCall(call): LocalCall,
    ApiJson(body): ApiJson<KeyBody>,
) -> ApiResult<()> {
    change_keyring(&call, &KeyOperation::Use(body.validate()?)).await
}

/// `DELETE /v1/operator/keyring?relay-factor`: Removes a gossip key from all members.
///
/// Body: `KeyBody`.
///
/// # Errors
/// 400: the key is invalid. 500: the agent is not a server, or not all members applied the change;
/// some may have.
async fn remove(LocalCall(call): LocalCall, ApiJson(body): ApiJson<KeyBody>) -> ApiResult<()> {
    change_keyring(&call, &KeyOperation::Remove(body.validate()?)).await
}

/// Applies a key change in all pools, and fails if any pool reports an error.
async fn change_keyring(call: &Call, operation: &KeyOperation) -> ApiResult<()> {
    let options = change_options(&call.query)?;
    let results = query_keyring(call, operation, options).await?;
    let Some(failures) = failure_message(&results) else {
        return Ok(());
    };

    // Across datacenters, the operator needs to know where a failed change did take effect.
    let local_dc = call.app.api.datacenter();
    let has_remote = results.iter().any(|pool| pool.datacenter != *local_dc);
    let succeeded: Vec<_> =
        results.iter().filter(|pool| pool.error.is_none()).map(PoolKeys::pool_name).collect();
    if has_remote && !succeeded.is_empty() {
        let pools = succeeded.join(", ");
        return Err(ApiError::internal(format!("{failures}The change was applied in: {pools}\n")));
    }
    Err(ApiError::internal(failures))
}

/// Runs a keyring operation on the members of all pools.
async fn query_keyring(
    call: &Call,
    operation: &KeyOperation,
    options: KeyQueryOptions,
) -> ApiResult<Vec<PoolKeys>> {
    call.app.api.authorize_keyring(&call.context, operation).await?;
    // Only servers are members of the WAN pool.
    if !call.app.control.description().server {
        let text = "keyring operations must run against a server node";
        return Err(ApiError::internal(text));
    }
    let membership = call.app.membership()?;
    Ok(call.app.api.query_keyring(&call.context, membership, operation, options).await)
}

/// Returns a message with one line per error that the pools reported, or `None` if there is none.
fn failure_message(results: &[PoolKeys]) -> Option<String> {
    let lines = keyring_errors(results);
    if lines.is_empty() {
        return None;
    }
    Some(multi_error(&lines))
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::json;

    fn counts(pairs: &[(&str, usize)]) -> BTreeMap<String, usize> {
        pairs.iter().map(|(key, count)| ((*key).to_owned(), *count)).collect()
    }

    fn to_json(results: &[PoolKeys]) -> String {
        let pools: Vec<_> = results.iter().map(PoolResponse::new).collect();
        String::from_utf8(json::to_vec(&pools).unwrap()).unwrap()
    }

    /// Returns the result for the LAN pool of `dc1`, in which all members have the same single key,
    /// `YQ==`.
    fn lan_keys(members: usize) -> PoolKeys {
        PoolKeys {
            wan: false,
            datacenter: "dc1".parse().unwrap(),
            messages: BTreeMap::new(),
            keys: counts(&[("YQ==", members)]),
            primary_keys: counts(&[("YQ==", members)]),
            members,
            error: None,
        }
    }

    #[test]
    fn key_list_json_matches_consul() {
        let wan = PoolKeys { wan: true, ..lan_keys(1) };
        let mut lan = lan_keys(2);
        lan.keys.insert("Yg==".to_owned(), 1);
        assert_eq!(
            to_json(&[wan, lan]),
            "[{\"WAN\":true,\"Datacenter\":\"dc1\",\"Segment\":\"\",\"Keys\":{\"YQ==\":1},\
             \"PrimaryKeys\":{\"YQ==\":1},\"NumNodes\":1},{\"WAN\":false,\"Datacenter\":\"dc1\",\
             \"Segment\":\"\",\"Keys\":{\"YQ==\":2,\"Yg==\":1},\"PrimaryKeys\":{\"YQ==\":2},\
             \"NumNodes\":2}]"
        );
    }

    #[test]
    fn key_list_includes_messages_and_omits_empty_primary_key() {
        let mut lan = lan_keys(1);
        let message = "truncated key list response, showing first 2 of 9 keys";
        lan.messages.insert("n1".to_owned(), message.to_owned());
        lan.primary_keys = counts(&[("", 1)]);

        let text = to_json(&[lan]);

        let part =
            "\"Messages\":{\"n1\":\"truncated key list response, showing first 2 of 9 keys\"}";
        assert!(text.contains(part), "{text}");
        assert!(text.contains("\"PrimaryKeys\":{}"), "{text}");
    }

    #[test]
    fn invalid_query_options_are_rejected() {
        let options = |text| match query_options(&Query::parse(text).unwrap()) {
            Ok(options) => Ok(options),
            Err(error) => Err(error.text().to_owned()),
        };
        assert_eq!(options(""), Ok(KeyQueryOptions::default()));
        assert_eq!(
            options("relay-factor=5&local-only=true"),
            Ok(KeyQueryOptions::new(5, true).unwrap())
        );
        let range = "Bad request: Invalid relay-factor: Relay factor must be in range: [0, 5]";
        for text in ["relay-factor=6", "relay-factor=-1", "relay-factor=300"] {
            assert_eq!(options(text), Err(range.to_owned()), "{text}");
        }
        assert_eq!(
            options("relay-factor=x").unwrap_err(),
            "Bad request: Error parsing relay factor: strconv.Atoi: parsing \"x\": invalid syntax"
        );
        assert_eq!(
            options("local-only=x").unwrap_err(),
            "Bad request: Error parsing local-only: \"x\""
        );
        let change = change_options(&Query::parse("local-only=1").unwrap());
        assert_eq!(change.unwrap_err().status().as_u16(), 400);
    }

    #[test]
    fn invalid_key_is_rejected_before_querying_members() {
        let check = |text: &str| KeyBody { text: text.to_owned() }.validate();
        // The valid key is the base64 encoding of 16 `b` bytes.
        assert_eq!(check("YmJiYmJiYmJiYmJiYmJiYg==").unwrap(), [b'b'; 16]);
        assert_eq!(
            check("AAAA").unwrap_err().text(),
            "Bad request: key has 3 bytes, it must have 16, 24 or 32"
        );
        assert_eq!(check("zz!").unwrap_err().text(), "Bad request: key is not base64 text");
    }
}
