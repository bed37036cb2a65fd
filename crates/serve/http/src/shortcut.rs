//! Serves encoded responses, and answers a repeated read from the cache before it reaches the
//! router.

use axum::body::{Body, HttpBody};
use axum::http::{HeaderMap, Method, Request};
use axum::response::Response;

use herald_api::{Cacheable, ReadMeta};
use herald_types::Consistency;

use crate::app::App;
use crate::encoded::{CallerHeaders, EncodedResponse, response_key};
use crate::extract::{parse_context, token_context};
use crate::presentation::Presentation;
use crate::query::Query;
use crate::read_headers::set_read_headers;
use crate::routes::validate_namespace;
use crate::server::response_budget::MAX_EXEMPT_HTTP2_BYTES;

/// The prefixes of the paths whose responses are cached.
const CACHED_PATHS: [&str; 3] = ["/v1/kv/", "/v1/health/", "/v1/catalog/"];

impl EncodedResponse {
    /// Builds the response for one caller.
    pub(crate) fn to_response(
        &self,
        app: &App,
        meta: ReadMeta,
        consistency: Consistency,
    ) -> Response {
        let mut response = Response::new(Body::from(self.body.bytes.clone()));
        *response.status_mut() = self.status;
        *response.headers_mut() = self.headers_for_caller(app, meta, consistency);

        // This extension identifies the body, so that the `ResponseBudget` charges it only once
        // however many responses share it. Small bodies are exempt from the budget and need no
        // extension. Of the two limits for that exemption, HTTP/2's is the lower.
        if self.size() > MAX_EXEMPT_HTTP2_BYTES {
            response.extensions_mut().insert(self.body.clone());
        }
        response
    }

    /// Copies the first caller's headers if they apply to this caller too. Otherwise, builds them.
    fn headers_for_caller(&self, app: &App, meta: ReadMeta, consistency: Consistency) -> HeaderMap {
        let first = self.first_headers.get_or_init(|| CallerHeaders {
            meta,
            consistency,
            headers: self.build_headers(app, meta, consistency),
        });
        if first.meta == meta && first.consistency == consistency {
            first.headers.clone()
        } else {
            self.build_headers(app, meta, consistency)
        }
    }

    fn build_headers(&self, app: &App, mut meta: ReadMeta, consistency: Consistency) -> HeaderMap {
        if !self.options.filtering {
            meta.is_filtered = false;
        }
        let consistency = self.options.consistency.then_some(consistency);
        let mut headers = self.headers.clone();
        set_read_headers(&mut headers, app, meta, consistency);
        headers
    }
}

/// Answers a read whose response is cached and still current. This takes half the CPU time of a
/// pass through the router.
///
/// Returns `None` for any other request, including an invalid one. The router then handles the
/// request and reports any error.
pub(crate) fn cached_response(app: &App, request: &Request<impl HttpBody>) -> Option<Response> {
    let path = request.uri().path();
    let headers = request.headers();
    let may_be_cached = request.method() == Method::GET
        && CACHED_PATHS.iter().any(|prefix| path.starts_with(prefix))
        && request.body().is_end_stream();
    if !may_be_cached {
        return None;
    }

    let query = Query::parse(request.uri().query().unwrap_or_default()).ok()?;
    // Leave `?cached` to the router, which evaluates `Cache-Control` and adds `X-Cache` and `Age`.
    if query.has("cached") || validate_namespace(&query, headers).is_err() {
        return None;
    }
    let mut context = token_context(&app.api, headers, &query);
    parse_context(&mut context, &query).ok()?;

    let key = response_key(path, &query, Presentation::new(app, headers, &query));
    let (encoded, meta) = app.api.read_cached(&context, &app.responses, &key)?;
    Some(encoded.to_response(app, meta, context.consistency))
}
