//! A single in-process node with the store, Raft, the agent's local service registry and the HTTP
//! API, but no DNS sockets.

use std::collections::BTreeMap;
use std::net::SocketAddr;
use std::sync::Arc;
use std::time::Duration;

use serde_json::Value;
use tokio::sync::broadcast;

use herald_api::{self as api, Api};
use herald_gossip::serf::UserEvent;
use herald_gossip::tags;
use herald_http as http;
use herald_http::control::{
    AgentDescription, Control, LeaveError, LeaveFuture, ReloadError, ReloadFuture,
};
use herald_leader as leader;
use herald_local::{self as local, events};
use herald_raft as raft;
use herald_runtime::log::Monitor;
use herald_runtime::metrics::Metrics;
use herald_runtime::task::Tasks;
use herald_store as store;
use herald_store::Reader;
use herald_types::{Member, MemberStatus, Meta, NodeId};

use super::http::{Reply, get, put};

/// Capacity of the user event queue.
const EVENT_QUEUE_CAPACITY: usize = 1_024;

/// A running node named `n1`.
pub(crate) struct Node {
    /// The address of the HTTP API.
    pub(crate) address: SocketAddr,
    /// Reads the node's catalog.
    pub(crate) reader: Reader,
    /// Injects user events as if they came from the gossip pool.
    pub(crate) event_sender: broadcast::Sender<UserEvent>,
    tasks: Tasks,
}

/// A stub for the agent, which gives the HTTP API fixed results. Reloading and leaving always fail.
struct NodeControl {
    description: AgentDescription,
    monitor: Monitor,
}

impl Control for NodeControl {
    fn description(&self) -> &AgentDescription {
        &self.description
    }

    fn configuration(&self) -> Arc<Value> {
        Arc::new(Value::Null)
    }

    fn reload(&self) -> ReloadFuture {
        let reason = "c.json:1: invalid config key x".to_owned();
        Box::pin(std::future::ready(Err(ReloadError { reason })))
    }

    fn leave(&self) -> LeaveFuture {
        let reason = "this node is in no pool".to_owned();
        Box::pin(std::future::ready(Err(LeaveError { reason })))
    }

    fn members(&self, wan: bool) -> Vec<Member> {
        let name = if wan { "n1.dc1" } else { "n1" };
        vec![Member {
            name: name.to_owned(),
            address: [127, 0, 0, 1].into(),
            port: 8301,
            tags: std::sync::Arc::new([("role".to_owned(), "consul".to_owned())].into()),
            status: MemberStatus::Alive,
            // The minimum, maximum and current protocol version of memberlist, then of Serf.
            versions: [1, 5, 2, 2, 5, 4],
        }]
    }

    fn monitor(&self) -> &Monitor {
        &self.monitor
    }

    fn host_info(&self) -> serde_json::Value {
        serde_json::Value::Null
    }

    fn statistics(&self) -> BTreeMap<String, BTreeMap<String, String>> {
        let group = [("server".to_owned(), "true".to_owned())].into();
        [("consul".to_owned(), group)].into()
    }
}

/// Returns a member list with a single server, `node`.
fn members(node: &herald_types::Node) -> Arc<[Member]> {
    let agent = tags::AgentTags {
        node: node.name.clone(),
        id: node.id.unwrap_or_else(NodeId::random),
        datacenter: "dc1".parse().unwrap(),
        version: "0.1.0".to_owned(),
        consul_version: herald_types::CONSUL_VERSION,
        server: Some(tags::ServerTags {
            port: 8300,
            wan_join_port: None,
            bootstrap: true,
            expect: 0,
            tls: false,
            max_command_kind: store::LATEST_KIND,
        }),
    };
    let member = Member {
        name: node.name.to_string(),
        address: [127, 0, 0, 1].into(),
        port: 8301,
        tags: agent.lan_tags().into(),
        status: MemberStatus::Alive,
        // The minimum, maximum and current protocol version of memberlist, then of Serf.
        versions: [1, 5, 2, 2, 5, 4],
    };
    [member].into()
}

