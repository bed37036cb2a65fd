//! Targets for health checks, each on a free port of 127.0.0.1 and with a self-signed certificate
//! if it uses TLS.

use std::net::SocketAddr;
use std::sync::Arc;

use rustls::ServerConfig;
use rustls::pki_types::{CertificateDer, PrivateKeyDer};
use tokio::io::{AsyncReadExt as _, AsyncWriteExt as _};
use tokio::net::{TcpListener, TcpStream};
use tokio_rustls::TlsAcceptor;

use herald_runtime::stream::IoStream;
use herald_runtime::task::Tasks;

/// A connection that a [`Peer`] has accepted.
pub(crate) type Accepted = Box<dyn IoStream>;

/// A running check target. It stops when dropped.
pub(crate) struct Peer {
    pub(crate) address: SocketAddr,
    tasks: Tasks,
}

impl Drop for Peer {
    fn drop(&mut self) {
        self.tasks.stopping().cancel();
    }
}

/// The self-signed certificate and key of a server.
pub(crate) struct Identity {
    pub(crate) certificate: CertificateDer<'static>,
    acceptor: TlsAcceptor,
}

impl Identity {
    /// Creates an identity for `name` that offers the ALPN `protocol`.
    pub(crate) fn new(name: &str, protocol: &[u8]) -> Self {
        let generated = rcgen::generate_simple_self_signed([name.to_owned()]).unwrap();
        let certificate = generated.cert.der().clone();
        let key = PrivateKeyDer::try_from(generated.signing_key.serialize_der()).unwrap();
        let provider = herald_tls::crypto_provider();
        let mut config = ServerConfig::builder_with_provider(provider)
            .with_safe_default_protocol_versions()
            .unwrap()
            .with_no_client_auth()
            .with_single_cert(vec![certificate.clone()], key)
            .unwrap();
        config.alpn_protocols = vec![protocol.to_vec()];
        Self { certificate, acceptor: TlsAcceptor::from(Arc::new(config)) }
    }
}

impl Peer {
    /// Passes each connection to `serve`, over TLS if there is an identity.
    pub(crate) async fn start<F, R>(identity: Option<&Identity>, serve: F) -> Self
    where
        F: Fn(Accepted) -> R + Clone + Send + Sync + 'static,
        R: Future<Output = ()> + Send + 'static,
    {
        let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
        let address = listener.local_addr().unwrap();
        let acceptor = identity.map(|identity| identity.acceptor.clone());
        let tasks = Tasks::new();
        let spawner = tasks.clone();
        tasks.spawn(async move {
            while let Ok((stream, _)) = listener.accept().await {
                let serve = serve.clone();
                let acceptor = acceptor.clone();
                spawner.spawn(async move {
                    if let Some(stream) = accept_tls(stream, acceptor).await {
                        serve(stream).await;
                    }
                });
            }
        });
        Self { address, tasks }
    }

    /// Starts an HTTP/1 server. For each connection, it passes the text of the request to
    /// `respond`, sends the returned text as the response, and closes the connection.
    pub(crate) async fn http<F>(identity: Option<&Identity>, respond: F) -> Self
    where
        F: Fn(&str) -> String + Clone + Send + Sync + 'static,
    {
        Self::start(identity, move |mut stream| {
            let respond = respond.clone();
            async move {
                let request = read_request(&mut stream).await;
                let response = respond(&request);
                // The check may have disconnected already.
                drop(stream.write_all(response.as_bytes()).await);
                drop(stream.shutdown().await);
            }
        })
        .await
    }
}

/// Performs the TLS handshake if there is an `acceptor`, and otherwise returns the plain stream.
/// Returns `None` if the handshake fails.
async fn accept_tls(stream: TcpStream, acceptor: Option<TlsAcceptor>) -> Option<Accepted> {
    match acceptor {
        None => Some(Box::new(stream)),
        Some(acceptor) => match acceptor.accept(stream).await {
            Ok(stream) => Some(Box::new(stream)),
            Err(_) => None,
        },
    }
}

/// Returns an address on which nothing listens.
pub(crate) fn closed_port() -> SocketAddr {
    // The kernel picks a free port, and dropping the listener closes it again.
    let listener = std::net::TcpListener::bind("127.0.0.1:0").unwrap();
    listener.local_addr().unwrap()
}

/// Formats an HTTP response with a body.
pub(crate) fn http_response(status: &str, body: &str) -> String {
    let length = body.len();
    format!("HTTP/1.1 {status}\r\nContent-Length: {length}\r\n\r\n{body}")
}

/// Formats a redirect response.
pub(crate) fn redirect(location: &str) -> String {
    format!("HTTP/1.1 302 Found\r\nLocation: {location}\r\nContent-Length: 0\r\n\r\n")
}

/// Reads a request, including its body if it has a `Content-Length`.
pub(crate) async fn read_request(stream: &mut dyn IoStream) -> String {
    let mut bytes = Vec::new();
    let mut text = String::new();
    let mut buffer = [0; 4096];
    while !is_complete(&text) {
        match stream.read(&mut buffer).await {
            Ok(0) | Err(_) => break,
            Ok(count) => bytes.extend_from_slice(&buffer[..count]),
        }
        text = String::from_utf8_lossy(&bytes).into_owned();
    }
    text
}

/// Returns whether `text` holds a whole request: its head, and as much body as its `Content-Length`
/// says.
fn is_complete(text: &str) -> bool {
    let Some((head, body)) = text.split_once("\r\n\r\n") else {
        return false;
    };
    for line in head.lines() {
        if let Some((name, value)) = line.split_once(": ")
            && name.eq_ignore_ascii_case("content-length")
        {
            let length: usize = value.parse().unwrap();
            return body.len() >= length;
        }
    }
    true
}
