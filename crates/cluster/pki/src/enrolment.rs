//! Enrolment: an agent without a certificate asks a server for one.
//!
//! The connection goes to the server port, and uses TLS in which only the server has a certificate.
//! Each side sends one line of JSON.

use std::io;
use std::net::SocketAddr;
use std::sync::Arc;
use std::time::Duration;

use data_encoding::BASE64;
use rcgen::{PublicKeyData as _, SubjectPublicKeyInfo};
use serde::de::DeserializeOwned;
use serde::{Deserialize, Serialize};
use tokio::io::{AsyncBufReadExt as _, AsyncReadExt as _, AsyncWriteExt as _, BufReader};
use tokio::sync::Mutex;
use tokio::time::timeout;

use herald_rpc::{BoxFuture, ConnectionHandler, IoStream, dial, protocol};
use herald_runtime::log::OncePerAddress;
use herald_runtime::task::spawn_blocking;
use herald_tls::Tls;
use herald_types::NodeName;

use crate::authority::{Authority, agent_params, certificate_pem};
use crate::error::{PkiError, read_text};
use crate::secret::{Proof, Role};
use crate::store::Store;

/// Timeout of the whole exchange.
const TIMEOUT: Duration = Duration::from_secs(5);
/// Maximum size of a request, in bytes.
const MAX_REQUEST_BYTES: u64 = 4_096;
/// Maximum size of a response, in bytes. It may hold the server's certificate chain.
const MAX_RESPONSE_BYTES: u64 = 65_536;
/// Lifetime of a certificate from `auto_encrypt`. It is 30 days. The alert rules warn 14 days
/// before a certificate expires, so a new certificate must last longer than that.
pub const AUTO_ENCRYPT_LIFETIME: Duration = Duration::from_secs(30 * 86_400);

/// The credential with which an agent requests a certificate.
#[derive(Clone, derive_more::Debug, Serialize, Deserialize)]
pub enum Credential {
    /// The agent has a join secret.
    Proof(Proof),
    /// The agent uses `auto_encrypt`, with this ACL token or anonymously.
    Token(#[debug(skip)] Option<String>),
}

#[derive(Serialize, Deserialize)]
struct Request {
    node: String,
    /// The agent's public key, as a base64 `SubjectPublicKeyInfo`. It is ignored if the agent
    /// enrols as a server, since a server signs its own certificate.
    public_key: String,
    credential: Credential,
}

#[derive(Serialize, Deserialize)]
enum Response {
    /// A client agent's certificate chain, in PEM.
    Certificate(String),
    /// For an agent that enrols as a server: the CA's key in PEM, and the oldest generation of join
    /// secrets that the new server may accept.
    Authority { key: String, generation: u32 },
    /// The join secret is not valid, and never will be.
    Refused(String),
    /// Any other error.
    Failed(String),
}

/// An agent got no certificate.
#[derive(Debug, thiserror::Error)]
pub enum EnrolError {
    /// A verified server rejected the join secret. A retry fails in the same way.
    #[error("{0}")]
    Refused(String),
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
/// verifies that server. A client agent gets its certificate. A server gets the CA's key, for
/// [`Store::issue_own_certificate`].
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
        Response::Authority { key, generation } => Ok(store.save_authority(&key, generation)?),
        Response::Refused(reason) => Err(EnrolError::Refused(reason)),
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
    /// The files of a closed cluster. Without them, join secrets are not accepted.
    pub store: Option<Store>,
    /// Without this, `auto_encrypt` is not accepted.
    pub delegation: Option<Delegation>,
}

/// Serves enrolment connections.
struct Handler {
    issuer: Arc<Issuer>,
    /// Held while a request reads files and signs, so that unauthenticated peers occupy one thread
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

    /// Answers a request. If the request has a token, the caller has already authorized it. Does
    /// blocking I/O.
    fn issue(&self, request: &Request) -> Result<Response, PkiError> {
        match &request.credential {
            Credential::Proof(proof) => self.issue_for_proof(request, proof),
            Credential::Token(_) => self.issue_for_token(request),
        }
    }

