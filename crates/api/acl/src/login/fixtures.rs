//! An issuer of JWTs, and an HTTP server for its keys.

use std::collections::HashMap;
use std::net::SocketAddr;
use std::sync::Arc;
use std::sync::mpsc::{SyncSender, sync_channel};

use data_encoding::{BASE64, BASE64URL_NOPAD};
use parking_lot::Mutex;
use ring::rand::SystemRandom;
use ring::signature::{Ed25519KeyPair, KeyPair as _};
use serde_json::{Value, json};
use tokio::io::{AsyncBufReadExt as _, AsyncWriteExt as _, BufReader};
use tokio::net::{TcpListener, TcpStream};

use herald_runtime::task::{Tasks, spawn_blocking};

/// Signs JWTs with a new Ed25519 key.
pub(super) struct Issuer(Ed25519KeyPair);

impl Issuer {
    pub(super) fn generate() -> Self {
        let pkcs8 = Ed25519KeyPair::generate_pkcs8(&SystemRandom::new()).unwrap();
        Self(Ed25519KeyPair::from_pkcs8(pkcs8.as_ref()).unwrap())
    }

    pub(super) fn pem(&self) -> String {
        // The DER that precedes an Ed25519 key (RFC 8410 §10.1).
        const HEADER: &[u8] = b"\x30\x2a\x30\x05\x06\x03\x2b\x65\x70\x03\x21\x00";
        public_key_pem(&[HEADER, self.0.public_key().as_ref()].concat())
    }

    pub(super) fn jwk(&self, key_id: &str) -> Value {
        let point = BASE64URL_NOPAD.encode(self.0.public_key().as_ref());
        json!({"kty": "OKP", "crv": "Ed25519", "kid": key_id, "x": point})
    }

    pub(super) fn sign(&self, key_id: &str, claims: &Value) -> String {
        let header = json!({"alg": "EdDSA", "kid": key_id});
        let encode = |part: &Value| BASE64URL_NOPAD.encode(part.to_string().as_bytes());
        let message = [&header, claims].map(encode).join(".");
        let signature = BASE64URL_NOPAD.encode(self.0.sign(message.as_bytes()).as_ref());
        format!("{message}.{signature}")
    }
}

pub(super) fn public_key_pem(der: &[u8]) -> String {
    format!("-----BEGIN PUBLIC KEY-----\n{}\n-----END PUBLIC KEY-----\n", BASE64.encode(der))
}

/// An HTTP server on loopback. While it exists, paused time moves only with `advance`.
pub(super) struct KeyServer {
    address: SocketAddr,
    site: Arc<Mutex<Site>>,
    /// Keeps a blocking task running until the server is dropped; see `start`.
    _clock_guard: SyncSender<()>,
}

#[derive(Default)]
struct Site {
    /// Whole responses by path. Any other path has the status 404.
    responses: HashMap<String, String>,
    request_count: usize,
}

impl KeyServer {
    pub(super) async fn start() -> Self {
        let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
        let address = listener.local_addr().unwrap();
        let site = Arc::new(Mutex::new(Site::default()));
        let served = Arc::clone(&site);
        // Dropping `Tasks` does not stop its tasks, so the server runs until the test ends.
        Tasks::new().spawn(async move {
            while let Ok((stream, _)) = listener.accept().await {
                answer(stream, &served).await;
            }
        });
        // With paused time, an idle runtime jumps to the next timer, so a request would time out
        // while it waits for its socket. Tokio does not jump while a blocking task is running.
        let (guard, released) = sync_channel(0);
        drop(spawn_blocking(move || released.recv()));
        Self { address, site, _clock_guard: guard }
    }

    pub(super) fn url(&self, path: &str) -> String {
        format!("http://{}{path}", self.address)
    }

    /// Sets the response at `path`. `status` is a code with its reason phrase, such as `200 OK`.
    pub(super) fn respond(&self, path: &str, status: &str, body: &str) {
        self.site.lock().responses.insert(path.to_owned(), response(status, body));
    }

    /// Sets the key set at `/keys`.
    pub(super) fn publish(&self, keys: &[Value]) {
        self.respond("/keys", "200 OK", &json!({"keys": keys}).to_string());
    }

    pub(super) fn request_count(&self) -> usize {
        self.site.lock().request_count
    }
}

fn response(status: &str, body: &str) -> String {
    format!("HTTP/1.1 {status}\r\nContent-Length: {}\r\n\r\n{body}", body.len())
}

async fn answer(stream: TcpStream, site: &Mutex<Site>) {
    let mut connection = BufReader::new(stream);
    let mut head = String::new();
    while !head.ends_with("\r\n\r\n") {
        assert_ne!(connection.read_line(&mut head).await.unwrap(), 0);
    }

    site.lock().request_count += 1;
    let path = head.split(' ').nth(1).unwrap();
    let found = site.lock().responses.get(path).cloned();
    let text = found.unwrap_or_else(|| response("404 Not Found", ""));
    // A client hangs up on a response that is too large.
    drop(connection.write_all(text.as_bytes()).await);
}
