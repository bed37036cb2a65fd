//! A client agent without gossip, assembled as `herald_agent` does, but without listeners or files.

use std::cell::Cell;
use std::net::{IpAddr, Ipv4Addr};
use std::sync::Arc;
use std::time::Duration;

use anyhow::{Context, Result};
use futures_util::future::try_join_all;
use serde_json::json;
use tokio::sync::watch;
use tokio::time::sleep;

use herald_acl::AccessControl;
use herald_agent_cache::{AgentCache, CacheKey};
use herald_api::{Api, DnsPermissions, Servers};
use herald_config::{Config, Flags, RULE_PARSER};
use herald_local::{CheckResult, FileDefinitions, Local, NodeCount, Storage};
use herald_presence::{Presence, SyncKind};
use herald_runtime::metrics::Metrics;
use herald_runtime::task::Tasks;
use herald_store::catalog::index::ServiceView;
use herald_store::{Reader, open_client};
use herald_types::{CheckId, Node, NodeId, ServiceName, Status};

use super::protocol::{Assignment, INSTANCES, NAMES, SHARED_INSTANCES, SHARED_SERVICE};
use crate::time::{CONVERGENCE, retry};

/// How long a local change waits for the catalog. It is long, so that the wait paces the start.
pub(super) const SYNC_TIMEOUT: Duration = Duration::from_secs(20);
/// The distance between the numbers of an agent's names. It is a prime, so that they are distinct,
/// and exceeds [`INSTANCES`], so that they have no nodes in common in a large fleet.
const NAME_STRIDE: usize = 193;

pub(super) struct Client {
    pub(super) ip: IpAddr,
    /// The services of its instances. The shared service, if any, is last.
    pub(super) services: Vec<ServiceName>,
    /// The names that it watches. The shared service is last.
    pub(super) names: Vec<ServiceName>,
    pub(super) has_fetched: Cell<bool>,
    presence: Arc<Presence>,
    cache: AgentCache,
    reader: Reader,
    permissions: watch::Receiver<DnsPermissions>,
    local: Local,
    tasks: Tasks,
}

/// Loads the configuration from which all agents of a worker derive theirs.
pub(super) fn load_template(assignment: &Assignment) -> Result<Config> {
    let token = &assignment.token;
    let settings = json!({
        "node_name": "template",
        "bind_addr": "127.0.0.1",
        "data_dir": assignment.data_directory,
        "gossip": false,
        "retry_join": assignment.servers,
        "acl": {
            "enabled": true, "default_policy": "deny",
            "tokens": {"agent": token, "default": token, "dns": token},
        },
        "services": [{"name": "template", "port": 8080, "check": {"ttl": "24h", "status": "passing"}}],
    });
    let variable = Some(("template".to_owned(), settings.to_string()));
    let mut config = Config::load(&Flags { variable, ..Flags::default() })?;
    config.rpc_pool.tls.as_ref().context("the agent has no certificate")?.read_again()?.apply();
    config.local.data_dir = None;
    config.local.sync.ack_timeout = SYNC_TIMEOUT;
    Ok(config)
}

