//! Tests of the network over TLS, through the real server port listener.

use std::fs;
use std::path::PathBuf;

use rcgen::{BasicConstraints, CertificateParams, CertifiedIssuer, DnType, IsCa, KeyPair};

use herald_rpc::{BoxFuture, Call, CallResult, Config, Handlers, Listener, Service, ServiceError};
use herald_tls::{Tls, TlsConfig};

use super::*;

/// The name in a server's certificate.
const SERVER_NAME: &str = "server.dc1.consul";

/// A service that rejects every call.
struct NullService;

impl Service for NullService {
    fn call<'a>(&'a self, _: Call<'a>) -> BoxFuture<'a, CallResult> {
        Box::pin(async { Err(ServiceError::BadRequest("nothing".to_owned())) })
    }
}

/// Starts the real listener, accepting only TLS.
pub(super) fn listen(handler: Arc<dyn ConnectionHandler>, tls: Tls, tasks: &Tasks) -> SocketAddr {
    let config = Config {
        bind: SocketAddr::from(([127, 0, 0, 1], 0)),
        max_connections: 100,
        max_conns_per_client: 100,
        handshake_timeout: Duration::from_secs(5),
        max_streams: 10,
        max_request_bytes: 1_000,
        tls: Some(tls),
        tls_only: true,
    };
    let listener = Listener::bind(config).unwrap();
    let address = listener.address();
    let handlers = Handlers {
        subscriptions: None,
        enrolment: None,
        service: Arc::new(NullService),
        raft: Some(handler),
    };
    listener.serve(handlers, &Metrics::new(), tasks);
    address
}

/// A certificate authority in a temporary directory.
struct Authority {
    directory: PathBuf,
    issuer: CertifiedIssuer<'static, KeyPair>,
}

impl Authority {
    fn new(test: &str) -> Self {
        let name = format!("herald-raft-tls-{}-{test}", std::process::id());
        let directory = std::env::temp_dir().join(name);
        fs::create_dir(&directory).unwrap();
        let mut parameters = CertificateParams::default();
        parameters.is_ca = IsCa::Ca(BasicConstraints::Unconstrained);
        parameters.distinguished_name.push(DnType::CommonName, "authority");
        let key = KeyPair::generate().unwrap();
        let issuer = CertifiedIssuer::self_signed(parameters, key).unwrap();
        fs::write(directory.join("ca.pem"), issuer.pem()).unwrap();
        Self { directory, issuer }
    }

    /// Issues a certificate for `name` and returns a TLS configuration that uses it.
    fn tls(&self, name: &str) -> Tls {
        let key = KeyPair::generate().unwrap();
        let parameters = CertificateParams::new([name.to_owned()]).unwrap();
        let certificate = parameters.signed_by(&key, &self.issuer).unwrap();
        let write = |extension: &str, text: &str| {
            let path = self.directory.join(format!("{name}.{extension}"));
            fs::write(&path, text).unwrap();
            Some(path)
        };
        let config = TlsConfig {
            cert_file: write("pem", &certificate.pem()),
            key_file: write("key", &key.serialize_pem()),
            ca_file: Some(self.directory.join("ca.pem")),
            verify_incoming: true,
            verify_outgoing: true,
            verify_server_hostname: true,
            ..TlsConfig::default()
        };
        Tls::load(&config, SERVER_NAME).unwrap()
    }
}

impl Drop for Authority {
    fn drop(&mut self) {
        drop(fs::remove_dir_all(&self.directory));
    }
}

#[tokio::test]
async fn servers_communicate_over_tls() {
    let authority = Authority::new("servers");
    let tls = TlsSettings {
        leader: Some(authority.tls(SERVER_NAME)),
        follower: Some(authority.tls(SERVER_NAME)),
    };
    let mut fixture = Fixture::with_tls(Some(CLUSTER), Some(CLUSTER), tls).await;
    let mut client = fixture.client().await;

    let appended = client.append_entries(entries(1..=3, 100_000), option()).await;

    appended.unwrap().unwrap();
}

#[tokio::test]
async fn client_certificate_cannot_use_raft() {
    let authority = Authority::new("client");
    let tls = TlsSettings {
        leader: Some(authority.tls("client.dc1.consul")),
        follower: Some(authority.tls(SERVER_NAME)),
    };
    let mut fixture = Fixture::with_tls(Some(CLUSTER), Some(CLUSTER), tls).await;
    let mut client = fixture.client().await;

    let appended = client.append_entries(entries(1..=1, 1), option()).await;

    assert!(appended.is_err());
    assert!(fixture.node.appended.lock().is_empty());
    assert!(fixture.network.peer_client().is_in_cluster(fixture.address).await.is_err());
}

#[tokio::test]
async fn plaintext_cannot_use_raft_when_tls_is_required() {
    let authority = Authority::new("plain");
    let tls = TlsSettings { leader: None, follower: Some(authority.tls(SERVER_NAME)) };
    let mut fixture = Fixture::with_tls(Some(CLUSTER), Some(CLUSTER), tls).await;
    let mut client = fixture.client().await;

    let voted = client.vote(VoteRequest::new(candidate(1), None), option()).await;

    assert!(voted.is_err());
}
