//! Which handler answers which path and method, and what holds for all of them.

use std::convert::Infallible;
use std::io::Write as _;

use axum::Router;
use axum::body::{Body, Bytes};
use axum::extract::rejection::RawPathParamsRejection;
use axum::extract::{RawPathParams, Request, State};
use axum::handler::Handler;
use axum::http::header::{
    ACCEPT_ENCODING, ALLOW, CONTENT_ENCODING, CONTENT_LENGTH, CONTENT_TYPE, HeaderName,
    HeaderValue, VARY,
};
use axum::http::{HeaderMap, Method, StatusCode};
use axum::middleware::{Next, from_fn_with_state};
use axum::response::{IntoResponse, Response};
use axum::routing::{MethodRouter, get, put};
use flate2::Compression;
use flate2::write::GzEncoder;
use http_body_util::BodyExt;

use herald_api::{Resource, Right};
use herald_types::RequestContext;

use super::Shared;
use super::absent;
use super::error::ApiError;
use super::extract::{Tail, token};
use super::json;
use super::query::Query;
use crate::server::body;

const NAMESPACE: HeaderName = HeaderName::from_static("x-consul-namespace");
const NO_SNIFF: HeaderName = HeaderName::from_static("x-content-type-options");
/// Tells clients what a token without rules may do. Without access control it may do everything.
const DEFAULT_POLICY: HeaderName = HeaderName::from_static("x-consul-default-acl-policy");
const READ: &str = "OPTIONS,GET";
const WRITE: &str = "OPTIONS,PUT";
/// Longer bodies are compressed and indented on a thread that may block.
const QUICK_OCTETS_MAX: usize = 64 * 1024;

/// A function that adds the paths of a group, and the resource that guards them.
pub(crate) type Group = (fn(Routes) -> Routes, Option<Resource>);

/// The routes of all API groups: each group adds its own.
#[derive(Debug, Default)]
pub(crate) struct Routes {
    router: Router<Shared>,
    /// Each path with its methods, for the reference.
    #[cfg(test)]
    pub(super) listed: Vec<(String, &'static str)>,
}

impl Routes {
    /// A read at exactly `path`: GET and HEAD.
    pub(crate) fn read<H, T>(self, path: &str, handler: H) -> Self
    where
        H: Handler<T, Shared>,
        T: 'static,
    {
        self.add(path, get(handler), READ)
    }

    /// A read of everything below `prefix`, which ends in a slash; what follows the prefix is the
    /// [`Tail`], possibly empty.
    pub(crate) fn read_below<H, T>(self, prefix: &str, handler: H) -> Self
    where
        H: Handler<T, Shared>,
        T: 'static,
    {
        self.methods_below(prefix, get(handler), READ)
    }

