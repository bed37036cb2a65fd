//! Error responses: a status code and a plain-text message.

use std::borrow::Cow;

use axum::http::StatusCode;
use axum::http::header::{CONNECTION, HeaderValue, RETRY_AFTER};
use axum::response::{IntoResponse, Response};

use herald_api::encode_limiter::EncodeLimitError;
use herald_api::filter::FilterError;
use herald_api::wire::RegisterError;
use herald_api::{MethodError, ProposeError, QueryLookupError, RemoteError};
use herald_local::{UnknownCheck, UnknownService};

use super::control::{LeaveError, ReloadError};
use super::reply;

/// The result of a handler, or of one of its steps.
pub(crate) type ApiResult<T> = Result<T, ApiError>;
/// The `Retry-After` value, in seconds.
const RETRY_SECONDS: HeaderValue = HeaderValue::from_static("1");

/// A failed request. A request that is rejected with a 4xx status has changed nothing. For other
/// statuses, the code that creates the error documents whether state changed.
#[derive(Debug)]
pub(crate) struct ApiError {
    status: StatusCode,
    text: Cow<'static, str>,
    /// Whether the response has a `Retry-After` header.
    retry: bool,
    /// Whether the connection is closed after the response.
    close: bool,
    /// Whether the response has `X-Consul-Index` and the other headers of a read. Failed reads of
    /// the replicated state need them, because clients parse those headers before they look at the
    /// error.
    indexed: bool,
}

impl ApiError {
    /// Creates an error with this status and `text` as the whole body.
    pub(crate) fn new(status: StatusCode, text: impl Into<Cow<'static, str>>) -> Self {
        Self { status, text: text.into(), retry: false, close: false, indexed: false }
    }

    /// 400: the request is invalid, and a retry would be rejected too.
    pub(crate) fn bad_request(text: impl Into<Cow<'static, str>>) -> Self {
        Self::new(StatusCode::BAD_REQUEST, text)
    }

    /// 404: the requested resource does not exist.
    pub(crate) fn not_found(text: impl Into<Cow<'static, str>>) -> Self {
        Self::new(StatusCode::NOT_FOUND, text)
    }

    /// 500: not the client's fault.
    pub(crate) fn internal(text: impl Into<Cow<'static, str>>) -> Self {
        Self::new(StatusCode::INTERNAL_SERVER_ERROR, text)
    }

    /// 500 with `Retry-After`: the request was interrupted because the agent is stopping.
    pub(crate) fn stopping() -> Self {
        Self::internal("agent is stopping").with_retry_after()
    }

    /// Adds `Retry-After`: the same request may succeed soon.
    pub(crate) fn with_retry_after(mut self) -> Self {
        self.retry = true;
        self
    }

    /// Closes the connection after the response. This is necessary if part of the request is
    /// unread, because the unread bytes would be mistaken for the next request.
    pub(crate) fn with_connection_close(mut self) -> Self {
        self.close = true;
        self
    }

    /// Adds `X-Consul-Index` and the other headers that the response to a failed read needs.
    pub(crate) fn with_index_headers(mut self) -> Self {
        self.indexed = true;
        self
    }

    /// Converts a failed read of the replicated state, adding `X-Consul-Index` and related headers.
    pub(crate) fn from_read(error: MethodError) -> Self {
        Self::from(error).with_index_headers()
    }

    /// Returns the response body.
    pub(crate) fn text(&self) -> &str {
        &self.text
    }

    /// Returns the status code.
    #[cfg(test)]
    pub(crate) fn status(&self) -> StatusCode {
        self.status
    }
}

impl IntoResponse for ApiError {
    fn into_response(self) -> Response {
        let mut response = (self.status, self.text).into_response();
        let headers = response.headers_mut();
        if self.retry {
            headers.insert(RETRY_AFTER, RETRY_SECONDS);
        }
        if self.close {
            headers.insert(CONNECTION, HeaderValue::from_static("close"));
        }
        if self.indexed {
            reply::set_failed_read_headers(headers);
        }
        response
    }
}

/// Implements `From` for errors that always map to one status, with their message as the body.
macro_rules! from_errors {
    ($($error:ty => $constructor:ident,)*) => {$(
        impl From<$error> for ApiError {
            fn from(error: $error) -> Self {
                Self::$constructor(error.to_string())
            }
        }
    )*};
}

from_errors! {
    RegisterError => bad_request,
    UnknownCheck => not_found,
    UnknownService => not_found,
    LeaveError => internal,
    ReloadError => internal,
}

impl From<FilterError> for ApiError {
    fn from(error: FilterError) -> Self {
        Self::bad_request(error.to_response_text())
    }
}

