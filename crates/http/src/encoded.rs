//! The encoded response to a read, in the form in which callers share it, and the shortcut that
//! answers a repeated read before the router.

use std::sync::OnceLock;

use axum::body::{Body, Bytes, HttpBody};
use axum::http::{HeaderMap, Method, Request, StatusCode};
use axum::response::Response;
use futures_util::FutureExt as _;
use http_body_util::BodyExt as _;

use herald_api::{Cacheable, ReadMeta};
use herald_base::conn_limit::quota::SharedBytes;
use herald_types::Consistency;

use crate::app::App;
use crate::extract::{parse_context, token_context};
use crate::query::Query;
use crate::reply;
use crate::routes::{Presentation, validate_namespace};
use crate::server::response_budget::MAX_EXEMPT_HTTP2_BYTES;

/// The parameters that decide when and for whom a read is answered, but not with which rows.
const CALLER_PARAMETERS: [&str; 5] = ["index", "wait", "token", "stale", "consistent"];
/// The paths whose responses are cached.
const CACHED_PATHS: [&str; 3] = ["/v1/kv/", "/v1/health/", "/v1/catalog/"];

/// A finished response, except for the headers that differ among callers.
#[derive(Debug)]
pub(crate) struct EncodedResponse {
    status: StatusCode,
    headers: HeaderMap,
    /// All headers of the first caller's response. Most callers get the same, and copying a whole map
    /// takes a third of the time of building one.
    usual_headers: OnceLock<((ReadMeta, Consistency), HeaderMap)>,
    body: SharedBytes,
    options: HeaderOptions,
}

/// Which of the optional headers of a read are sent.
#[derive(Clone, Copy, Debug)]
pub(crate) struct HeaderOptions {
    /// `X-Consul-Effective-Consistency`.
    pub(crate) consistency: bool,
    /// `X-Consul-Results-Filtered-By-ACLs`.
    pub(crate) filtering: bool,
}

impl EncodedResponse {
    /// Indents and compresses `response`, whose body must be in memory, and adds the common headers.
    pub(crate) fn new(
        response: Response,
        presentation: Presentation,
        options: HeaderOptions,
    ) -> Self {
        let (mut parts, body) = response.into_parts();
        let collected = body.collect().now_or_never().and_then(Result::ok);
        let bytes = collected.expect("the body is in memory").to_bytes();
        let bytes = presentation.transform(&mut parts.headers, bytes);
        presentation.set_common_headers(&mut parts.headers);
        // Give back the spare capacity, which the cache would not count.
        let bytes = Bytes::from(Vec::from(bytes).into_boxed_slice());
        Self {
            status: parts.status,
            headers: parts.headers,
            usual_headers: OnceLock::new(),
            body: SharedBytes::new(bytes),
            options,
        }
    }

    /// Builds the response for one caller.
    pub(crate) fn to_response(
        &self,
        app: &App,
        meta: ReadMeta,
        consistency: Consistency,
    ) -> Response {
        let mut response = Response::new(Body::from(self.body.bytes.clone()));
        *response.status_mut() = self.status;
        let build = || self.read_headers(app, meta, consistency);
        let (usual, headers) = self.usual_headers.get_or_init(|| ((meta, consistency), build()));
        *response.headers_mut() =
            if *usual == (meta, consistency) { headers.clone() } else { build() };
        // The budget charges all senders of these bytes once. Small responses are exempt from it.
        if self.size() > MAX_EXEMPT_HTTP2_BYTES {
            response.extensions_mut().insert(self.body.clone());
        }
        response
    }

    fn read_headers(&self, app: &App, mut meta: ReadMeta, consistency: Consistency) -> HeaderMap {
        meta.is_filtered &= self.options.filtering;
        let consistency = self.options.consistency.then_some(consistency);
        let mut headers = self.headers.clone();
        reply::set_read_headers(&mut headers, app, meta, consistency);
        headers
    }
}

impl Cacheable for EncodedResponse {
    fn size(&self) -> usize {
        self.body.bytes.len()
    }
}

/// Returns what identifies the body of the response to a read.
pub(crate) fn response_form(path: &str, query: &Query, presentation: Presentation) -> Vec<u8> {
    let mut form = Vec::with_capacity(path.len() + 64);
    form.push(presentation.accepts_gzip.into());
    let pairs = query.pairs().filter(|(name, _)| !CALLER_PARAMETERS.contains(name));
    for part in std::iter::once(path).chain(pairs.flat_map(<[_; 2]>::from)) {
        form.extend_from_slice(part.as_bytes());
        // UTF-8 never contains this byte.
        form.push(0xff);
    }
    form
}

/// Answers a read whose response is cached and still current. This takes half the CPU time of the
/// way through the router, which handles everything else, including every error.
pub(crate) fn cached_response(app: &App, request: &Request<impl HttpBody>) -> Option<Response> {
    let (path, headers) = (request.uri().path(), request.headers());
    let may_be_cached = request.method() == Method::GET
        && CACHED_PATHS.iter().any(|prefix| path.starts_with(prefix))
        && request.body().is_end_stream();
    if !may_be_cached {
        return None;
    }
    let query = Query::parse(request.uri().query().unwrap_or_default()).ok()?;
    // `?cached` has headers of its own, both in the request and in the response.
    if query.has("cached") || validate_namespace(&query, headers).is_err() {
        return None;
    }
    let mut context = token_context(&app.api, headers, &query);
    parse_context(&mut context, &query).ok()?;
    let form = response_form(path, &query, Presentation::new(app, headers, &query));
    let (encoded, meta) = app.api.read_cached(&context, &app.responses, &form)?;
    Some(encoded.to_response(app, meta, context.consistency))
}
