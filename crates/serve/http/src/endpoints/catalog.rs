//! `/v1/catalog`: catalog reads, and registration that bypasses the agents.

use axum::http::{HeaderName, HeaderValue};
use axum::response::{IntoResponse, Response};

use herald_api::CatalogSubset;
use herald_api::methods::catalog::{
    ListDatacenters, ListNodes, ListServices, NodeServiceList, NodeServices, ServiceNodes,
};
use herald_api::methods::register::{Deregister, Register, Remove};
use herald_api::wire::{DeregisterRequest, RegisterRequest};
use herald_document::{Dialect, Fields};
use herald_store::catalog::Deregistration;
use herald_types::{Consistency, Failover, NodeName, RequestContext, SERF_HEALTH, Status};

use crate::SharedApp;
use crate::error::{ApiError, ApiResult};
use crate::extract::{ApiJson, Call};
use crate::json::{self, Json};
use crate::read::{Get, lookup_local};
use crate::request_body::{ApiBody, RawBody};
use crate::routes::Routes;

/// Response header of a deregistration. It names the owner: the node that had the removed entry. It
/// is sent only if that node's agent is alive, because the agent will register the entry again.
const OWNER: HeaderName = HeaderName::from_static("x-herald-owner");

/// Adds this group's routes.
pub(crate) fn routes(routes: Routes) -> Routes {
    routes
        .write("/v1/catalog/register", register)
        .write("/v1/catalog/deregister", deregister)
        .write_prefix("/v1/catalog/remove/", remove)
        // `GET /v1/catalog/datacenters`: Lists the known datacenters.
        // Answer: list of string.
        .read("/v1/catalog/datacenters", lookup_local::<ListDatacenters>)
        .read("/v1/catalog/nodes", nodes)
        .read("/v1/catalog/services", services)
        .read_prefix("/v1/catalog/service/", service)
        .read_prefix("/v1/catalog/connect/", connect)
        .read_prefix("/v1/catalog/node/", node)
        .read_prefix("/v1/catalog/node-services/", node_services)
}

/// `PUT /v1/catalog/register`: Registers a node, a service and checks directly in the catalog.
///
/// Returns `true` once the write is committed.
///
/// Body: `RegisterRequest`.
/// Answer: boolean.
///
/// # Errors
/// 400: a field is invalid. 429: the catalog is full, or too many writes are queued. 500: there is
/// no leader, or no quorum was reached in time; the write may still be committed.
async fn register(call: Call, body: ApiResult<RawBody>) -> ApiResult<Json<bool>> {
    // `run_registration` decodes the body, so that it can also log requests that fail to decode.
    let register = |body| apply_registration(&call.app, call.context, body);
    let log = &call.app.rejection_log;
    log.run_registration("registration of node", call.caller, body, register).await
}

async fn apply_registration(
    app: &SharedApp,
    mut context: RequestContext,
    body: RegisterRequest<'static>,
) -> ApiResult<Json<bool>> {
    let (datacenter, registration) = body.validate()?;
    // Reject invalid failover metadata now, while the client can still receive the error.
    if let Some(service) = &registration.service {
        Failover::from_meta(&service.meta)
            .map_err(|error| ApiError::bad_request(error.to_string()))?;
    }

    // For this endpoint the datacenter comes from the body, not from `?dc`.
    context.datacenter = datacenter;
    let method = Register::from(registration);
    app.api.write(&context, method).await?;
    Ok(Json(true))
}

/// `PUT /v1/catalog/deregister`: Removes a node, a service or a check from the catalog.
///
/// Returns `true`, even if there was nothing to remove.
///
/// - `X-Herald-Owner`: Name of the node that had the entry, if that node's agent is alive and will
///   register the entry again.
///
/// Body: `DeregisterRequest`.
/// Answer: boolean.
///
/// # Errors
/// 400: a field is invalid. 500: there is no leader, or no quorum was reached in time.
async fn deregister(
    mut call: Call,
    ApiJson(body): ApiJson<DeregisterRequest<'static>>,
) -> ApiResult<Response> {
    let (datacenter, deregistration) = body.validate()?;
    call.context.datacenter = datacenter;

    // Look up the owner first, while the entry still exists.
    let owner = live_owner(&call, &deregistration).await;
    // Without a node ID, the removal applies whichever ID the node has.
    let required_node_id = None;
    let method = Deregister::with_owner(required_node_id, deregistration);
    call.write(method).await?;

    let mut response = Json(true).into_response();
    if let Some(owner) = owner.and_then(|name| HeaderValue::from_str(name.as_str()).ok()) {
        response.headers_mut().insert(OWNER, owner);
    }
    Ok(response)
}

