//! Bounds the memory of responses that clients have not read yet.

use std::net::IpAddr;

use axum::body::{Body, Bytes, HttpBody as _};
use axum::http::StatusCode;
use axum::response::Response;
use http_body_util::BodyExt as _;

use herald_base::conn_limit::shares::{Reservation, Shares};

use crate::error::ApiError;

/// Responses up to this length do not count: the socket's buffer takes them.
const FREE_BYTES: usize = 64 * 1024;

/// The memory that the responses of all connections share.
#[derive(Debug)]
pub(crate) struct ResponseBudget {
    shares: Shares,
    max_client_bytes: usize,
}

/// Marks a response that counts although its request is no GET, and makes the error that replaces it
/// from the reason. That error must say whether anything was written.
#[derive(Clone)]
pub(crate) struct OverBudget(pub(crate) fn(&str) -> ApiError);

/// A body that returns its memory to the budget when hyper has written its last byte.
struct Reserved {
    bytes: Bytes,
    _reservation: Reservation,
}

impl AsRef<[u8]> for Reserved {
    fn as_ref(&self) -> &[u8] {
        &self.bytes
    }
}

impl ResponseBudget {
    /// Allows `max_bytes` in all, and half of that for one address.
    pub(crate) fn new(max_bytes: usize) -> Self {
        let max_client_bytes = max_bytes / 2;
        Self {
            shares: Shares::new(max_bytes, max_client_bytes),
            max_client_bytes,
        }
    }

    /// Counts `response` until it is sent. One that is longer than the share of an address takes all of it.
    ///
    /// # Errors
    /// 503: the budget is used up. Safe to retry. Or the error of [`OverBudget`].
    pub(crate) async fn reserve(
        &self,
        response: Response,
        client: IpAddr,
    ) -> Result<Response, ApiError> {
        // A stream has no known length, and bounds its own buffer.
        let length = response.body().size_hint().exact().unwrap_or(0);
        let length = usize::try_from(length).unwrap_or(usize::MAX);
        if length <= FREE_BYTES {
            return Ok(response);
        }
        let reservation = self
            .shares
            .of(client)
            .try_hold(length.min(self.max_client_bytes));
        let reservation = reservation.ok_or_else(|| {
            let reason = "too many large responses wait to be read";
            match response.extensions().get::<OverBudget>() {
                Some(OverBudget(error)) => error(reason),
                None => ApiError::new(
                    StatusCode::SERVICE_UNAVAILABLE,
                    format!("{reason}, try again"),
                )
                .retry(),
            }
        })?;
        let (parts, body) = response.into_parts();
        let collected = body.collect().await;
        let collected = collected.map_err(|error| ApiError::internal(error.to_string()))?;
        let reserved = Reserved {
            bytes: collected.to_bytes(),
            _reservation: reservation,
        };
        Ok(Response::from_parts(
            parts,
            Body::from(Bytes::from_owner(reserved)),
        ))
    }
}
