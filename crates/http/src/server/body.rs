//! Reads request bodies within limits on size, time and total memory across requests.

use std::sync::Arc;
use std::time::Duration;

use axum::body::{Body, Bytes, HttpBody};
use axum::http::header::CONTENT_LENGTH;
use axum::http::{HeaderMap, StatusCode};
use http_body_util::BodyExt;
use tokio::sync::Semaphore;

use super::counts::{Counts, Limit};
use crate::error::ApiError;

/// Maximum number of unread body bytes to discard after a handler returns.
const REST_OCTETS_MAX: usize = 64 * 1024;
/// Maximum time to spend discarding them.
const REST_DEADLINE: Duration = Duration::from_secs(1);

/// Size and time limits for one request body.
#[derive(Clone, Copy, Debug)]
pub(crate) struct Bounds {
    /// Maximum body size, in bytes.
    pub(crate) octets_max: usize,
    /// Time allowed for the whole body to arrive.
    pub(crate) deadline: Duration,
}

/// Memory budget shared by all request bodies while they are read and decoded.
#[derive(Debug)]
pub(crate) struct Budget(Arc<Semaphore>);

impl Budget {
    /// Creates a budget of `max_bytes` bytes.
    pub(crate) fn new(octets_max: usize) -> Self {
        Self(Arc::new(Semaphore::new(
            octets_max.min(Semaphore::MAX_PERMITS),
        )))
    }
}

/// Rejects a body by its `Content-Length`, before any of it is read.
///
/// # Errors
/// 413: the declared length exceeds the limit.
pub(crate) fn validate_length(
    headers: &HeaderMap,
    Bounds { octets_max, .. }: Bounds,
    counts: &Counts,
) -> Result<(), ApiError> {
    let announced = headers
        .get(CONTENT_LENGTH)
        .and_then(|value| value.to_str().ok()?.parse::<u64>().ok());
    let limit = u64::try_from(octets_max).unwrap_or(u64::MAX);
    match announced.filter(|octets| *octets > limit) {
        None => Ok(()),
        Some(octets) => {
            counts.limit_hit(Limit::Body);
            Err(too_large(&octets.to_string(), octets_max))
        }
    }
}

/// Reads a whole body. Memory grows with the bytes received, never with the declared length.
///
/// # Errors
/// 413: the body is too large. 408: it arrives too slowly. 503: the memory budget is exhausted.
/// 400: the chunked encoding is malformed, or the client disconnected.
pub(crate) async fn read(
    body: Body,
    bounds: Bounds,
    budget: &Budget,
    counts: &Counts,
) -> Result<Vec<u8>, ApiError> {
    let collected = tokio::time::timeout(bounds.deadline, collect(body, bounds, budget, counts));
    collected.await.unwrap_or_else(|_| {
        counts.limit_hit(Limit::BodyTime);
        let text = format!("request body did not arrive within {:?}", bounds.deadline);
        Err(ApiError::new(StatusCode::REQUEST_TIMEOUT, text).close())
    })
}

/// Discards what a handler left unread of the body, so that the next request on the connection can
/// be read. Returns whether the end was reached within the limits.
pub(crate) async fn skip<B>(mut rest: B) -> bool
where
    B: HttpBody<Data = Bytes> + Unpin,
{
    if rest.is_end_stream() {
        return true;
    }
    if rest.size_hint().lower() > REST_OCTETS_MAX as u64 {
        return false;
    }
    let read = async {
        let mut octets = 0;
        while let Some(frame) = rest.frame().await {
            let Ok(frame) = frame else { return false };
            octets += frame.data_ref().map_or(0, Bytes::len);
            if octets > REST_OCTETS_MAX {
                return false;
            }
        }
        true
    };
    let read = tokio::time::timeout(REST_DEADLINE, read).await;
    read.unwrap_or(false)
}

async fn collect(
    mut body: Body,
    bounds: Bounds,
    budget: &Budget,
    counts: &Counts,
) -> Result<Vec<u8>, ApiError> {
    let mut octets = Vec::new();
    let mut held = None;
    while let Some(frame) = body.frame().await {
        let frame = frame.map_err(|error| {
            ApiError::bad_request(format!("cannot read request body: {error}")).close()
        })?;
        // Skip trailers.
        let Ok(data) = frame.into_data() else {
            continue;
        };
        if octets.len() + data.len() > bounds.octets_max {
            counts.limit_hit(Limit::Body);
            let found = format!("more than {}", bounds.octets_max);
            return Err(too_large(&found, bounds.octets_max));
        }
        hold(&mut held, budget, data.len()).ok_or_else(|| {
            counts.limit_hit(Limit::BodyMemory);
            let text = "too many request bodies are being read, try again";
            ApiError::new(StatusCode::SERVICE_UNAVAILABLE, text)
                .retry()
                .close()
        })?;
        octets.extend_from_slice(&data);
    }
    Ok(octets)
}

fn hold(
    held: &mut Option<tokio::sync::OwnedSemaphorePermit>,
    budget: &Budget,
    octets: usize,
) -> Option<()> {
    let octets = u32::try_from(octets).ok()?;
    let more = Arc::clone(&budget.0).try_acquire_many_owned(octets).ok()?;
    match held {
        Some(held) => held.merge(more),
        None => *held = Some(more),
    }
    Some(())
}

/// Builds the 413 error in Consul's wording. Terraform splits its state when it sees `too large`.
fn too_large(found: &str, octets_max: usize) -> ApiError {
    let text = format!("Request body({found} bytes) too large, max size: {octets_max} bytes.");
    ApiError::new(StatusCode::PAYLOAD_TOO_LARGE, text).close()
}
