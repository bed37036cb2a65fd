//! `/v1/agent/monitor`: an endless stream of the agent's log lines.

use std::future::Future;
use std::pin::Pin;
use std::task::{Context, Poll};

use axum::body::{Body, Bytes, HttpBody};
use axum::extract::{Extension, State};
use axum::http::StatusCode;
use axum::http::header::{CONTENT_TYPE, HeaderValue};
use axum::response::Response;
use hyper::body::Frame;
use tracing::Level;

use herald_base::conn_limit::Place;
use herald_base::log::{Format, Listener};

use crate::Shared;
use crate::error::ApiError;
use crate::extract::Client;
use crate::query::{Query, shown};
use crate::routes::Routes;

const MEDIA_TYPE: HeaderValue = HeaderValue::from_static("text/plain; charset=utf-8");

/// Maximum concurrent log subscribers per client address: half of the overall limit.
pub(crate) const OF_ADDRESS_MAX: usize = 8;

/// Adds this group's routes.
pub(crate) fn routes(routes: Routes) -> Routes {
    routes.read("/v1/agent/monitor", monitor)
}

/// `GET /v1/agent/monitor`: Streams the agent's log.
///
/// The stream ends when the client disconnects or the agent stops. A client that reads too slowly
/// misses lines and is told how many.
///
/// - `loglevel`: Minimum log level: `trace`, `debug`, `info` (default), `warn` or `error`.
/// - `logjson`: Formats each line as JSON.
///
/// Answer: text.
///
/// # Errors
/// 400: the level is unknown. 429: too many clients are streaming the log.
async fn monitor(
    State(app): State<Shared>,
    Extension(Client(client)): Extension<Client>,
    query: Query,
) -> Result<Response, ApiError> {
    let level = level(query.get_filled("loglevel").unwrap_or("info"))?;
    let format = if query.has("logjson") {
        Format::Json
    } else {
        Format::Plain
    };
    let refuse = |text| ApiError::new(StatusCode::TOO_MANY_REQUESTS, text).retry();
    let place = app.listeners.enter(client.ip()).map_err(|_| {
        refuse(format!(
            "too many log streams from this address, at most {OF_ADDRESS_MAX} may"
        ))
    })?;
    let listener = app.control.monitor().listen(level, format);
    let lines = Lines {
        listener: listener.map_err(|error| refuse(error.to_string()))?,
        _place: place,
        stopping: Box::pin(app.stopping.clone().cancelled_owned()),
    };
    let mut response = Response::new(Body::new(lines));
    response.headers_mut().insert(CONTENT_TYPE, MEDIA_TYPE);
    Ok(response)
}

/// Parses a log level, ignoring case. `err` is Consul's name for the error level.
fn level(name: &str) -> Result<Level, ApiError> {
    match name.to_ascii_lowercase().as_str() {
        "trace" => Ok(Level::TRACE),
        "debug" => Ok(Level::DEBUG),
        "info" => Ok(Level::INFO),
        "warn" | "warning" => Ok(Level::WARN),
        "err" | "error" => Ok(Level::ERROR),
        _ => Err(ApiError::bad_request(format!(
            "Bad request: Unknown log level: {}",
            shown(name)
        ))),
    }
}

/// A response body that streams log lines until the agent stops.
struct Lines {
    listener: Listener,
    _place: Place,
    stopping: Pin<Box<dyn Future<Output = ()> + Send>>,
}

impl HttpBody for Lines {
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
    fn levels_are_those_of_the_configuration() {
        for name in ["trace", "DEBUG", "Info", "warn", "warning", "err", "error"] {
            let level = level(name).unwrap().as_str().to_ascii_lowercase();
            assert!(level.starts_with(&name.to_ascii_lowercase()[..3]));
        }
        let error = level("bogus").unwrap_err();
        assert_eq!(error.text(), "Bad request: Unknown log level: bogus");
    }
}
