//! Logs rejected registrations, rejected check updates, and unknown fields that were ignored. Many
//! clients discard the response, so the log may be the only hint of why a service is missing.

use std::fmt;

use parking_lot::Mutex;
use tokio::time::Instant;

use herald_document::{Decoded, Value, json};
use herald_runtime::clock;
use herald_runtime::log::{OncePerHour, OncePerMinute};

use crate::error::ApiResult;
use crate::extensions::ClientAddr;
use crate::query::{escape_truncated, quote_truncated};
use crate::request_body::{ApiBody, RawBody, decode_body_with_unknown};

/// Maximum number of characters logged from a rejection reason.
const MAX_REASON_CHARS: usize = 300;

/// The client's address, for logging. It is `None` for a request from within this process.
#[derive(Clone, Copy, Debug)]
pub(crate) struct Caller(pub(crate) Option<ClientAddr>);

impl fmt::Display for Caller {
    fn fmt(&self, formatter: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self.0 {
            Some(ClientAddr(address)) => address.fmt(formatter),
            None => formatter.write_str("an unknown address"),
        }
    }
}

/// Logs rejected requests. The log is rate-limited separately for each node, service or check that
/// the requests are about.
#[derive(Debug)]
pub(crate) struct RejectionLog {
    /// The origin of the times that are passed to the two throttles below.
    created_at: Instant,
    rejections: Mutex<OncePerMinute>,
    /// Warnings about unknown fields are throttled more strictly than rejections, because a client
    /// sends the same field in every request.
    unknown_fields: Mutex<OncePerHour>,
}

impl RejectionLog {
    /// Creates a log with no throttling history.
    pub(crate) fn new() -> Self {
        Self {
            created_at: clock::now(),
            rejections: Mutex::default(),
            unknown_fields: Mutex::default(),
        }
    }

    /// Logs `result` if it is an error, and returns it unchanged. `what` describes the request,
    /// such as `update of check`, and `id` names the node, service or check that the request is
    /// about.
    pub(crate) fn log_if_rejected<T>(
        &self,
        what: &str,
        id: &str,
        caller: Caller,
        result: ApiResult<T>,
    ) -> ApiResult<T> {
        if let Err(error) = &result
            && self.should_log_rejection(&escape_truncated(id))
        {
            // The message may quote entire values from the request.
            let reason: String = error.text().chars().take(MAX_REASON_CHARS).collect();
            let id = quote_truncated(id);
            tracing::warn!("{what} {id} by {caller} was rejected: {reason}");
        }
        result
    }

    /// Decodes a registration body and passes it to `register`. Logs a warning if the registration
    /// is rejected, or succeeds with an unknown field ignored.
    pub(crate) async fn run_registration<T: ApiBody, R, F: Future<Output = ApiResult<R>>>(
        &self,
        what: &str,
        caller: Caller,
        body: ApiResult<RawBody>,
        register: impl FnOnce(T) -> F,
    ) -> ApiResult<R> {
        let RawBody(bytes) = match body {
            Ok(body) => body,
            // The body could not be read, so there is no ID to log.
            Err(error) => return self.log_if_rejected(what, "", caller, Err(error)),
        };

        let (result, unknown_field) = match decode_body_with_unknown(&bytes) {
            Ok(Decoded { value, ignored }) => (register(value).await, ignored),
            Err(error) => (Err(error), None),
        };
        if result.is_ok() && unknown_field.is_none() {
            return result;
        }

        // Parse the body a second time only when there is something to log.
        let id = registration_id(&bytes);
        if result.is_ok()
            && let Some(field) = unknown_field
            && self.should_log_unknown_field(&escape_truncated(&id), &field)
        {
            let id = quote_truncated(&id);
            tracing::warn!(
                "{what} {id} by {caller} succeeded, but the unknown field {field} was ignored"
            );
        }
        self.log_if_rejected(what, &id, caller, result)
    }

    /// Logs the `field` that decoding has ignored in the body of a request to `path`, if any.
    pub(crate) fn log_ignored_field(&self, path: &str, caller: Caller, field: Option<String>) {
        let Some(field) = field else {
            return;
        };
        let path = escape_truncated(path);
        if self.should_log_unknown_field(&path, &field) {
            tracing::warn!(
                "in a request to {path} by {caller}, the unknown field {field} was ignored"
            );
        }
    }

    fn should_log_rejection(&self, id: &str) -> bool {
        let elapsed = clock::now().saturating_duration_since(self.created_at);
        self.rejections.lock().should_log(elapsed, id)
    }

    fn should_log_unknown_field(&self, id: &str, field: &str) -> bool {
        let elapsed = clock::now().saturating_duration_since(self.created_at);
        self.unknown_fields.lock().should_log(elapsed, &format!("{field} {id}"))
    }
}

/// Returns the value of `Node`, `ID` or `Name` in a registration body, whichever is the first to be
/// non-empty. Returns an empty string if there is none, or if the body is not valid JSON.
fn registration_id(body: &[u8]) -> String {
    let body = json::parse_body(body).unwrap_or_default();
    for name in ["Node", "ID", "Name"] {
        if let Some(field) = body.find(name)
            && let Value::Text(text) = &field.value
            && !text.is_empty()
        {
            return text.clone();
        }
    }
    String::new()
}

#[cfg(test)]
mod tests {
    use std::time::Duration;

    use super::*;

    #[tokio::test(start_paused = true)]
    async fn unknown_field_is_logged_hourly_and_independently_of_rejections() {
        let log = RejectionLog::new();
        assert!(log.should_log_unknown_field("web", "Bogus"));
        assert!(log.should_log_rejection("web"));

        // One second short of an hour.
        tokio::time::advance(Duration::from_secs(3_599)).await;
        assert!(!log.should_log_unknown_field("web", "Bogus"));
        assert!(log.should_log_unknown_field("web", "Other"));

        tokio::time::advance(Duration::from_secs(1)).await;
        assert!(log.should_log_unknown_field("web", "Bogus"));
    }

    #[test]
    fn id_is_extracted_from_rejected_body() {
        assert_eq!(registration_id(br#"{"name":"web","id":"w1","Bogus":1}"#), "w1");
        assert_eq!(registration_id(br#"{"Name":"web","ID":""}"#), "web");
        assert_eq!(registration_id(br#"{"ID":"5","Node":"n1"}"#), "n1");
        assert_eq!(registration_id(b"{"), "");
    }
}
