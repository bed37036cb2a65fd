//! TLS on every port of an agent, with certificates that `herald tls` has created.

mod auto_encrypt;
pub(crate) mod closed;
mod cluster;
mod commands;
mod dns;
mod guards;
mod https;
mod init;
mod kinds;
mod recovery;
mod restarts;

use std::io;
use std::net::SocketAddr;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::{Duration, UNIX_EPOCH};

use rustls::pki_types::pem::PemObject as _;
use rustls::pki_types::{CertificateDer, PrivateKeyDer};
use rustls::{ClientConfig, RootCertStore};
use serde_json::{Value, json};
use tokio::net::TcpStream;
use tokio_rustls::TlsConnector;
use tokio_rustls::client::TlsStream;

use herald_rpc::{CallError, Pool, PoolConfig};
use herald_testkit::Directory;
use herald_tls::{Tls, TlsConfig};

use crate::cli::{Finished, command, finish, herald, program};
use crate::support::cluster::{Server, TestCluster, wait_until};

// The stems (see `Pki`) that `herald tls` gives to a CA, and to the first certificate for a server,
// a client agent and the command line.
const CA: &str = "consul-agent-ca";
const SERVER: &str = "dc1-server-consul-0";
const CLIENT: &str = "dc1-client-consul-0";
const CLI: &str = "dc1-cli-consul-0";

/// The default port for RPC and Raft.
const SERVER_PORT: u16 = 8300;
const HTTPS_PORT: u16 = 8501;
const DNS_TLS_PORT: u16 = 8853;

/// The last byte of the IP address of a test's first client agent.
const CLIENT_HOST: u8 = 9;

/// A directory in which `herald tls` runs. A certificate is named by the stem of its two files,
/// `STEM.pem` and `STEM-key.pem`.
struct Pki {
    directory: Directory,
}

impl Pki {
    fn empty() -> Self {
        Self { directory: Directory::new() }
    }

    /// Creates a CA, and the certificates [`SERVER`], [`CLIENT`] and [`CLI`].
    async fn new() -> Self {
        let pki = Self::empty();
        pki.create("ca create").await;
        for role in ["server", "client", "cli"] {
            pki.create(&format!("cert create -{role}")).await;
        }
        pki
    }

    /// Runs `herald tls` with the space-separated `arguments`.
    async fn run(&self, arguments: &str) -> Finished {
        self.run_program(program(), &format!("tls {arguments}")).await
    }

    /// Runs any program in this directory.
    async fn run_program(&self, program: impl Into<PathBuf>, arguments: &str) -> Finished {
        let arguments: Vec<_> = arguments.split_whitespace().collect();
        let mut command = command(&program.into(), &arguments);
        command.current_dir(self.path());
        finish(command).await
    }

    /// Like `run`, for a command that must succeed.
    async fn create(&self, arguments: &str) {
        let finished = self.run(arguments).await;
        assert_eq!(finished.code, 0, "{arguments}: {}", finished.err);
    }

    fn path(&self) -> &Path {
        &self.directory.0
    }

    fn pem(&self, stem: &str) -> PathBuf {
        self.path().join(format!("{stem}.pem"))
    }

    fn key(&self, stem: &str) -> PathBuf {
        self.pem(&format!("{stem}-key"))
    }

