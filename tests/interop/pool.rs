//! herald's RPC connection pool sends the same requests to a Consul server and to a herald server,
//! and must get the same results from both.

use std::net::SocketAddr;
use std::time::Duration;

use serde_json::{Value, json};
use tokio::task::JoinSet;

use herald_msgpack::{Reader, Writer};
use herald_rpc::{CallError, Pool, PoolConfig};
use herald_runtime::clock;
use herald_runtime::metrics::Metrics;
use herald_runtime::task::Tasks;
use herald_tls::{Tls, TlsConfig};

use super::agents::{HttpAgent, Role};
use crate::support::loopback;
use crate::support::proxy::TestCa;

/// The RPC port.
const RPC_PORT: u16 = 8300;
/// The server name in certificates.
const SERVER_NAME: &str = "server.dc1.consul";
/// The timeout of one call.
const CALL_TIMEOUT: Duration = Duration::from_secs(60);
/// An empty msgpack map.
const EMPTY_MAP: [u8; 1] = [0x80];

type CallResult = Result<Vec<u8>, CallError>;

/// A server and a connection pool that calls it.
struct Fixture {
    server: HttpAgent,
    address: SocketAddr,
    pool: Pool,
    _tasks: Tasks,
}

impl Fixture {
    fn new(server: HttpAgent, config: PoolConfig) -> Self {
        let tasks = Tasks::new();
        Self {
            address: (server.address, RPC_PORT).into(),
            server,
            pool: Pool::new(config, &Metrics::new(), &tasks),
            _tasks: tasks,
        }
    }

    async fn call(&self, method: &str, request: &Value) -> CallResult {
        let deadline = clock::now() + CALL_TIMEOUT;
        self.pool.call(self.address, method, &encode(request), deadline).await
    }

    /// Like `call`, but spawns the call into `calls`.
    fn spawn_call(&self, calls: &mut JoinSet<CallResult>, method: &'static str, request: &Value) {
        let pool = self.pool.clone();
        let server = self.address;
        let body = encode(request);
        let deadline = clock::now() + CALL_TIMEOUT;
        calls.spawn(async move { pool.call(server, method, &body, deadline).await });
    }

    /// Waits until the server is the leader.
    async fn wait_for_leader(&self) {
        let waited = tokio::time::timeout(Duration::from_secs(30), async {
            loop {
                let result = self.call("Status.Leader", &json!({})).await;
                if result.is_ok_and(|leader| text(&leader) == self.address.to_string()) {
                    return;
                }
                tokio::time::sleep(Duration::from_millis(50)).await;
            }
        });
        waited.await.expect("a leader is elected within 30 s");
    }

    async fn register(&self, id: &str) {
        let request = json!({
            "Datacenter": "dc1", "Node": "n2", "Address": "192.0.2.1",
            "Service": {"ID": id, "Service": "web", "Port": 80},
        });
        // The leader may not be ready for writes yet.
        let waited = tokio::time::timeout(Duration::from_secs(30), async {
            while let Err(error) = self.call("Catalog.Register", &request).await {
                assert!(error.to_string().contains("No cluster leader"), "{error}");
                tokio::time::sleep(Duration::from_millis(50)).await;
            }
        });
        waited.await.expect("the service is registered within 30 s");
    }

    /// Queries the service `web`.
    async fn web(&self) -> Instances {
        let response = self.call("Health.ServiceNodes", &query(0)).await;
        instances(&response.unwrap())
    }
}

/// Builds a `Health.ServiceNodes` request for `web` that blocks until the Raft index of the
/// service's last change exceeds `index`. With 0, it does not block.
fn query(index: u64) -> Value {
    json!({
        "Datacenter": "dc1", "ServiceName": "web",
        // `MaxQueryTime` is 60 s, in nanoseconds.
        "MinQueryIndex": index, "MaxQueryTime": 60_000_000_000_u64,
    })
}

/// The Raft index and the number of instances in a `Health.ServiceNodes` response.
struct Instances {
    index: u64,
    count: usize,
}

