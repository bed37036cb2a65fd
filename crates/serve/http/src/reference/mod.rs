//! Generates `docs/openapi.json` and the tables of `docs/http.md`.
//!
//! An operation is an HTTP method with a path. The router lists the operations, and each handler's
//! doc comment describes its operation; the `operation` module parses these comments. The `schemas`
//! module derives schemas from the response types and from the code that decodes request bodies.

mod operation;
mod schemas;

use std::collections::BTreeSet;

use itertools::Itertools as _;
use serde_json::{Value as Json, json};

use herald_api::wire::schema::NamedSchemas;
use herald_document::page::{assert_file, assert_sections, table};
use herald_types::duration;

use self::operation::Operation;
use super::Config;
use super::routes::Routes;
use crate::endpoints::GROUPS;

/// The query parameters that several operations share.
const PARAMETERS: &str = "\
cached: Lets the agent respond from its cache, even when no server is reachable. Adds the `X-Cache` and `Age` headers.
consistent: Makes the leader confirm with a quorum that it is still the leader.
dc: Datacenter to query; the agent's own by default.
filter: Expression that filters the results.
index: Makes this a blocking query, which waits for a change after this `X-Consul-Index`.
max_stale: Equivalent to `stale`. The value must be a duration, but does not limit staleness.
near: Sorts by round-trip time from this node; `_agent` means the agent's own node.
node-meta: Returns only nodes with this metadata `key:value`; may be repeated.
pretty: Pretty-prints the JSON.
relay-factor: Number of other members, 0 to 5, through which each member also relays its response.
stale: Lets any server respond from its own state, even without a leader.
tag: Returns only instances with this tag; may be repeated.
wait: Maximum time that a blocking query waits, such as `30s`.
wan: `1` selects the WAN pool instead of the LAN pool.";

/// The parameters of every read of the replicated state.
const READ_PARAMETERS: [&str; 6] = ["dc", "index", "wait", "stale", "max_stale", "consistent"];

/// The response headers of every read of the replicated state.
const READ_HEADERS: &str = "\
X-Consul-Index: Index of the returned state; pass it as `index` in the next blocking query.
X-Consul-KnownLeader: Whether the responding server knows of a leader.
X-Consul-LastContact: Milliseconds since that server last heard from the leader.
X-Consul-Effective-Consistency: `leader`, `consistent` or `stale`. Omitted for coordinate, KV and session reads.
X-Consul-Results-Filtered-By-ACLs: `true` if the rules of the token could hide rows of a request without `filter`, `node-meta` or `tag`.";

/// The errors that any read of the replicated state can return.
const READ_ERRORS: &str = "\
400: a parameter is invalid, or the datacenter cannot be reached.
500: there is no leader, no server responds, or the agent is stopping.
503: too many large responses are being encoded.";

#[test]
fn documented_operations_match_routes() {
    let routes = GROUPS.iter().flat_map(|add| add(Routes::default()).listed);
    let mut served = BTreeSet::new();
    // A path that ends in a variable, such as `/v1/kv/{*tail}`, has a second route without the
    // variable (`/v1/kv/`). Skip that second route, because it has no description of its own.
    for (path, allowed) in routes.filter(|(path, _)| !path.ends_with('/')) {
        let methods = allowed.split(',').filter(|method| *method != "OPTIONS");
        let path = path.replace("{*", "{");
        served.extend(methods.map(|method| format!("{method} {path}")));
    }

    let mut documented = BTreeSet::new();
    for operation in Operation::all() {
        let Operation { method, prefix, suffix, .. } = &operation;
        let tail = if operation.variable.is_some() { "{tail}" } else { "" };
        documented.insert(format!("{method} {prefix}{tail}{suffix}"));
    }

    let mismatched = served.symmetric_difference(&documented).collect_vec();
    assert!(
        mismatched.is_empty(),
        "operations that lack either a route or a description: {mismatched:?}"
    );
}

#[test]
fn openapi_reference_is_current() {
    let named = schemas::named_schemas();
    let mut paths = json!({});
    for operation in Operation::all() {
        paths[operation.path()][operation.method.to_lowercase()] = describe(&operation, &named);
    }
    let parameters =
        pairs(PARAMETERS).map(|(name, description)| (name, parameter(name, description)));
    let headers = pairs(READ_HEADERS).map(|(name, description)| (name, header(description)));
    let document = json!({
        "openapi": "3.1.0",
        "info": {
            "title": "herald",
            "version": env!("CARGO_PKG_VERSION"),
            "description": "Generated from the sources. http.md explains the conventions.",
        },
        "servers": [{"url": format!("http://{}", Config::default().listen[0])}],
        "paths": paths,
        "components": {
            "headers": headers.collect::<Json>(),
            "parameters": parameters.collect::<Json>(),
            "schemas": named,
        },
    });
    assert_file("openapi.json", &format!("{document:#}\n"));
}

#[test]
fn http_reference_is_current() {
    let rows =
        |text| pairs(text).map(|(name, description)| [format!("`{name}`"), description.into()]);
    let operations = Operation::all().into_iter().map(|operation| {
        let path = format!("`{}`", operation.path());
        [operation.method, path, operation.summary]
    });
    let parts = [
        ("operations", table(["method", "path", "summary"], operations)),
        ("parameters", table(["parameter", "meaning"], rows(PARAMETERS))),
        ("headers", table(["header", "meaning"], rows(READ_HEADERS))),
        ("limits", limits(&Config::default())),
    ];
    assert_sections("http.md", &parts);
}

