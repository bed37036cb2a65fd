//! `/v1/agent/monitor`: an endless stream of the agent's log lines.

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
use herald_base::conn_limit::ConnectionPermit;
use herald_base::log::{Format, Listener};

use crate::error::{ApiError, ApiResult};
use crate::extract::{ClientAddr, LocalCall};
use crate::query::escape_truncated;
use crate::routes::Routes;

const MEDIA_TYPE: HeaderValue = HeaderValue::from_static("text/plain; charset=utf-8");

/// Maximum concurrent log subscribers per client address: half of the overall limit.
pub(crate) const MAX_SUBSCRIBERS_PER_ADDRESS: usize = 8;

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
    let (app, query) = (&call.app, &call.query);
    let level = parse_level(query.get_non_empty("loglevel").unwrap_or("info"))?;
    let format = if query.has("logjson") {
        Format::Json
    } else {
        Format::Plain
    };
    let reject = |text| ApiError::new(StatusCode::TOO_MANY_REQUESTS, text).with_retry_after();
    // Limit each address first, so that one client cannot take all subscriber slots.
    let permit = app.log_subscribers.try_acquire(client.ip()).map_err(|_| {
        reject(format!(
            "too many log streams from this address, the limit is {MAX_SUBSCRIBERS_PER_ADDRESS}"
        ))
    })?;
    let listener = app.control.monitor().listen(level, format);
    // The body owns the permit, so the slot is freed when the client disconnects.
    let lines = LogStream {
        listener: listener.map_err(|error| reject(error.to_string()))?,
        _permit: permit,
        stopping: Box::pin(async move {
            let needed = [Resource::Agent.read(call.app.local.node_name().as_str())];
            drop(
                call.app
                    .stopping
                    .run_until_cancelled(call.revoked(&needed))
                    .await,
            );
        }),
    };
    Ok(([(CONTENT_TYPE, MEDIA_TYPE)], Body::new(lines)).into_response())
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

/// A response body that streams log lines until the agent stops or the token is revoked.
struct LogStream {
    listener: Listener,
    /// Counts this stream against the limit of its client address.
    _permit: ConnectionPermit,
    stopping: Pin<Box<dyn Future<Output = ()> + Send>>,
}

impl HttpBody for LogStream {
    type Data = Bytes;
    type Error = std::convert::Infallible;

    fn poll_frame(
        mut self: Pin<&mut Self>,
        context: &mut Context<'_>,
    ) -> Poll<Option<Result<Frame<Bytes>, Self::Error>>> {
        // Flush pending lines first: the last ones explain why the agent is stopping.
        if let Poll::Ready(lines) = self.listener.poll_lines(context) {
            return Poll::Ready(Some(Ok(Frame::data(lines.into()))));
        }
        self.stopping.as_mut().poll(context).map(|()| None)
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
