//! A raw HTTP client that can also send malformed requests.

use std::fmt::Write as _;
use std::net::{IpAddr, SocketAddr};
use std::time::Duration;

use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::net::{TcpSocket, TcpStream};

const TIMEOUT: Duration = Duration::from_secs(20);

/// One connection.
pub(crate) struct Connection {
    stream: TcpStream,
    buffer: Vec<u8>,
}

/// An HTTP response.
#[derive(Clone, Debug)]
pub(crate) struct Reply {
    /// Status code.
    pub(crate) status: u16,
    /// Header fields as sent.
    pub(crate) headers: Vec<(String, String)>,
    /// Body, without transfer coding.
    pub(crate) body: Vec<u8>,
}

impl Reply {
    /// A header's value.
    pub(crate) fn header(&self, name: &str) -> Option<&str> {
        let found = self.headers.iter().find(|(key, _)| key.eq_ignore_ascii_case(name));
        found.map(|(_, value)| value.as_str())
    }

    /// The body as text.
    pub(crate) fn text(&self) -> String {
        String::from_utf8_lossy(&self.body).into_owned()
    }

    /// The body as JSON.
    pub(crate) fn json(&self) -> serde_json::Value {
        serde_json::from_slice(&self.body)
            .unwrap_or_else(|error| panic!("{error} in {:?} ({})", self.text(), self.status))
    }

    /// The value of the `X-Consul-Index` header.
    pub(crate) fn index(&self) -> u64 {
        self.header("X-Consul-Index").expect("the response has an index").parse().unwrap()
    }
}

impl Connection {
    /// Connects.
    pub(crate) async fn open(address: SocketAddr) -> Self {
        Self { stream: TcpStream::connect(address).await.unwrap(), buffer: Vec::new() }
    }

    /// Connects from the IPv4 address `source`.
    pub(crate) async fn open_from(source: IpAddr, address: SocketAddr) -> Self {
        let socket = TcpSocket::new_v4().unwrap();
        socket.bind((source, 0).into()).unwrap();
        Self { stream: socket.connect(address).await.unwrap(), buffer: Vec::new() }
    }

    /// Sends raw bytes, and returns whether the write succeeded.
    pub(crate) async fn send(&mut self, bytes: &[u8]) -> bool {
        self.stream.write_all(bytes).await.is_ok()
    }

    /// Shuts down the write half of the connection.
    pub(crate) async fn finish_sending(&mut self) {
        self.stream.shutdown().await.unwrap();
    }

    /// Returns whether any bytes of a response have arrived.
    pub(crate) fn has_response(&mut self) -> bool {
        self.stream.try_read_buf(&mut self.buffer).is_ok() && !self.buffer.is_empty()
    }

    /// Reads the next response. Returns `None` if the connection closes before the end of the
    /// header.
    pub(crate) async fn reply(&mut self) -> Option<Reply> {
        self.reply_to("GET").await
    }

    /// Reads the response to a request with this method (a response to HEAD has no body).
    pub(crate) async fn reply_to(&mut self, method: &str) -> Option<Reply> {
        tokio::time::timeout(TIMEOUT, self.read_reply(method))
            .await
            .expect("a response arrives in time")
    }

    /// Reads the next response with a custom timeout, for blocking queries.
    pub(crate) async fn reply_within(&mut self, limit: Duration) -> Option<Reply> {
        let reply = tokio::time::timeout(limit, self.read_reply("GET")).await;
        reply.expect("a response arrives in time")
    }

    /// Returns whether the peer closes the connection without sending more.
    pub(crate) async fn is_closed(&mut self) -> bool {
        let has_more = tokio::time::timeout(TIMEOUT, self.fill_buffer()).await;
        !has_more.expect("the connection closes in time") && self.buffer.is_empty()
    }

    async fn read_reply(&mut self, method: &str) -> Option<Reply> {
        let head_end = loop {
            if let Some(end) = self.buffer.windows(4).position(|bytes| bytes == b"\r\n\r\n") {
                break end;
            }
            if !self.fill_buffer().await {
                return None;
            }
        };

        let head = String::from_utf8(self.buffer.drain(..head_end + 4).collect()).unwrap();
        let mut lines = head.lines();
        // The status line is `HTTP/1.1 CODE REASON`.
        let status = lines.next()?.split(' ').nth(1)?.parse().ok()?;
        let headers = lines
            .filter_map(|line| line.split_once(": "))
            .map(|(name, value)| (name.to_owned(), value.to_owned()))
            .collect();

        let mut reply = Reply { status, headers, body: Vec::new() };
        if method != "HEAD" {
            reply.body = self.read_body(&reply).await;
        }
        Some(reply)
    }

    async fn read_body(&mut self, reply: &Reply) -> Vec<u8> {
        if let Some(length) = reply.header("Content-Length") {
            return self.take(length.parse().unwrap()).await;
        }

        let mut body = Vec::new();
        if reply.header("Transfer-Encoding") == Some("chunked") {
            loop {
                let size = usize::from_str_radix(&self.read_line().await, 16).unwrap();
                body.extend(self.take(size).await);
                // Skip the line break that follows each chunk.
                self.read_line().await;
                if size == 0 {
                    return body;
                }
            }
        }

        // Without a length or chunks, the body ends with the connection.
        while self.fill_buffer().await {}
        std::mem::take(&mut self.buffer)
    }

    async fn read_line(&mut self) -> String {
        loop {
            if let Some(end) = self.buffer.windows(2).position(|bytes| bytes == b"\r\n") {
                let line: Vec<u8> = self.buffer.drain(..end + 2).collect();
                return String::from_utf8_lossy(&line).trim().to_owned();
            }
            assert!(self.fill_buffer().await, "connection closed in the middle of a response");
        }
    }

    async fn take(&mut self, length: usize) -> Vec<u8> {
        while self.buffer.len() < length {
            assert!(self.fill_buffer().await, "connection closed in the middle of a response");
        }
        self.buffer.drain(..length).collect()
    }

    /// Reads more bytes into the buffer. Returns false if the connection has closed or failed.
    async fn fill_buffer(&mut self) -> bool {
        self.stream.read_buf(&mut self.buffer).await.is_ok_and(|count| count > 0)
    }
}

/// Sends one request on a new connection.
pub(crate) async fn request(
    address: SocketAddr,
    method: &str,
    path: &str,
    headers: &[(&str, &str)],
    body: &str,
) -> Reply {
    let mut connection = Connection::open(address).await;
    let mut text = format!("{method} {path} HTTP/1.1\r\nHost: localhost\r\nConnection: close\r\n");
    for (name, value) in headers {
        write!(text, "{name}: {value}\r\n").unwrap();
    }
    if !body.is_empty() || method == "PUT" {
        write!(text, "Content-Length: {}\r\n", body.len()).unwrap();
    }
    text.push_str("\r\n");
    text.push_str(body);

    connection.send(text.as_bytes()).await;
    connection.reply_to(method).await.expect("a response")
}

/// Sends a GET request.
pub(crate) async fn get(address: SocketAddr, path: &str) -> Reply {
    request(address, "GET", path, &[], "").await
}

/// Sends a PUT request.
pub(crate) async fn put(address: SocketAddr, path: &str, body: &str) -> Reply {
    request(address, "PUT", path, &[], body).await
}