    /// Answers an agent that has a join secret.
    fn issue_for_proof(&self, request: &Request, proof: &Proof) -> Result<Response, PkiError> {
        let Some(store) = &self.store else {
            return Ok(failed("the server has no join secret"));
        };

        let current_generation = store.generation()?;
        if !store.root_key()?.is_genuine(proof) {
            return Ok(Response::Refused("the join secret is not valid".to_owned()));
        }
        if proof.generation < current_generation {
            let reason = "the join secret has been rotated: `herald join-secret` on a server names \
                          the current one";
            return Ok(Response::Refused(reason.to_owned()));
        }

        match proof.role {
            Role::Server => {
                let key = read_text(&store.ca_key_file())?;
                // Send the proof's generation rather than `current_generation`. The proof's is
                // newer if this server has not learned of a rotation yet.
                Ok(Response::Authority { key, generation: proof.generation })
            }
            Role::Client => {
                let unlimited_lifetime = None;
                let certificate = self.sign(request, &store.authority()?, unlimited_lifetime)?;
                Ok(Response::Certificate(certificate))
            }
        }
    }

    /// Answers an agent that uses `auto_encrypt`. The server signs with its own certificate, so the
    /// response has the server's chain after the new certificate.
    fn issue_for_token(&self, request: &Request) -> Result<Response, PkiError> {
        let Some(delegation) = &self.delegation else {
            return Ok(failed("the server does not set auto_encrypt.allow_tls"));
        };
        let Some(identity) = delegation.tls.identity() else {
            return Ok(failed("the server has no certificate yet"));
        };

        // The first certificate of a chain is the server's own.
        let authority = Authority::new(&identity.cert[0], &*identity.key)?;
        let mut chain = self.sign(request, &authority, Some(AUTO_ENCRYPT_LIFETIME))?;
        chain.extend(identity.cert.iter().map(certificate_pem));
        Ok(Response::Certificate(chain))
    }

