//! A single HTTP/1 request on a dedicated connection, for the command line and for health checks.
//!
//! The caller connects and enforces the timeout. Errors are strings worded as in Go, because
//! operators match on them.

use std::fmt;
use std::io;
use std::pin::pin;

use futures_util::future::{Fuse, FusedFuture, FutureExt};
use http_body_util::{BodyExt, Full, Limited};
use hyper::body::{Bytes, Incoming};
use hyper::client::conn::http1::{Builder, Connection};
use hyper::{Method, Request, Response};
use hyper_util::rt::TokioIo;
use tokio::io::{AsyncRead, AsyncWrite};

/// A connection over TCP, TLS or a Unix socket.
pub trait Stream: AsyncRead + AsyncWrite + Send + Unpin {}

impl<S: AsyncRead + AsyncWrite + Send + Unpin> Stream for S {}

type Http1Connection = Connection<TokioIo<Box<dyn Stream>>, Full<Bytes>>;

/// A response body. It owns the connection and drives it while being read.
pub struct Body {
    frames: Incoming,
    connection: Fuse<Http1Connection>,
}

/// Sends `request` and reads the response head. If `max_head_bytes` is `None`, hyper's default
/// limit applies.
pub async fn send(
    stream: Box<dyn Stream>,
    request: Request<Full<Bytes>>,
    head_octets_max: Option<usize>,
) -> Result<Response<Body>, String> {
    let mut builder = Builder::new();
    if let Some(octets) = head_octets_max {
        builder.max_buf_size(octets);
    }
    let opened = builder.handshake(TokioIo::new(stream)).await;
    let (mut sender, connection) = opened.map_err(|error| explain(&error))?;
    let mut connection = connection.fuse();
    let answer = drive(sender.send_request(request), &mut connection).await;
    let answer = answer.map_err(|error| explain(&error))?;
    Ok(answer.map(|frames| Body { frames, connection }))
}

impl Body {
    /// Reads the next chunk, or returns `None` at the end of the body.
    pub async fn next(&mut self) -> Result<Option<Bytes>, String> {
        let frame = drive(self.frames.frame(), &mut self.connection).await;
        let frame = frame.transpose().map_err(|error| explain(&error))?;
        Ok(frame.map(|frame| frame.into_data().unwrap_or_default()))
    }

    /// Reads the whole body, up to `max_bytes`, and shuts the connection down.
    pub async fn collect(mut self, octets_max: usize) -> Result<Bytes, String> {
        let body = Limited::new(self.frames, octets_max).collect();
        let body = drive(body, &mut self.connection).await;
        let body = body.map_err(|error| explain(error.as_ref()))?;
        if !self.connection.is_terminated() {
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
pub struct Call(pub Method, pub String);

impl fmt::Display for Call {
    fn fmt(&self, formatter: &mut fmt::Formatter<'_>) -> fmt::Result {
        let method = self.0.as_str();
        let (first, rest) = method.split_at(1.min(method.len()));
        write!(formatter, "{first}{} {:?}", rest.to_lowercase(), self.1)
    }
}

/// Formats an I/O error as Go does.
pub fn reason(error: &io::Error) -> String {
    let text = error.to_string();
    let end = text.find(" (os error").unwrap_or(text.len());
    let text = text.get(..end).unwrap_or(&text).to_lowercase();
    match error.raw_os_error() {
        Some(_) => format!("connect: {text}"),
        None => text,
    }
}

/// Formats an error with its causes, outermost first.
fn explain(error: &dyn std::error::Error) -> String {
    let causes = std::iter::successors(error.source(), |error| error.source());
    causes.fold(error.to_string(), |text, cause| format!("{text}: {cause}"))
}
