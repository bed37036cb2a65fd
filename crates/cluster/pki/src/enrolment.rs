//! Enrolment: an agent without a certificate asks a server for one.
//!
//! The connection goes to the server port, and uses TLS in which only the server has a certificate.
//! Each side sends one line of JSON. This module has the messages of `auto_encrypt`, and passes
//! those of a closed cluster to its [`Registrar`].

use std::io;
use std::net::SocketAddr;
use std::sync::Arc;
use std::time::Duration;

use data_encoding::BASE64;
use rcgen::{PublicKeyData as _, SubjectPublicKeyInfo};
use serde::de::DeserializeOwned;
use serde::{Deserialize, Serialize};
use serde_json::Value;
use tokio::io::{AsyncBufReadExt as _, AsyncReadExt as _, AsyncWriteExt as _, BufReader};
use tokio::sync::Mutex;
use tokio::time::timeout;

use herald_rpc::{BoxFuture, ConnectionHandler, IoStream, dial, protocol};
use herald_runtime::log::OncePerAddress;
use herald_runtime::task::spawn_blocking;
use herald_tls::Tls;
use herald_types::NodeName;

use crate::authority::{Authority, agent_params, certificate_pem};
use crate::error::PkiError;
use crate::store::Store;

/// Timeout of the whole exchange.
pub const TIMEOUT: Duration = Duration::from_secs(5);
/// Maximum size of a request, in bytes.
const MAX_REQUEST_BYTES: u64 = 32_768;
/// Maximum size of a response, in bytes. It may hold the server's certificate chain.
const MAX_RESPONSE_BYTES: u64 = 65_536;
/// Lifetime of a certificate from `auto_encrypt`. It is 30 days. The alert rules warn 14 days
/// before a certificate expires, so a new certificate must last longer than that.
pub const AUTO_ENCRYPT_LIFETIME: Duration = Duration::from_secs(30 * 86_400);

/// The credential with which an agent requests a certificate.
#[derive(Clone, derive_more::Debug, Serialize, Deserialize)]
pub enum Credential {
    /// The agent uses `auto_encrypt`, with this ACL token or anonymously.
    Token(#[debug(skip)] Option<String>),
}

#[derive(Serialize, Deserialize)]
struct Request {
    node: String,
    /// The agent's public key, as a base64 `SubjectPublicKeyInfo`.
    public_key: String,
    credential: Credential,
}

#[derive(Serialize, Deserialize)]
enum Response {
    /// A client agent's certificate chain, in PEM.
    Certificate(String),
    /// Why there is none.
    Failed(String),
}

/// An agent got no certificate.
#[derive(Debug, thiserror::Error)]
pub enum EnrolError {
    /// The server could not issue a certificate. A retry may succeed.
    #[error("{0}")]
    Failed(String),
    /// The server is unreachable or could not be verified. A retry may succeed.
    #[error(transparent)]
    Connection(#[from] io::Error),
    /// The key could not be created, or the result not saved. A retry may succeed.
    #[error(transparent)]
    Files(#[from] PkiError),
}

/// Enrols the agent `node` with the server at `address`, and saves the result in `store`. `tls`
/// verifies that server.
///
/// # Errors
/// [`EnrolError`].
pub async fn enrol(
    address: SocketAddr,
    tls: &Tls,
    node: &str,
    credential: Credential,
    store: Store,
) -> Result<(), EnrolError> {
    let key = crate::generate_key().map_err(PkiError::from)?;
    let request = Request {
        node: node.to_owned(),
        public_key: BASE64.encode(&key.subject_public_key_info()),
        credential,
    };

    let exchange = async {
        let enrolment_tls = tls.for_enrolment();
        let mut connection = dial(address, protocol::ENROLMENT, Some(&enrolment_tls)).await?;
        send(&mut connection, &request).await?;
        receive(&mut connection, MAX_RESPONSE_BYTES).await
    };
    let response = timeout(TIMEOUT, exchange).await.map_err(io::Error::from)??;

    let save = move || match response {
        Response::Certificate(chain) => Ok(store.save_identity(&chain, &key)?),
        Response::Failed(reason) => Err(EnrolError::Failed(reason)),
    };
    spawn_blocking(save).await.map_err(io::Error::from)?
}

/// The error of a [`Permit`]. Its message is sent to the agent.
pub type Refusal = Box<dyn std::error::Error + Send + Sync>;

/// Decides whether the holder of an ACL token may have a certificate.
pub trait Permit: Send + Sync + 'static {
    /// Checks that `token` may act as `node`. `None` is an anonymous request. The error says why
    /// the token may not.
    fn check<'a>(
        &'a self,
        token: Option<&'a str>,
        node: &'a NodeName,
    ) -> BoxFuture<'a, Result<(), Refusal>>;
}

/// Answers the requests of a closed cluster's machines, which have the field `action`.
pub trait Registrar: Send + Sync + 'static {
    /// Returns the response. The peer has not been authenticated.
    fn respond(&self, request: Value, peer: SocketAddr) -> BoxFuture<'_, Value>;
}