    /// A write at exactly `path`: PUT.
    pub(crate) fn write<H, T>(self, path: &'static str, handler: H) -> Self
    where
        H: Handler<T, Shared>,
        T: 'static,
    {
        self.add(path, put(handler), WRITE)
    }

    /// A write to everything below `prefix`, which ends in a slash, with a [`Tail`].
    pub(crate) fn write_below<H, T>(self, prefix: &'static str, handler: H) -> Self
    where
        H: Handler<T, Shared>,
        T: 'static,
    {
        self.methods_below(prefix, put(handler), WRITE)
    }

    /// Several methods at exactly `path`; `allow` lists them.
    pub(crate) fn methods(
        self,
        path: &'static str,
        methods: MethodRouter<Shared, Infallible>,
        allow: &'static str,
    ) -> Self {
        self.add(path, methods, allow)
    }

    /// Several methods for everything below `prefix`, which ends in a slash, with a [`Tail`].
    pub(crate) fn methods_below(
        self,
        prefix: &str,
        methods: MethodRouter<Shared, Infallible>,
        allow: &'static str,
    ) -> Self {
        self.add(prefix, methods.clone(), allow)
            .add(&format!("{prefix}{{*tail}}"), methods, allow)
    }

    /// Makes the whole service of these routes and those of `groups`.
    pub(crate) fn finish(self, groups: &[Group], app: Shared) -> Router {
        let wrap = |routes: Self, guard| {
            routes
                .router
                .route_layer(from_fn_with_state((app.clone(), guard), around))
        };
        let groups = groups
            .iter()
            .map(|(add, guard)| wrap(add(Self::default()), *guard));
        groups
            .fold(wrap(self, None), Router::merge)
            .fallback(absent::answer)
            .with_state(app)
    }

    fn add(
        mut self,
        path: &str,
        methods: MethodRouter<Shared, Infallible>,
        allow: &'static str,
    ) -> Self {
        let absent = absent::reason(path);
        debug_assert!(absent.is_none(), "{path} is on the list of what is absent");
        let methods = methods
            .options(async move || [(ALLOW, allow)])
            .fallback(async move |method: Method| method_not_allowed(&method, allow));
        #[cfg(test)]
        self.listed.push((path.to_owned(), allow));
        self.router = self.router.route(path, methods);
        self
    }
}

fn method_not_allowed(method: &Method, allow: &'static str) -> Response {
    let text = format!("method {method} not allowed");
    let mut response = ApiError::new(StatusCode::METHOD_NOT_ALLOWED, text).into_response();
    response
        .headers_mut()
        .insert(ALLOW, HeaderValue::from_static(allow));
    response
}

/// Does for every known path what is the same for all: bounds, namespaces, rights, then indentation,
/// compression and headers of the answer.
async fn around(
    State((app, guard)): State<(Shared, Option<Resource>)>,
    tail: Result<RawPathParams, RawPathParamsRejection>,
    mut request: Request,
    next: Next,
) -> Response {
    let tail = match &tail {
        Ok(parts) => Ok(parts.iter().next().map_or("", |(_, tail)| tail)),
        Err(_) => Err(ApiError::bad_request(
            "path is not UTF-8 once it is decoded",
        )),
    };
    let zip = accepts_gzip(request.headers());
    let mut pretty = app.control.description().development;
    let checked =
        body::validate_length(request.headers(), app.bounds_of(request.uri()), &app.counts)
            .and_then(|()| Query::parse(request.uri().query().unwrap_or_default()))
            .and_then(|query| validate_namespace(&query, request.headers()).map(|()| query))
            .and_then(|query| authorize(&app, guard, &request, &query).map(|()| query))
            .and_then(|query| Ok((query, tail?.to_owned())));
    let response = match checked {
        Ok((query, tail)) => {
            pretty |= query.has("pretty");
            request.extensions_mut().insert(query);
            request.extensions_mut().insert(Tail(tail));
            next.run(request).await
        }
        Err(error) => error.into_response(),
    };
    let mut response = reshape(response, pretty, zip).await;
    let headers = response.headers_mut();
    headers.insert(VARY, HeaderValue::from_static("Accept-Encoding"));
    headers.insert(NO_SNIFF, HeaderValue::from_static("nosniff"));
    headers.insert(DEFAULT_POLICY, HeaderValue::from_static("allow"));
    response
}

/// Demands the right to read all of `guard` for a GET, and the right to change it for other methods.
fn authorize(
    app: &Shared,
    guard: Option<Resource>,
    request: &Request,
    query: &Query,
) -> Result<(), ApiError> {
    if let Some(resource) = guard {
        let context = RequestContext {
            token: token(request.headers(), query),
            ..RequestContext::default()
        };
        let right = Right {
            writes: !request.method().is_safe(),
            ..resource.read("")
        };
        app.api.authorize(&context, &[right])?;
    }
    Ok(())
}

/// Namespaces other than the default one do not exist; the header is not accepted at all. Neither is
/// a partition.
fn validate_namespace(query: &Query, headers: &HeaderMap) -> Result<(), ApiError> {
    let is_given = |key: &&&str| query.get_filled(key).is_some();
    let names_other = |key: &&str| query.get_filled(key).is_some_and(|name| name != "default");
    let (wrong, what) = if let Some(key) = ["ns", "namespace"].iter().find(|key| names_other(key)) {
        (format!("query parameter: \"{key}\""), "Namespaces")
    } else if headers.contains_key(NAMESPACE) {
        ("header: \"X-Consul-Namespace\"".to_owned(), "Namespaces")
    } else if let Some(key) = ["partition", "ap"].iter().find(|key| is_given(key)) {
        (format!("query parameter: \"{key}\""), "Partitions")
    } else {
        return Ok(());
    };
    Err(ApiError::bad_request(format!(
        "Bad request: Invalid {wrong} - {what} are a Consul Enterprise feature"
    )))
}

/// Indents JSON and compresses, as asked for.
async fn reshape(response: Response, pretty: bool, zip: bool) -> Response {
    let is_json = response.headers().get(CONTENT_TYPE) == Some(&json::MEDIA_TYPE);
    let pretty = pretty && is_json;
    let zip = zip && !response.headers().contains_key(CONTENT_ENCODING);
    let (mut parts, body) = response.into_parts();
    let whole = axum::body::HttpBody::size_hint(&body).exact();
    if !(pretty || zip) || whole.is_none_or(|octets| octets == 0) {
        return Response::from_parts(parts, body);
    }
    let Ok(collected) = body.collect().await else {
        return ApiError::internal("answer broke off").into_response();
    };
    let octets = collected.to_bytes();
    let work = move || {
        let octets = if pretty {
            json::indent(&octets).into()
        } else {
            octets
        };
        if zip {
            gzip(&octets, Compression::fast())
        } else {
            octets
        }
    };
    let quick = whole.is_some_and(|octets| octets <= QUICK_OCTETS_MAX as u64);
    let octets = if quick {
        work()
    } else {
        match tokio::task::spawn_blocking(work).await {
            Ok(octets) => octets,
            Err(_) => {
                return ApiError::internal("agent is stopping")
                    .retry()
                    .into_response();
            }
        }
    };
    parts.headers.remove(CONTENT_LENGTH);
    if zip {
        let encoding = HeaderValue::from_static("gzip");
        parts.headers.insert(CONTENT_ENCODING, encoding);
    }
    Response::from_parts(parts, Body::from(octets))
}

/// Compresses octets in memory.
pub(super) fn gzip(octets: &[u8], level: Compression) -> Bytes {
    let mut encoder = GzEncoder::new(Vec::with_capacity(octets.len() / 4), level);
    encoder
        .write_all(octets)
        .and_then(|()| encoder.finish())
        .expect("compressing into memory does not fail")
        .into()
}

/// Whether `Accept-Encoding` (RFC 9110 §12.5.3) names gzip with a weight above zero. Other
/// codings are never needed: uncompressed answers are always acceptable here.
pub(super) fn accepts_gzip(headers: &HeaderMap) -> bool {
    headers
        .get_all(ACCEPT_ENCODING)
        .iter()
        .filter_map(|value| value.to_str().ok())
        .flat_map(|value| value.split(','))
        .any(|coding| {
            let mut parts = coding.split(';').map(str::trim);
            let named = parts
                .next()
                .is_some_and(|name| name.eq_ignore_ascii_case("gzip"));
            let refused = parts.any(|part| {
                let weight = part.strip_prefix("q=").or_else(|| part.strip_prefix("Q="));
                weight.is_some_and(|weight| weight.parse::<f32>().is_ok_and(|weight| weight <= 0.0))
            });
            named && !refused
        })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn gzip_is_sent_only_where_it_is_accepted() {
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
