//! Bounds the memory of responses that clients have not read yet.

use std::net::IpAddr;

use axum::body::{Body, Bytes, HttpBody as _};
use axum::http::{StatusCode, Version};
use axum::response::Response;
use http_body_util::BodyExt as _;

use herald_runtime::conn_limit::quota::{QuotaPool, SharedBytes, SharedReservation};

use crate::error::{ApiError, ApiResult};

/// Responses up to this size are exempt, because they fit in the socket buffer.
const MAX_EXEMPT_BYTES: usize = 64 * 1024;
/// HTTP/2 responses up to this size are exempt. The limit is lower than for HTTP/1.1, because flow
/// control can keep even a small response in memory, for each of a connection's many streams.
pub(crate) const MAX_EXEMPT_HTTP2_BYTES: usize = 4 * 1024;

/// The memory budget shared by the responses of all connections.
#[derive(Debug)]
pub(crate) struct ResponseBudget {
    quotas: QuotaPool,
    max_client_bytes: usize,
}

/// A response extension that makes the server charge the response to a write to the budget.
/// Normally such a response is not charged, because an applied write must not appear to have
/// failed.
///
/// The wrapped function builds the error for an exhausted budget from the reason that it is given.
/// That error must say whether anything was written.
#[derive(Clone)]
pub(crate) struct OverBudget(pub(crate) fn(&str) -> ApiError);

/// A body that returns its memory to the budget when hyper has written its last byte.
struct ReservedBody {
    bytes: Bytes,
    _reservation: SharedReservation,
}

impl AsRef<[u8]> for ReservedBody {
    fn as_ref(&self) -> &[u8] {
        &self.bytes
    }
}

impl ResponseBudget {
    /// Allows `max_bytes` in total, and half of that per client address.
    pub(crate) fn new(max_bytes: usize) -> Self {
        let max_client_bytes = max_bytes / 2;
        Self { quotas: QuotaPool::new(max_bytes, max_client_bytes), max_client_bytes }
    }

    /// Charges `response` to the budget until it is sent. A response that is larger than the quota
    /// of one client address (half of the budget) is charged exactly that quota. A body that several
    /// responses share, which a [`SharedBytes`] extension identifies, is charged once.
    ///
    /// # Errors
    /// 503: the budget is exhausted; safe to retry. If the response has an [`OverBudget`]
    /// extension, its error is returned instead.
    pub(crate) async fn reserve(
        &self,
        response: Response,
        client: IpAddr,
        version: Version,
    ) -> ApiResult<Response> {
        // A stream has no known length. It counts as empty here, because it bounds its own buffer.
        let known_length = response.body().size_hint().exact().unwrap_or(0);
        let length = usize::try_from(known_length).unwrap_or(usize::MAX);
        let max_exempt = match version {
            Version::HTTP_2 => MAX_EXEMPT_HTTP2_BYTES,
            _ => MAX_EXEMPT_BYTES,
        };
        if length <= max_exempt {
            return Ok(response);
        }

        // Without this cap, a response that is larger than the quota could never be sent.
        let charged = length.min(self.max_client_bytes);
        let quota = self.quotas.for_address(client);
        // A body that is not shared gets a new `SharedBytes`, so it is always charged.
        let shared = response.extensions().get::<SharedBytes>().cloned().unwrap_or_default();
        let Some(reservation) = shared.try_reserve(&quota, charged) else {
            return Err(exhausted_error(&response));
        };

        // Tie the reservation to the bytes rather than the body, because hyper drops the body
        // before it has written them all.
        let (parts, body) = response.into_parts();
        let collected =
            body.collect().await.map_err(|error| ApiError::internal(error.to_string()))?;
        let reserved = ReservedBody { bytes: collected.to_bytes(), _reservation: reservation };
        let body = Body::from(Bytes::from_owner(reserved));
        Ok(Response::from_parts(parts, body))
    }
}

/// Builds the error that replaces `response` when the budget is exhausted.
fn exhausted_error(response: &Response) -> ApiError {
    let reason = "too many large responses are waiting to be read";
    if let Some(OverBudget(build_error)) = response.extensions().get::<OverBudget>() {
        return build_error(reason);
    }
    let text = format!("{reason}, try again");
    ApiError::new(StatusCode::SERVICE_UNAVAILABLE, text).with_retry_after()
}
