//! A persistent HTTP/1.1 connection to an agent.

use std::net::SocketAddr;
use std::time::Duration;

use anyhow::{Context, Result, bail};
use http_body_util::{BodyExt, Full};
use hyper::body::{Bytes, Incoming};
use hyper::client::conn::http1::{Builder, SendRequest};
use hyper::{Method, Request, Response};
use hyper_util::rt::TokioIo;
use tokio::net::TcpStream;
use tokio::task::JoinSet;

use crate::time::scaled;

/// Timeout of an ordinary request. It is longer than the time for which a server holds a request
/// while there is no leader.
const TIMEOUT: Duration = Duration::from_secs(60);
/// Timeout of a blocking query: the maximum wait of ten minutes, plus the jitter that the server
/// adds.
const BLOCKING_TIMEOUT: Duration = Duration::from_secs(640);
/// Limit of a connection's buffer. With hyper's default, a thousand connections would take 400 MB,
/// and the load generator would be slower than the server.
const MAX_BUFFER_BYTES: usize = 32 << 10;

/// Sends one request at a time. Any status but 200 is an error.
pub(crate) struct Connection {
    address: SocketAddr,
    sender: SendRequest<Full<Bytes>>,
    /// Further headers for every request.
    pub(crate) headers: Vec<(&'static str, String)>,
    /// Drives the socket, and closes it when dropped.
    _driver: JoinSet<()>,
}

/// A response whose body was read and discarded.
pub(crate) struct Skimmed {
    /// The value of the header `X-Consul-Index`.
    pub(crate) index: u64,
    pub(crate) body_bytes: usize,
}

impl Connection {
    pub(crate) async fn open(address: SocketAddr) -> Result<Self> {
        let stream = TcpStream::connect(address)
            .await
            .with_context(|| format!("cannot connect to {address}"))?;
        stream.set_nodelay(true)?;

        let handshake =
            Builder::new().max_buf_size(MAX_BUFFER_BYTES).handshake(TokioIo::new(stream));
        let (sender, connection) = handshake.await?;
        let mut driver = JoinSet::new();
        // An error here also fails the request in flight, which reports it.
        driver.spawn(async move { drop(connection.await) });
        Ok(Self { address, sender, headers: Vec::new(), _driver: driver })
    }

    pub(crate) async fn reconnect(&mut self) -> Result<()> {
        let headers = std::mem::take(&mut self.headers);
        *self = Self { headers, ..Self::open(self.address).await? };
        Ok(())
    }

    pub(crate) async fn put(&mut self, path: &str, body: String) -> Result<()> {
        self.send(Method::PUT, path, body, TIMEOUT).await.map(drop)
    }

    pub(crate) async fn delete(&mut self, path: &str) -> Result<()> {
        self.send(Method::DELETE, path, String::new(), TIMEOUT).await.map(drop)
    }

    pub(crate) async fn get(&mut self, path: &str) -> Result<Response<Bytes>> {
        self.send(Method::GET, path, String::new(), TIMEOUT).await
    }

    /// Reads `path`, which may be a blocking query, without keeping the body.
    pub(crate) async fn skim(&mut self, path: &str) -> Result<Skimmed> {
        let count_bytes = async |mut body: Incoming| {
            let mut length = 0;
            while let Some(frame) = body.frame().await {
                length += frame?.data_ref().map_or(0, Bytes::len);
            }
            Ok(length)
        };
        let response =
            self.exchange(Method::GET, path, String::new(), BLOCKING_TIMEOUT, count_bytes).await?;
        let index = response.headers().get("X-Consul-Index").context("no index")?;
        Ok(Skimmed { index: index.to_str()?.parse()?, body_bytes: *response.body() })
    }

    /// Sends a request, and returns the response with its whole body.
    async fn send(
        &mut self,
        method: Method,
        path: &str,
        body: String,
        timeout: Duration,
    ) -> Result<Response<Bytes>> {
        let collect = async |body: Incoming| Ok(body.collect().await?.to_bytes());
        self.exchange(method, path, body, timeout, collect).await
    }

    /// Sends a request, and returns the response with whatever `read_body` makes of its body.
    async fn exchange<T>(
        &mut self,
        method: Method,
        path: &str,
        body: String,
        timeout: Duration,
        read_body: impl AsyncFnOnce(Incoming) -> Result<T>,
    ) -> Result<Response<T>> {
        let mut builder = Request::builder();
        for (name, value) in &self.headers {
            builder = builder.header(*name, value);
        }
        let request = builder
            .method(&method)
            .uri(path)
            .header("Host", self.address.to_string())
            .header("Content-Type", "application/json")
            .body(Full::new(Bytes::from(body)))?;

        let exchange = async {
            self.sender.ready().await?;
            let (head, body) = self.sender.send_request(request).await?.into_parts();
            if head.status != 200 {
                let text = body.collect().await?.to_bytes();
                bail!("{}: {}", head.status, String::from_utf8_lossy(&text));
            }
            Ok(Response::from_parts(head, read_body(body).await?))
        };

        // `scaled` multiplies the timeout by the environment variable `HERALD_TIME_SCALE`.
        let result = match tokio::time::timeout(scaled(timeout), exchange).await {
            Ok(result) => result,
            Err(elapsed) => Err(elapsed.into()),
        };
        result.with_context(|| format!("{method} {}{path}", self.address))
    }
}