    /// Returns a client agent's certificate for the key in `request`, in PEM.
    fn sign(
        &self,
        request: &Request,
        authority: &Authority,
        lifetime: Option<Duration>,
    ) -> Result<String, PkiError> {
        // Invalid base64 yields an empty key, which fails to parse below.
        let key_der = BASE64.decode(request.public_key.as_bytes()).unwrap_or_default();
        let params = agent_params(&request.node, &self.client_name, lifetime)?;
        let public_key = SubjectPublicKeyInfo::from_der(&key_der)?;
        Ok(authority.sign(&params, &public_key)?.pem())
    }
}

impl Handler {
    async fn respond(&self, request: Request) -> Response {
        let Ok(node) = request.node.parse::<NodeName>() else {
            return failed("the node name is not valid");
        };
        if let Credential::Token(token) = &request.credential
            && let Some(delegation) = &self.issuer.delegation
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
        let request: Request = receive(&mut connection, MAX_REQUEST_BYTES).await?;
        let node = request.node.clone();
        let ip = peer.ip();
        let has_secret = matches!(request.credential, Credential::Proof(_));

        let response = self.respond(request).await;
        match &response {
            // Every agent with `auto_encrypt` renews its certificate regularly, so a higher level
            // would flood the log.
            Response::Certificate(_) if !has_secret => {
                tracing::debug!("signed for {node:?} at {ip}");
            }
            Response::Certificate(_) => {
                tracing::info!("admitted the client agent {node:?} at {ip}");
            }
            Response::Authority { .. } => tracing::info!("admitted the server {node:?} at {ip}"),
            Response::Refused(reason) | Response::Failed(reason) => {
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

async fn send(connection: &mut impl IoStream, message: &impl Serialize) -> io::Result<()> {
    let line = serde_json::to_string(message)? + "\n";
    connection.write_all(line.as_bytes()).await?;
    connection.flush().await
}

async fn receive<T: DeserializeOwned>(
    connection: &mut impl IoStream,
    max_bytes: u64,
) -> io::Result<T> {
    let mut line = Vec::new();
    BufReader::new(connection.take(max_bytes)).read_until(b'\n', &mut line).await?;
    // The parser's error is left out, because it can quote a secret.
    serde_json::from_slice(&line).map_err(|_| io::Error::other("invalid enrolment message"))
}

#[cfg(test)]
mod tests {
    use herald_runtime::clock;
    use herald_tls::TlsConfig;
    use tokio::io::duplex;
    use tokio::net::TcpListener;

    use super::*;
    use crate::fixtures::{Agent, assert_error, assert_signed_by, certificates, parse};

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
            let agent = Agent::first_server();
            agent.store.issue_own_certificate("s1", SERVER_NAME).unwrap();
            let config = TlsConfig {
                cert_file: Some(agent.store.identity_file()),
                key_file: Some(agent.store.identity_file()),
                ca_file: Some(agent.store.ca_file()),
                ..TlsConfig::default()
            };
            Self { tls: Tls::load(&config, SERVER_NAME).unwrap(), agent }
        }

        fn proof(&self, role: Role, generation: u32) -> Credential {
            Credential::Proof(self.agent.store.root_key().unwrap().proof(role, generation))
        }

        fn issuer(&self) -> Issuer {
            Issuer {
                store: Some(self.agent.store.clone()),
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
        Issuer { client_name: "client.dc1.consul".to_owned(), store: None, delegation: None }
    }

    fn token(secret: &str) -> Credential {
        Credential::Token(Some(secret.to_owned()))
    }

    fn keyless_request(credential: Credential) -> Request {
        Request { node: "n1".to_owned(), public_key: String::new(), credential }
    }

    #[tokio::test]
    async fn client_secret_gets_a_client_certificate_and_not_the_ca_key() {
        let server = Server::create();
        let client = server.admit("n1", server.proof(Role::Client, 0)).await.unwrap();

        let chain = certificates(&client.read("agent.pem"));
        assert_signed_by(&chain[0], &certificates(&server.agent.read("ca.pem"))[0]);
        let certificate = parse(&chain[0]);
        let names = certificate.subject_alternative_name().unwrap().unwrap();
        let expected = x509_parser::extensions::GeneralName::DNSName("client.dc1.consul");
        assert_eq!(names.value.general_names, [expected]);
        assert!(!client.store.ca_key_file().exists());
    }

    #[tokio::test]
    async fn server_secret_gets_the_ca_key_and_may_be_ahead_of_the_server() {
        let server = Server::create();
        // The proof has generation 3, while the server is still at generation 0.
        let joined = server.admit("s2", server.proof(Role::Server, 3)).await.unwrap();
        assert_eq!(joined.read("ca-key.pem"), server.agent.read("ca-key.pem"));
        assert_eq!(joined.store.generation().unwrap(), 3);
    }

    #[tokio::test]
    async fn rotated_or_foreign_secret_is_refused_for_good() {
        let server = Server::create();
        server.agent.store.advance_to(1).unwrap();
        // Generation 0 is now too old. The second proof is current, but is of another cluster.
        for (credential, expected) in [
            (server.proof(Role::Server, 0), "the join secret has been rotated"),
            (Server::create().proof(Role::Server, 1), "the join secret is not valid"),
        ] {
            let result = server.admit("s2", credential).await;
            assert!(matches!(result, Err(EnrolError::Refused(_))), "{expected}");
            assert_error(result, expected);
        }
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

    #[tokio::test]
    async fn no_secret_is_accepted_without_the_generation() {
        let server = Server::create();
        std::fs::remove_file(server.agent.store.ca_file().with_file_name("generation")).unwrap();
        assert_error(server.admit("s2", server.proof(Role::Server, 0)).await, "cannot read");
    }

    #[test]
    fn server_says_what_it_lacks_for_a_credential() {
        let proof = crate::RootKey::derive(b"one").proof(Role::Client, 0);
        let tls = Tls::load(&TlsConfig::default(), SERVER_NAME).unwrap();
        let delegation = Some(Delegation { tls, permit: Box::new(OwnName) });
        for (issuer, credential, expected) in [
            (disabled_issuer(), Credential::Proof(proof), "the server has no join secret"),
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
        let request = keyless_request(server.proof(Role::Client, 0));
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