    fn certificate(&self, stem: &str) -> CertificateDer<'static> {
        CertificateDer::from_pem_file(self.pem(stem)).unwrap()
    }

    /// Creates a server's certificate `stem`. It is valid from `from` to `to`, which are in seconds
    /// from now and are negative for the past.
    fn sign_for_period(&self, stem: &str, from: i64, to: i64) {
        let names = ["server.dc1.consul", "localhost"].map(str::to_owned);
        let mut params = rcgen::CertificateParams::new(names).unwrap();
        let now = herald_runtime::clock::since_epoch().as_secs();
        let time = |offset| UNIX_EPOCH + Duration::from_secs(now.saturating_add_signed(offset));
        params.not_before = time(from).into();
        params.not_after = time(to).into();
        let key = herald_pki::generate_key().unwrap();
        let authority = herald_pki::Authority::read(&self.pem(CA), &self.key(CA)).unwrap();
        std::fs::write(self.pem(stem), authority.sign(&params, &key).unwrap().pem()).unwrap();
        std::fs::write(self.key(stem), key.serialize_pem()).unwrap();
    }

    /// Overwrites the certificate [`SERVER`] and its key with the files `stem` from the directory
    /// `source`.
    fn replace_server(&self, source: &Self, stem: &str) {
        std::fs::copy(source.pem(stem), self.pem(SERVER)).unwrap();
        std::fs::copy(source.key(stem), self.key(SERVER)).unwrap();
    }

    /// Returns the settings that name the CA and the certificate `stem`, together with `more`.
    fn settings(&self, stem: &str, mut more: Value) -> Value {
        more["ca_file"] = json!(self.pem(CA));
        more["cert_file"] = json!(self.pem(stem));
        more["key_file"] = json!(self.key(stem));
        more
    }

    /// Writes the configuration file `name`, and returns the flag that loads it. A later call with
    /// the same `name` replaces the file, so an agent gets the new settings when it restarts.
    fn config_flag(&self, name: &str, config: &Value) -> String {
        let path = self.directory.write(&format!("{name}.json"), &config.to_string());
        format!("-config-file={}", path.display())
    }

    /// Starts a single server with HTTPS, DNS over TLS and the settings `more`.
    async fn start_server(&self, mut more: Value) -> Server {
        more["ports"] = json!({"https": HTTPS_PORT, "dns_tls": DNS_TLS_PORT});
        let flag = self.config_flag("server", &self.settings(SERVER, more));
        TestCluster::start_with(1, &[&flag]).await.servers.remove(0)
    }

    /// Returns the settings of a TLS client that trusts this CA. If `identity` is given, the client
    /// presents the certificate with that directory and stem.
    fn client(&self, identity: Option<(&Self, &str)>) -> ClientConfig {
        let mut roots = RootCertStore::empty();
        roots.add(self.certificate(CA)).unwrap();
        let provider = herald_tls::crypto_provider();
        let builder = ClientConfig::builder_with_provider(provider)
            .with_safe_default_protocol_versions()
            .unwrap()
            .with_root_certificates(roots);

        let Some((pki, stem)) = identity else {
            return builder.with_no_client_auth();
        };
        let key = PrivateKeyDer::from_pem_file(pki.key(stem)).unwrap();
        builder.with_client_auth_cert(vec![pki.certificate(stem)], key).unwrap()
    }
}

/// Connects to a port of `server`, and verifies that its certificate is valid for `localhost`.
async fn connect(
    server: &Server,
    port: u16,
    config: ClientConfig,
) -> io::Result<TlsStream<TcpStream>> {
    let stream = TcpStream::connect(SocketAddr::from((server.client, port))).await?;
    let connector = TlsConnector::from(Arc::new(config));
    connector.connect("localhost".try_into().unwrap(), stream).await
}

/// Returns the settings that require TLS and certificates in both directions.
fn mutual() -> Value {
    json!({"verify_incoming": true, "verify_outgoing": true, "verify_server_hostname": true})
}

/// Runs a command against `agent`.
async fn run_at(agent: &Server, command: &str) -> Finished {
    herald(&[command, &format!("-http-addr={}:8500", agent.client)]).await
}

async fn wait_for_log(agent: &Server, text: &str) {
    wait_until(async || agent.log().contains(text)).await;
}

/// Waits until a write through `agent` succeeds.
async fn wait_for_write(agent: &Server) {
    wait_until(async || agent.put("/v1/kv/k", &json!(1)).await.is_ok()).await;
}

/// Returns the path of a file in the data directory of `agent`.
fn data_file(agent: &Server, name: &str) -> PathBuf {
    agent.directory.0.join("data").join(name)
}

/// Returns the TLS settings of an RPC caller that accepts any server. If `identity` is given, it
/// names a file with both a certificate and its key, which the caller presents.
fn caller(identity: Option<PathBuf>) -> Tls {
    let config =
        TlsConfig { cert_file: identity.clone(), key_file: identity, ..TlsConfig::default() };
    Tls::load(&config, "server.dc1.consul").unwrap()
}

/// Calls `method` on the server port, with an empty request. If `tls` is `None`, the connection is
/// not encrypted.
async fn call(server: &Server, tls: Option<Tls>, method: &str) -> Result<Vec<u8>, CallError> {
    let (metrics, tasks) = Default::default();
    let pool = Pool::new(PoolConfig { tls, ..PoolConfig::default() }, &metrics, &tasks);
    let deadline = herald_runtime::clock::now() + crate::cli::PROCESS_TIMEOUT;
    // 0x80 is an empty msgpack map.
    pool.call((server.ip, SERVER_PORT).into(), method, &[0x80], deadline).await
}

/// Opens a Raft connection with the settings `tls`, and asserts that `server` rejects it because
/// the caller is not a server.
async fn assert_raft_is_refused(server: &Server, tls: &Tls) {
    let refused = r#"herald_rpc_connections_rejected_total{reason="role"}"#;
    let before = server.metric(refused).await;
    let raft = herald_rpc::protocol::RAFT;
    let _connection =
        herald_rpc::dial((server.ip, SERVER_PORT).into(), raft, Some(tls)).await.unwrap();
    wait_until(async || server.metric(refused).await > before).await;
}