/// The signing identity and the authorization that a server needs for `auto_encrypt`.
pub struct Delegation {
    /// The server's own TLS. The server signs with the certificate that this has in use. The files
    /// may hold another certificate, which peers may not accept.
    pub tls: Tls,
    /// Authorizes each request.
    pub permit: Box<dyn Permit>,
}

/// The settings with which a server issues certificates.
pub struct Issuer {
    /// The name in the certificates of client agents, such as `client.dc1.consul`.
    pub client_name: String,
    /// Set in a closed cluster.
    pub registrar: Option<Arc<dyn Registrar>>,
    /// Without this, `auto_encrypt` is not accepted.
    pub delegation: Option<Delegation>,
}

/// Serves enrolment connections.
struct Handler {
    issuer: Arc<Issuer>,
    /// Held while a request signs, so that unauthenticated peers occupy one thread
    /// at most.
    signing_lock: Mutex<()>,
    rejection_log: OncePerAddress,
}

impl Issuer {
    /// Returns the handler for the server port.
    pub fn into_handler(self) -> Arc<dyn ConnectionHandler> {
        Arc::new(Handler {
            issuer: Arc::new(self),
            signing_lock: Mutex::default(),
            rejection_log: OncePerAddress::default(),
        })
    }

    /// Answers an agent that uses `auto_encrypt`. The server signs with its own certificate, so the
    /// response has the server's chain after the new certificate.
    fn issue(&self, request: &Request) -> Result<Response, PkiError> {
        let Some(delegation) = &self.delegation else {
            return Ok(failed("the server does not set auto_encrypt.allow_tls"));
        };
        let Some(identity) = delegation.tls.identity() else {
            return Ok(failed("the server has no certificate yet"));
        };

        // The first certificate of a chain is the server's own.
        let authority = Authority::new(&identity.cert[0], &*identity.key)?;
        let mut chain = self.sign(request, &authority)?;
        chain.extend(identity.cert.iter().map(certificate_pem));
        Ok(Response::Certificate(chain))
    }

    /// Returns a client agent's certificate for the key in `request`, in PEM.
    fn sign(&self, request: &Request, authority: &Authority) -> Result<String, PkiError> {
        // Invalid base64 yields an empty key, which fails to parse below.
        let key_der = BASE64.decode(request.public_key.as_bytes()).unwrap_or_default();
        let params = agent_params(&request.node, &self.client_name, Some(AUTO_ENCRYPT_LIFETIME))?;
        let public_key = SubjectPublicKeyInfo::from_der(&key_der)?;
        Ok(authority.sign(&params, &public_key)?.pem())
    }
}

impl Handler {
    async fn respond(&self, request: Request) -> Response {
        let Ok(node) = request.node.parse::<NodeName>() else {
            return failed("the node name is not valid");
        };
        let Credential::Token(token) = &request.credential;
        if let Some(delegation) = &self.issuer.delegation
            && let Err(reason) = delegation.permit.check(token.as_deref(), &node).await
        {
            return Response::Failed(reason.to_string());
        }

        let _signing = self.signing_lock.lock().await;
        let issuer = Arc::clone(&self.issuer);
        match spawn_blocking(move || issuer.issue(&request)).await {
            Ok(Ok(response)) => response,
            Ok(Err(error)) => Response::Failed(error.to_string()),
            Err(_) => failed("the server is stopping"),
        }
    }

    async fn exchange(
        &self,
        mut connection: Box<dyn IoStream>,
        peer: SocketAddr,
    ) -> io::Result<()> {
        let message: Value = receive(&mut connection, MAX_REQUEST_BYTES).await?;
        if let Some(registrar) = &self.issuer.registrar
            && message.get("action").is_some()
        {
            let response = registrar.respond(message, peer).await;
            return send(&mut connection, &response).await;
        }

        let request: Request = serde_json::from_value(message).map_err(|_| invalid_message())?;
        let node = request.node.clone();
        let ip = peer.ip();

        let response = self.respond(request).await;
        match &response {
            // Every agent with `auto_encrypt` renews its certificate regularly, so a higher level
            // would flood the log.
            Response::Certificate(_) => tracing::debug!("signed for {node:?} at {ip}"),
            Response::Failed(reason) => {
                if self.rejection_log.should_log(ip) {
                    tracing::warn!("issued no certificate to {ip}: {reason}");
                }
            }
        }
        send(&mut connection, &response).await
    }
}

