//! The encoded response to a read, in the form in which callers share it.

use std::sync::OnceLock;

use axum::body::Bytes;
use axum::http::{HeaderMap, StatusCode};
use axum::response::Response;
use futures_util::FutureExt as _;
use http_body_util::BodyExt as _;

use herald_api::{Cacheable, ReadMeta};
use herald_runtime::conn_limit::quota::SharedBytes;
use herald_types::Consistency;

use crate::presentation::Presentation;
use crate::query::Query;

/// The query parameters that are left out of a cache key. They decide when a read is answered and
/// on whose behalf, but they do not select rows.
const CALLER_PARAMETERS: [&str; 5] = ["index", "wait", "token", "stale", "consistent"];
/// The capacity that a cache key reserves for the query parameters.
const TYPICAL_QUERY_BYTES: usize = 64;
/// Ends each part of a cache key. UTF-8 never contains this byte.
const KEY_PART_END: u8 = 0xff;

/// A finished response, except for the headers that differ among callers.
#[derive(Debug)]
pub(crate) struct EncodedResponse {
    pub(crate) status: StatusCode,
    /// The headers that are the same for every caller.
    pub(crate) headers: HeaderMap,
    /// All headers of the first caller's response. Most callers get the same headers, and copying a
    /// whole map takes a third of the time of building one.
    pub(crate) first_headers: OnceLock<CallerHeaders>,
    pub(crate) body: SharedBytes,
    pub(crate) options: HeaderOptions,
}

/// All headers of one caller's response, with the values from which they were built.
#[derive(Debug)]
pub(crate) struct CallerHeaders {
    pub(crate) meta: ReadMeta,
    pub(crate) consistency: Consistency,
    pub(crate) headers: HeaderMap,
}

/// Which of the optional headers of a read are sent.
#[derive(Clone, Copy, Debug)]
pub(crate) struct HeaderOptions {
    /// Whether `X-Consul-Effective-Consistency` is sent.
    pub(crate) consistency: bool,
    /// Whether `X-Consul-Results-Filtered-By-ACLs` may be sent.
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
        // A body that is in memory is ready at the first poll, so there is nothing to await.
        let collected = body.collect().now_or_never().and_then(Result::ok);
        let original = collected.expect("the body is in memory").to_bytes();

        let transformed = presentation.transform(&mut parts.headers, original);
        presentation.set_common_headers(&mut parts.headers);

        // Release the buffer's spare capacity, because the cache counts only the length of a body.
        let bytes = Bytes::from(Vec::from(transformed).into_boxed_slice());
        Self {
            status: parts.status,
            headers: parts.headers,
            first_headers: OnceLock::new(),
            body: SharedBytes::new(bytes),
            options,
        }
    }
}

impl Cacheable for EncodedResponse {
    fn size(&self) -> usize {
        self.body.bytes.len()
    }
}

/// Returns the cache key that identifies the body of the response to a read.
pub(crate) fn response_key(path: &str, query: &Query, presentation: Presentation) -> Vec<u8> {
    let mut key = Vec::with_capacity(path.len() + TYPICAL_QUERY_BYTES);
    // Indentation needs no byte of its own: `?pretty` is among the parameters below, and
    // development mode is the same for every request.
    key.push(u8::from(presentation.accepts_gzip));
    push_key_part(&mut key, path);
    for (name, value) in query.pairs() {
        if !CALLER_PARAMETERS.contains(&name) {
            push_key_part(&mut key, name);
            push_key_part(&mut key, value);
        }
    }
    key
}

fn push_key_part(key: &mut Vec<u8>, part: &str) {
    key.extend_from_slice(part.as_bytes());
    key.push(KEY_PART_END);
}