impl Client {
    /// Starts agent `number`, and waits for its first sync.
    pub(super) async fn start(
        template: &Config,
        assignment: &Assignment,
        number: usize,
    ) -> Result<Self> {
        let ip = IpAddr::V4(Ipv4Addr::from_bits(assignment.network.to_bits() + 1 + number as u32));
        let name = format!("agent-{number}").parse()?;
        let meta = &template.local.node.meta;
        let entry = herald_local::node_entry(NodeId::random(), name, ip, ip, meta);
        let node = Node { meta: meta.clone(), ..entry };
        let datacenter = &template.identity.datacenter;
        let metrics = Metrics::new();
        let tasks = Tasks::new();

        let mut pool_config = herald_presence::pool_config(&template.rpc_pool);
        pool_config.source = Some(ip);
        let servers = Servers::new(&pool_config, &metrics, &tasks);
        servers.start_rebalancing(&tasks);
        let mut api_config = template.api.clone();
        let acl = template.acl.clone();
        let identity = (datacenter, &node.name);
        api_config.access =
            AccessControl::start(acl, RULE_PARSER, identity, None, &[], &metrics, &tasks)?;
        let api = Api::for_client(api_config, servers.clone());
        let (writer, reader) = open_client();
        let cache =
            AgentCache::start_local(&api, writer, reader.clone(), |_| {}, None, &metrics, &tasks)
                .context("the API is not that of a client agent")?;

        let presence = Arc::new(Presence::new(&node, datacenter).context("the node has gossip")?);
        presence.set_seeds(assignment.servers.clone());
        let running = Arc::clone(&presence);
        let presence_api = api.clone();
        tasks.spawn(async move { running.run(&presence_api, &servers).await });
        // The task above sets the servers as soon as it runs.
        while api.known_servers() == Some(0) {
            sleep(Duration::from_millis(2)).await;
        }
        let permissions = api.watch_dns_permissions(&tasks);

        let mut config = template.local.clone();
        config.node = node;
        let counted = Arc::clone(&presence);
        config.sync.nodes = NodeCount::new(move || counted.node_count().max(1));
        let local =
            herald_local::start_with_storage(Storage::open(None)?, config, api, &metrics, &tasks)?;

        let mut services = service_names(number, 1, INSTANCES, assignment.size)?;
        if number < SHARED_INSTANCES {
            services.push(SHARED_SERVICE.parse()?);
        }
        let mut names = service_names(number + NAME_STRIDE, NAME_STRIDE, NAMES, assignment.size)?;
        names.push(SHARED_SERVICE.parse()?);
        let has_fetched = Cell::new(false);
        let client = Self {
            ip,
            services,
            names,
            has_fetched,
            presence,
            cache,
            reader,
            permissions,
            local,
            tasks,
        };
        client.register(template).await?;
        Ok(client)
    }

    /// Fetches all names, as their first lookups would.
    pub(super) async fn fetch_names(&self) {
        let fetch_all = async || {
            let keys = self.names.iter().cloned().map(CacheKey::Service);
            try_join_all(keys.map(|key| self.cache.fetch(key))).await?;
            Ok(())
        };
        match retry(CONVERGENCE, Duration::from_secs(1), fetch_all).await {
            Ok(()) => self.has_fetched.set(true),
            Err(error) => eprintln!("{} cannot fetch its names: {error:#}", self.ip),
        }
    }

    /// Returns the view from which DNS would answer, and keeps the name in use.
    pub(super) fn look_up(&self, name: &str) -> Option<Arc<ServiceView>> {
        if !matches!(*self.permissions.borrow(), Some(Ok(_))) {
            return None;
        }
        let slot = self.reader.dns().service(name.as_bytes())?;
        slot.mark_used();
        Option::clone(&slot.load())
    }

    pub(super) fn is_current(&self, markers: usize) -> bool {
        let view = self.look_up(SHARED_SERVICE);
        self.has_fetched.get()
            && self.presence.is_monitored()
            && view.is_some_and(|view| view.all.registered() >= SHARED_INSTANCES + markers)
    }

    /// Updates the check of an instance, and waits up to [`SYNC_TIMEOUT`] for the catalog.
    pub(super) async fn set_passing(&self, service: &str, is_passing: bool) -> Result<()> {
        let id: CheckId = format!("service:{service}").parse()?;
        let status = if is_passing { Status::Passing } else { Status::Critical };
        Ok(self.local.update_ttl(&id, CheckResult { status, output: Box::default() }).await?)
    }

    async fn register(&self, template: &Config) -> Result<()> {
        let presence = Arc::clone(&self.presence);
        let local = self.local.clone();
        self.tasks.spawn(async move {
            loop {
                match presence.sync_needed().await {
                    SyncKind::Full => local.servers_changed(),
                    SyncKind::Retry => local.retry_sync(),
                }
            }
        });

        let mut definitions = FileDefinitions::default();
        for name in &self.services {
            let mut located = template.definitions.services[0].clone();
            located.definition.service.id = name.as_str().parse()?;
            located.definition.service.name.clone_from(name);
            definitions.services.push(located);
        }
        Ok(self.local.load(&definitions, template.local.limits.clone()).await?)
    }
}

/// Returns `count` of the `size` ordinary services, whose numbers are `stride` apart.
fn service_names(
    first: usize,
    stride: usize,
    count: usize,
    size: usize,
) -> Result<Vec<ServiceName>> {
    let mut names = Vec::new();
    for step in 0..count {
        names.push(format!("service-{}", (first + step * stride) % size).parse()?);
    }
    Ok(names)
}