fn instances(response: &[u8]) -> Instances {
    Instances {
        index: Reader::new(field(response, "Index")).unsigned().unwrap(),
        count: Reader::new(field(response, "Nodes")).array().unwrap(),
    }
}

/// Returns the raw value of a field in a msgpack map.
fn field<'a>(map: &'a [u8], name: &str) -> &'a [u8] {
    let mut reader = Reader::new(map);
    for _ in 0..reader.map().unwrap() {
        let key = reader.string().unwrap();
        let value = reader.raw().unwrap();
        if key == name {
            return value;
        }
    }
    panic!("no {name} in {map:x?}");
}

fn text(value: &[u8]) -> String {
    Reader::new(value).string().unwrap().to_owned()
}

/// Encodes `request` as msgpack, in the old format that Consul's RPC uses.
fn encode(request: &Value) -> Vec<u8> {
    let mut bytes = Vec::new();
    write(&mut Writer::old_dialect(&mut bytes), request);
    bytes
}

fn write(writer: &mut Writer<'_>, value: &Value) {
    match value {
        Value::Null => writer.nil(),
        Value::Bool(value) => writer.boolean(*value),
        Value::Number(value) => writer.unsigned(value.as_u64().unwrap()),
        Value::String(value) => writer.string(value),
        Value::Array(values) => {
            writer.array(values.len());
            for value in values {
                write(writer, value);
            }
        }
        Value::Object(fields) => {
            writer.map(fields.len());
            for (name, value) in fields {
                writer.string(name);
                write(writer, value);
            }
        }
    }
}

/// Starts a herald server and a Consul server as separate single-server clusters, each with its own
/// connection pool, and waits until both are leaders.
async fn servers(config: PoolConfig, extra: Value) -> Vec<Fixture> {
    let herald = HttpAgent::herald("h", loopback(1), Role::Server, extra.clone()).await;
    let consul = HttpAgent::consul("h", loopback(2), Role::Server, extra).await;
    let servers = vec![Fixture::new(herald, config.clone()), Fixture::new(consul, config)];
    for fixture in &servers {
        fixture.wait_for_leader().await;
    }
    servers
}

/// Asserts that no call completes within a second.
async fn assert_waiting(calls: &mut JoinSet<CallResult>) {
    let completed = tokio::time::timeout(Duration::from_secs(1), calls.join_next()).await;
    assert!(completed.is_err(), "{completed:?}");
}

#[tokio::test]
#[ignore = "needs Consul"]
async fn herald_and_consul_servers_answer_calls() {
    for fixture in servers(PoolConfig::default(), json!({})).await {
        let response = fixture.call("Status.Peers", &json!({})).await.unwrap();
        let mut peers = Reader::new(&response);
        assert_eq!(peers.array().unwrap(), 1);
        assert_eq!(peers.string().unwrap(), fixture.address.to_string());

        let pong = fixture.call("Status.Ping", &json!({})).await.unwrap();
        assert_eq!(pong, EMPTY_MAP);

        assert_eq!(fixture.web().await.count, 0);
        fixture.register("web1").await;
        assert_eq!(fixture.web().await.count, 1);

        let unknown = fixture.call("Status.Nope", &json!({})).await.unwrap_err();
        let expected = "rpc error making call: rpc: can't find method Status.Nope";
        assert_eq!(unknown.to_string(), expected);
        assert!(matches!(unknown, CallError::Remote(_)));
        fixture.call("Status.Ping", &json!({})).await.unwrap();
    }
}

#[tokio::test]
#[ignore = "needs Consul"]
async fn blocking_query_returns_on_a_change() {
    for fixture in servers(PoolConfig::default(), json!({})).await {
        fixture.register("web1").await;
        let index = fixture.web().await.index;
        let mut calls = JoinSet::new();
        fixture.spawn_call(&mut calls, "Health.ServiceNodes", &query(index));
        assert_waiting(&mut calls).await;

        fixture.register("web2").await;

        // The three layers are the end of the set, a panic of the task, and an error of the call.
        let response = calls.join_next().await.unwrap().unwrap().unwrap();
        let woken = instances(&response);
        assert!(woken.index > index, "{index} {}", woken.index);
        assert_eq!(woken.count, 2);
    }
}

