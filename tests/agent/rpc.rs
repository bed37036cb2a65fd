//! The agent RPC port of a running agent: how it is advertised, and TLS on it.

use std::sync::Arc;

use rustls::pki_types::pem::PemObject as _;
use rustls::pki_types::{CertificateDer, PrivateKeyDer, ServerName};
use rustls::{ClientConfig, RootCertStore};
use serde_json::{Value, json};
use tokio::io::{AsyncRead, AsyncReadExt as _, AsyncWrite, AsyncWriteExt as _};
use tokio::net::TcpStream;
use tokio_rustls::TlsConnector;

use herald_http_client::HttpClient;

use crate::support::agent::{TIMEOUT, TestAgent};
use crate::support::http::get;
use crate::support::proxy::TestCa;

/// The first byte of a connection selects the protocol. This value selects RPC calls.
const CALLS: u8 = 0x00;
/// The first byte that selects TLS.
const TLS: u8 = 0x03;

/// A call of `Status.Ping` in msgpack: `{"ServiceMethod": "Status.Ping", "Seq": 7}` and an empty
/// request.
const PING: &[u8] = b"\x82\xadServiceMethod\xabStatus.Ping\xa3Seq\x07\x80";
/// The response to [`PING`].
const PONG: &[u8] = b"\x83\xa5Error\xa0\xa3Seq\x07\xadServiceMethod\xabStatus.Ping\x80";

/// Calls `Status.Ping` and returns the response, which is empty if the connection is closed.
async fn ping(stream: &mut (impl AsyncRead + AsyncWrite + Unpin)) -> Vec<u8> {
    let exchange = async {
        let mut response = vec![0; PONG.len()];
        stream.write_all(&[&[CALLS], PING].concat()).await.ok()?;
        stream.flush().await.ok()?;
        stream.read_exact(&mut response).await.ok()?;
        Some(response)
    };
    let response = tokio::time::timeout(TIMEOUT, exchange).await;
    response.expect("a response or EOF in time").unwrap_or_default()
}

/// Pings over TLS as a client that trusts `authority` and presents the named client certificate, if
/// any. The result is empty if the handshake fails or the server closes the connection.
async fn ping_over_tls(
    agent: &TestAgent,
    authority: &TestCa,
    client_cert: Option<&str>,
) -> Vec<u8> {
    let read = |name: &str| CertificateDer::from_pem_file(authority.path(name)).unwrap();
    let mut roots = RootCertStore::empty();
    roots.add(read("ca.pem")).unwrap();
    let provider = herald_tls::crypto_provider();
    let builder = ClientConfig::builder_with_provider(provider)
        .with_safe_default_protocol_versions()
        .unwrap()
        .with_root_certificates(roots);
    let config = match client_cert {
        Some(name) => {
            let key = PrivateKeyDer::from_pem_file(authority.path(&format!("{name}.key"))).unwrap();
            let chain = vec![read(&format!("{name}.pem"))];
            builder.with_client_auth_cert(chain, key).unwrap()
        }
        None => builder.with_no_client_auth(),
    };

    let mut stream = TcpStream::connect(agent.rpc()).await.unwrap();
    stream.write_u8(TLS).await.unwrap();
    let name = ServerName::try_from("server.dc1.consul").unwrap();
    let connector = TlsConnector::from(Arc::new(config));
    match connector.connect(name, stream).await {
        Ok(mut stream) => ping(&mut stream).await,
        Err(_) => Vec::new(),
    }
}

/// Starts a server with a certificate from `authority` and extra settings.
async fn server(authority: &TestCa, extra: Value) -> TestAgent {
    // This writes the certificate and key files that are named below.
    authority.sign("server.dc1.consul");
    let mut content = json!({
        "cert_file": authority.path("server.dc1.consul.pem"),
        "key_file": authority.path("server.dc1.consul.key"),
    });
    for (key, value) in extra.as_object().unwrap() {
        content[key] = value.clone();
    }
    TestAgent::with_config(&content.to_string()).await
}

