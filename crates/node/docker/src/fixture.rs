//! Test fixtures: an agent that knows no servers, a container, and a fake engine.

use std::net::{IpAddr, Ipv4Addr, SocketAddr};
use std::time::Duration;

use serde_json::{Value, json};
use tokio::io::{AsyncReadExt as _, AsyncWriteExt as _, DuplexStream};
use tokio::sync::mpsc;

use herald_api::{Api, Servers};
use herald_http_client::HttpClient;
use herald_local::{ServiceDefinition, ServiceMaintenance};
use herald_rpc::PoolConfig;
use herald_runtime::metrics::Metrics;
use herald_runtime::task::Tasks;
use herald_types::{Address, Node, ServiceId, Status};

use crate::engine::Container;
use crate::{Config, Containers, REQUEST_TIMEOUT, Shared, mapping};

/// Returns the container `c`, which is the service `web` and publishes port 80 as 8080.
pub(crate) fn container(status: &str) -> Container {
    let container = json!({
        "Name": "/c",
        "State": {"Status": status, "StartedAt": "first"},
        "Config": {"Labels": {"SERVICE_NAME": "web"}},
        "NetworkSettings": {"Ports": {"80/tcp": [{"HostPort": "8080"}]}},
    });
    serde_json::from_value(container).unwrap()
}

/// Returns the running [`container`] with one more label.
pub(crate) fn labelled(key: &str, value: &str) -> Container {
    let mut running = container("running");
    running.config.labels.insert(key.to_owned(), value.to_owned());
    running
}

/// Returns the ID of the instance of [`container`].
pub(crate) fn instance_id() -> ServiceId {
    "n1:c:80".parse().unwrap()
}

pub(crate) struct Agent {
    pub(crate) shared: Shared,
    pub(crate) engine: Engine,
    _tasks: Tasks,
}

impl Agent {
    /// Starts the agent `n1` at 127.0.0.1.
    pub(crate) async fn start() -> Self {
        let tasks = Tasks::new();
        let metrics = Metrics::new();
        let ip = IpAddr::V4(Ipv4Addr::LOCALHOST);

        let api_config = herald_api::Config::new("dc1".parse().unwrap(), SocketAddr::new(ip, 8300));
        let servers = Servers::new(&PoolConfig::default(), &metrics, &tasks);
        let api = Api::for_client(api_config, servers);

        let node = Node::new("n1".parse().unwrap(), Address::from_text("127.0.0.1"));
        let is_server = false;
        let data_dir = None;
        let mut local_config = herald_local::Config::new(node, is_server, data_dir);
        // There is no catalog to wait for.
        local_config.sync.ack_timeout = Duration::ZERO;
        let local = herald_local::start(local_config, api, &metrics, &tasks).unwrap();

        let Containers(mut shared) = Containers::restore(Config::default(), local, ip).await;
        let (sender, connections) = mpsc::channel(1);
        shared.engine = HttpClient::in_process(sender, REQUEST_TIMEOUT);
        Self { shared, engine: Engine(connections), _tasks: tasks }
    }

    /// Returns the first instance of `container`, without the check that the registry adds.
    pub(crate) fn map(&self, container: &Container) -> ServiceDefinition {
        mapping::instances(container, &self.shared.config, &self.shared.host).unwrap().remove(0)
    }

    /// Registers the first instance of `container` as passing, for the container ID `c1`.
    pub(crate) async fn register(&self, container: &Container) -> ServiceDefinition {
        let registry = &self.shared.registry;
        let definition = registry.define("c1", self.map(container), Status::Passing).unwrap();
        registry.register("c1", &definition).await.unwrap();
        definition
    }

    /// Returns why the instance `id` is drained, if it is.
    pub(crate) fn drain_reason(&self, id: &ServiceId) -> Option<String> {
        let drain_id = ServiceMaintenance::Drain.check_id(id).unwrap();
        let state = self.shared.registry.local.state();
        Some(state.check(&drain_id)?.check.notes.to_string())
    }

    /// Describes each instance by its `container` check, as in `ID critical drained: OUTPUT`.
    pub(crate) fn instances(&self) -> Vec<String> {
        let state = self.shared.registry.local.state();
        let mut lines = Vec::new();
        for local in state.checks().filter(|local| &*local.check.name == "container") {
            let check = &local.check;
            let id = check.service_id.as_ref().unwrap();
            let drained = if self.drain_reason(id).is_some() { " drained" } else { "" };
            lines.push(format!("{id} {}{drained}: {}", check.status, check.output));
        }
        lines
    }
}

/// The engine's ends of the agent's connections.
pub(crate) struct Engine(mpsc::Receiver<DuplexStream>);

impl Engine {
    /// Answers the next request with one line of JSON for each of `lines`, and returns the
    /// request's path.
    pub(crate) async fn answer(&mut self, status: u16, lines: &[Value]) -> String {
        let mut connection = self.0.recv().await.unwrap();
        let mut request = String::new();
        while !request.ends_with("\r\n\r\n") {
            request.push(connection.read_u8().await.unwrap().into());
        }

        let mut body = String::new();
        for line in lines {
            body.push_str(&line.to_string());
            body.push('\n');
        }
        let response =
            format!("HTTP/1.1 {status} X\r\nContent-Length: {}\r\n\r\n{body}", body.len());
        connection.write_all(response.as_bytes()).await.unwrap();

        // The request line is `METHOD PATH VERSION`.
        request.split(' ').nth(1).unwrap().to_owned()
    }
}
