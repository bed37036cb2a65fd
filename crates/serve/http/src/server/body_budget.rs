//! The limits on request bodies, and the memory that all of them share.

use std::sync::{Arc, OnceLock};
use std::time::Duration;

use axum::body::HttpBody;
use axum::extract::Request;
use tokio::sync::{OwnedSemaphorePermit, Semaphore};

use crate::config::MAX_CONNECTIONS;

/// Size and time limits for one request body.
#[derive(Clone, Copy, Debug)]
pub(crate) struct BodyLimits {
    /// Maximum body size, in bytes.
    pub(crate) max_bytes: usize,
    /// Time allowed for the whole body to arrive.
    pub(crate) timeout: Duration,
}

/// Memory budget shared by all request bodies, from their first byte until their handlers return.
#[derive(Debug)]
pub(crate) struct BodyBudget {
    /// One permit for each byte of the budget.
    pub(super) permits: Arc<Semaphore>,
    /// The number of bytes at the start of each body that are not charged to the budget. A body is
    /// read before its token is checked, so anyone can exhaust the budget. The exemption keeps
    /// small requests, such as check updates and registrations, working even then.
    pub(super) exempt_bytes: usize,
}

impl BodyBudget {
    /// Creates a budget of `max_bytes` bytes.
    pub(crate) fn new(max_bytes: usize) -> Self {
        // `Semaphore::new` panics above `MAX_PERMITS`.
        let permits = max_bytes.min(Semaphore::MAX_PERMITS);
        Self {
            permits: Arc::new(Semaphore::new(permits)),
            // With one body on every connection, the exempt bytes total at most `max_bytes`.
            exempt_bytes: max_bytes / MAX_CONNECTIONS,
        }
    }
}

/// Request extension in which `body::read` stores the body's share of the [`BodyBudget`]. The share
/// is released when the last clone of the extension is dropped.
#[derive(Clone, Debug, Default)]
pub(crate) struct BodyPermit(pub(super) Arc<OnceLock<OwnedSemaphorePermit>>);

impl BodyPermit {
    /// Adds an empty permit to `request` and returns a clone of it, which keeps the body's share
    /// reserved for as long as the caller holds it. Returns `None` if there is no body.
    pub(crate) fn attach(request: &mut Request) -> Option<Self> {
        if request.body().is_end_stream() {
            return None;
        }
        let permit = Self::default();
        request.extensions_mut().insert(permit.clone());
        Some(permit)
    }
}
