//! The span of a request, and the line that is logged for its response.

use std::fmt::Display;

use axum::body::Body;
use axum::http::{Request, Response};
use percent_encoding::percent_decode_str;
use tracing::Span;
use tracing::field::Empty;

use super::path::clean;
use crate::authorize::is_acl_path;

/// The position of the first ID in a path of ACLs or sessions, as in `/v1/acl/token/ID`. The empty
/// segment before the first slash has position 0.
const FIRST_ID_SEGMENT: usize = 4;
/// The segments that are not IDs, although they can appear at or after that position.
const ROUTE_SEGMENTS: [&str; 6] = ["", "authorize", "clone", "name", "preview", "self"];
/// The length of a UUID as text.
const UUID_BYTES: usize = 36;

/// Returns the span of `request`. It omits the query, which may hold a token.
pub(super) fn request_span<B>(request: &Request<B>, peer: impl Display) -> Span {
    tracing::debug_span!(
        "http",
        method = request.method().as_str(),
        path = %without_secrets(request.uri().path()),
        %peer,
        // This field is filled in once the request's token has been resolved.
        accessor = Empty,
    )
}

pub(super) fn log_response(response: &Response<Body>) {
    tracing::debug!(status = response.status().as_u16(), "served a request");
}

/// Normalises `path`, and replaces each segment that may be a secret with `{id}`.
fn without_secrets(path: &str) -> String {
    // Normalise first, or a path such as `//v1/acl/` would not match its prefix.
    let path = clean(path);
    // Legacy clients send a token's secret in the path, and other clients do so by mistake. Anyone
    // who knows a session's ID can release the session's locks.
    let may_have_secrets = is_acl_path(&path) || path.starts_with("/v1/session/");

    let mut segments: Vec<_> = path.split('/').collect();
    for (position, segment) in segments.iter_mut().enumerate() {
        let is_id = position >= FIRST_ID_SEGMENT && !ROUTE_SEGMENTS.contains(segment);
        // A UUID is hidden in any path. The ID of a prepared query lets anyone use the query's
        // token, and the KV keys of a semaphore contain session IDs.
        if (may_have_secrets && is_id) || contains_uuid(segment) {
            *segment = "{id}";
        }
    }
    segments.join("/")
}

fn contains_uuid(segment: &str) -> bool {
    // The handlers see the decoded segment, so an escape must not hide a UUID from this check.
    let decoded: Vec<u8> = percent_decode_str(segment).collect();
    decoded.windows(UUID_BYTES).any(|window| {
        let has_only_uuid_bytes =
            window.iter().all(|&byte| byte.is_ascii_hexdigit() || byte == b'-');
        has_only_uuid_bytes && window.contains(&b'-')
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn ids_of_tokens_and_sessions_are_hidden_in_any_form() {
        for (path, logged) in [
            ("/v1/acl/token/secret", "/v1/acl/token/{id}"),
            ("/v1/acl/token/secret/clone", "/v1/acl/token/{id}/clone"),
            ("/v1/acl/info/se/cret", "/v1/acl/info/{id}/{id}"),
            ("/v1/acl/misspelt/secret", "/v1/acl/misspelt/{id}"),
            ("//v1/kv/../acl/./destroy/secret", "/v1/acl/destroy/{id}"),
            ("/v1/agent/token/secret", "/v1/agent/token/{id}"),
            ("/v1/session/renew/secret", "/v1/session/renew/{id}"),
        ] {
            assert_eq!(without_secrets(path), logged, "{path}");
        }
    }

    #[test]
    fn uuid_is_hidden_in_any_path() {
        for logged in ["/v1/query/{id}/execute", "/v1/kv/semaphore/{id}", "/{id}"] {
            let path = logged.replace("{id}", "8c0e5a43-7b1d-4f60-9A55-0f2d6c3e1b77");
            assert_eq!(without_secrets(&path), logged);
        }
    }

    #[test]
    fn uuid_is_hidden_behind_escapes_and_within_a_segment() {
        for segment in [
            "semaphore%2F8c0e5a43-7b1d-4f60-9a55-0f2d6c3e1b77",
            "8c0e5a43%2D7b1d-4f60-9a55-0f2d6c3e1b77",
            "8c0e5a43-7b1d-4f60-9a55-0f2d6c3e1b77.lock",
        ] {
            assert_eq!(without_secrets(&format!("/v1/kv/{segment}")), "/v1/kv/{id}");
        }
    }

    #[test]
    fn other_paths_are_kept() {
        for path in [
            "/",
            "/v1/acl/token/",
            "/v1/acl/token/self",
            "/v1/health/service/web",
            "/v1/kv/app/v1/acl/a/b",
            "/v1/session/create",
        ] {
            assert_eq!(without_secrets(path), path);
        }
    }
}
