//! How a response is presented to its caller: indentation, compression and common headers.

use std::io::Write as _;

use axum::body::{Body, Bytes};
use axum::http::HeaderMap;
use axum::http::header::{
    CONTENT_ENCODING, CONTENT_LENGTH, CONTENT_TYPE, HeaderName, HeaderValue, VARY,
};
use axum::response::{IntoResponse, Response};
use flate2::Compression;
use flate2::write::GzEncoder;
use http_body_util::BodyExt;

use crate::blocking::run_blocking;
use crate::error::ApiError;
use crate::json;

const NO_SNIFF: HeaderName = HeaderName::from_static("x-content-type-options");
/// The header that reports the default ACL policy. Without ACLs, its value is `allow`.
const DEFAULT_POLICY: HeaderName = HeaderName::from_static("x-consul-default-acl-policy");
/// Response bodies larger than this are indented and compressed on a blocking thread.
const MAX_INLINE_BYTES: usize = 64 * 1024;

/// A body below this size fits in one packet either way, so it is not compressed.
const MIN_GZIP_BYTES: usize = 1_400;

/// The indentation, compression and common headers of the response to one request.
#[derive(Clone, Copy, Debug)]
pub(crate) struct Presentation {
    pub(crate) is_pretty: bool,
    pub(crate) accepts_gzip: bool,
    /// The value of `X-Consul-Default-Acl-Policy`: `allow` or `deny`.
    pub(crate) default_policy: &'static str,
}

impl Presentation {
    pub(crate) fn set_common_headers(self, headers: &mut HeaderMap) {
        headers.insert(VARY, HeaderValue::from_static("Accept-Encoding"));
        // Responses can echo user data, which a browser must not reinterpret as HTML.
        headers.insert(NO_SNIFF, HeaderValue::from_static("nosniff"));
        headers.insert(DEFAULT_POLICY, HeaderValue::from_static(self.default_policy));
    }

    /// Indents a JSON body and compresses it, as requested, and updates its `headers`.
    pub(crate) fn transform(self, headers: &mut HeaderMap, mut body: Bytes) -> Bytes {
        // Remove `Content-Length`, because the steps below may change the length of the body.
        headers.remove(CONTENT_LENGTH);
        if self.is_pretty && headers.get(CONTENT_TYPE) == Some(&json::MEDIA_TYPE) {
            body = json::indent(&body).into();
        }
        // The web console's files are already compressed.
        if self.accepts_gzip
            && body.len() >= MIN_GZIP_BYTES
            && !headers.contains_key(CONTENT_ENCODING)
        {
            headers.insert(CONTENT_ENCODING, HeaderValue::from_static("gzip"));
            // A response is often compressed for one reader only, so speed matters more than size.
            body = gzip(&body, Compression::fast());
        }
        body
    }

    /// Applies [`Presentation::transform`] to a response.
    pub(crate) async fn transform_response(self, response: Response) -> Response {
        // Streams have no known length and pass through unchanged, as do empty bodies.
        let length = axum::body::HttpBody::size_hint(response.body()).exact().unwrap_or(0);
        let may_compress = self.accepts_gzip && length >= MIN_GZIP_BYTES as u64;
        let may_change = self.is_pretty || may_compress;
        if length == 0 || !may_change {
            return response;
        }

        let (mut parts, body) = response.into_parts();
        let Ok(collected) = body.collect().await else {
            return ApiError::internal("response body ended early").into_response();
        };
        let transform = move || {
            let body = self.transform(&mut parts.headers, collected.to_bytes());
            Response::from_parts(parts, Body::from(body))
        };
        // Only a small body is transformed here. A large body would stall the other requests on
        // this runtime thread.
        if length <= MAX_INLINE_BYTES as u64 {
            return transform();
        }
        run_blocking(transform).await.into_response()
    }
}

/// Compresses bytes in memory.
pub(crate) fn gzip(bytes: &[u8], level: Compression) -> Bytes {
    // The capacity is only a guess at the compressed size.
    let mut encoder = GzEncoder::new(Vec::with_capacity(bytes.len() / 4), level);
    encoder
        .write_all(bytes)
        .and_then(|()| encoder.finish())
        .expect("compressing into memory does not fail")
        .into()
}
