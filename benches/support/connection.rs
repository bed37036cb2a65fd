//! A connection that is kept, as programs that register much have it.

use std::net::SocketAddr;
use std::time::Duration;

use anyhow::{Context, Result, anyhow, bail};
use http_body_util::{BodyExt, Full};
use hyper::body::Bytes;
use hyper::client::conn::http1::{SendRequest, handshake};
use hyper::{Method, Request, Response};
use hyper_util::rt::TokioIo;
use tokio::net::TcpStream;
use tokio::task::JoinSet;

/// Longest wait for one answer.
const ANSWER: Duration = Duration::from_secs(30);
/// Longest wait for the answer to a blocking read: ten minutes and their jitter.
const LONG_POLL: Duration = Duration::from_secs(640);

/// A connection that is kept for many requests, one at a time.
pub(crate) struct Connection {
    address: SocketAddr,
    requests: SendRequest<Full<Bytes>>,
    /// Carries the octets; ends with this.
    _carrier: JoinSet<()>,
}

impl Connection {
    pub(crate) async fn open(address: SocketAddr) -> Result<Self> {
        let stream = TcpStream::connect(address).await?;
        stream.set_nodelay(true)?;
        let (requests, connection) = handshake(TokioIo::new(stream)).await?;
        let mut carrier = JoinSet::new();
        // Whatever ends it, the request that waits for it learns of it.
        carrier.spawn(async move { drop(connection.await) });
        Ok(Self {
            address,
            requests,
            _carrier: carrier,
        })
    }

    /// Another one to the same agent, after something went wrong with this.
    #[allow(dead_code, reason = "some benches fail at once")]
    pub(crate) async fn reopen(self) -> Result<Self> {
        Self::open(self.address).await
    }

    /// Writes; only 200 will do.
    pub(crate) async fn put(&mut self, path: &str, body: String) -> Result<()> {
        self.send(Method::PUT, path, body, ANSWER).await.map(drop)
    }

    /// Reads; only 200 will do.
    #[allow(dead_code, reason = "some benches only write")]
    pub(crate) async fn get(&mut self, path: &str) -> Result<Response<Bytes>> {
        self.send(Method::GET, path, String::new(), ANSWER).await
    }

    /// Reads, and waits for as long as an agent may hold the request.
    #[allow(dead_code, reason = "some benches only write")]
    pub(crate) async fn long_poll(&mut self, path: &str) -> Result<Response<Bytes>> {
        self.send(Method::GET, path, String::new(), LONG_POLL).await
    }

    async fn send(
        &mut self,
        method: Method,
        path: &str,
        body: String,
        limit: Duration,
    ) -> Result<Response<Bytes>> {
        let request = Request::builder()
            .method(&method)
            .uri(path)
            .header("Host", self.address.to_string())
            .header("Content-Type", "application/json")
            .body(Full::new(Bytes::from(body)))?;
        let answered = async {
            self.requests.ready().await?;
            let (head, body) = self.requests.send_request(request).await?.into_parts();
            let text = body.collect().await?.to_bytes();
            if head.status != 200 {
                bail!("{}: {}", head.status, String::from_utf8_lossy(&text));
            }
            Ok(Response::from_parts(head, text))
        };
        let answered = tokio::time::timeout(limit, answered).await;
        answered
            .map_err(|_| anyhow!("no answer within {limit:?}"))
            .flatten()
            .with_context(|| format!("{method} {path}"))
    }
}
