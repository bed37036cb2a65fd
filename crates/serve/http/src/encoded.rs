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

/// The parameters that decide when and for whom a read is answered, but not with which rows.
const CALLER_PARAMETERS: [&str; 5] = ["index", "wait", "token", "stale", "consistent"];

/// A finished response, except for the headers that differ among callers.
#[derive(Debug)]
pub(crate) struct EncodedResponse {
    pub(crate) status: StatusCode,
    pub(crate) headers: HeaderMap,
    /// All headers of the first caller's response. Most callers get the same, and copying a whole map
    /// takes a third of the time of building one.
    pub(crate) usual_headers: OnceLock<((ReadMeta, Consistency), HeaderMap)>,
    pub(crate) body: SharedBytes,
    pub(crate) options: HeaderOptions,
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
