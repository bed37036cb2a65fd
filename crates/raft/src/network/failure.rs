//! Converts request failures to openraft's error types.

use openraft::errors::{NetworkError, RPCError, Unreachable};

use super::message::Response;
use crate::types::Types;

pub(super) type RpcFailure = RPCError<Types>;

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
