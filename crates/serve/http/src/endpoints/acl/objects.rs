//! The endpoints that create, read, update, delete and list the objects of access control.

use axum::http::StatusCode;
use axum::response::{IntoResponse, Response};
use axum::routing::get;

use herald_acl::AccessDenied;
use herald_acl::object::{AuthMethod, BindingRule, Object, Policy, Role, Token};
use herald_acl::response::ExpandedToken;
use herald_api::methods::acl::{
    self, CloneToken, Delete, List, Methods, ObjectRequest, ReadBatch, Set,
};
use herald_api::{MethodError, ReadMeta, RowIter, Write as _};
use herald_document::{Dialect, Fields};
use herald_store::acl::Kind;

use super::request::write;
use crate::error::{ApiError, ApiResult};
use crate::extract::{ApiJson, Call};
use crate::json::Json;
use crate::read::Get;
use crate::request_body::ApiBody;
use crate::routes::Routes;

/// Adds this group's routes.
pub(super) fn routes(routes: Routes) -> Routes {
    const OBJECT_METHODS: &str = "OPTIONS,GET,PUT,DELETE";
    routes
        .read("/v1/acl/tokens", tokens)
        .write("/v1/acl/token", set::<Token>)
        .read("/v1/acl/token/self", own_token)
        .methods_prefix(
            "/v1/acl/token/",
            get(token).put(set_or_clone_token).delete(delete::<Token>),
            OBJECT_METHODS,
        )
        .read("/v1/acl/policies", policies)
        .write("/v1/acl/policy", set::<Policy>)
        .read_prefix("/v1/acl/policy/name/", policy_by_name)
        .methods_prefix(
            "/v1/acl/policy/",
            get(policy).put(set::<Policy>).delete(delete::<Policy>),
            OBJECT_METHODS,
        )
        .read("/v1/acl/roles", roles)
        .write("/v1/acl/role", set::<Role>)
        .read_prefix("/v1/acl/role/name/", role_by_name)
        .methods_prefix(
            "/v1/acl/role/",
            get(role).put(set::<Role>).delete(delete::<Role>),
            OBJECT_METHODS,
        )
        .read("/v1/acl/auth-methods", auth_methods)
        .write("/v1/acl/auth-method", set::<AuthMethod>)
        .methods_prefix(
            "/v1/acl/auth-method/",
            get(auth_method).put(set::<AuthMethod>).delete(delete::<AuthMethod>),
            OBJECT_METHODS,
        )
        .read("/v1/acl/binding-rules", binding_rules)
        .write("/v1/acl/binding-rule", set::<BindingRule>)
        .methods_prefix(
            "/v1/acl/binding-rule/",
            get(binding_rule).put(set::<BindingRule>).delete(delete::<BindingRule>),
            OBJECT_METHODS,
        )
}

/// A request body that holds an object.
pub(crate) struct ObjectBody<T>(T);