impl ConnectionHandler for Handler {
    fn serve(&self, connection: Box<dyn IoStream>, peer: SocketAddr) -> BoxFuture<'_, ()> {
        Box::pin(async move {
            let result = match timeout(TIMEOUT, self.exchange(connection, peer)).await {
                Ok(result) => result,
                Err(elapsed) => Err(elapsed.into()),
            };
            if let Err(error) = result {
                tracing::debug!("enrolment of {peer} failed: {error}");
            }
        })
    }
}

fn failed(reason: &str) -> Response {
    Response::Failed(reason.to_owned())
}

/// The parser's error is left out, because it can quote a secret.
fn invalid_message() -> io::Error {
    io::Error::other("invalid enrolment message")
}

/// Sends one message.
///
/// # Errors
/// The connection has failed.
pub async fn send(connection: &mut impl IoStream, message: &impl Serialize) -> io::Result<()> {
    let line = serde_json::to_string(message)? + "\n";
    connection.write_all(line.as_bytes()).await?;
    connection.flush().await
}

/// Receives one message.
///
/// # Errors
/// The connection has failed, or the message is invalid or longer than `max_bytes`.
pub async fn receive<T: DeserializeOwned>(
    connection: &mut impl IoStream,
    max_bytes: u64,
) -> io::Result<T> {
    let mut line = Vec::new();
    BufReader::new(connection.take(max_bytes)).read_until(b'\n', &mut line).await?;
    serde_json::from_slice(&line).map_err(|_| invalid_message())
}

#[cfg(test)]
mod tests {
    use herald_runtime::clock;
    use herald_tls::TlsConfig;
    use tokio::io::duplex;
    use tokio::net::TcpListener;

    use super::*;
    use crate::fixtures::{Agent, assert_error, assert_signed_by, certificates, parse, subject};
    use crate::{ClusterCa, Role};

    const SERVER_NAME: &str = "server.dc1.consul";

    /// Lets a token act as a node if the token equals the node's name.
    struct OwnName;