async fn members(http: &HttpClient) -> Value {
    http.get("/v1/agent/members").await.unwrap()
}

#[tokio::test]
async fn ephemeral_rpc_port_is_advertised_everywhere() {
    let agent = TestAgent::start_registered().await;
    let address = agent.rpc();
    assert!(address.ip().is_loopback() && address.port() != 0);
    let port = address.port();

    let members = members(&agent.http).await;
    assert_eq!(members[0]["Tags"]["port"], port.to_string());
    assert!(members[0]["Tags"].get("use_tls").is_none());
    let leader: String = agent.http.get("/v1/status/leader").await.unwrap();
    assert_eq!(leader, address.to_string());
    let node = get(agent.http_address(), "/v1/catalog/node/n1").await.json();
    assert_eq!(node["Services"]["consul"]["Port"], port);
    let agent_self = get(agent.http_address(), "/v1/agent/self").await.json();
    let debug_config = &agent_self["DebugConfig"];
    assert_eq!(debug_config["ServerPort"], port);
    assert_eq!(debug_config["RPCAdvertiseAddr"], format!("tcp://{address}"));
    assert_eq!(debug_config["RPCBindAddr"], format!("tcp://{address}"));
    assert_eq!(debug_config["RPCHandshakeTimeout"], "5s");
    assert_eq!(debug_config["RPCMaxConnsPerClient"], 1_000);

    let mut stream = TcpStream::connect(address).await.unwrap();
    assert_eq!(ping(&mut stream).await, PONG);
    agent.stop().await;
}

#[tokio::test]
async fn server_with_certificate_accepts_tls_and_plaintext() {
    let authority = TestCa::new();
    let agent = server(&authority, json!({})).await;
    assert_eq!(ping_over_tls(&agent, &authority, None).await, PONG);
    let mut stream = TcpStream::connect(agent.rpc()).await.unwrap();
    assert_eq!(ping(&mut stream).await, PONG);
    // As in Consul, a server without a CA does not advertise TLS to agents.
    assert!(members(&agent.http).await[0]["Tags"].get("use_tls").is_none());
    let agent_self = get(agent.http_address(), "/v1/agent/self").await.json();
    assert_eq!(agent_self["DebugConfig"]["KeyFile"], "hidden");
    agent.stop().await;
}

#[tokio::test]
async fn verify_incoming_accepts_only_clients_signed_by_the_ca() {
    let authority = TestCa::new();
    let other_ca = TestCa::new();
    let extra = json!({"ca_file": authority.path("ca.pem"), "verify_incoming": true});
    let agent = server(&authority, extra).await;

    authority.sign("client");
    assert_eq!(ping_over_tls(&agent, &authority, Some("client")).await, PONG);
    assert_eq!(ping_over_tls(&agent, &authority, None).await, b"");

    other_ca.sign("client");
    // The client trusts the server's CA, but presents a certificate from another CA.
    std::fs::copy(authority.path("ca.pem"), other_ca.path("ca.pem")).unwrap();
    assert_eq!(ping_over_tls(&agent, &other_ca, Some("client")).await, b"");
    // Plaintext is rejected too.
    let mut stream = TcpStream::connect(agent.rpc()).await.unwrap();
    assert_eq!(ping(&mut stream).await, b"");

    assert_eq!(members(&agent.http).await[0]["Tags"]["use_tls"], "1");
    let agent_self = get(agent.http_address(), "/v1/agent/self").await.json();
    assert_eq!(agent_self["DebugConfig"]["VerifyIncomingRPC"], true);
    agent.stop().await;
}

#[tokio::test]
async fn three_hundred_agents_behind_one_address_are_served_at_default_settings() {
    let agent = TestAgent::start().await;
    let mut streams = Vec::new();
    for _ in 0..300 {
        let mut stream = TcpStream::connect(agent.rpc()).await.unwrap();
        assert_eq!(ping(&mut stream).await, PONG);
        // Keep the connection open, so that it counts towards the limit for one address.
        streams.push(stream);
    }
    drop(streams);
    agent.stop().await;
}
