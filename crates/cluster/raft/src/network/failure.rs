//! Converts request failures to openraft's error types.

use std::time::Duration;

use openraft::errors::{NetworkError, RPCError, Unreachable};

use super::message::Response;
use crate::peer::PeerError;
use crate::types::Types;

pub(super) type RpcFailure = RPCError<Types>;

/// Awaits `response` for at most `limit`.
///
/// # Errors
/// A network error. After a timeout, its text is `timeout_message`.
pub(super) async fn await_response(
    response: impl Future<Output = Result<Response, PeerError>>,
    limit: Duration,
    timeout_message: &str,
) -> Result<Response, RpcFailure> {
    match tokio::time::timeout(limit, response).await {
        Ok(result) => result.map_err(network_error),
        Err(_) => Err(network_error(timeout_message)),
    }
}

/// Returns an error after which openraft backs off before it retries.
pub(super) fn unreachable_error(error: impl std::fmt::Display) -> RpcFailure {
    RPCError::Unreachable(Unreachable::from_string(error.to_string()))
}

pub(super) fn unexpected_response(response: &Response) -> RpcFailure {
    match response {
        // Report a server that has failed as unreachable, so that openraft backs off from it.
        Response::Failed(text) => unreachable_error(text),
        _ => network_error("the response does not match the request"),
    }
}

/// Returns a network error. After such an error openraft retries immediately, and backs off only if
/// it then cannot connect.
pub(super) fn network_error(error: impl std::fmt::Display) -> RpcFailure {
    RPCError::Network(NetworkError::from_string(error.to_string()))
}