    impl Permit for OwnName {
        fn check<'a>(
            &'a self,
            token: Option<&'a str>,
            node: &'a NodeName,
        ) -> BoxFuture<'a, Result<(), Refusal>> {
            let verdict = if token == Some(node.as_str()) { Ok(()) } else { Err("denied".into()) };
            Box::pin(std::future::ready(verdict))
        }
    }

    /// A server that has created a cluster and its own certificate.
    struct Server {
        agent: Agent,
        tls: Tls,
    }

    impl Server {
        fn create() -> Self {
            let agent = Agent::empty();
            let ca = ClusterCa::create().unwrap();
            let key = crate::generate_key().unwrap();
            let issued = ca.issue(&subject("s1", Role::Server), &key.subject_public_key_info());
            agent.store.save_identity(&issued.unwrap().rpc, &key).unwrap();
            agent.store.write(&agent.store.ca_file(), ca.certificate).unwrap();
            let config = TlsConfig {
                cert_file: Some(agent.store.identity_file()),
                key_file: Some(agent.store.identity_file()),
                ca_file: Some(agent.store.ca_file()),
                ..TlsConfig::default()
            };
            Self { tls: Tls::load(&config, SERVER_NAME).unwrap(), agent }
        }

        fn issuer(&self) -> Issuer {
            Issuer {
                delegation: Some(Delegation { tls: self.tls.clone(), permit: Box::new(OwnName) }),
                ..disabled_issuer()
            }
        }

        /// Enrols a new agent over loopback, and returns its files.
        async fn admit(&self, node: &str, credential: Credential) -> Result<Agent, EnrolError> {
            let listener = TcpListener::bind("127.0.0.1:0").await?;
            let address = listener.local_addr()?;
            let serve = async {
                let (mut plain, peer) = listener.accept().await.unwrap();
                // The protocol byte is sent twice: before the TLS handshake, and again inside TLS.
                assert_eq!(plain.read_u8().await.unwrap(), protocol::ENROLMENT);
                let mut secure = self.tls.for_enrolment().accept(plain).await.unwrap();
                assert_eq!(secure.read_u8().await.unwrap(), protocol::ENROLMENT);
                let handler = self.issuer().into_handler();
                handler.serve(Box::new(secure), peer).await;
                // Never finish, so that the `select!` below waits for `enrol`.
                std::future::pending::<()>().await;
            };

            let config = TlsConfig {
                ca_file: Some(self.agent.store.ca_file()),
                verify_server_hostname: true,
                ..TlsConfig::default()
            };
            let tls = Tls::load(&config, SERVER_NAME).unwrap();
            let agent = Agent::empty();

            tokio::select! {
                () = serve => unreachable!(),
                result = enrol(address, &tls, node, credential, agent.store.clone()) => result?,
            }
            Ok(agent)
        }
    }

    /// Returns an issuer that accepts neither join secrets nor tokens.
    fn disabled_issuer() -> Issuer {
        Issuer { client_name: "client.dc1.consul".to_owned(), registrar: None, delegation: None }
    }

    fn token(secret: &str) -> Credential {
        Credential::Token(Some(secret.to_owned()))
    }

    fn keyless_request(credential: Credential) -> Request {
        Request { node: "n1".to_owned(), public_key: String::new(), credential }
    }

    #[tokio::test]
    async fn token_gets_a_certificate_for_30_days_that_the_server_has_signed() {
        let server = Server::create();
        let client = server.admit("n1", token("n1")).await.unwrap();

        let chain = certificates(&client.read("agent.pem"));
        assert_eq!(chain[1..], certificates(&server.agent.read("agent.pem"))[..]);
        assert_signed_by(&chain[0], &chain[1]);
        let validity = parse(&chain[0]).validity().clone();
        let seconds = validity.not_after.timestamp() - validity.not_before.timestamp();
        // The validity starts five minutes early, to allow for clock skew.
        assert_eq!(seconds, 30 * 86_400 + 300);
    }

    #[tokio::test]
    async fn token_needs_permission_for_a_valid_node_name() {
        let server = Server::create();
        for (node, credential, expected) in [
            ("n1", token("n2"), "denied"),
            ("n1", Credential::Token(None), "denied"),
            ("", token(""), "the node name is not valid"),
        ] {
            let result = server.admit(node, credential).await;
            assert!(matches!(result, Err(EnrolError::Failed(_))), "{expected}");
            assert_error(result, expected);
        }
    }

    #[test]
    fn server_says_what_it_lacks_for_a_credential() {
        let tls = Tls::load(&TlsConfig::default(), SERVER_NAME).unwrap();
        let delegation = Some(Delegation { tls, permit: Box::new(OwnName) });
        for (issuer, credential, expected) in [
            (disabled_issuer(), token("n1"), "the server does not set auto_encrypt.allow_tls"),
            (
                Issuer { delegation, ..disabled_issuer() },
                token("n1"),
                "the server has no certificate yet",
            ),
        ] {
            let response = issuer.issue(&keyless_request(credential)).unwrap();
            assert!(
                matches!(response, Response::Failed(reason) if reason == expected),
                "{expected}"
            );
        }
    }

    #[test]
    fn client_needs_a_public_key() {
        let server = Server::create();
        let request = keyless_request(token("n1"));
        assert_error(server.issuer().issue(&request), "cannot create a certificate");
    }

    #[tokio::test(start_paused = true)]
    async fn silent_peer_is_dropped_after_five_seconds() {
        let (_client, connection) = duplex(64);
        let handler = disabled_issuer().into_handler();
        let start = clock::now();
        handler.serve(Box::new(connection), SocketAddr::from(([127, 0, 0, 1], 1))).await;
        assert_eq!((clock::now() - start).as_secs(), 5);
    }

    #[tokio::test]
    async fn message_is_limited_in_size_and_never_quoted() {
        // With its quotes, the JSON string has 8 bytes.
        for (max_bytes, expected) in [(8, "secret"), (7, "invalid enrolment message")] {
            let (mut sender, mut receiver) = duplex(64);
            send(&mut sender, &"secret").await.unwrap();
            drop(sender);
            let result = receive::<String>(&mut receiver, max_bytes).await;
            assert_eq!(result.unwrap_or_else(|error| error.to_string()), expected);
        }
    }

    #[test]
    fn debug_output_hides_a_token() {
        assert!(!format!("{:?}", token("secret")).contains("secret"));
    }
}
