//! A single HTTP/1 request on a dedicated connection, for the command line and for health checks.
//!
//! The caller connects and enforces the timeout. Errors are worded as in Go, because operators
//! search for those texts.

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

/// An exchange failed. The peer may have received the request.
#[derive(Debug, thiserror::Error)]
pub enum ExchangeError {
    /// The connection failed, or the response is malformed.
    #[error("{}", format_error_chain(.0))]
    Http(#[from] hyper::Error),
    /// The response body exceeds the limit.
    #[error("length limit exceeded")]
    BodyTooLarge {
        /// The limit.
        max_bytes: usize,
    },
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
) -> Result<Response<Body>, ExchangeError> {
    let mut builder = Builder::new();
    if let Some(bytes) = max_head_bytes {
        builder.max_buf_size(bytes);
    }
    let (mut sender, connection) = builder.handshake(TokioIo::new(stream)).await?;
    // The connection is a future that may finish while the response head is read. Reading the body
    // polls that future again, so it must be fused.
    let mut connection = connection.fuse();

    let request = request.map(BodyExt::boxed_unsync);
    let response = drive(sender.send_request(request), &mut connection).await?;
    Ok(response.map(|frames| Body { frames, connection }))
}

impl Body {
    /// Reads the next chunk, or returns `None` at the end of the body.
    ///
    /// # Errors
    /// The connection failed or the body is malformed.
    pub async fn next(&mut self) -> Result<Option<Bytes>, ExchangeError> {
        match drive(self.frames.frame(), &mut self.connection).await {
            // A trailers frame has no data and yields an empty chunk.
            Some(Ok(frame)) => Ok(Some(frame.into_data().unwrap_or_default())),
            Some(Err(error)) => Err(error.into()),
            None => Ok(None),
        }
    }

    /// Reads the whole body, up to `max_bytes`, and shuts the connection down.
    ///
    /// # Errors
    /// The connection failed, or the body is malformed or exceeds `max_bytes`.
    pub async fn collect(mut self, max_bytes: usize) -> Result<Bytes, ExchangeError> {
        let read_body = Limited::new(self.frames, max_bytes).collect();
        let body = drive(read_body, &mut self.connection).await.map_err(|error| {
            // `Limited` returns one boxed type both for hyper's errors and for an exceeded limit.
            match error.downcast::<hyper::Error>() {
                Ok(cause) => ExchangeError::Http(*cause),
                Err(_) => ExchangeError::BodyTooLarge { max_bytes },
            }
        })?;

        if !self.connection.is_terminated() {
            // The body is complete, so an error while closing no longer matters.
            drop(self.connection.await);
        }
        Ok(body.to_bytes())
    }
}

/// Awaits `exchange` while also polling `connection`, the future in which hyper does the I/O. If
/// the connection closes first, `exchange` can still read what was received.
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

/// Formats the I/O error of a socket as Go does.
pub fn format_io_error(error: &io::Error) -> String {
    let text = describe_io_error(error);
    match error.raw_os_error() {
        Some(_) => format!("connect: {text}"),
        None => text,
    }
}

/// Describes an I/O error as Go does: in lower case, and without the errno.
pub fn describe_io_error(error: &io::Error) -> String {
    let text = error.to_string();
    let end = text.find(" (os error").unwrap_or(text.len());
    text.get(..end).unwrap_or(&text).to_lowercase()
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

#[cfg(test)]
mod tests {
    use http_body_util::Empty;
    use tokio::io::{AsyncReadExt, AsyncWriteExt};

    use super::*;

    /// Reads at most `max_bytes` of the body from a peer that sends `response` and disconnects.
    async fn read_body(response: &str, max_bytes: usize) -> Result<Bytes, ExchangeError> {
        let (client_end, mut server_end) = tokio::io::duplex(1_024);
        let respond = async move {
            // Wait until the request has begun to arrive.
            server_end.read_u8().await.unwrap();
            server_end.write_all(response.as_bytes()).await.unwrap();
        };
        let request = send(Box::new(client_end), Request::new(Empty::<Bytes>::new()), None);
        let (head, ()) = tokio::join!(request, respond);
        head.unwrap().into_body().collect(max_bytes).await
    }

    #[tokio::test]
    async fn body_over_the_limit_is_too_large() {
        let response = "HTTP/1.1 200 OK\r\ncontent-length: 4\r\n\r\nbody";
        assert_eq!(read_body(response, 4).await.unwrap(), "body");

        let error = read_body(response, 3).await.unwrap_err();
        assert!(matches!(error, ExchangeError::BodyTooLarge { max_bytes: 3 }), "{error:?}");
    }

    #[tokio::test]
    async fn truncated_body_is_an_http_error() {
        let response = "HTTP/1.1 200 OK\r\ncontent-length: 9\r\n\r\nbody";
        let error = read_body(response, 100).await.unwrap_err();
        assert!(matches!(error, ExchangeError::Http(_)), "{error:?}");
    }
}
