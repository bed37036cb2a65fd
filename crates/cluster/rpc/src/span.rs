//! The spans of calls, and the lines that are logged when they end.
//!
//! The lines omit the text of a method's error, which may repeat a secret from the request.

use std::net::{IpAddr, SocketAddr};

use tracing::Span;
use tracing::field::Empty;

/// Returns the span of a call of `method` that this server serves for `peer`.
pub fn served_span(method: &str, peer: IpAddr) -> Span {
    // `record_accessor` fills in `accessor` once the call's token is known.
    tracing::debug_span!("rpc", rpc = method, peer = %peer.to_canonical(), accessor = Empty)
}

pub(crate) fn log_served<T, E>(result: &Result<T, E>) {
    tracing::debug!(ok = result.is_ok(), "served a call");
}

/// Returns the span of a call of `method` that this agent makes to `server`.
pub(crate) fn outbound_span(method: &str, server: SocketAddr) -> Span {
    tracing::debug_span!("call", call = method, %server)
}

pub(crate) fn log_outbound<T, E>(result: &Result<T, E>) {
    tracing::debug!(ok = result.is_ok(), "called a server");
}