#[tokio::test]
#[ignore = "needs Consul"]
async fn three_hundred_blocking_queries_share_a_connection() {
    for fixture in servers(PoolConfig::default(), json!({})).await {
        fixture.register("web1").await;
        let index = fixture.web().await.index;
        let mut calls = JoinSet::new();
        for _ in 0..300 {
            fixture.spawn_call(&mut calls, "Health.ServiceNodes", &query(index));
        }
        assert_waiting(&mut calls).await;

        // The blocking queries use up the first connection pool's capacity, so register through a
        // second pool.
        let other = Fixture::new(fixture.server, PoolConfig::default());
        other.register("web2").await;

        let responses = calls.join_all().await;
        assert_eq!(responses.len(), 300);
        for response in responses {
            assert_eq!(instances(&response.unwrap()).count, 2);
        }
    }
}

#[tokio::test]
#[ignore = "needs Consul"]
async fn calls_fail_when_the_server_is_killed_and_resume_when_it_returns() {
    for mut fixture in servers(PoolConfig::default(), json!({})).await {
        fixture.register("web1").await;
        let index = fixture.web().await.index;
        let mut calls = JoinSet::new();
        fixture.spawn_call(&mut calls, "Health.ServiceNodes", &query(index));
        assert_waiting(&mut calls).await;

        fixture.server.process.kill().unwrap();
        let error = calls.join_next().await.unwrap().unwrap().unwrap_err();
        assert_eq!(error.to_string(), "rpc error making call: EOF");
        let error = fixture.call("Status.Ping", &json!({})).await.unwrap_err();
        let start = "rpc error getting client: failed to get conn: dial tcp";
        let refused = format!("{start} {}: connect: connection refused", fixture.address);
        assert_eq!(error.to_string(), refused);

        fixture.server.restart().await;
        fixture.wait_for_leader().await;
        fixture.register("web1").await;
        assert_eq!(fixture.web().await.count, 1);
    }
}

/// Returns the default configuration of a pool, with TLS.
fn with_tls(config: &TlsConfig) -> PoolConfig {
    PoolConfig { tls: Some(Tls::load(config, SERVER_NAME).unwrap()), ..PoolConfig::default() }
}

#[tokio::test]
#[ignore = "needs Consul"]
async fn tls_calls_succeed_only_with_a_trusted_ca() {
    let authority = TestCa::new();
    let other_ca = TestCa::new();
    authority.sign(SERVER_NAME);
    authority.sign("client");
    let file = |name: &str| authority.path(name);
    let config = TlsConfig {
        cert_file: Some(file("client.pem")),
        key_file: Some(file("client.key")),
        ca_file: Some(file("ca.pem")),
        verify_outgoing: true,
        verify_server_hostname: true,
        ..TlsConfig::default()
    };
    let strict = with_tls(&config);
    let wrong_ca = with_tls(&TlsConfig { ca_file: Some(other_ca.path("ca.pem")), ..config });
    let extra = json!({
        "cert_file": file(&format!("{SERVER_NAME}.pem")),
        "key_file": file(&format!("{SERVER_NAME}.key")),
        "ca_file": file("ca.pem"), "verify_incoming": true, "verify_outgoing": true,
    });

    for fixture in servers(strict, extra).await {
        fixture.register("web1").await;
        assert_eq!(fixture.web().await.count, 1);

        for config in [wrong_ca.clone(), PoolConfig::default()] {
            let is_secure = config.tls.is_some();
            let other = Pool::new(config, &Metrics::new(), &Tasks::new());
            let deadline = clock::now() + CALL_TIMEOUT;
            let result = other.call(fixture.address, "Status.Ping", &EMPTY_MAP, deadline).await;
            let error = result.unwrap_err();
            // With the wrong CA, the TLS handshake fails, which is a connect error. Without TLS,
            // the connection succeeds and the server closes it afterwards, so the call fails with a
            // different error.
            let is_connect_error = matches!(error, CallError::Connect { .. });
            assert_eq!(is_connect_error, is_secure, "{error}");
        }
    }
}
