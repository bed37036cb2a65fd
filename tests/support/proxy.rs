//! Proxies that make a running agent reachable over TLS, over a Unix socket, or at another address.

use std::net::SocketAddr;
use std::path::{Path, PathBuf};
use std::sync::Arc;

use rcgen::{BasicConstraints, CertificateParams, CertifiedIssuer, DnType, IsCa, KeyPair};
use rustls::pki_types::{CertificateDer, PrivateKeyDer};
use rustls::server::WebPkiClientVerifier;
use rustls::{RootCertStore, ServerConfig};
use tokio::io::{AsyncRead, AsyncWrite};
use tokio::net::{TcpListener, TcpStream, UnixListener};
use tokio_rustls::TlsAcceptor;

use herald_runtime::task::Tasks;
use herald_testkit::Directory;

/// Forwards connections from one listener to an agent until it is dropped.
pub(crate) struct Proxy {
    /// The address on which the proxy listens. It is meaningless if the proxy listens on a Unix
    /// socket.
    pub(crate) address: SocketAddr,
    tasks: Tasks,
}

/// A certificate authority and the certificates it has signed, as PEM files in a directory.
pub(crate) struct TestCa {
    directory: Directory,
    issuer: CertifiedIssuer<'static, KeyPair>,
}

impl Proxy {
    /// Listens on `listen` and forwards every connection to `agent`.
    pub(crate) async fn plain(listen: SocketAddr, agent: SocketAddr) -> Self {
        let listener = TcpListener::bind(listen).await.unwrap();
        let proxy = Self::new(listener.local_addr().unwrap());
        let tasks = proxy.tasks.clone();
        proxy.tasks.spawn(async move {
            while let Ok((stream, _)) = listener.accept().await {
                tasks.spawn(forward(stream, agent));
            }
        });
        proxy
    }

    /// Terminates TLS with a certificate for `name` signed by `authority`. If `client_ca` is given,
    /// clients must present a certificate signed by that CA.
    pub(crate) async fn tls(
        agent: SocketAddr,
        authority: &TestCa,
        name: &str,
        client_ca: Option<&TestCa>,
    ) -> Self {
        let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
        let acceptor = TlsAcceptor::from(Arc::new(authority.server_config(name, client_ca)));
        let proxy = Self::new(listener.local_addr().unwrap());
        let tasks = proxy.tasks.clone();
        proxy.tasks.spawn(async move {
            while let Ok((stream, _)) = listener.accept().await {
                let acceptor = acceptor.clone();
                tasks.spawn(async move {
                    // The handshake fails if the client rejects the certificate.
                    if let Ok(stream) = acceptor.accept(stream).await {
                        forward(stream, agent).await;
                    }
                });
            }
        });
        proxy
    }

    /// Listens on a Unix socket.
    pub(crate) fn unix(path: &Path, agent: SocketAddr) -> Self {
        let listener = UnixListener::bind(path).unwrap();
        // A Unix socket has no IP address, so the agent's address is only a placeholder here.
        let proxy = Self::new(agent);
        let tasks = proxy.tasks.clone();
        proxy.tasks.spawn(async move {
            while let Ok((stream, _)) = listener.accept().await {
                tasks.spawn(forward(stream, agent));
            }
        });
        proxy
    }

    fn new(address: SocketAddr) -> Self {
        let tasks = Tasks::new();
        Self { address, tasks }
    }
}

impl Drop for Proxy {
    fn drop(&mut self) {
        self.tasks.stopping().cancel();
    }
}

/// Copies bytes in both directions until one side closes.
async fn forward(mut stream: impl AsyncRead + AsyncWrite + Unpin, agent: SocketAddr) {
    let mut agent = TcpStream::connect(agent).await.unwrap();
    drop(tokio::io::copy_bidirectional(&mut stream, &mut agent).await);
}

impl TestCa {
    /// Creates a CA and writes its certificate to `ca.pem`.
    pub(crate) fn new() -> Self {
        let mut parameters = CertificateParams::default();
        parameters.is_ca = IsCa::Ca(BasicConstraints::Unconstrained);
        // Give each CA a unique name; otherwise only their signatures would distinguish them.
        let key = KeyPair::generate().unwrap();
        let name = format!("authority {:?}", &key.public_key_raw()[..8]);
        parameters.distinguished_name.push(DnType::CommonName, name);
        let issuer = CertifiedIssuer::self_signed(parameters, key).unwrap();
        let directory = Directory::new();
        directory.write("ca.pem", &issuer.pem());
        Self { directory, issuer }
    }

    /// Returns the path of a file in the CA's directory.
    pub(crate) fn path(&self, name: &str) -> PathBuf {
        self.directory.0.join(name)
    }

    /// Issues a certificate for `name`, and writes it to `{name}.pem` and its key to `{name}.key`.
    pub(crate) fn sign(&self, name: &str) {
        let (certificate, key) = self.issue(name);
        self.directory.write(&format!("{name}.pem"), &certificate.pem());
        self.directory.write(&format!("{name}.key"), &key.serialize_pem());
    }

    fn issue(&self, name: &str) -> (rcgen::Certificate, KeyPair) {
        let key = KeyPair::generate().unwrap();
        let parameters = CertificateParams::new([name.to_owned()]).unwrap();
        let certificate = parameters.signed_by(&key, &self.issuer).unwrap();
        (certificate, key)
    }

    fn roots(&self) -> RootCertStore {
        let mut store = RootCertStore::empty();
        let certificate = CertificateDer::from(self.issuer.der().to_vec());
        store.add(certificate).unwrap();
        store
    }

    fn server_config(&self, name: &str, client_ca: Option<&Self>) -> ServerConfig {
        let (certificate, key) = self.issue(name);
        let key = PrivateKeyDer::try_from(key.serialize_der()).unwrap();
        let provider = herald_tls::crypto_provider();
        let wants_verifier = ServerConfig::builder_with_provider(provider.clone())
            .with_safe_default_protocol_versions()
            .unwrap();
        let wants_certificate = match client_ca {
            Some(client_ca) => {
                let roots = Arc::new(client_ca.roots());
                let verifier = WebPkiClientVerifier::builder_with_provider(roots, provider);
                wants_verifier.with_client_cert_verifier(verifier.build().unwrap())
            }
            None => wants_verifier.with_no_client_auth(),
        };
        let chain = vec![certificate.der().clone()];
        wants_certificate.with_single_cert(chain, key).unwrap()
    }
}
