//! An HTTP client for herald's API over TCP, TLS, a Unix socket or an in-process pipe. Each request
//! opens its own connection. Requests have a timeout and responses a size limit; the body of a
//! streamed response has neither, and an upload has no timeout.

use std::io;
use std::ops::ControlFlow;
use std::time::Duration;

use bytes::BytesMut;
use data_encoding::BASE64;
use futures_util::future::BoxFuture;
use http_body_util::{Full, StreamBody};
use hyper::body::{Bytes, Frame};
use hyper::header::{AUTHORIZATION, CONTENT_TYPE, HOST, HeaderMap, HeaderValue, USER_AGENT};
use hyper::{Method, Request, Response, StatusCode};
use percent_encoding::{AsciiSet, NON_ALPHANUMERIC, utf8_percent_encode};
use serde::de::DeserializeOwned;
use serde_json::Value;
use tokio::io::DuplexStream;
use tokio::net::{TcpStream, UnixStream};
use tokio::sync::mpsc;

use super::address::{HttpAddress, Target};
use super::exchange::{self, Body, ExchangeError, RequestLabel, format_io_error};
use herald_runtime::stream::IoStream;
use herald_tls::TlsClient;

/// The characters that `encode` escapes: all but the unreserved ones (RFC 3986 §2.3).
const ESCAPED: &AsciiSet = &NON_ALPHANUMERIC.remove(b'-').remove(b'.').remove(b'_').remove(b'~');
/// Default for the maximum size of a response body.
const MAX_BODY_BYTES: usize = 256 * 1024 * 1024;
/// Maximum size of the error body of a streaming request.
const MAX_ERROR_BODY_BYTES: usize = 64 * 1024;
/// Maximum size of one line of a streamed body.
const MAX_LINE_BYTES: usize = 8 * 1024 * 1024;
/// Buffer size of an in-process connection, per direction.
const PIPE_BUFFER_BYTES: usize = 64 * 1024;

/// An HTTP response with its whole body.
#[derive(Clone, Debug)]
pub struct HttpResponse {
    /// Its status.
    pub status: StatusCode,
    /// Its headers.
    pub headers: HeaderMap,
    /// Its body.
    pub body: Bytes,
}

impl HttpResponse {
    /// Returns the body as a string, replacing invalid UTF-8.
    pub fn text(&self) -> String {
        String::from_utf8_lossy(&self.body).into_owned()
    }
}

