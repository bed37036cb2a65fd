//! Logs rejected registrations and check updates, and ignored fields. Many clients discard the
//! response, so the log may be the only hint of why a service is missing.

use std::convert::Infallible;
use std::fmt;
use std::sync::{Mutex, PoisonError};

use axum::extract::FromRequestParts;
use axum::http::request::Parts;
use tokio::time::Instant;

use herald_base::clock;
use herald_base::document::{Value, json};
use herald_base::log::{OncePerHour, OncePerMinute};

use crate::error::ApiError;
use crate::extract::{ApiBody, Client, Octets, decode_noting};
use crate::query::{cut, shown};

/// Maximum number of characters logged from a rejection reason.
const REASON_MAX: usize = 300;

/// The client's address, for logging.
#[derive(Clone, Copy, Debug)]
pub(crate) struct Caller(Option<Client>);

impl fmt::Display for Caller {
    fn fmt(&self, formatter: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self.0 {
            Some(Client(address)) => address.fmt(formatter),
            None => formatter.write_str("an unknown address"),
        }
    }
}

impl<S: Send + Sync> FromRequestParts<S> for Caller {
    type Rejection = Infallible;
    async fn from_request_parts(parts: &mut Parts, _: &S) -> Result<Self, Infallible> {
        Ok(Self(parts.extensions.get().copied()))
    }
}

/// Logs rejected requests, rate-limited per ID.
#[derive(Debug)]
pub(crate) struct Refusals {
    since: Instant,
    told: Mutex<OncePerMinute>,
    /// Throttles warnings about ignored fields more strictly, since a client sends the field every
    /// time.
    skipped: Mutex<OncePerHour>,
}

impl Refusals {
    /// Creates a log with no throttling history.
    pub(crate) fn new() -> Self {
        Self {
            since: clock::now(),
            told: Mutex::default(),
            skipped: Mutex::default(),
        }
    }

    /// Logs `result` if it is an error, and returns it unchanged. `what` describes the request and
    /// `id` its subject.
    pub(crate) fn watch<T>(
        &self,
        what: &str,
        id: &str,
        caller: Caller,
        result: Result<T, ApiError>,
    ) -> Result<T, ApiError> {
        if let Err(error) = &result
            && self.tells(&shown(id))
        {
            // The message may quote entire values from the request.
            let reason: String = error.text().chars().take(REASON_MAX).collect();
            let id = cut(id);
            tracing::warn!("{what} {id} by {caller} is refused: {reason}");
        }
        result
    }

    /// Decodes a registration body and passes it to `register`. Logs a warning if the registration
    /// is rejected, or succeeds with an unknown field ignored.
    pub(crate) async fn registration<T, R, F>(
        &self,
        what: &str,
        caller: Caller,
        body: Result<Octets, ApiError>,
        register: impl FnOnce(T) -> F,
    ) -> Result<R, ApiError>
    where
        T: ApiBody,
        F: Future<Output = Result<R, ApiError>>,
    {
        let Octets(octets) = match body {
            Ok(body) => body,
            Err(error) => return self.watch(what, "", caller, Err(error)),
        };
        let (result, skipped) = match decode_noting(&octets) {
            Ok((body, skipped)) => (register(body).await, skipped),
            Err(error) => (Err(error), None),
        };
        if result.is_ok() && skipped.is_none() {
            return result;
        }
        // Parse the body a second time only when there is something to log.
        let id = id_of(&octets);
        if let (Ok(_), Some(field)) = (&result, skipped)
            && self.tells_skipped(&shown(&id), &field)
        {
            let id = cut(&id);
            tracing::warn!(
                "{what} {id} by {caller} is done without {field}: no such field is known"
            );
        }
        self.watch(what, &id, caller, result)
    }

    fn tells(&self, id: &str) -> bool {
        let now = clock::now().saturating_duration_since(self.since);
        let mut told = self.told.lock().unwrap_or_else(PoisonError::into_inner);
        told.tells(now, id)
    }

    fn tells_skipped(&self, id: &str, field: &str) -> bool {
        let now = clock::now().saturating_duration_since(self.since);
        let mut skipped = self.skipped.lock().unwrap_or_else(PoisonError::into_inner);
        skipped.tells(now, &format!("{field} {id}"))
    }
}

/// Extracts the node, ID or name (in that order) from a registration body, as far as it can be
/// parsed.
fn id_of(body: &[u8]) -> String {
    let body = json::parse_body(body).unwrap_or_default();
    let text = |name| match &body.find(name)?.value {
        Value::Text(text) if !text.is_empty() => Some(text.clone()),
        _ => None,
    };
    let mut found = ["Node", "ID", "Name"].into_iter().filter_map(text);
    found.next().unwrap_or_default()
}

#[cfg(test)]
mod tests {
    use std::time::Duration;

    use super::*;

    #[tokio::test(start_paused = true)]
    async fn a_skipped_field_is_told_once_an_hour_and_hides_no_refusal() {
        let refusals = Refusals::new();
        assert!(refusals.tells_skipped("web", "Bogus"));
        assert!(refusals.tells("web"));
        tokio::time::advance(Duration::from_secs(3_599)).await;
        assert!(!refusals.tells_skipped("web", "Bogus"));
        assert!(refusals.tells_skipped("web", "Other"));
        tokio::time::advance(Duration::from_secs(1)).await;
        assert!(refusals.tells_skipped("web", "Bogus"));
    }

    #[test]
    fn a_body_that_is_refused_may_still_say_its_id() {
        assert_eq!(id_of(br#"{"name":"web","id":"w1","Bogus":1}"#), "w1");
        assert_eq!(id_of(br#"{"Name":"web","ID":""}"#), "web");
        assert_eq!(id_of(br#"{"ID":"5","Node":"n1"}"#), "n1");
        assert_eq!(id_of(b"{"), "");
    }
}