impl From<RemoteError> for ApiError {
    fn from(error: RemoteError) -> Self {
        let text = error.to_string();
        match error {
            RemoteError::Denied(_) => Self::new(StatusCode::FORBIDDEN, text),
            // No server could handle the call just now, so a retry may succeed.
            RemoteError::Unavailable(_) => Self::internal(text).with_retry_after(),
            RemoteError::RateLimited(_) => {
                Self::new(StatusCode::TOO_MANY_REQUESTS, text).with_retry_after()
            }
            // Some of these are the client's fault. They get 500 as in Consul, whose agents cannot
            // tell from a server's error who is at fault.
            RemoteError::Rejected(_)
            | RemoteError::Full(_)
            | RemoteError::NameTaken(_)
            | RemoteError::Failed(_) => Self::internal(text),
        }
    }
}

impl From<MethodError> for ApiError {
    fn from(error: MethodError) -> Self {
        let text = error.to_string();
        match error {
            MethodError::NoPathToDatacenter
            | MethodError::Invalid(_)
            | MethodError::Rejected(_)
            | MethodError::Query(QueryLookupError::TemplateById) => Self::bad_request(text),
            MethodError::Denied(_) => Self::new(StatusCode::FORBIDDEN, text),
            MethodError::Query(QueryLookupError::NotFound) | MethodError::NotFound(_) => {
                Self::not_found(text)
            }
            MethodError::EncodeLimit(error) => error.into(),
            // These errors get no `Retry-After`: a storage quota is exhausted, and waiting does not
            // free it.
            MethodError::Full(_) | MethodError::TooMany(_) => {
                Self::new(StatusCode::TOO_MANY_REQUESTS, text)
            }
            MethodError::NoServers
            | MethodError::NotReady
            | MethodError::Consistency(_)
            | MethodError::Propose(ProposeError::NoLeader | ProposeError::DiskFull) => {
                Self::internal(text).with_retry_after()
            }
            // These errors get no `Retry-After`. In particular, a write that timed out may still be
            // committed.
            MethodError::InvalidAs500(_)
            | MethodError::UnknownKind(_)
            | MethodError::FormatPending(_)
            | MethodError::Propose(ProposeError::Deadline { .. }) => Self::internal(text),
            MethodError::TooLarge(_) | MethodError::Propose(ProposeError::TooLarge { .. }) => {
                Self::new(StatusCode::PAYLOAD_TOO_LARGE, text)
            }
            // The write queue is full, which is temporary.
            MethodError::Propose(ProposeError::Busy { .. } | ProposeError::Backlog { .. }) => {
                Self::new(StatusCode::TOO_MANY_REQUESTS, text).with_retry_after()
            }
            MethodError::Remote(error) => error.into(),
        }
    }
}

impl From<EncodeLimitError> for ApiError {
    fn from(error: EncodeLimitError) -> Self {
        let text = error.to_string();
        match error {
            EncodeLimitError::Busy => {
                Self::new(StatusCode::SERVICE_UNAVAILABLE, text).with_retry_after()
            }
            EncodeLimitError::Stopping => Self::internal(text).with_retry_after(),
        }
    }
}

#[cfg(test)]
mod tests {
    use std::time::Duration;

    use super::*;
    use herald_store::catalog::CatalogError;

    /// Returns the status of the error's response, and whether the response has `Retry-After`.
    fn status_of(error: impl Into<ApiError>) -> (u16, bool) {
        let response = error.into().into_response();
        (response.status().as_u16(), response.headers().contains_key(RETRY_AFTER))
    }

    #[test]
    fn retryable_write_errors_set_retry_after() {
        assert_eq!(status_of(MethodError::Propose(ProposeError::NoLeader)), (500, true));
        let busy = ProposeError::Busy { limit: 1 };
        assert_eq!(status_of(MethodError::Propose(busy)), (429, true));
        let limit = Duration::from_secs(1);
        assert_eq!(status_of(MethodError::Propose(ProposeError::Deadline { limit })), (500, false));
    }

    #[test]
    fn no_servers_error_matches_consul() {
        let error = ApiError::from_read(MethodError::NoServers);
        assert_eq!(error.text(), "No known Consul servers");
        let response = error.into_response();
        assert_eq!(response.status().as_u16(), 500);
        let index = response.headers().get("X-Consul-Index");
        // A failed read reports index 1, because clients treat 0 as "no index".
        assert_eq!(index.unwrap(), "1");
        assert_eq!(status_of(MethodError::NoServers), (500, true));
    }

    #[test]
    fn busy_encode_limiter_is_503() {
        assert_eq!(status_of(EncodeLimitError::Busy), (503, true));
        assert_eq!(status_of(EncodeLimitError::Stopping), (500, true));
    }

    #[test]
    fn client_errors_are_400() {
        assert_eq!(status_of(ApiError::from_read(MethodError::NoPathToDatacenter)), (400, false));
        assert_eq!(status_of(MethodError::NoPathToDatacenter), (400, false));
        let rejection = CatalogError::MissingService { node: "a".to_owned() };
        assert_eq!(status_of(MethodError::Rejected(rejection.into())), (400, false));
    }
}
