//! An HTTP server with scripted responses, for behaviour that a real agent does not show on demand.

use std::net::SocketAddr;

use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::net::{TcpListener, TcpStream};
use tokio::sync::mpsc;

use herald_runtime::task::Tasks;

/// Capacity of the queue of received requests.
const MAX_REQUESTS: usize = 64;

/// A server that handles one connection at a time. On each, it sends the next scripted response and
/// then closes the connection.
pub(crate) struct ScriptedServer {
    /// The listen address.
    pub(crate) address: SocketAddr,
    requests: mpsc::Receiver<String>,
    tasks: Tasks,
}

impl ScriptedServer {
    /// Sends the responses in order, then stops listening.
    pub(crate) async fn start(responses: Vec<String>) -> Self {
        let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
        let address = listener.local_addr().unwrap();
        let (sender, requests) = mpsc::channel(MAX_REQUESTS);
        let tasks = Tasks::new();
        tasks.spawn(async move {
            for response in responses {
                let (mut stream, _) = listener.accept().await.unwrap();
                sender.send(read_head(&mut stream).await).await.unwrap();
                stream.write_all(response.as_bytes()).await.unwrap();
            }
        });
        Self { address, requests, tasks }
    }

    /// Returns the head of the next request, up to the empty line.
    pub(crate) async fn request(&mut self) -> String {
        let request = tokio::time::timeout(super::agent::TIMEOUT, self.requests.recv()).await;
        request.expect("a request arrives in time").expect("the server is still running")
    }
}

impl Drop for ScriptedServer {
    fn drop(&mut self) {
        self.tasks.stopping().cancel();
    }
}

/// Reads the head of a request, up to the empty line.
pub(crate) async fn read_head(stream: &mut TcpStream) -> String {
    let mut head = Vec::new();
    while !head.ends_with(b"\r\n\r\n") {
        head.push(stream.read_u8().await.unwrap());
    }
    String::from_utf8(head).unwrap()
}

/// Formats a 200 response with an `X-Consul-Index`.
pub(crate) fn indexed(index: u64, body: &str) -> String {
    let length = body.len();
    format!("HTTP/1.1 200 OK\r\nX-Consul-Index: {index}\r\nContent-Length: {length}\r\n\r\n{body}")
}

/// Formats a response with this status.
pub(crate) fn status(status: &str, body: &str) -> String {
    let length = body.len();
    format!("HTTP/1.1 {status}\r\nContent-Length: {length}\r\n\r\n{body}")
}
