//! An agent that runs in the test's own process, with helpers to query it.

use std::net::SocketAddr;
use std::path::PathBuf;
use std::time::Duration;

use serde_json::Value;
use tokio::sync::broadcast;

use herald_agent::{Agent, StartError};
use herald_config::{Config, Flags, Setting, SettingValue};
use herald_dns_client::{Answer, Question, send_query};
use herald_gossip::serf::UserEvent;
use herald_http_client::HttpClient;
use herald_testkit::Directory;
use herald_types::Transport;

use super::eventually;
use super::http::get;

/// Timeout of one DNS query or HTTP request.
pub(crate) const TIMEOUT: Duration = Duration::from_secs(10);

/// The UDP payload size that queries advertise with EDNS.
pub(super) const EDNS_PAYLOAD_BYTES: u16 = 1_232;

/// The port on which a [`TestAgent`] serves DNS.
#[derive(Clone, Copy, PartialEq, Eq)]
enum DnsPort {
    /// Any free port.
    Free,
    /// The port in the agent's configuration files.
    Configured,
}

/// A running agent on free ports of 127.0.0.1. Call `stop` at the end of the test: dropping the
/// agent does not stop its threads.
pub(crate) struct TestAgent {
    agent: Agent,
    pub(crate) http: HttpClient,
}

impl TestAgent {
    /// Starts an agent named `n1` in development mode.
    pub(crate) async fn start() -> Self {
        Self::with_config("{}").await
    }

    /// Starts an agent and waits until it has registered itself, so that its own registration
    /// cannot be mistaken for the change that a test waits for.
    pub(crate) async fn start_registered() -> Self {
        let agent = Self::start().await;
        agent.wait_until_registered().await;
        agent
    }

    /// Waits until the catalog has the agent's node, with its `consul` service, its `serfHealth`
    /// check and its metadata. The leader writes the service and the check. The agent then adds the
    /// metadata in a separate write.
    pub(crate) async fn wait_until_registered(&self) {
        eventually(async || {
            let node = get(self.http_address(), "/v1/catalog/node/n1?stale=").await;
            let checks = get(self.http_address(), "/v1/health/node/n1?stale=").await;
            node.json()["Services"]["consul"].is_object()
                && node.json()["Node"]["Meta"]["consul-network-segment"].is_string()
                && checks.json()[0].is_object()
        })
        .await;
    }

    /// Starts an agent with `content` as its configuration file.
    pub(crate) async fn with_config(content: &str) -> Self {
        Self::try_with_config(content).await.expect("the agent starts")
    }

    /// Like `with_config`, but returns the error if the agent fails to start.
    pub(crate) async fn try_with_config(content: &str) -> Result<Self, StartError> {
        Self::try_named("n1", content).await
    }

    /// Tries to start an agent with the given node name, and with `content` as its configuration
    /// file. DNS uses a free port unless `content` has a `ports` key.
    pub(crate) async fn try_named(name: &str, content: &str) -> Result<Self, StartError> {
        let directory = Directory::new();
        let file = directory.write("test.json", content);
        let dns_port =
            if content.contains("\"ports\"") { DnsPort::Configured } else { DnsPort::Free };
        Self::start_from(name, vec![file], dns_port).await
    }

    /// Starts an agent from the configuration files in `directory`, which remains available for
    /// reloads.
    pub(crate) async fn with_config_dir(directory: &Directory) -> Self {
        let started = Self::start_from("n1", vec![directory.0.clone()], DnsPort::Free).await;
        started.expect("the agent starts")
    }

