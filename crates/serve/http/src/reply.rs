//! Response headers for reads of replicated state, which blocking queries depend on.

use std::time::Duration;

use axum::http::HeaderMap;
use axum::http::header::{AGE, HeaderName, HeaderValue};

use herald_types::{Consistency, Index};

const INDEX: HeaderName = HeaderName::from_static("x-consul-index");
const KNOWN_LEADER: HeaderName = HeaderName::from_static("x-consul-knownleader");
const LAST_CONTACT: HeaderName = HeaderName::from_static("x-consul-lastcontact");
const FILTERED: HeaderName = HeaderName::from_static("x-consul-results-filtered-by-acls");
const CACHE: HeaderName = HeaderName::from_static("x-cache");

/// Adds the cache headers for `?cached`: a hit with its `age`, or a miss if that is `None`.
pub(crate) fn set_cache_headers(headers: &mut HeaderMap, age: Option<Duration>) {
    if let Some(age) = age {
        headers.insert(CACHE, HeaderValue::from_static("HIT"));
        headers.insert(AGE, HeaderValue::from(age.as_secs()));
    } else {
        headers.insert(CACHE, HeaderValue::from_static("MISS"));
    }
}

/// Adds `X-Consul-Results-Filtered-By-ACLs` if the rules of the caller's token could hide rows.
pub(crate) fn set_filtered_header(headers: &mut HeaderMap, is_filtered: bool) {
    if is_filtered {
        headers.insert(FILTERED, HeaderValue::from_static("true"));
    }
}

/// Returns the name of a consistency level as it appears in responses.
pub(crate) fn consistency_name(consistency: Consistency) -> &'static str {
    match consistency {
        Consistency::Default => "leader",
        Consistency::Consistent => "consistent",
        Consistency::Stale => "stale",
    }
}

/// Adds only `X-Consul-Index`, for responses served from this agent's own memory.
pub(crate) fn set_index_header(headers: &mut HeaderMap, index: Index) {
    headers.insert(INDEX, HeaderValue::from(index.0));
}

/// Adds the known-leader and last-contact headers, without an index.
pub(crate) fn set_freshness_headers(
    headers: &mut HeaderMap,
    known_leader: bool,
    last_contact: Duration,
) {
    let known = HeaderValue::from_static(if known_leader { "true" } else { "false" });
    let contact_millis = u64::try_from(last_contact.as_millis()).unwrap_or(u64::MAX);
    headers.insert(KNOWN_LEADER, known);
    headers.insert(LAST_CONTACT, HeaderValue::from(contact_millis));
}

/// Adds the headers of a failed read.
pub(crate) fn set_failed_read_headers(headers: &mut HeaderMap) {
    // Index 1 rather than 0, which clients treat as "no index".
    set_index_header(headers, Index(1));
    let known_leader = false;
    set_freshness_headers(headers, known_leader, Duration::ZERO);
}
