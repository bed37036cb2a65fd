//! `/v1/acl`: bootstrap, logins, and the endpoints that explain permissions. The submodule `objects`
//! manages tokens, policies, roles, auth methods and binding rules.

pub(crate) mod objects;
mod request;

use std::collections::BTreeMap;

use axum::response::{IntoResponse, Response};
use axum::routing::{get, post};
use serde::Serialize;
use serde_json::json;

use herald_acl::object::{Policy, TemplateVariables, Token};
use herald_acl::response::{Decision, TemplateDescription};
use herald_acl::template::{self, Template};
use herald_acl::{Access, Permission, Resource, TokenKind};
use herald_api::methods::acl::{
    Bootstrap, GetReplicationStatus, Login, LoginRequest, Logout, ReplicationStatus, ResetFindings,
    Suggest, Suggestion,
};
use herald_document::{self as document, Dialect, Fields, quote_truncated};
use herald_types::TokenSecret;

use self::request::write;
use crate::blocking::run_blocking;
use crate::error::{ApiError, ApiResult};
use crate::extract::{ApiJson, Call, LocalCall, decode_body};
use crate::json::Json;
use crate::request_body::{ApiBody, RawBody};
use crate::routes::Routes;

const POST_METHODS: &str = "OPTIONS,POST";
/// Maximum number of items in a request to `/v1/internal/acl/authorize`.
const MAX_AUTHORIZE_ITEMS: usize = 64;

/// Adds this group's routes.
pub(crate) fn routes(routes: Routes) -> Routes {
    objects::routes(routes)
        .write("/v1/acl/bootstrap", bootstrap)
        .methods("/v1/acl/login", post(login), POST_METHODS)
        .methods("/v1/acl/logout", post(logout), POST_METHODS)
        .read("/v1/acl/replication", replication)
        .read("/v1/acl/explain", explain)
        .methods("/v1/acl/dry-run", get(findings).delete(reset_findings), "OPTIONS,GET,DELETE")
        .read("/v1/acl/templated-policies", templates)
        .read_prefix("/v1/acl/templated-policy/name/", template)
        .methods_prefix("/v1/acl/templated-policy/preview/", post(preview), POST_METHODS)
        .methods("/v1/internal/acl/authorize", post(authorize), POST_METHODS)
        .write_prefix("/v1/agent/token/", set_agent_token)
}

/// Body of `PUT /v1/acl/bootstrap`.
pub(crate) struct BootstrapBody(String);

/// Body of `PUT /v1/agent/token/:type`.
pub(crate) struct AgentTokenBody(Option<TokenSecret>);

impl ApiBody for BootstrapBody {
    const DIALECT: Dialect = Dialect::StrictBody;
    const READER: fn(&mut Fields<'_>) -> Self = |fields| Self(fields.get("BootstrapSecret"));
}

impl ApiBody for AgentTokenBody {
    const DIALECT: Dialect = Dialect::StrictBody;
    const READER: fn(&mut Fields<'_>) -> Self = |fields| Self(fields.get("Token"));
}

impl ApiBody for LoginRequest<'_> {
    const DIALECT: Dialect = Dialect::StrictBody;
    const READER: fn(&mut Fields<'_>) -> Self = |fields| {
        fields.reject_unsupported(&["Namespace", "Partition"]);
        Self {
            auth_method: fields.get("AuthMethod"),
            bearer_token: fields.get("BearerToken"),
            meta: fields.get("Meta"),
        }
    };
}

impl ApiBody for TemplateVariables {
    const DIALECT: Dialect = Dialect::StrictBody;
    const READER: fn(&mut Fields<'_>) -> Self = |fields| Self { name: fields.get("Name") };
}

/// `PUT /v1/acl/bootstrap`: Creates the first management token.
///
/// This works once. To repeat it, write the reset index from the error to the file
/// `acl-bootstrap-reset` in the leader's data directory. The body is optional.
///
/// Body: `BootstrapBody`.
/// Answer: `Token`.
///
/// # Errors
/// 400: the secret is not a UUID. 403: a management token was already created.
async fn bootstrap(call: Call, RawBody(body): RawBody) -> ApiResult<Response> {
    /// Older clients read the secret from `ID`.
    #[derive(Serialize)]
    struct WithId<'a> {
        #[serde(rename = "ID")]
        id: &'a str,
        #[serde(flatten)]
        token: &'a Token,
    }