    /// Starts an agent from `files`. All listeners other than DNS always use free ports.
    async fn start_from(
        name: &str,
        files: Vec<PathBuf>,
        dns_port: DnsPort,
    ) -> Result<Self, StartError> {
        // Port 0 selects a free port.
        let free_port = |flag, key| Setting { flag, key, value: SettingValue::Number(0) };
        let mut settings = vec![
            free_port("http-port", "ports.http"),
            free_port("serf-lan-port", "ports.serf_lan"),
            free_port("serf-wan-port", "ports.serf_wan"),
            free_port("server-port", "ports.server"),
        ];
        if dns_port == DnsPort::Free {
            settings.push(free_port("dns-port", "ports.dns"));
        }
        settings.push(Setting {
            flag: "node",
            key: "node_name",
            value: SettingValue::Text(name.to_owned()),
        });
        let mut config =
            Config::load(&Flags { development: true, files, settings, ..Flags::default() })
                .expect("the configuration is valid");
        if config.identity.server {
            // Tests expect a registration to be in the catalog once it is acknowledged.
            config.local.sync.ack_timeout = Duration::from_secs(3);
        }

        let agent = Agent::start(&config).await?;
        let listener = agent.http_addresses().first().expect("HTTP is enabled");
        let address = listener.to_string().parse().expect("the listen address parses");
        Ok(Self { http: HttpClient::new(address, None, TIMEOUT), agent })
    }

    /// Returns the address of the HTTP API.
    pub(crate) fn http_address(&self) -> SocketAddr {
        *self.agent.http_addresses().first().expect("HTTP is enabled")
    }

    /// Returns the first DNS listen address.
    pub(crate) fn dns(&self) -> SocketAddr {
        *self.agent.dns_addresses().first().expect("DNS is enabled")
    }

    /// Returns the LAN gossip address.
    pub(crate) fn lan(&self) -> SocketAddr {
        self.agent.membership().unwrap().lan.address()
    }

    /// Subscribes to the user events of the LAN pool.
    pub(crate) fn lan_events(&self) -> broadcast::Receiver<UserEvent> {
        self.agent.membership().unwrap().lan.subscribe_events()
    }

    /// Fires a `consul:new-leader` event in the LAN pool.
    pub(crate) async fn fire_new_leader_event(&self) {
        // The payload is the leader's name. `false` disables the coalescing of events.
        let fired =
            self.agent.membership().unwrap().lan.fire_event("consul:new-leader", b"n1", false);
        fired.await.expect("the event is within the size limit");
    }

    /// Returns the WAN gossip address.
    pub(crate) fn wan(&self) -> SocketAddr {
        let wan = self.agent.membership().unwrap().wan.as_ref();
        wan.expect("the agent is a server").address()
    }

    /// Returns the address on which this server accepts RPC connections.
    pub(crate) fn rpc(&self) -> SocketAddr {
        self.agent.rpc_address().expect("the agent is a server")
    }

    /// Sends the query `NAME TYPE` over UDP with an EDNS size of 1232 bytes.
    pub(crate) async fn query(&self, question: &str) -> Answer {
        let question: Question = question.parse().expect("the test's query is well-formed");
        self.query_over(Transport::Udp, question.with_edns(EDNS_PAYLOAD_BYTES)).await
    }

    /// Sends an arbitrary query over `transport`.
    pub(crate) async fn query_over(&self, transport: Transport, question: Question) -> Answer {
        let response = send_query(self.dns(), transport, &question, TIMEOUT).await;
        response.expect("the agent responds to the query")
    }

    /// Sends a PUT request that must succeed.
    pub(crate) async fn put(&self, path: &str, body: Value) {
        let response = self.http.put(path, &body).await;
        response.unwrap_or_else(|error| panic!("PUT {path} {body}: {error}"));
    }

    /// Registers a service through the agent API.
    pub(crate) async fn register(&self, service: Value) {
        self.put("/v1/agent/service/register", service).await;
    }

    /// Registers through the catalog API.
    pub(crate) async fn register_in_catalog(&self, registration: Value) {
        self.put("/v1/catalog/register", registration).await;
    }

    /// Stops the agent without asserting that it stops within its shutdown deadline. A separate
    /// test asserts that, so that a busy machine does not fail every test that uses this helper.
    pub(crate) async fn stop(self) {
        self.agent.stop().await;
    }
}
