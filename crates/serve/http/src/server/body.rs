//! Reads request bodies within limits on size, time and total memory across requests.

use std::sync::Arc;
use std::time::Duration;

use axum::body::{Bytes, HttpBody};
use axum::extract::Request;
use axum::http::StatusCode;
use axum::http::header::CONTENT_LENGTH;
use http_body_util::BodyExt;
use tokio::sync::OwnedSemaphorePermit;

use super::body_budget::{BodyBudget, BodyLimits, BodyPermit};
use super::metrics::Limit;
use crate::app::App;
use crate::error::{ApiError, ApiResult};

/// Maximum number of unread body bytes to discard after a handler returns.
const MAX_DISCARD_BYTES: usize = 64 * 1024;
/// Maximum time to spend discarding them.
const DISCARD_TIMEOUT: Duration = Duration::from_secs(1);

/// Rejects a body by its `Content-Length`, before any of it is read.
///
/// # Errors
/// 413: the declared length exceeds the limit.
pub(crate) fn validate_length(request: &Request, app: &App) -> ApiResult<()> {
    let max_bytes = app.body_limits_for(request.uri()).max_bytes;
    // A chunked body declares no length; `collect` enforces the limit on it as it arrives.
    if let Some(value) = request.headers().get(CONTENT_LENGTH)
        && let Ok(bytes) = value.to_str().unwrap_or_default().parse::<u64>()
        && bytes > u64::try_from(max_bytes).unwrap_or(u64::MAX)
    {
        app.http_metrics.record_limit_hit(Limit::Body);
        return Err(too_large(&bytes.to_string(), max_bytes));
    }
    Ok(())
}

/// Reads a whole body. Memory grows with the bytes received, never with the declared length.
///
/// # Errors
/// 413: the body is too large. 408: it arrives too slowly. 503: the memory budget is exhausted.
/// 400: the chunked encoding is malformed, or the client disconnected.
pub(crate) async fn read(request: Request, app: &App) -> ApiResult<Vec<u8>> {
    let limits = app.body_limits_for(request.uri());
    let collecting = collect(request, limits, app);
    let Ok(result) = tokio::time::timeout(limits.timeout, collecting).await else {
        app.http_metrics.record_limit_hit(Limit::BodyTime);
        let text = format!("request body did not arrive within {:?}", limits.timeout);
        // The rest of the body is unread, so the connection cannot be reused.
        return Err(ApiError::new(StatusCode::REQUEST_TIMEOUT, text).with_connection_close());
    };
    result
}

/// Discards what a handler left unread of the body, so that the next request on the connection can
/// be read. Returns whether the end was reached within the limits.
pub(crate) async fn discard(mut unread_body: impl HttpBody<Data = Bytes> + Unpin) -> bool {
    if unread_body.is_end_stream() {
        return true;
    }
    // Closing the connection is cheaper than reading a large remainder.
    if unread_body.size_hint().lower() > MAX_DISCARD_BYTES as u64 {
        return false;
    }

    let read_to_end = async {
        let mut bytes = 0;
        while let Some(frame) = unread_body.frame().await {
            let Ok(frame) = frame else { return false };
            bytes += frame.data_ref().map_or(0, Bytes::len);
            if bytes > MAX_DISCARD_BYTES {
                return false;
            }
        }
        true
    };
    tokio::time::timeout(DISCARD_TIMEOUT, read_to_end).await.unwrap_or(false)
}

/// Reads the frames of a body, and charges them to the memory budget. `read` adds the timeout.
async fn collect(request: Request, limits: BodyLimits, app: &App) -> ApiResult<Vec<u8>> {
    let permit_slot = request.extensions().get::<BodyPermit>().cloned();
    let mut body = request.into_body();
    let mut bytes = Vec::new();
    let mut permit = None;
    while let Some(frame) = body.frame().await {
        let frame = frame.map_err(|error| {
            ApiError::bad_request(format!("cannot read request body: {error}"))
                .with_connection_close()
        })?;
        // Skip trailers.
        let Ok(data) = frame.into_data() else {
            continue;
        };

        let body_bytes = bytes.len() + data.len();
        if body_bytes > limits.max_bytes {
            app.http_metrics.record_limit_hit(Limit::Body);
            let actual_size = format!("more than {}", limits.max_bytes);
            return Err(too_large(&actual_size, limits.max_bytes));
        }
        // Fail rather than wait: requests that each hold part of the budget could block each other.
        if !try_reserve(&mut permit, &app.body_budget, body_bytes) {
            app.http_metrics.record_limit_hit(Limit::BodyMemory);
            let text = "too many request bodies are in memory, try again";
            let error = ApiError::new(StatusCode::SERVICE_UNAVAILABLE, text);
            return Err(error.with_retry_after().with_connection_close());
        }
        bytes.extend_from_slice(&data);
    }

    // The middleware holds the slot, so the body stays charged until the handler returns.
    if let Some(permit_slot) = permit_slot
        && let Some(permit) = permit
    {
        // This cannot fail, because a body is read only once.
        drop(permit_slot.0.set(permit));
    }
    Ok(bytes)
}

/// Grows `permit` to cover a body of `body_bytes`. Returns `false` if the budget is exhausted.
fn try_reserve(
    permit: &mut Option<OwnedSemaphorePermit>,
    budget: &BodyBudget,
    body_bytes: usize,
) -> bool {
    let charged_bytes = permit.as_ref().map_or(0, OwnedSemaphorePermit::num_permits);
    // Only the growth since the previous call has to be acquired.
    let uncharged_bytes = body_bytes.saturating_sub(budget.exempt_bytes + charged_bytes);
    let Ok(count) = u32::try_from(uncharged_bytes) else {
        return false;
    };
    let Ok(added_permit) = Arc::clone(&budget.permits).try_acquire_many_owned(count) else {
        return false;
    };

    match permit {
        Some(permit) => permit.merge(added_permit),
        None => *permit = Some(added_permit),
    }
    true
}

/// Builds the 413 error in Consul's wording. Terraform depends on it: when it sees `too large`, it
/// splits its state into smaller values.
fn too_large(actual_size: &str, max_bytes: usize) -> ApiError {
    let text = format!("Request body({actual_size} bytes) too large, max size: {max_bytes} bytes.");
    ApiError::new(StatusCode::PAYLOAD_TOO_LARGE, text).with_connection_close()
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::config::MAX_CONNECTIONS;

    #[test]
    fn small_body_is_accepted_while_large_ones_exhaust_the_budget() {
        // With this budget, the first 100 bytes of each body are exempt.
        let max_bytes = 100 * MAX_CONNECTIONS;
        let budget = BodyBudget::new(max_bytes);
        let mut large = None;
        // The large body grows in two steps, until it has the whole budget and its exempt bytes.
        assert!(try_reserve(&mut large, &budget, max_bytes / 2));
        assert!(try_reserve(&mut large, &budget, max_bytes + 100));

        let mut small = None;
        assert!(try_reserve(&mut small, &budget, 100));
        assert!(!try_reserve(&mut small, &budget, 101));

        drop(large);
        assert!(try_reserve(&mut small, &budget, 101));
    }
}