/// Starts the leader task that reconciles the catalog with the gossip members.
fn start_leader_tasks(
    node: &herald_types::Node,
    reader: &Reader,
    proposer: &raft::Raft,
    tasks: &Tasks,
) {
    let config = leader::ReconcilerConfig {
        node: node.clone(),
        datacenter: "dc1".parse().unwrap(),
        interval: Duration::from_secs(60),
        verifies_servers: false,
        has_acls: false,
    };
    leader::start(config, members(node), reader.clone(), proposer, tasks);
}

impl Node {
    /// Starts a node with the default settings, and waits until it is in the catalog.
    pub(crate) async fn start() -> Self {
        let metrics = Metrics::new();
        let tasks = Tasks::new();
        let (writer, reader) = store::open_server();
        let proposer = raft::start_single_node(writer, &metrics, &tasks).await;
        let api_config =
            api::Config::new("dc1".parse().unwrap(), SocketAddr::from(([127, 0, 0, 1], 8300)));
        let api = Api::new(api_config, reader.clone(), proposer.clone());

        let name = "n1".parse().unwrap();
        let loopback = [127, 0, 0, 1].into();
        // The LAN and the WAN address are both `loopback`.
        let node = local::node_entry(NodeId::random(), name, loopback, loopback, &Meta::default());
        start_leader_tasks(&node, &reader, &proposer, &tasks);
        let description = describe(&node);
        let config = local::Config {
            node,
            server: true,
            limits: local::Limits::default(),
            sync: local::SyncConfig {
                ack_timeout: Duration::from_secs(20),
                ..local::SyncConfig::default()
            },
            data_dir: None,
        };
        let local = local::start(config, api.clone(), &metrics, &tasks).unwrap();

        let (event_sender, event_receiver) = broadcast::channel(EVENT_QUEUE_CAPACITY);
        let dependencies = http::Dependencies {
            events: events::start(event_receiver, local.clone(), &tasks),
            membership: None,
            local,
            api,
            control: Arc::new(NodeControl { description, monitor: Monitor::default() }),
            explainer: None,
        };
        let config = http::Config {
            listen: vec![SocketAddr::from(([127, 0, 0, 1], 0))],
            ..http::Config::default()
        };
        let handle = http::start(config, dependencies, &metrics, &tasks).await.unwrap();
        let address = *handle.addresses().first().unwrap();

        let node = Self { address, reader, event_sender, tasks };
        super::eventually(async || {
            let consul = node.get("/v1/catalog/service/consul").await;
            consul.json() != Value::Array(Vec::new())
        })
        .await;
        node
    }

    /// Sends a GET request.
    pub(crate) async fn get(&self, path: &str) -> Reply {
        get(self.address, path).await
    }

    /// Sends a PUT request without checking the response.
    pub(crate) async fn put(&self, path: &str, body: &str) -> Reply {
        put(self.address, path, body).await
    }

    /// Sends a PUT request and asserts an empty 200 response.
    pub(crate) async fn put_ok(&self, path: &str, body: &str) {
        let reply = self.put(path, body).await;
        assert_eq!((reply.status, &*reply.text()), (200, ""), "{path} {body}");
        assert_eq!(reply.header("Content-Type"), None, "{path}");
    }

    /// Registers a service and asserts that the agent accepts it.
    pub(crate) async fn register(&self, body: Value) {
        self.put_ok("/v1/agent/service/register", &body.to_string()).await;
    }

    /// Returns the number of instances of a service that are eligible for DNS answers. Instances
    /// with a warning count too.
    pub(crate) fn eligible_count(&self, service: &str) -> usize {
        let slot = self.reader.dns().service(service.as_bytes());
        let view = slot.and_then(|slot| slot.load().clone());
        // `view` holds the service's instances, prepared for DNS, and `all` is the list that is not
        // filtered by tag.
        let only_passing = false;
        view.map_or(0, |view| view.all.eligible(only_passing).instances().len())
    }
}

impl Drop for Node {
    fn drop(&mut self) {
        self.tasks.stopping().cancel();
    }
}

fn describe(node: &herald_types::Node) -> AgentDescription {
    AgentDescription {
        node: node.name.clone(),
        node_id: node.id.unwrap(),
        datacenter: "dc1".parse().unwrap(),
        server: true,
        version: "0.1.0".to_owned(),
        consul_version: herald_types::CONSUL_VERSION.to_string(),
        revision: String::new(),
        build_date: String::new(),
        development: false,
    }
}
