//! Converts request failures to openraft's error types.

use openraft::errors::{NetworkError, RPCError, Unreachable};

use super::message::Response;
use crate::types::Types;

pub(super) type Failure = RPCError<Types>;

pub(super) fn unreachable(error: impl std::fmt::Display) -> Failure {
    RPCError::Unreachable(Unreachable::from_string(error.to_string()))
}

pub(super) fn unexpected(response: &Response) -> Failure {
    match response {
        Response::Failed(text) => unreachable(text),
        _ => broken("the response does not match the request"),
    }
}

/// Returns a network error. openraft retries immediately after one, and backs off if it then cannot
/// connect.
pub(super) fn broken(error: impl std::fmt::Display) -> Failure {
    RPCError::Network(NetworkError::from_string(error.to_string()))
}
