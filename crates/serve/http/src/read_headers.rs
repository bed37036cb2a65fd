//! Sets all headers of a read, including those that depend on the agent's settings.

use axum::http::HeaderMap;
use axum::http::header::{HeaderName, HeaderValue};

use herald_api::ReadMeta;
use herald_types::Consistency;

use crate::app::App;
use crate::reply::{
    consistency_name, set_filtered_header, set_freshness_headers, set_index_header,
};

const CONSISTENCY: HeaderName = HeaderName::from_static("x-consul-effective-consistency");
const TRANSLATE: HeaderName = HeaderName::from_static("x-consul-translate-addresses");

/// Adds the headers of a successful read: index, freshness, consistency and address translation.
/// The consistency header is omitted if `consistency` is `None`.
pub(crate) fn set_read_headers(
    headers: &mut HeaderMap,
    app: &App,
    meta: ReadMeta,
    consistency: Option<Consistency>,
) {
    set_index_header(headers, meta.index);
    set_freshness_headers(headers, meta.known_leader, meta.last_contact);
    if let Some(consistency) = consistency {
        headers.insert(CONSISTENCY, HeaderValue::from_static(consistency_name(consistency)));
    }
    set_filtered_header(headers, meta.is_filtered);
    // This tells clients that rows from remote datacenters carry WAN addresses.
    if app.api.translates_wan_addresses() {
        headers.insert(TRANSLATE, HeaderValue::from_static("true"));
    }
}
