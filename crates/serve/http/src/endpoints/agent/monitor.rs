//! `/v1/agent/monitor`: an endless stream of the agent's log lines.

use std::net::SocketAddr;
use std::pin::Pin;
use std::task::{Context, Poll};

use axum::body::{Body, Bytes, HttpBody};
use axum::extract::Extension;
use axum::http::StatusCode;
use axum::http::header::{CONTENT_TYPE, HeaderValue};
use axum::response::{IntoResponse, Response};
use hyper::body::Frame;
use tracing::Level;

use herald_acl::{Access, Resource};
use herald_runtime::conn_limit::{ConnectionPermit, LimitReached};
use herald_runtime::log::Format;

use crate::App;
use crate::error::{ApiError, ApiResult};
use crate::extensions::ClientAddr;
use crate::extract::{Call, LocalCall};
use crate::query::escape_truncated;
use crate::routes::Routes;

const MEDIA_TYPE: HeaderValue = HeaderValue::from_static("text/plain; charset=utf-8");

/// Maximum concurrent log subscribers per client address.
pub(crate) const MAX_SUBSCRIBERS_PER_ADDRESS: usize = 8;
/// Maximum concurrent log subscribers in total. Both limits also count the streams of DNS answers.
pub(crate) const MAX_SUBSCRIBERS: usize = 32;

/// Adds this group's routes.
pub(crate) fn routes(routes: Routes) -> Routes {
    routes.read("/v1/agent/monitor", monitor)
}

/// `GET /v1/agent/monitor`: Streams the agent's log.
///
/// The stream ends when the client disconnects or the agent stops. If a client reads too slowly,
/// lines are dropped, and the stream reports how many.
///
/// - `loglevel`: Minimum log level: `trace`, `debug`, `info` (default), `warn` or `error`.
/// - `logjson`: Formats each line as JSON.
///
/// Answer: text.
///
/// # Errors
/// 400: the level is unknown. 429: too many clients are streaming the log.
async fn monitor(
    LocalCall(call): LocalCall,
    Extension(ClientAddr(client)): Extension<ClientAddr>,
) -> ApiResult<Response> {
    call.authorize_agent(Access::Read).await?;
    let query = &call.query;
    let level = parse_level(query.get_non_empty("loglevel").unwrap_or("info"))?;
    let format = if query.has("logjson") { Format::Json } else { Format::Plain };

    let permit = acquire_permit(&call.app, client)?;
    let mut listener = call.app.control.monitor().listen(level, format).map_err(too_many)?;
    Ok(stream(call, permit, move |context| {
        listener.poll_lines(context).map(|lines| Some(Bytes::from(lines)))
    }))
}

fn too_many(reason: impl std::fmt::Display) -> ApiError {
    ApiError::new(StatusCode::TOO_MANY_REQUESTS, reason.to_string()).with_retry_after()
}

/// Counts a stream against the limit of its address, so that one client cannot take all subscriber
/// slots.
pub(crate) fn acquire_permit(app: &App, client: SocketAddr) -> ApiResult<ConnectionPermit> {
    match app.log_subscribers.try_acquire(client.ip()) {
        Ok(permit) => Ok(permit),
        Err(LimitReached::Client) => Err(too_many(format!(
            "too many log streams from this address, the limit is {MAX_SUBSCRIBERS_PER_ADDRESS}"
        ))),
        Err(LimitReached::All) => {
            Err(too_many(format!("too many log streams, the limit is {MAX_SUBSCRIBERS}")))
        }
    }
}

/// Streams the `lines` of a log, for as long as the caller has permission to read this agent.
pub(crate) fn stream(
    call: Call,
    permit: ConnectionPermit,
    lines: impl FnMut(&mut Context<'_>) -> Poll<Option<Bytes>> + Send + 'static,
) -> Response {
    // The body owns the permit, so the slot is freed when the client disconnects.
    let body = LogStream {
        lines: Box::new(lines),
        _permit: permit,
        end: Some(Box::pin(wait_for_end(call))),
    };
    ([(CONTENT_TYPE, MEDIA_TYPE)], Body::new(body)).into_response()
}

/// Waits until the agent stops, or until the caller loses the permission to read this agent.
async fn wait_for_end(call: Call) -> StreamEnd {
    let needed = [Resource::Agent.read(call.app.local.node_name().as_str())];
    let refusal = call.app.stopping.run_until_cancelled(call.revoked(&needed)).await;
    if refusal.is_some() { StreamEnd::TokenRevoked } else { StreamEnd::AgentStopping }
}

/// Parses a log level, ignoring case. `err` is Consul's name for the error level.
fn parse_level(name: &str) -> ApiResult<Level> {
    match name.to_ascii_lowercase().as_str() {
        "trace" => Ok(Level::TRACE),
        "debug" => Ok(Level::DEBUG),
        "info" => Ok(Level::INFO),
        "warn" | "warning" => Ok(Level::WARN),
        "err" | "error" => Ok(Level::ERROR),
        _ => Err(ApiError::bad_request(format!(
            "Bad request: Unknown log level: {}",
            escape_truncated(name)
        ))),
    }
}

type PollLines = dyn FnMut(&mut Context<'_>) -> Poll<Option<Bytes>> + Send;

/// The reason why a log stream ends.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum StreamEnd {
    TokenRevoked,
    AgentStopping,
}

/// A response body that streams log lines until the agent stops or the token is revoked.
struct LogStream {
    lines: Box<PollLines>,
    /// Counts this stream against the limit of its client address.
    _permit: ConnectionPermit,
    /// Resolves when the stream must end. `None` once it has resolved.
    end: Option<Pin<Box<dyn Future<Output = StreamEnd> + Send>>>,
}

impl HttpBody for LogStream {
    type Data = Bytes;
    type Error = std::convert::Infallible;

    fn poll_frame(
        mut self: Pin<&mut Self>,
        context: &mut Context<'_>,
    ) -> Poll<Option<Result<Frame<Bytes>, Self::Error>>> {
        // Poll `end` before the lines. Otherwise a reader that always has lines waiting would keep
        // receiving them after its token was revoked.
        let Some(end) = &mut self.end else {
            return Poll::Ready(None);
        };
        let ended = end.as_mut().poll(context);
        if ended.is_ready() {
            self.end = None;
        }
        if ended == Poll::Ready(StreamEnd::TokenRevoked) {
            return Poll::Ready(None);
        }

        // If the agent is stopping, the last lines explain why, so they are still sent.
        match (self.lines)(context) {
            Poll::Ready(Some(lines)) => Poll::Ready(Some(Ok(Frame::data(lines)))),
            Poll::Pending if ended.is_pending() => Poll::Pending,
            // The log has ended, or the agent is stopping and no lines are waiting.
            Poll::Ready(None) | Poll::Pending => Poll::Ready(None),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn accepts_the_same_levels_as_the_configuration() {
        for name in ["trace", "DEBUG", "Info", "warn", "warning", "err", "error"] {
            let level = parse_level(name).unwrap().as_str().to_ascii_lowercase();
            // Only three letters are compared, so that `err` matches `error` and `warning` matches
            // `warn`.
            assert!(level.starts_with(&name.to_ascii_lowercase()[..3]));
        }
        let error = parse_level("bogus").unwrap_err();
        assert_eq!(error.text(), "Bad request: Unknown log level: bogus");
    }
}
