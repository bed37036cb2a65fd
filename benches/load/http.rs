//! A persistent HTTP/1.1 connection to an agent.

use std::net::SocketAddr;
use std::time::Duration;

use anyhow::{Context, Result, ensure};
use http_body_util::{BodyExt, Full};
use hyper::body::Bytes;
use hyper::client::conn::http1::{SendRequest, handshake};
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

/// Sends one request at a time. Any status but 200 is an error.
pub(crate) struct Connection {
    address: SocketAddr,
    sender: SendRequest<Full<Bytes>>,
    /// Drives the socket, and closes it when dropped.
    _driver: JoinSet<()>,
}

impl Connection {
    pub(crate) async fn open(address: SocketAddr) -> Result<Self> {
        let stream = TcpStream::connect(address).await;
        let stream = stream.with_context(|| format!("cannot connect to {address}"))?;
        stream.set_nodelay(true)?;
        let (sender, connection) = handshake(TokioIo::new(stream)).await?;
        let mut driver = JoinSet::new();
        // An error here also fails the request in flight, which reports it.
        driver.spawn(async move { drop(connection.await) });
        Ok(Self {
            address,
            sender,
            _driver: driver,
        })
    }

    pub(crate) async fn reconnect(&mut self) -> Result<()> {
        *self = Self::open(self.address).await?;
        Ok(())
    }

    pub(crate) async fn put(&mut self, path: &str, body: String) -> Result<()> {
        self.send(Method::PUT, path, body, TIMEOUT).await.map(drop)
    }

    pub(crate) async fn delete(&mut self, path: &str) -> Result<()> {
        self.send(Method::DELETE, path, String::new(), TIMEOUT)
            .await
            .map(drop)
    }

    pub(crate) async fn get(&mut self, path: &str) -> Result<Response<Bytes>> {
        self.send(Method::GET, path, String::new(), TIMEOUT).await
    }

    pub(crate) async fn blocking_query(&mut self, path: &str) -> Result<Response<Bytes>> {
        self.send(Method::GET, path, String::new(), BLOCKING_TIMEOUT)
            .await
    }

    async fn send(
        &mut self,
        method: Method,
        path: &str,
        body: String,
        timeout: Duration,
    ) -> Result<Response<Bytes>> {
        let request = Request::builder()
            .method(&method)
            .uri(path)
            .header("Host", self.address.to_string())
            .header("Content-Type", "application/json")
            .body(Full::new(Bytes::from(body)))?;
        let exchange = async {
            self.sender.ready().await?;
            let (head, body) = self.sender.send_request(request).await?.into_parts();
            let (status, body) = (head.status, body.collect().await?.to_bytes());
            ensure!(
                status == 200,
                "{status}: {}",
                String::from_utf8_lossy(&body)
            );
            Ok(Response::from_parts(head, body))
        };
        // `scaled` multiplies the timeout by the environment variable `HERALD_TIME_SCALE`.
        let result = tokio::time::timeout(scaled(timeout), exchange).await;
        let result = result.unwrap_or_else(|elapsed| Err(elapsed.into()));
        result.with_context(|| format!("{method} {}{path}", self.address))
    }
}
