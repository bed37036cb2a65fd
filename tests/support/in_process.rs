//! The store, Raft and the HTTP API, started in-process without an agent.

use std::collections::BTreeMap;
use std::net::SocketAddr;
use std::sync::Arc;
use std::time::Duration;

use tokio::sync::broadcast;

use herald_api::{self as api, Api};
use herald_gossip::membership::Membership;
use herald_gossip::serf::UserEvent;
use herald_http as http;
use herald_http::control::{
    AgentDescription, Control, LeaveError, LeaveFuture, ReloadError, ReloadFuture,
};
use herald_local::{self as local, events};
use herald_raft as raft;
use herald_runtime::log::Monitor;
use herald_runtime::metrics::Metrics;
use herald_runtime::task::Tasks;
use herald_store as store;
use herald_types::{Member, MemberStatus, Meta, NodeId};

/// A running API with an empty catalog.
pub(crate) struct InProcessApi {
    /// The address of the HTTP API.
    pub(crate) address: SocketAddr,
    /// The Raft node behind the API.
    pub(crate) raft: raft::Raft,
    /// The source of the API's log stream (`/v1/agent/monitor`). Tests write log lines to it.
    pub(crate) monitor: Monitor,
    /// The metrics registry.
    pub(crate) metrics: Metrics,
    /// The background tasks. If they are not stopped, they end with the test's runtime.
    pub(crate) tasks: Tasks,
}

/// A stub for the agent, through which the HTTP API reloads, leaves and lists members.
struct TestControl {
    description: AgentDescription,
    monitor: Monitor,
    membership: Option<Membership>,
}

impl Control for TestControl {
    fn description(&self) -> &AgentDescription {
        &self.description
    }

    fn configuration(&self) -> Arc<serde_json::Value> {
        Arc::new(serde_json::Value::Null)
    }

    fn reload(&self) -> ReloadFuture {
        let reason = "the in-process API has no configuration".to_owned();
        Box::pin(std::future::ready(Err(ReloadError { reason })))
    }

    fn leave(&self) -> LeaveFuture {
        let membership = self.membership.clone();
        Box::pin(async move {
            let fail = |reason: &str| LeaveError { reason: reason.to_owned() };
            let membership =
                membership.ok_or_else(|| fail("the in-process API is not in a gossip pool"))?;
            let result = membership.lan.leave().await;
            result.map_err(|error| fail(&error.to_string()))
        })
    }

    fn members(&self, wan: bool) -> Vec<Member> {
        if let Some(Membership { lan, wan: wan_pool }) = &self.membership {
            let pool = if wan { wan_pool.as_ref() } else { Some(lan) };
            return pool.map_or_else(Vec::new, |pool| pool.members().to_vec());
        }
        // Without gossip pools, report one fixed member.
        vec![Member {
            name: "member".to_owned(),
            address: [127, 0, 0, 1].into(),
            port: 8301,
            tags: BTreeMap::new().into(),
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
        BTreeMap::new()
    }
}

/// Returns the default HTTP configuration, on a free port.
pub(crate) fn config() -> http::Config {
    http::Config {
        listen: vec![SocketAddr::from(([127, 0, 0, 1], 0))],
        ui: true,
        ..http::Config::default()
    }
}

impl InProcessApi {
    /// Starts with the defaults.
    pub(crate) async fn start() -> Self {
        let development = false;
        Self::start_with(config(), development).await
    }

    /// Starts with a custom configuration, optionally in development mode.
    pub(crate) async fn start_with(config: http::Config, development: bool) -> Self {
        // Without a gossip pool there are no user events, so this channel has no sender.
        let (_, event_receiver) = broadcast::channel(1);
        Box::pin(Self::start_inner(config, development, None, event_receiver)).await
    }

    /// Starts with the defaults, as a member of the gossip pools in `membership`. The node is a
    /// server if `membership` includes a WAN pool.
    pub(crate) async fn with_membership(membership: Membership) -> Self {
        let event_receiver = membership.lan.subscribe_events();
        let development = false;
        Box::pin(Self::start_inner(config(), development, Some(membership), event_receiver)).await
    }

    async fn start_inner(
        config: http::Config,
        development: bool,
        membership: Option<Membership>,
        event_receiver: broadcast::Receiver<UserEvent>,
    ) -> Self {
        let metrics = Metrics::new();
        let tasks = Tasks::new();
        let (writer, reader) = store::open_server();
        let proposer = raft::start_single_node(writer, &metrics, &tasks).await;
        let api_config = api::Config::new("dc1".parse().unwrap(), ([127, 0, 0, 1], 8300).into());
        let description = AgentDescription {
            node: "n1".parse().unwrap(),
            node_id: NodeId::random(),
            datacenter: "dc1".parse().unwrap(),
            server: membership.as_ref().is_none_or(|pools| pools.wan.is_some()),
            version: "0.1.0".to_owned(),
            consul_version: herald_types::CONSUL_VERSION.to_string(),
            revision: String::new(),
            build_date: String::new(),
            development,
        };
        let monitor = Monitor::default();

        let local = start_detached_local(&api_config, &metrics, &tasks).await;
        let api = Api::new(api_config, reader, proposer.clone()).with_gossip(membership.clone());
        api.start_coordinate_writer(Duration::from_millis(10), &metrics, &tasks);

        let dependencies = http::Dependencies {
            events: events::start(event_receiver, local.clone(), &tasks),
            membership: membership.clone(),
            local,
            api,
            control: Arc::new(TestControl { description, monitor: monitor.clone(), membership }),
            explainer: None,
        };
        let handle = http::start(config, dependencies, &metrics, &tasks).await.unwrap();
        let address = *handle.addresses().first().unwrap();
        Self { address, raft: proposer, monitor, metrics, tasks }
    }
}

impl Drop for InProcessApi {
    fn drop(&mut self) {
        self.tasks.stopping().cancel();
    }
}

/// Starts the agent's local service registry. The registry syncs to a second, private catalog, so
/// that the catalog that the API serves stays empty.
async fn start_detached_local(
    api_config: &api::Config,
    metrics: &Metrics,
    tasks: &Tasks,
) -> local::Local {
    let (writer, reader) = store::open_server();
    let proposer = raft::start_single_node(writer, metrics, tasks).await;
    let loopback = [127, 0, 0, 1].into();
    let name = "n1".parse().unwrap();
    let config = local::Config {
        // The LAN and the WAN address are both `loopback`.
        node: local::node_entry(NodeId::random(), name, loopback, loopback, &Meta::default()),
        server: true,
        limits: local::Limits::default(),
        sync: local::SyncConfig::default(),
        data_dir: None,
    };
    let api = Api::new(api_config.clone(), reader, proposer);
    local::start(config, api, metrics, tasks).unwrap()
}