    let secret = if body.trim_ascii().is_empty() {
        String::new()
    } else {
        decode_body::<BootstrapBody>(&body)?.0
    };
    let token = write(&call, Bootstrap(secret)).await?;
    Ok(Json(WithId { id: &token.secret, token: &token }).into_response())
}

/// `POST /v1/acl/login?dc`: Exchanges a JWT for a token.
///
/// Body: `LoginBody`.
/// Answer: `Token`.
///
/// # Errors
/// 403: the auth method does not exist, the JWT is refused, or no binding rule grants anything.
async fn login(
    mut call: Call,
    ApiJson(body): ApiJson<LoginRequest<'static>>,
) -> ApiResult<Json<Token>> {
    // Consul's servers refuse a login that has a token, such as this agent's default token.
    call.context.token = None;
    write(&call, Login::from_request(body)?).await.map(Json)
}

/// `POST /v1/acl/logout?dc`: Deletes the caller's token, which must come from a login.
///
/// Answer: boolean.
///
/// # Errors
/// 403: the token does not exist, or does not come from a login.
async fn logout(mut call: Call) -> ApiResult<Json<bool>> {
    // The caller must not be able to delete the agent's default token.
    call.context.token = call.own_token.clone();
    write(&call, Logout).await.map(|_| Json(true))
}

/// `GET /v1/acl/replication?dc`: Reports the replication from the primary datacenter.
///
/// Answer: `ReplicationStatus`.
async fn replication(call: Call) -> ApiResult<Json<ReplicationStatus>> {
    write(&call, GetReplicationStatus).await.map(Json)
}

/// `GET /v1/acl/explain`: Says whether the caller's token has a permission, and which rule decides.
///
/// `Rule` and `Source` are empty if the default policy decides.
///
/// - `permission` (required): Resource and access, such as `service:read`.
/// - `name`: Name of the service, key or other resource.
/// - `prefix`: Asks about all names that start with `name`.
///
/// Answer: object.
///
/// # Errors
/// 400: the permission is invalid. 403: the token does not exist.
async fn explain(LocalCall(call): LocalCall) -> ApiResult<Response> {
    let text = call.query.get("permission").unwrap_or_default();
    let (resource, access) = text.split_once(':').unwrap_or((text, ""));
    let name = call.query.get("name").unwrap_or_default();
    let mut permission = parse_permission(resource, access, name)?;
    permission.is_tree = call.query.has("prefix");

    let permissions = call.authorize(&[]).await?;
    let rule = permissions.deciding_rule(permission);
    let decision = Decision {
        accessor: permissions.accessor.as_deref().map(str::to_owned),
        is_allowed: permissions.would_allow(permission),
        default_policy: call.app.api.access().config.default_policy.to_string(),
        rule: rule.map(|(rule, _)| rule.to_string()).unwrap_or_default(),
        source: rule.map(|(_, source)| source.to_string()).unwrap_or_default(),
    };
    Ok(Json(decision).into_response())
}

/// `POST /v1/internal/acl/authorize`: Says which of up to 64 permissions the caller's token has.
///
/// Each item has `Resource`, `Access` and optionally `Segment`, which is the name. The response adds
/// `Allow` to each.
///
/// Body: list of object.
/// Answer: list of object.
///
/// # Errors
/// 400: an item is invalid, or there are too many. 403: the token does not exist.
async fn authorize(LocalCall(call): LocalCall, RawBody(body): RawBody) -> ApiResult<Response> {
    let items = decode_authorize_items(&body)?;
    if items.len() > MAX_AUTHORIZE_ITEMS {
        return Err(ApiError::bad_request(format!(
            "Refusing to process more than {MAX_AUTHORIZE_ITEMS} authorizations at once"
        )));
    }

    let permissions = call.authorize(&[]).await?;
    let mut results = Vec::new();
    for item in &items {
        let permission = parse_permission(&item.resource, &item.access, &item.name)?;
        results.push(json!({
            "Resource": item.resource,
            "Segment": item.name,
            "Access": item.access,
            "Allow": permissions.would_allow(permission),
        }));
    }
    Ok(Json(results).into_response())
}

/// One permission in the body of a request to `/v1/internal/acl/authorize`, not yet validated.
struct AuthorizeItem {
    resource: String,
    access: String,
    name: String,
}

impl AuthorizeItem {
    fn from_fields(fields: &mut Fields<'_>) -> Self {
        Self {
            resource: fields.get("Resource"),
            access: fields.get("Access"),
            name: fields.get("Segment"),
        }
    }
}

fn decode_authorize_items(body: &[u8]) -> ApiResult<Vec<AuthorizeItem>> {
    // The body is a list, but `document::read` can only read an object.
    let node = document::json::parse_body(body)?.nest_under("Items");
    let decoded = document::read(node, Dialect::LenientBody, |fields| {
        fields.get_with("Items", |items| items.list(|item| item.object(AuthorizeItem::from_fields)))
    });
    // Only the first error is reported.
    Ok(decoded.map_err(|mut problems| problems.remove(0))?.value)
}

fn parse_permission<'a>(resource: &str, access: &str, name: &'a str) -> ApiResult<Permission<'a>> {
    match (resource.parse::<Resource>(), access.parse()) {
        (Ok(resource), Ok(access)) if access != Access::Deny => Ok(resource.access(access, name)),
        _ => Err(ApiError::bad_request(format!(
            "Invalid permission {}: expected acl, agent, event, key, keyring, node, operator, \
             query, service or session, with read, list or write",
            quote_truncated(&format!("{resource}:{access}"))
        ))),
    }
}