/// `PUT /v1/catalog/remove/:id?dc`: Removes an instance, wherever it is, and keeps its agent from
/// bringing it back.
///
/// Returns the name of its node, or just `node` if the token may not read that. The instance stays away
/// until it is re-registered.
///
/// - `node`: The node of the instance; needed only if several nodes have one with this ID.
///
/// Answer: string.
///
/// # Errors
/// 400: several nodes have this ID. 404: none has it. 500: there is no leader.
async fn remove(call: Call) -> ApiResult<Json<String>> {
    let request = Remove {
        node: call.query.get("node").unwrap_or_default().to_owned(),
        id: call.required_tail("instance ID")?.to_owned(),
    };
    let removed = call.app.api.write(&call.context, request).await;
    // `restore_invalid` makes invalid input get 400 even if a client agent has forwarded the write.
    Ok(Json(removed.map_err(herald_api::MethodError::restore_invalid)?))
}

/// Returns the node that has the entry to be removed, if the node's agent is alive. Returns `None`
/// otherwise, and also if the entry does not exist or cannot be read.
async fn live_owner(call: &Call, deregistration: &Deregistration) -> Option<NodeName> {
    let name = deregistration.node();
    // The result only fills the `X-Herald-Owner` header, which is a hint, so a stale read is good
    // enough.
    let context = RequestContext { consistency: Consistency::Stale, ..call.context.clone() };
    // If this read fails, the removal is still attempted and reports its own error.
    let subset = CatalogSubset::Node(name);
    let state = call.app.api.fetch_catalog(&context, subset).await.ok()?;
    let entry = state.catalog.node(name)?;

    let exists = match deregistration {
        Deregistration::Node(_) => true,
        Deregistration::Service(_, id) => entry.instance(id).is_some(),
        Deregistration::Check(_, id) => entry.check(id).is_some(),
    };
    if !exists {
        return None;
    }

    // External nodes have no `serfHealth` check, and no agent that could restore the entry.
    let serf_health = entry.check(&SERF_HEALTH.parse().ok()?)?;
    let is_agent_alive = serf_health.check.status == Status::Passing;
    is_agent_alive.then(|| entry.node.name.clone())
}

/// `GET /v1/catalog/nodes?filter&near&node-meta`: Lists all nodes.
///
/// Answer: list of `Node`.
async fn nodes(get: Get) -> ApiResult<Response> {
    get.serve::<ListNodes>(&get.datacenter_request()?).await
}

/// `GET /v1/catalog/services?filter&node-meta&cached`: Lists all service names with their tags.
///
/// Answer: map of list of string.
async fn services(get: Get) -> ApiResult<Response> {
    let get = get.cacheable()?;
    get.serve_with::<ListServices>(&get.datacenter_request()?, |mut rows| {
        // The result has a single row, which maps each service name to its tags.
        json::to_vec(&rows.next().unwrap_or_default())
    })
    .await
}

/// `GET /v1/catalog/service/:service?filter&near&node-meta&tag&cached`: Lists the instances of a
/// service, regardless of health.
///
/// Answer: list of `ServiceNode`.
async fn service(get: Get) -> ApiResult<Response> {
    let get = get.cacheable()?;
    get.serve::<ServiceNodes>(&get.service_request()?).await
}

/// `GET /v1/catalog/connect/:service`: Returns an empty list, because herald has no service mesh.
///
/// Answer: list of `ServiceNode`.
async fn connect(get: Get) -> ApiResult<Response> {
    // Run the read anyway, so that the response has an index and blocking queries work.
    get.serve_with::<ServiceNodes>(&get.service_request()?, |_| Ok(json::EMPTY_LIST.into())).await
}

/// `GET /v1/catalog/node/:node?filter`: Returns a node with its services, keyed by ID.
///
/// Returns `null` for an unknown node.
///
/// Answer: optional `NodeServices`.
async fn node(get: Get) -> ApiResult<Response> {
    get.serve::<NodeServices>(&get.node_request()?).await
}

/// `GET /v1/catalog/node-services/:node?filter`: Returns a node with a list of its services.
///
/// The list is `[]` for a node without services, and `null` for an unknown node.
///
/// Answer: `NodeServiceList`.
async fn node_services(get: Get) -> ApiResult<Response> {
    let response = get.serve_with::<NodeServiceList>(&get.node_request()?, |mut rows| {
        let mut list = rows.next().unwrap_or_default();
        if list.node.is_some() {
            list.services.get_or_insert_default();
        }
        json::to_vec(&list)
    });
    response.await
}

