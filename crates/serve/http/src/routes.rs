//! The route table, and the middleware that wraps every route.

use axum::Router;
use axum::extract::rejection::RawPathParamsRejection;
use axum::extract::{RawPathParams, Request, State};
use axum::handler::Handler;
use axum::http::header::{ACCEPT_ENCODING, ALLOW, HeaderName};
use axum::http::{HeaderMap, Method, StatusCode};
use axum::middleware::{Next, from_fn_with_state};
use axum::response::{IntoResponse, Response};
use axum::routing::{MethodRouter, get, put};

use super::app::{App, SharedApp};
use super::authorize::{AuditedRequest, is_acl_path};
use super::error::{ApiError, ApiResult};
use super::extensions::PathTail;
use super::presentation::Presentation;
use super::query::Query;
use super::server::body_budget::BodyPermit;
use super::unsupported;
use crate::server::body;

const NAMESPACE: HeaderName = HeaderName::from_static("x-consul-namespace");
const READ_METHODS: &str = "OPTIONS,GET";
const WRITE_METHODS: &str = "OPTIONS,PUT";

/// Marks a response that is already indented and compressed and has the common headers, so that the
/// middleware does not apply the [`Presentation`] again.
#[derive(Clone, Copy, Debug)]
pub(crate) struct Finished;

/// A function that adds a group's routes.
pub(crate) type RouteGroup = fn(Routes) -> Routes;

/// The handlers of one path, by HTTP method.
type Methods = MethodRouter<SharedApp>;

/// A router builder to which each endpoint group adds its routes.
#[derive(Debug, Default)]
pub(crate) struct Routes {
    router: Router<SharedApp>,
    /// Each path with the value of its `Allow` header, for generating the API reference.
    #[cfg(test)]
    pub(super) listed: Vec<(String, &'static str)>,
}

impl Routes {
    /// Routes GET and HEAD for exactly `path`.
    pub(crate) fn read<T: 'static>(self, path: &str, handler: impl Handler<T, SharedApp>) -> Self {
        self.methods(path, get(handler), READ_METHODS)
    }

    /// Routes GET and HEAD for every path under `prefix`, which ends in a slash. The remainder,
    /// possibly empty, is the [`PathTail`].
    pub(crate) fn read_prefix<T: 'static>(
        self,
        prefix: &str,
        handler: impl Handler<T, SharedApp>,
    ) -> Self {
        self.methods_prefix(prefix, get(handler), READ_METHODS)
    }

    /// Routes PUT for exactly `path`.
    pub(crate) fn write<T: 'static>(self, path: &str, handler: impl Handler<T, SharedApp>) -> Self {
        self.methods(path, put(handler), WRITE_METHODS)
    }

    /// Routes PUT for every path under `prefix`, which ends in a slash. The remainder is the
    /// [`PathTail`].
    pub(crate) fn write_prefix<T: 'static>(
        self,
        prefix: &str,
        handler: impl Handler<T, SharedApp>,
    ) -> Self {
        self.methods_prefix(prefix, put(handler), WRITE_METHODS)
    }

    /// Routes several methods for exactly `path`. `allow` is the value of the `Allow` header.
    pub(crate) fn methods(mut self, path: &str, router: Methods, allow: &'static str) -> Self {
        // This assertion catches an endpoint that was implemented but is still listed as
        // unsupported.
        let is_supported = unsupported::reason(path).is_none();
        debug_assert!(is_supported, "{path} is listed as unsupported");
        let router = router
            .options(async move || [(ALLOW, allow)])
            .fallback(async move |method: Method| method_not_allowed(&method, allow));
        #[cfg(test)]
        self.listed.push((path.to_owned(), allow));
        self.router = self.router.route(path, router);
        self
    }

    /// Routes several methods for every path under `prefix`, which ends in a slash. The remainder
    /// is the [`PathTail`].
    pub(crate) fn methods_prefix(self, prefix: &str, router: Methods, allow: &'static str) -> Self {
        // A wildcard does not match an empty tail, so the bare prefix needs its own route.
        let wildcard = format!("{prefix}{{*tail}}");
        self.methods(prefix, router.clone(), allow).methods(&wildcard, router, allow)
    }

    /// Builds the router from these routes and those of `groups`.
    pub(crate) fn into_router(mut self, groups: &[RouteGroup], app: SharedApp) -> Router {
        for add_routes in groups {
            self = add_routes(self);
        }
        // A route layer runs only for matched paths, so the fallback bypasses the middleware.
        self.router
            .route_layer(from_fn_with_state(app.clone(), common_middleware))
            .fallback(unsupported::fallback)
            .with_state(app)
    }
}

fn method_not_allowed(method: &Method, allow: &'static str) -> Response {
    let text = format!("method {method} not allowed");
    let error = ApiError::new(StatusCode::METHOD_NOT_ALLOWED, text);
    ([(ALLOW, allow)], error).into_response()
}