/// `GET /v1/acl/dry-run?dc`: Lists, by token, the rules that `default_policy = "deny"` would require.
///
/// Answer: list of `Suggestion`.
async fn findings(call: Call) -> ApiResult<Json<Vec<Suggestion>>> {
    write(&call, Suggest).await.map(Json)
}

/// `DELETE /v1/acl/dry-run?dc`: Forgets what the dry run has recorded so far.
///
/// Answer: boolean.
async fn reset_findings(call: Call) -> ApiResult<Json<bool>> {
    write(&call, ResetFindings).await.map(|()| Json(true))
}

/// `GET /v1/acl/templated-policies`: Lists the templated policies, keyed by name.
///
/// Answer: map of object.
async fn templates(LocalCall(call): LocalCall) -> ApiResult<Response> {
    call.authorize(&[Resource::Acl.read("")]).await?;
    let by_name: BTreeMap<_, _> = template::ALL
        .iter()
        .map(|template| (template.name, TemplateDescription::from(template)))
        .collect();
    Ok(Json(by_name).into_response())
}

/// `GET /v1/acl/templated-policy/name/:name`: Returns one templated policy.
///
/// Answer: object.
///
/// # Errors
/// 400: there is no such template.
async fn template(LocalCall(call): LocalCall) -> ApiResult<Response> {
    call.authorize(&[Resource::Acl.read("")]).await?;
    let template =
        Template::find(&call.tail).map_err(|error| ApiError::bad_request(error.to_string()))?;
    Ok(Json(TemplateDescription::from(template)).into_response())
}

/// `POST /v1/acl/templated-policy/preview/:name`: Returns the policy that a template gives.
///
/// Body: `TemplateVariablesBody`.
/// Answer: `Policy`.
///
/// # Errors
/// 400: there is no such template, or the name is invalid.
async fn preview(
    LocalCall(call): LocalCall,
    ApiJson(variables): ApiJson<TemplateVariables>,
) -> ApiResult<Json<Policy>> {
    call.authorize(&[Resource::Acl.read("")]).await?;
    let template =
        Template::find(&call.tail).map_err(|error| ApiError::bad_request(error.to_string()))?;
    let rules = template
        .render(&variables.name)
        .map_err(|error| ApiError::bad_request(error.to_string()))?;
    Ok(Json(Policy {
        name: template.name.to_owned(),
        description: template.description.to_owned(),
        rules: Some(rules),
        ..Policy::default()
    }))
}

/// `PUT /v1/agent/token/:type`: Sets one of this agent's own tokens, or clears it with an empty one.
///
/// The types are `default`, `agent`, `dns`, `agent_recovery`, `replication` and
/// `config_file_service_registration`.
///
/// Body: `AgentTokenBody`.
///
/// # Errors
/// 404: the type is unknown. 500: the token could not be persisted; nothing changed.
async fn set_agent_token(
    LocalCall(call): LocalCall,
    ApiJson(body): ApiJson<AgentTokenBody>,
) -> ApiResult<()> {
    call.authorize_agent(Access::Write).await?;
    let Ok(kind) = call.tail.parse::<TokenKind>() else {
        let text = format!("Token {} is unknown", quote_truncated(&call.tail));
        return Err(ApiError::not_found(text));
    };

    let AgentTokenBody(token) = body;
    let access = call.app.api.access().clone();
    // Setting a token may write it to disk.
    let stored = run_blocking(move || access.tokens.set(kind, token)).await?;
    stored.map_err(|error| ApiError::internal(error.to_string()))?;
    tracing::info!("the agent's {kind} token was changed");
    Ok(())
}