/// Returns the Markdown table of request limits.
fn limits(config: &Config) -> String {
    let count = |count: usize| count.to_string();
    let time = duration::format;
    // Each entry has a description, the limit, and the status of a request that exceeds it.
    let limits = [
        ("request body size, in bytes", count(config.max_body_bytes), 413),
        (
            "bytes of all request bodies in memory, beyond the first 16 KiB of each",
            count(config.max_total_body_bytes),
            503,
        ),
        (
            "bytes of all responses that clients have not yet read (half of this per address)",
            count(config.max_response_bytes),
            503,
        ),
        ("header size, in bytes", count(config.max_header_bytes), 431),
        ("header fields", count(config.max_header_fields), 431),
        ("time for a header to arrive", time(config.header_timeout), 408),
        ("time for a body to arrive", time(config.body_timeout), 408),
        ("connections per client address", count(config.max_connections_per_client.remote), 429),
        (
            "connections per loopback address",
            count(config.max_connections_per_client.loopback),
            429,
        ),
        ("total connections", count(config.max_connections), 503),
    ];
    let rows = limits.map(|(what, limit, status)| [what.into(), limit, status.to_string()]);
    table(["what", "limit", "status when exceeded"], rows)
}

/// Returns the `OpenAPI` object for one operation.
fn describe(operation: &Operation, named: &NamedSchemas) -> Json {
    let path = operation.path().replace(['{', '}'], "");
    // Skip the empty segment and `v1`. The following segment, such as `kv`, becomes the tag.
    let words = path.split('/').skip(2).collect_vec();
    let mut documented = json!({
        "operationId": format!("{}-{}", operation.method.to_lowercase(), words.join("-")),
        "tags": [words[0]],
        "summary": operation.summary,
        "parameters": parameters(operation),
        "responses": responses(operation, named),
    });
    if !operation.details.is_empty() {
        documented["description"] = operation.details.join("\n\n").into();
    }
    if let Some(kind) = &operation.body {
        let content = schemas::content(kind, named);
        // A raw body, such as a KV value, may be empty.
        documented["requestBody"] = json!({"content": content, "required": kind != "bytes"});
    }
    documented
}

/// Returns the `OpenAPI` parameters of an operation: its path variable, its own query parameters
/// and the shared ones.
fn parameters(operation: &Operation) -> Vec<Json> {
    let mut parameters = Vec::new();
    if let Some(name) = &operation.variable {
        let schema = json!({"type": "string"});
        parameters.push(json!({"name": name, "in": "path", "required": true, "schema": schema}));
    }
    for (name, description) in items(operation).filter(|(name, _)| !is_header(name)) {
        parameters.push(parameter(name, description));
    }
    for name in shared_parameter_names(operation) {
        let is_known = pairs(PARAMETERS).any(|(known, _)| known == name);
        assert!(is_known, "{name} is not among the shared parameters");
        parameters.push(json!({"$ref": format!("#/components/parameters/{name}")}));
    }
    parameters
}

/// Returns the names of the shared query parameters that an operation supports.
fn shared_parameter_names(operation: &Operation) -> Vec<&str> {
    let mut names = operation.shared.iter().map(String::as_str).collect_vec();
    if operation.reads_state {
        names.extend_from_slice(&READ_PARAMETERS);
    }
    // Every JSON response supports `?pretty`.
    if operation.response.as_ref().is_some_and(|kind| kind != "text") {
        names.push("pretty");
    }
    names
}

fn responses(operation: &Operation, named: &NamedSchemas) -> Json {
    let mut responses = json!({
        "200": {"description": "Success."},
        "default": {"description": "An error. With ACLs, 403 names the permission that the token lacks.", "content": schemas::content("text", named)},
    });
    if let Some(kind) = &operation.response {
        responses["200"]["content"] = schemas::content(kind, named);
    }
    for (name, description) in items(operation).filter(|(name, _)| is_header(name)) {
        responses["200"]["headers"][name.trim_matches('`')] = header(description);
    }
    if operation.reads_state {
        for (name, _) in pairs(READ_HEADERS) {
            responses["200"]["headers"][name]["$ref"] =
                format!("#/components/headers/{name}").into();
        }
        for (status, reason) in pairs(READ_ERRORS) {
            responses[status]["description"] = reason.into();
        }
    }
    // The operation's own errors are applied last, so that its description of a status replaces the
    // shared one.
    for (status, reason) in &operation.errors {
        responses[status]["description"] = reason.as_str().into();
    }
    responses
}

/// Describes a query parameter, whose name may be followed by `(required)`.
fn parameter(label: &str, description: &str) -> Json {
    let name = label.trim_end_matches(" (required)");
    json!({
        "name": name.trim_matches('`'),
        "in": "query",
        "description": description,
        "required": name != label,
        "schema": {"type": "string"},
    })
}

fn header(description: &str) -> Json {
    json!({"description": description, "schema": {"type": "string"}})
}

fn is_header(label: &str) -> bool {
    label.starts_with("`X-")
}

/// Returns the name and description of each parameter and header specific to the operation.
fn items(operation: &Operation) -> impl Iterator<Item = (&str, &str)> {
    operation.items.iter().flat_map(|item| pairs(item))
}

/// Splits each line into a name and its description.
fn pairs(text: &str) -> impl Iterator<Item = (&str, &str)> {
    text.lines().map(|line| line.split_once(": ").unwrap())
}
