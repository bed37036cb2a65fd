//! A single HTTP/1 request on a dedicated connection, for the command line and for health checks.
//!
//! The caller connects and enforces the timeout. Errors are strings worded as in Go, because
//! operators search for those texts.

use std::convert::Infallible;
use std::fmt;
use std::io;
use std::pin::pin;

use futures_util::future::{Fuse, FusedFuture, FutureExt};
use http_body_util::combinators::UnsyncBoxBody;
use http_body_util::{BodyExt, Limited};
use hyper::body::{Bytes, Incoming};
use hyper::client::conn::http1::{Builder, Connection};
use hyper::{Method, Request, Response};
use hyper_util::rt::TokioIo;

use herald_runtime::stream::IoStream;

type Http1Connection = Connection<TokioIo<Box<dyn IoStream>>, UnsyncBoxBody<Bytes, Infallible>>;

/// A response body. It owns the connection and drives it while being read.
pub struct Body {
    frames: Incoming,
    connection: Fuse<Http1Connection>,
}

/// Sends `request` and reads the response head. If `max_head_bytes` is `None`, hyper's default
/// limit applies.
///
/// # Errors
/// The connection failed, or the response head is invalid or too large. The peer may have received
/// the request.
pub async fn send(
    stream: Box<dyn IoStream>,
    request: Request<impl hyper::body::Body<Data = Bytes, Error = Infallible> + Send + 'static>,
    max_head_bytes: Option<usize>,
) -> Result<Response<Body>, String> {
    let mut builder = Builder::new();
    if let Some(bytes) = max_head_bytes {
        builder.max_buf_size(bytes);
    }
    let handshake = builder.handshake(TokioIo::new(stream)).await;
    let (mut sender, connection) = handshake.map_err(|error| format_error_chain(&error))?;
    // The connection may finish while the head is read and is polled again for the body, so it must
    // be fused.
    let mut connection = connection.fuse();

    let request = request.map(BodyExt::boxed_unsync);
    let response = drive(sender.send_request(request), &mut connection)
        .await
        .map_err(|error| format_error_chain(&error))?;
    Ok(response.map(|frames| Body { frames, connection }))
}

impl Body {
    /// Reads the next chunk, or returns `None` at the end of the body.
    ///
    /// # Errors
    /// The connection failed or the body is malformed.
    pub async fn next(&mut self) -> Result<Option<Bytes>, String> {
        match drive(self.frames.frame(), &mut self.connection).await {
            // A trailers frame has no data and yields an empty chunk.
            Some(Ok(frame)) => Ok(Some(frame.into_data().unwrap_or_default())),
            Some(Err(error)) => Err(format_error_chain(&error)),
            None => Ok(None),
        }
    }

    /// Reads the whole body, up to `max_bytes`, and shuts the connection down.
    ///
    /// # Errors
    /// The connection failed, or the body is malformed or exceeds `max_bytes`.
    pub async fn collect(mut self, max_bytes: usize) -> Result<Bytes, String> {
        let read_body = Limited::new(self.frames, max_bytes).collect();
        let body = drive(read_body, &mut self.connection)
            .await
            .map_err(|error| format_error_chain(error.as_ref()))?;

        if !self.connection.is_terminated() {
            // The body is complete, so an error while closing no longer matters.
            drop(self.connection.await);
        }
        Ok(body.to_bytes())
    }
}

/// Awaits `exchange` while driving `connection`. If the connection closes first, `exchange` can
/// still read what was received.
pub async fn drive<T>(exchange: impl Future<Output = T>, connection: impl Future) -> T {
    let mut exchange = pin!(exchange);
    tokio::select! {
        biased;
        result = &mut exchange => result,
        _ = connection => exchange.await,
    }
}

/// The method and URL of a request, as shown in error messages.
#[derive(Clone, Debug)]
pub struct RequestLabel(pub Method, pub String);

impl fmt::Display for RequestLabel {
    fn fmt(&self, formatter: &mut fmt::Formatter<'_>) -> fmt::Result {
        let method = self.0.as_str();
        // Go capitalizes only the first letter of the method, as in `Get "http://…"`.
        let (first, rest) = method.split_at(1.min(method.len()));
        write!(formatter, "{first}{} {:?}", rest.to_lowercase(), self.1)
    }
}

/// Formats an I/O error as Go does.
pub fn format_io_error(error: &io::Error) -> String {
    let text = error.to_string();
    // Go's messages are in lower case and have no errno suffix.
    let end = text.find(" (os error").unwrap_or(text.len());
    let text = text.get(..end).unwrap_or(&text).to_lowercase();
    match error.raw_os_error() {
        Some(_) => format!("connect: {text}"),
        None => text,
    }
}

/// Formats an error with its causes, outermost first.
fn format_error_chain(error: &dyn std::error::Error) -> String {
    let mut messages = vec![error.to_string()];
    let mut source = error.source();
    while let Some(cause) = source {
        messages.push(cause.to_string());
        source = cause.source();
    }
    messages.join(": ")
}