/// Middleware for every route. Checks the body size and the namespace before the handler
/// runs, then indents and compresses the response and adds the common headers.
async fn common_middleware(
    State(app): State<SharedApp>,
    path_params: Result<RawPathParams, RawPathParamsRejection>,
    mut request: Request,
    next: Next,
) -> Response {
    // Choose the presentation now, because the handler consumes the request. The query is not
    // parsed yet, so `?pretty` is applied below.
    let mut presentation = Presentation::new(&app, request.headers(), &Query::default());
    let audited = match AuditedRequest::start(&app, &request) {
        Some(audited) => Some(Box::pin(audited).await),
        None => None,
    };

    let head = validate_head(&app, &request, path_params.as_ref().ok());
    let response = match head {
        Ok(ParsedHead { query, tail }) => {
            if query.has("pretty") {
                presentation.is_pretty = true;
            }
            // Pass on the parsed values, so that extractors need not parse them again.
            request.extensions_mut().insert(query);
            request.extensions_mut().insert(tail);
            // The permit keeps the request body charged to the memory budget until the handler
            // returns. A handler that waits, for example for a write, still has the body in memory.
            let _permit = BodyPermit::attach(&mut request);
            next.run(request).await
        }
        Err(error) => error.into_response(),
    };

    if let Some(audited) = audited {
        Box::pin(audited.finish(&app, response.status())).await;
    }
    if response.extensions().get::<Finished>().is_some() {
        return response;
    }
    let mut response = presentation.transform_response(response).await;
    presentation.set_common_headers(response.headers_mut());
    response
}

/// The parts of a request's head that the middleware parses for the extractors.
struct ParsedHead {
    query: Query,
    tail: PathTail,
}

/// Checks the declared body size and the namespace, and parses the query and the path.
/// `path_params` is `None` if the router could not decode the path.
///
/// The body is not read, so a rejected request's body is never buffered.
fn validate_head(
    app: &App,
    request: &Request,
    path_params: Option<&RawPathParams>,
) -> ApiResult<ParsedHead> {
    body::validate_length(request, app)?;
    let query = Query::parse(request.uri().query().unwrap_or_default())?;
    validate_namespace(&query, request.headers())?;
    // Clients recognise this status and text as meaning that ACLs are disabled.
    if !app.api.access().config.enabled && is_acl_path(request.uri().path()) {
        return Err(ApiError::new(StatusCode::UNAUTHORIZED, "ACL support disabled"));
    }

    let Some(path_params) = path_params else {
        return Err(ApiError::bad_request("path is not UTF-8 once it is decoded"));
    };
    // A route has at most one parameter: the wildcard tail.
    let tail = path_params.iter().next().map_or("", |(_, tail)| tail);
    Ok(ParsedHead { query, tail: PathTail(tail.to_owned()) })
}

/// Rejects a request that names a namespace other than `default` in its query, has an
/// `X-Consul-Namespace` header, or names a partition.
pub(super) fn validate_namespace(query: &Query, headers: &HeaderMap) -> ApiResult<()> {
    for key in ["ns", "namespace"] {
        if query.get_non_empty(key).is_some_and(|namespace| namespace != "default") {
            return Err(enterprise_only(&format!("query parameter: \"{key}\""), "Namespaces"));
        }
    }
    if headers.contains_key(NAMESPACE) {
        return Err(enterprise_only("header: \"X-Consul-Namespace\"", "Namespaces"));
    }
    // `ap` is short for admin partition.
    for key in ["partition", "ap"] {
        if query.get_non_empty(key).is_some() {
            return Err(enterprise_only(&format!("query parameter: \"{key}\""), "Partitions"));
        }
    }
    Ok(())
}

/// Builds the error for a request whose `source` asks for an unsupported `feature`. The wording is
/// that of Consul's community edition.
fn enterprise_only(source: &str, feature: &str) -> ApiError {
    ApiError::bad_request(format!(
        "Bad request: Invalid {source} - {feature} are a Consul Enterprise feature"
    ))
}

impl Presentation {
    pub(crate) fn new(app: &App, headers: &HeaderMap, query: &Query) -> Self {
        let acl = &app.api.access().config;
        Self {
            is_pretty: app.control.description().development || query.has("pretty"),
            accepts_gzip: accepts_gzip(headers),
            default_policy: if acl.enabled { acl.default_policy.into() } else { "allow" },
        }
    }
}

/// Returns whether `Accept-Encoding` (RFC 9110 §12.5.3) lists gzip with a weight above zero. No
/// other coding is needed, since an uncompressed response is always considered acceptable.
pub(super) fn accepts_gzip(headers: &HeaderMap) -> bool {
    headers
        .get_all(ACCEPT_ENCODING)
        .iter()
        .filter_map(|value| value.to_str().ok())
        .flat_map(|value| value.split(','))
        .any(is_acceptable_gzip)
}

/// Returns whether a coding such as `gzip;q=0.5` is gzip with a weight above zero.
fn is_acceptable_gzip(coding: &str) -> bool {
    let mut parts = coding.split(';').map(str::trim);
    let name = parts.next().unwrap_or_default();
    name.eq_ignore_ascii_case("gzip") && !parts.any(is_zero_weight)
}

fn is_zero_weight(parameter: &str) -> bool {
    let Some(("q" | "Q", text)) = parameter.split_once('=') else {
        return false;
    };
    text.parse::<f32>().is_ok_and(|weight| weight <= 0.0)
}

#[cfg(test)]
mod tests {
    use axum::http::header::HeaderValue;

    use super::*;

    #[test]
    fn gzip_is_used_only_when_accepted() {
        let accepts = |value: &'static str| {
            let mut headers = HeaderMap::new();
            headers.insert(ACCEPT_ENCODING, HeaderValue::from_static(value));
            accepts_gzip(&headers)
        };
        for value in ["gzip", "deflate, GZIP;q=0.5", "br, gzip"] {
            assert!(accepts(value), "{value}");
        }
        for value in ["", "identity", "gzip;q=0", "gzip; q=0.0", "*", "x-gzip"] {
            assert!(!accepts(value), "{value}");
        }
    }
}