impl ApiBody for RegisterRequest<'_> {
    const DIALECT: Dialect = Dialect::LenientBody;
    const READER: fn(&mut Fields<'_>) -> Self = Self::from_fields;
}

impl ApiBody for DeregisterRequest<'_> {
    const DIALECT: Dialect = Dialect::LenientBody;
    const READER: fn(&mut Fields<'_>) -> Self = Self::from_fields;
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;
    use crate::arbitrary;
    use crate::extract::decode_body;
    use crate::request_body::decode_body_with_unknown;
    use herald_store::catalog::{Deregistration, Registration};
    use herald_types::{CheckType, Status, Weights};

    /// Field names of registration and deregistration bodies, for generating arbitrary ones.
    const NAMES: &[&str] = &[
        "Datacenter",
        "ID",
        "Node",
        "Address",
        "TaggedAddresses",
        "NodeMeta",
        "SkipNodeUpdate",
        "Service",
        "Tags",
        "Port",
        "Meta",
        "Weights",
        "Passing",
        "Warning",
        "EnableTagOverride",
        "Check",
        "Checks",
        "CheckID",
        "Name",
        "Status",
        "Notes",
        "Output",
        "ServiceID",
        "Definition",
        "Interval",
        "Timeout",
        "Header",
        "TCP",
        "HTTP",
    ];

    fn parse_registration(body: &str) -> ApiResult<Registration> {
        let body = decode_body::<RegisterRequest<'_>>(body.as_bytes())?;
        Ok(body.validate().map(|(_, registration)| registration)?)
    }

    #[test]
    fn omitted_fields_get_defaults() {
        let body = r#"{"node":"n","address":"10.0.0.1","datacenter":null,
            "service":{"service":"web","weights":{"passing":3}},
            "check":{"name":"c","serviceid":"web","definition":{"tcp":"x:1","interval":""}}}"#;

        let registration = parse_registration(body).unwrap();

        let service = registration.service.unwrap();
        assert_eq!(service.id.as_str(), "web");
        assert_eq!(service.weights, Weights { passing: 3, warning: 0 });
        let check = registration.checks.first().unwrap();
        assert_eq!((check.id.as_str(), check.status), ("c", Status::Critical));
        assert_eq!(check.check_type, CheckType::Tcp);
        assert_eq!(check.definition.as_ref().unwrap().interval, None);
    }

    #[test]
    fn misspelt_field_is_reported_as_unknown_but_unused_consul_fields_are_not() {
        // Returns the unknown field that decoding ignored, if any.
        let skipped = |body: &str| {
            decode_body_with_unknown::<RegisterRequest<'_>>(body.as_bytes()).unwrap().ignored
        };

        let misspelt = r#"{"Node":"n","Service":{"Service":"web","Prot":80}}"#;
        assert_eq!(skipped(misspelt).as_deref(), Some("Service.Prot (did you mean Port?)"));

        let consul_fields = r#"{"Node":"n","Partition":"","Service":{"Service":"web","Proxy":{"Mode":""},
            "Connect":{},"CreateIndex":7},"Checks":[{"Name":"c","ServiceTags":[],"Type":"http",
            "Definition":{"HTTP":"http://a/","Body":""}}]}"#;
        assert_eq!(skipped(consul_fields), None);
    }

    #[test]
    fn service_id_takes_precedence_over_check_id() {
        let body = r#"{"Node":"n","ServiceID":"s","CheckID":"c"}"#;
        let request = decode_body::<DeregisterRequest<'_>>(body.as_bytes()).unwrap();
        let (_, deregistration) = request.validate().unwrap();
        assert!(matches!(deregistration, Deregistration::Service(_, _)));
    }

    proptest! {
        #[test]
        fn any_json_registration_is_accepted_or_gets_400(body in arbitrary::body(NAMES)) {
            if let Err(error) = parse_registration(&body) {
                prop_assert_eq!(error.status().as_u16(), 400);
            }
        }

        #[test]
        fn any_json_deregistration_is_accepted_or_gets_400(body in arbitrary::body(NAMES)) {
            let decoded = decode_body::<DeregisterRequest<'_>>(body.as_bytes());
            if let Err(error) = decoded.and_then(|body| Ok(body.validate()?)) {
                prop_assert_eq!(error.status().as_u16(), 400);
            }
        }
    }
}