impl<T: Object> ApiBody for ObjectBody<T> {
    const DIALECT: Dialect = Dialect::StrictBody;
    const READER: fn(&mut Fields<'_>) -> Self = |fields| Self(T::from_fields(fields));
}

/// `GET /v1/acl/tokens`: Lists the tokens. Their secrets are hidden without `acl:write`.
///
/// - `policy`: Returns only tokens that link to the policy with this ID.
/// - `role`: Returns only tokens that link to the role with this ID.
/// - `authmethod`: Returns only tokens from logins with this auth method.
/// - `servicename`: Returns only tokens with the identity of this service.
///
/// Answer: list of `Token`.
///
/// # Errors
/// 400: more than one of these parameters is set.
async fn tokens(get: Get) -> ApiResult<Response> {
    let filters = ["policy", "role", "authmethod", "servicename"];
    let filter_count = filters.iter().filter_map(|name| get.query.get_non_empty(name)).count();
    if filter_count > 1 {
        // Clients match on the start of this message.
        return Err(ApiError::bad_request(format!(
            "can only filter by one of {}",
            filters.join(", ")
        )));
    }
    serve_list::<Token>(&get).await
}

/// `GET /v1/acl/token/self`: Returns the caller's own token, which needs no permission.
///
/// Answer: `Token`.
///
/// # Errors
/// 403: the request has no token, or it does not exist.
async fn own_token(get: Get) -> ApiResult<Response> {
    // The agent's default token must not be handed to every caller.
    let secret = get.own_token.as_ref().ok_or(MethodError::from(AccessDenied::NoSuchToken))?;
    serve_one::<Token>(&get, &ObjectRequest::for_secret(secret)).await
}

/// `GET /v1/acl/token/:id`: Returns a token by its accessor ID.
///
/// - `expanded`: Adds the token's roles, and all policies that apply to it.
///
/// Answer: `Token`.
///
/// # Errors
/// 403: the token does not exist.
async fn token(mut get: Get) -> ApiResult<Response> {
    let request = ObjectRequest::for_id(Kind::Token, get.required_tail("token accessor ID")?);
    if !get.query.flag("expanded")? {
        return serve_one::<Token>(&get, &request).await;
    }

    let (token, meta) = read_one::<Token>(&get, &request).await?;
    // Only the read of the token may block. Clear the index, so that the reads of its roles and
    // policies return at once.
    get.context.index = None;
    let role_ids = token.roles.iter().map(|link| link.id.clone()).collect();
    let roles = read_batch::<Role>(&get, role_ids).await?;
    let linked_policies = read_batch::<Policy>(&get, token.policy_ids(&roles)).await?;

    let api = &get.app.api;
    let datacenter = get.context.datacenter.as_ref().unwrap_or(api.datacenter());
    let policies = token
        .effective_policies(&roles, &linked_policies, datacenter.as_str())
        .map_err(|error| ApiError::internal(error.to_string()))?;
    let expanded = ExpandedToken {
        token,
        policies,
        roles,
        default_policy: api.access().config.default_policy.to_string(),
        down_policy: api.access().config.down_policy.to_string(),
        agent: get.app.local.node_name().as_str().to_owned(),
    };
    // The keys of this response must be sorted at every level. Converting it to a `Value` sorts
    // them.
    let sorted = serde_json::to_value(expanded)?;
    Ok(get.with_read_headers(Json(sorted).into_response(), meta))
}

/// `PUT /v1/acl/token/:id?dc`: Replaces a token's description and permissions.
///
/// With the path `:id/clone`, instead creates a token with the same permissions.
///
/// Body: `TokenBody`.
/// Answer: `Token`.
///
/// # Errors
/// 400: the token does not exist, or the body is invalid or changes what cannot be changed.
async fn set_or_clone_token(
    call: Call,
    body: ApiJson<ObjectBody<Token>>,
) -> ApiResult<Json<Token>> {
    let Some(accessor) = call.tail.strip_suffix("/clone").map(str::to_owned) else {
        return set(call, body).await;
    };
    let ApiJson(ObjectBody(Token { name, description, .. })) = body;
    write(&call, CloneToken { accessor, name, description }).await.map(Json)
}

/// `GET /v1/acl/policies`: Lists the policies, without their rules.
///
/// Answer: list of `Policy`.
async fn policies(get: Get) -> ApiResult<Response> {
    serve_list::<Policy>(&get).await
}

/// `GET /v1/acl/policy/:id`: Returns a policy.
///
/// Answer: `Policy`.
///
/// # Errors
/// 404: the policy does not exist.
async fn policy(get: Get) -> ApiResult<Response> {
    serve_by_id::<Policy>(&get).await
}

/// `GET /v1/acl/policy/name/:name`: Returns a policy by its name.
///
/// Answer: `Policy`.
///
/// # Errors
/// 404: the policy does not exist.
async fn policy_by_name(get: Get) -> ApiResult<Response> {
    let policy_name = get.required_tail("policy name")?.to_owned();
    serve_one::<Policy>(&get, &ObjectRequest { policy_name, ..ObjectRequest::default() }).await
}

/// `GET /v1/acl/roles`: Lists the roles.
///
/// - `policy`: Returns only roles that link to the policy with this ID.
///
/// Answer: list of `Role`.
async fn roles(get: Get) -> ApiResult<Response> {
    serve_list::<Role>(&get).await
}

/// `GET /v1/acl/role/:id`: Returns a role.
///
/// Answer: `Role`.
///
/// # Errors
/// 404: the role does not exist.
async fn role(get: Get) -> ApiResult<Response> {
    serve_by_id::<Role>(&get).await
}

/// `GET /v1/acl/role/name/:name`: Returns a role by its name.
///
/// Answer: `Role`.
///
/// # Errors
/// 404: the role does not exist.
async fn role_by_name(get: Get) -> ApiResult<Response> {
    let role_name = get.required_tail("role name")?.to_owned();
    serve_one::<Role>(&get, &ObjectRequest { role_name, ..ObjectRequest::default() }).await
}

/// `GET /v1/acl/auth-methods`: Lists the auth methods, without their configuration.
///
/// Answer: list of `AuthMethod`.
async fn auth_methods(get: Get) -> ApiResult<Response> {
    serve_list::<AuthMethod>(&get).await
}

/// `GET /v1/acl/auth-method/:name`: Returns an auth method.
///
/// Answer: `AuthMethod`.
///
/// # Errors
/// 404: the auth method does not exist.
async fn auth_method(get: Get) -> ApiResult<Response> {
    serve_by_id::<AuthMethod>(&get).await
}

/// `GET /v1/acl/binding-rules`: Lists the binding rules.
///
/// - `authmethod`: Returns only the rules of this auth method.
///
/// Answer: list of `BindingRule`.
async fn binding_rules(get: Get) -> ApiResult<Response> {
    serve_list::<BindingRule>(&get).await
}

/// `GET /v1/acl/binding-rule/:id`: Returns a binding rule.
///
/// Answer: `BindingRule`.
///
/// # Errors
/// 404: the binding rule does not exist.
async fn binding_rule(get: Get) -> ApiResult<Response> {
    serve_by_id::<BindingRule>(&get).await
}

// The generic handlers `set` and `delete` serve several operations each. The comments above them
// describe those operations for the generated API reference.

// `PUT /v1/acl/token?dc`: Creates a token.
// Body: `TokenBody`.
// Answer: `Token`.

// `PUT /v1/acl/policy?dc`: Creates a policy.
// Body: `PolicyBody`.
// Answer: `Policy`.

// `PUT /v1/acl/policy/:id?dc`: Replaces a policy.
// Body: `PolicyBody`.
// Answer: `Policy`.

// `PUT /v1/acl/role?dc`: Creates a role.
// Body: `RoleBody`.
// Answer: `Role`.

// `PUT /v1/acl/role/:id?dc`: Replaces a role.
// Body: `RoleBody`.
// Answer: `Role`.

// `PUT /v1/acl/auth-method?dc`: Creates an auth method, or replaces the one with its name.
// Body: `AuthMethodBody`.
// Answer: `AuthMethod`.

// `PUT /v1/acl/auth-method/:name?dc`: Creates or replaces an auth method.
// Body: `AuthMethodBody`.
// Answer: `AuthMethod`.

// `PUT /v1/acl/binding-rule?dc`: Creates a binding rule.
// Body: `BindingRuleBody`.
// Answer: `BindingRule`.

// `PUT /v1/acl/binding-rule/:id?dc`: Replaces a binding rule.
// Body: `BindingRuleBody`.
// Answer: `BindingRule`.

/// Creates an object, or replaces the one that the path names.
async fn set<T: Methods>(
    call: Call,
    ApiJson(ObjectBody(mut object)): ApiJson<ObjectBody<T>>,
) -> ApiResult<Json<T>> {
    let kind = T::KIND;
    let is_creation = call.tail.is_empty();
    if is_creation {
        // The server normally generates the ID. But a client may choose a token's accessor ID, and
        // an auth method's ID is its name.
        let may_have_id = matches!(kind, Kind::Token | Kind::AuthMethod);
        if !object.id().is_empty() && !may_have_id {
            return Err(ApiError::bad_request(format!(
                "Invalid {kind:?}: Cannot specify the ID when creating"
            )));
        }
    } else if object.id().is_empty() {
        object.set_id(call.tail.clone());
    } else if !object.id().eq_ignore_ascii_case(&call.tail) {
        return Err(ApiError::bad_request(format!(
            "Invalid {kind:?}: the IDs in the path and in the body differ"
        )));
    }

    // A new token may already have an accessor ID, so the server needs this flag to tell its
    // creation from an update.
    let is_new = is_creation && kind == Kind::Token;
    write(&call, Set { object, is_new }).await.map(Json)
}

// `DELETE /v1/acl/token/:id?dc`: Deletes a token, if it exists.
// Answer: boolean.

// `DELETE /v1/acl/policy/:id?dc`: Deletes a policy. Tokens and roles lose their link to it.
// Answer: boolean.

// `DELETE /v1/acl/role/:id?dc`: Deletes a role. Tokens lose their link to it.
// Answer: boolean.

// `DELETE /v1/acl/auth-method/:name?dc`: Deletes an auth method with its binding rules and tokens.
// Answer: boolean.

// `DELETE /v1/acl/binding-rule/:id?dc`: Deletes a binding rule, if it exists.
// Answer: boolean.

/// Deletes the object that the path names.
async fn delete<T: Methods>(call: Call) -> ApiResult<Json<bool>> {
    let request = ObjectRequest::for_id(T::KIND, call.required_tail("ID")?);
    write(&call, Delete::<T>::new(request)?).await.map(|_| Json(true))
}

async fn serve_list<T: Methods>(get: &Get) -> ApiResult<Response> {
    let parameter = |name| get.query.get(name).unwrap_or_default().to_owned();
    let request = ObjectRequest {
        linked_policy: parameter("policy"),
        linked_role: parameter("role"),
        auth_method: parameter("authmethod"),
        service: parameter("servicename"),
        includes_local: true,
        includes_global: true,
        ..ObjectRequest::default()
    };
    get.serve::<List<T>>(&request).await
}

async fn serve_by_id<T: Methods>(get: &Get) -> ApiResult<Response> {
    let request = ObjectRequest::for_id(T::KIND, get.required_tail("ID")?);
    serve_one::<T>(get, &request).await
}

async fn serve_one<T: Methods>(get: &Get, request: &ObjectRequest) -> ApiResult<Response> {
    let (object, meta) = read_one::<T>(get, request).await?;
    Ok(get.with_read_headers(Json(object).into_response(), meta))
}

/// Reads one object, and fails if it does not exist.
async fn read_one<T: Methods>(get: &Get, request: &ObjectRequest) -> ApiResult<(T, ReadMeta)> {
    let result = get.read::<acl::Get<T>>(request).await?;
    let meta = result.meta;
    let object = result.encode(&get.app.encode_limiter, |mut rows| rows.next()).await?;
    match object {
        Some(object) => Ok((object, meta)),
        None => Err(missing_object_error(T::KIND).with_index_headers()),
    }
}

/// Returns the error for a missing object, with the status and text that Consul 1.16 returns.
fn missing_object_error(kind: Kind) -> ApiError {
    match kind {
        Kind::Token => ApiError::new(StatusCode::FORBIDDEN, AccessDenied::NoSuchToken.to_string()),
        Kind::Policy => ApiError::not_found("Requested policy does not exist: ACL not found"),
        Kind::Role => ApiError::not_found("Requested role does not exist: ACL not found"),
        _ => ApiError::not_found(""),
    }
}

/// Reads the objects with these IDs, and omits those that do not exist. The `false` in `ReadBatch`
/// selects the method for any objects, rather than for those of the caller's own token.
async fn read_batch<T: Methods>(get: &Get, ids: Vec<String>) -> ApiResult<Vec<T>> {
    let result = get.read::<ReadBatch<T, false>>(&ObjectRequest::for_ids(T::KIND, ids)).await?;
    let collect = |rows: RowIter<'_, ReadBatch<T, false>>| rows.collect();
    Ok(result.encode(&get.app.encode_limiter, collect).await?)
}