/// Why a request failed.
#[derive(Debug, thiserror::Error)]
pub enum RequestError {
    /// The token cannot be sent in a header; nothing was sent.
    #[error("{0}: the token contains characters that are not valid in a header")]
    InvalidToken(RequestLabel),
    /// The path or another header is invalid; nothing was sent.
    #[error("{0}: {1}")]
    InvalidRequest(RequestLabel, #[source] hyper::http::Error),
    /// The address cannot be reached; nothing was sent.
    #[error("{0}: dial {network} {1}: {why}", network = .1.network(), why = format_io_error(.2))]
    Connect(RequestLabel, HttpAddress, #[source] io::Error),
    /// The TLS handshake failed; nothing was sent.
    #[error("{0}: tls: {1}")]
    Tls(RequestLabel, #[source] io::Error),
    /// The connection broke. The request may have been applied.
    #[error("{0}: {1}")]
    Exchange(RequestLabel, #[source] ExchangeError),
    /// A line of a streamed body is longer than 8 MiB.
    #[error("{0}: a line is too long")]
    LineTooLong(RequestLabel),
    /// The response did not complete in time. The request may have been applied.
    #[error("{0}: no answer within {1:?}")]
    Timeout(RequestLabel, Duration),
    /// The agent rejected the request.
    #[error("Unexpected response code: {} ({text})", .status.as_u16())]
    Status {
        /// The response status.
        status: StatusCode,
        /// The response body, which gives the reason.
        text: String,
    },
    /// The response is not the expected JSON.
    #[error("{0}: cannot decode the response: {1}")]
    Json(RequestLabel, #[source] serde_json::Error),
}

/// An HTTP client for one agent.
#[derive(Clone, derive_more::Debug)]
pub struct HttpClient {
    address: HttpAddress,
    /// The ACL token, which is sent as `X-Consul-Token`.
    #[debug(skip)]
    token: Option<String>,
    /// User and password (RFC 7617).
    #[debug(skip)]
    pub credentials: Option<(String, String)>,
    /// A bearer token for another API than herald's (RFC 6750).
    #[debug(skip)]
    pub bearer: Option<String>,
    /// Headers for another API than herald's. Each replaces the header of the same name that the
    /// client would otherwise send.
    #[debug(skip)]
    pub headers: HeaderMap,
    /// Maximum size of a response body that is not streamed. Default: 256 MiB.
    pub max_body_bytes: usize,
    /// Required if the address uses TLS.
    pub tls: Option<TlsClient>,
    /// Timeout of a single request.
    pub timeout: Duration,
    /// Hands connections to an agent that runs in this process.
    pipes: Option<mpsc::Sender<DuplexStream>>,
}

impl HttpClient {
    /// Creates a client for the agent at `address`. Each request times out after `timeout`.
    pub fn new(address: HttpAddress, token: Option<String>, timeout: Duration) -> Self {
        Self {
            address,
            token,
            credentials: None,
            bearer: None,
            headers: HeaderMap::new(),
            max_body_bytes: MAX_BODY_BYTES,
            tls: None,
            timeout,
            pipes: None,
        }
    }

    /// Creates a client for the agent in this process, which serves the connections sent to
    /// `pipes`.
    pub fn in_process(pipes: mpsc::Sender<DuplexStream>, timeout: Duration) -> Self {
        let placeholder = HttpAddress::Plain(Target::new("localhost", 0));
        Self { pipes: Some(pipes), ..Self::new(placeholder, None, timeout) }
    }

    /// Returns a client that sends `token` instead of this client's token.
    #[must_use]
    pub fn with_token(&self, token: Option<&str>) -> Self {
        Self { token: token.map(str::to_owned), ..self.clone() }
    }

    /// Sends a GET for `path`, which may include a query string, and decodes the JSON response.
    ///
    /// # Errors
    /// [`RequestError`], also for any status but 200.
    pub async fn get<T: DeserializeOwned>(&self, path: &str) -> Result<T, RequestError> {
        let (_, content) = self.send_and_decode(Method::GET, path, "").await?;
        Ok(content)
    }

    /// Sends `body` unchanged, and returns the response headers and the decoded JSON body.
    ///
    /// # Errors
    /// [`RequestError`], also for any status but 200.
    pub async fn send_and_decode<T: DeserializeOwned>(
        &self,
        method: Method,
        path: &str,
        body: impl Into<Bytes>,
    ) -> Result<(HeaderMap, T), RequestError> {
        let response = require_ok(self.send(method.clone(), path, body.into()).await?)?;
        let content = self.decode(method, path, &response.body)?;
        Ok((response.headers, content))
    }

    /// Decodes the JSON body of the response to `method` at `path`.
    ///
    /// # Errors
    /// [`RequestError::Json`].
    pub fn decode<T: DeserializeOwned>(
        &self,
        method: Method,
        path: &str,
        body: &[u8],
    ) -> Result<T, RequestError> {
        serde_json::from_slice(body).map_err(|error| {
            RequestError::Json(RequestLabel(method, self.address.url(path)), error)
        })
    }

    /// Sends `body` as JSON to `path`.
    ///
    /// # Errors
    /// [`RequestError`], also for any status but 200.
    pub async fn put(&self, path: &str, body: &Value) -> Result<HttpResponse, RequestError> {
        self.send_json(Method::PUT, path, body).await
    }

    /// Sends `body` as JSON, or an empty body if it is null.
    ///
    /// # Errors
    /// [`RequestError`], also for any status but 200.
    pub async fn send_json(
        &self,
        method: Method,
        path: &str,
        body: &Value,
    ) -> Result<HttpResponse, RequestError> {
        let body = match body {
            Value::Null => Bytes::new(),
            body => body.to_string().into(),
        };
        require_ok(self.send(method, path, body).await?)
    }

    /// Sends a request and returns the response, whatever its status.
    ///
    /// # Errors
    /// [`RequestError`], but not `Status`.
    pub fn send<'a>(
        &'a self,
        method: Method,
        path: &'a str,
        body: Bytes,
    ) -> BoxFuture<'a, Result<HttpResponse, RequestError>> {
        // The future is boxed, because an `async fn` would be compiled again in each crate that
        // calls it.
        Box::pin(async move {
            let label = &RequestLabel(method, self.address.url(path));
            let request = self.build_request(label, path, body)?;
            let exchange = async {
                let stream = self.connect(label).await?;
                let response =
                    exchange::send(stream, request, None).await.map_err(exchange_error(label))?;
                collect(label, response, self.max_body_bytes).await
            };
            // One timeout covers connecting, sending and reading the whole body.
            self.with_timeout(label, exchange).await?
        })
    }

    /// Sends a GET for `path` and passes each chunk of the body to `on_chunk` as it arrives, until
    /// the body ends or `on_chunk` breaks. The timeout applies only until the response starts.
    ///
    /// # Errors
    /// [`RequestError`], also for any status but 200.
    pub async fn stream(
        &self,
        path: &str,
        mut on_chunk: impl FnMut(&[u8]) -> ControlFlow<()>,
    ) -> Result<(), RequestError> {
        let Lines { mut body, label, .. } = self.lines(path).await?;
        while let Some(bytes) = body.next().await.map_err(exchange_error(&label))? {
            if on_chunk(&bytes).is_break() {
                break;
            }
        }
        Ok(())
    }

    /// Sends a GET for `path`, and returns the body as a stream of JSON lines once the response has
    /// started. The timeout applies only until then.
    ///
    /// # Errors
    /// [`RequestError`], also for any status but 200.
    pub async fn lines(&self, path: &str) -> Result<Lines, RequestError> {
        let label = &RequestLabel(Method::GET, self.address.url(path));
        let request = self.build_request(label, path, Bytes::new())?;
        let stream = self.with_timeout(label, self.connect(label)).await??;
        let read_head = exchange::send(stream, request, None);
        let response = self.with_timeout(label, read_head).await?.map_err(exchange_error(label))?;

        if response.status() != StatusCode::OK {
            // The body of an error is its reason.
            let read_body = collect(label, response, MAX_ERROR_BODY_BYTES);
            let rejection = self.with_timeout(label, read_body).await??;
            return Err(RequestError::Status { status: rejection.status, text: rejection.text() });
        }
        Ok(Lines { body: response.into_body(), label: label.clone(), pending: BytesMut::new() })
    }

    /// Sends `chunks` as the body of a PUT, taking each when the connection can accept it. The
    /// timeout applies only to connecting.
    ///
    /// # Errors
    /// [`RequestError`], also for any status but 200.
    pub async fn upload(
        &self,
        path: &str,
        chunks: impl Iterator<Item = Vec<u8>> + Send + 'static,
    ) -> Result<(), RequestError> {
        let label = &RequestLabel(Method::PUT, self.address.url(path));
        // Build the request with an empty body, and then replace that body by the stream of chunks.
        let frames = futures_util::stream::iter(chunks.map(|chunk| Ok(Frame::data(chunk.into()))));
        let request =
            self.build_request(label, path, Bytes::new())?.map(|_| StreamBody::new(frames));

        let stream = self.with_timeout(label, self.connect(label)).await??;
        let response =
            exchange::send(stream, request, None).await.map_err(exchange_error(label))?;
        require_ok(collect(label, response, MAX_ERROR_BODY_BYTES).await?).map(drop)
    }

    /// Awaits one step of a request, subject to the request timeout. The only error is the timeout:
    /// if the step can fail too, its own result is inside the `Ok`.
    async fn with_timeout<F: Future>(
        &self,
        label: &RequestLabel,
        step: F,
    ) -> Result<F::Output, RequestError> {
        let result = tokio::time::timeout(self.timeout, step).await;
        result.map_err(|_| RequestError::Timeout(label.clone(), self.timeout))
    }

    async fn connect(&self, label: &RequestLabel) -> Result<Box<dyn IoStream>, RequestError> {
        let connect_error =
            |error| RequestError::Connect(label.clone(), self.address.clone(), error);
        // An in-process client has only a placeholder address, which must not be dialed.
        if let Some(pipes) = &self.pipes {
            let (client_end, server_end) = tokio::io::duplex(PIPE_BUFFER_BYTES);
            let stopped = |_| connect_error(io::Error::other("the agent is stopping"));
            pipes.send(server_end).await.map_err(stopped)?;
            return Ok(Box::new(client_end));
        }

        let target = match &self.address {
            HttpAddress::Plain(target) | HttpAddress::Secure(target) => target,
            HttpAddress::Socket(path) => {
                let stream = UnixStream::connect(path).await.map_err(connect_error)?;
                return Ok(Box::new(stream));
            }
        };
        let host = target.host.as_str();
        let stream = TcpStream::connect((host, target.port)).await.map_err(connect_error)?;
        if !self.address.is_secure() {
            return Ok(Box::new(stream));
        }

        let tls_error = |error| RequestError::Tls(label.clone(), error);
        let Some(tls) = &self.tls else {
            return Err(tls_error(io::Error::other("this client has no TLS settings")));
        };
        Ok(Box::new(tls.connect(host, stream).await.map_err(tls_error)?))
    }

    fn build_request(
        &self,
        label: &RequestLabel,
        path: &str,
        body: Bytes,
    ) -> Result<Request<Full<Bytes>>, RequestError> {
        let host = match &self.address {
            // HTTP/1.1 requires a `Host` header, and a socket path is not a valid one.
            HttpAddress::Socket(_) => "localhost".to_owned(),
            address => address.to_string(),
        };
        let mut request = Request::builder()
            .method(label.0.clone())
            .uri(path)
            .header(HOST, host)
            .header(USER_AGENT, concat!("herald/", env!("CARGO_PKG_VERSION")));
        if !body.is_empty() {
            request = request.header(CONTENT_TYPE, "application/json");
        }

        if let Some((user, password)) = &self.credentials {
            let credentials = BASE64.encode(format!("{user}:{password}").as_bytes());
            request = request.header(AUTHORIZATION, format!("Basic {credentials}"));
        }
        if let Some(token) = &self.bearer {
            request = request.header(AUTHORIZATION, format!("Bearer {token}"));
        }
        if let Some(token) = &self.token {
            let value = HeaderValue::from_str(token)
                .map_err(|_| RequestError::InvalidToken(label.clone()))?;
            request = request.header("x-consul-token", value);
        }

        if let Some(headers) = request.headers_mut() {
            headers.extend(self.headers.clone());
        }
        request
            .body(Full::new(body))
            .map_err(|error| RequestError::InvalidRequest(label.clone(), error))
    }
}

/// A streamed body that has one JSON value on each line.
#[derive(derive_more::Debug)]
pub struct Lines {
    #[debug(skip)]
    body: Body,
    label: RequestLabel,
    /// What has been received, but not yet returned.
    #[debug(skip)]
    pending: BytesMut,
}

impl Lines {
    /// Returns the next value, or `None` at the end of the body. A last line without a newline is
    /// discarded. Cancel-safe.
    ///
    /// # Errors
    /// The connection failed, or a line is not the JSON of a `T` or is longer than 8 MiB.
    pub async fn next<T: DeserializeOwned>(&mut self) -> Result<Option<T>, RequestError> {
        loop {
            if let Some(end) = self.pending.iter().position(|byte| *byte == b'\n') {
                let line = self.pending.split_to(end + 1);
                return serde_json::from_slice(&line)
                    .map(Some)
                    .map_err(|error| RequestError::Json(self.label.clone(), error));
            }
            if self.pending.len() > MAX_LINE_BYTES {
                return Err(RequestError::LineTooLong(self.label.clone()));
            }

            match self.body.next().await.map_err(exchange_error(&self.label))? {
                Some(bytes) => self.pending.extend_from_slice(&bytes),
                None => return Ok(None),
            }
        }
    }
}

/// Reads a response with its whole body, up to `max_bytes`.
async fn collect(
    label: &RequestLabel,
    response: Response<Body>,
    max_bytes: usize,
) -> Result<HttpResponse, RequestError> {
    let (parts, body) = response.into_parts();
    let bytes = body.collect(max_bytes).await.map_err(exchange_error(label))?;
    Ok(HttpResponse { status: parts.status, headers: parts.headers, body: bytes })
}

/// Turns any status other than 200 into an error.
///
/// # Errors
/// [`RequestError::Status`].
pub fn require_ok(response: HttpResponse) -> Result<HttpResponse, RequestError> {
    match response.status {
        StatusCode::OK => Ok(response),
        status => Err(RequestError::Status { status, text: response.text() }),
    }
}

/// Returns a function that converts the error of an exchange to the error of this request.
fn exchange_error(label: &RequestLabel) -> impl Fn(ExchangeError) -> RequestError {
    |error| RequestError::Exchange(label.clone(), error)
}

/// Appends `parameters`, if there are any, to `path` as a query string.
pub fn with_query(path: &str, parameters: &[String]) -> String {
    match parameters {
        [] => path.to_owned(),
        parameters => format!("{path}?{}", parameters.join("&")),
    }
}

/// Percent-encodes everything but unreserved characters (RFC 3986 §2.3), for use in a path or query
/// string.
pub fn encode(text: &str) -> String {
    utf8_percent_encode(text, ESCAPED).to_string()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test]
    async fn refused_connection_error_names_method_url_and_address() {
        // Nothing listens on a port that was just released.
        let listener = std::net::TcpListener::bind("127.0.0.1:0").unwrap();
        let address = listener.local_addr().unwrap().to_string();
        drop(listener);
        let client = HttpClient::new(address.parse().unwrap(), None, Duration::from_secs(5));
        let error = client.get::<serde_json::Value>("/v1/x?y=1").await.unwrap_err();
        assert_eq!(
            error.to_string(),
            format!(
                "Get \"http://{address}/v1/x?y=1\": dial tcp {address}: connect: connection refused"
            )
        );
    }

    #[test]
    fn names_are_encoded_for_urls() {
        assert_eq!(encode("web/a b%\u{e9}"), "web%2Fa%20b%25%C3%A9");
        assert_eq!(encode("Az09-._~"), "Az09-._~");
        assert_eq!(encode("+&=?#*\0"), "%2B%26%3D%3F%23%2A%00");
    }
}
