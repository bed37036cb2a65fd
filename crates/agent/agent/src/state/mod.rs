//! Opens the agent's access to shared state: a server's own catalog and Raft, or a client agent's
//! connection to the servers.

mod upstream;

use std::path::PathBuf;
use std::sync::{Arc, OnceLock};
use std::time::Duration;

use herald_agent_cache::Failovers;
use herald_api::{Api, Capacity};
use herald_config::{Config, raft_directory};
use herald_dns as dns;
use herald_dns::upstream::Cluster;
use herald_leader as leader;
use herald_operator::data_dir;
use herald_operator::recovery::Recovery;
use herald_raft as raft;
use herald_runtime::metrics::Metrics;
use herald_store as store;

use self::upstream::{ApiCluster, CachedNames, CachedReads};
use super::client::ClientState;
use super::dns_setup::DnsData;
use super::peers::Peers;
use super::readiness::Readiness;
use super::{Layers, StartError, client, datacenters, dns_setup, elections, servers};

/// The handles to shared state, and to DNS, which serves it.
pub(super) struct StateHandles {
    pub(super) api: Api,
    pub(super) reader: store::Reader,
    /// This server's Raft handle. `None` on a client agent.
    pub(super) raft: Option<raft::Raft>,
    /// The staleness of the state that DNS serves.
    pub(super) freshness: Arc<dns::Freshness>,
    pub(super) dns: Option<dns_setup::DnsHandles>,
    /// Whether a server's state is complete. `None` on a client agent.
    pub(super) readiness: Option<Arc<Readiness>>,
    /// If a client agent has restored saved names, how long their token stays valid.
    pub(super) restored_names_ttl: Option<Duration>,
}

/// The storage and DNS server that a server opens before it joins any gossip pool.
pub(super) struct ServerStorage {
    writer: store::Writer,
    reader: store::Reader,
    /// The API through which DNS catches up with the leader. The cell is empty until `open` has
    /// built the API.
    leader: Arc<OnceLock<Arc<dyn Cluster>>>,
    freshness: Arc<dns::Freshness>,
    datacenters: dns::Datacenters,
    dns: Option<dns_setup::DnsHandles>,
    log: Log,
}

/// A server's Raft log before the server has joined its pools.
enum Log {
    Open(Box<raft::Storage>),
    /// The log is opened once the surviving servers have agreed on whose log continues.
    Recovering(Recovery),
}

/// Opens a server's persisted state. This runs before the gossip pools start, so that a server that
/// cannot start never becomes a member. Returns `None` on a client agent.
///
/// DNS starts as soon as the store exists. Queries that arrive before the state is loaded wait for
/// it.
pub(super) async fn open_server(
    config: &Config,
    metrics: &Metrics,
    layers: &Layers,
) -> Result<Option<ServerStorage>, StartError> {
    if !config.identity.server {
        return Ok(None);
    }

    let freshness = Arc::new(dns::Freshness::new());
    let (writer, reader) = store::open_server();
    store::metrics::register(&reader, metrics);
    // DNS starts before the API exists; `open` fills this cell later.
    let leader = Arc::new(OnceLock::new());
    let upstream = dns::Upstream::Leader(Arc::clone(&leader), dns::PreparedQueryLimiter::default());
    let datacenters = dns::Datacenters::default();
    let data = DnsData {
        catalog: reader.clone(),
        freshness: Arc::clone(&freshness),
        upstream,
        datacenters: datacenters.clone(),
    };
    let dns = dns_setup::start(config, data, metrics, &layers.front).await?;

    let recovery = match &config.raft.directory {
        Some(directory) => {
            data_dir::check_format(directory)?;
            Recovery::read(recovery_files(config), directory, config.identity.node_id)?
        }
        None => None,
    };
    let log = match recovery {
        Some(recovery) => Log::Recovering(recovery),
        None => Log::Open(raft::Storage::open(config.raft.clone(), &layers.back).await?.into()),
    };
    Ok(Some(ServerStorage { writer, reader, leader, freshness, datacenters, dns, log }))
}

/// Opens the shared state. A server starts its catalog, Raft and the tasks that it runs while it is
/// the leader. A client agent forwards requests to the servers in the LAN pool.
pub(super) async fn open(
    config: &Config,
    server: Option<ServerStorage>,
    peers: &Peers,
    metrics: &Metrics,
    layers: &Layers,
) -> Result<StateHandles, StartError> {
    // A client agent has no Raft log. It starts DNS only now, because DNS answers from a cache that
    // is filled from the servers in the pool.
    let Some(server) = server else {
        return open_client(config, peers, metrics, layers).await;
    };
    let membership = peers.gossip().expect("the configuration gives every server gossip");
    let lan = &membership.lan;
    let tasks = &layers.middle;
    let reader = server.reader;

    let addresses = servers::peers(lan);
    let storage = match server.log {
        Log::Open(storage) => *storage,
        Log::Recovering(recovery) => {
            recovery.run(membership, tasks).await?;
            raft::Storage::open(config.raft.clone(), &layers.back).await?
        }
    };
    let raft = raft::start(storage, server.writer, addresses, metrics, &layers.back).await?;
    servers::watch_recoveries(membership, &raft, tasks);
    let freshness = Arc::clone(&server.freshness);
    let readiness = Readiness::start(lan.clone(), reader.clone(), raft.clone(), freshness, tasks);
    leader::start_history(lan.clone(), reader.clone(), &raft, tasks);

    let other_servers = client::other_servers(config, lan, metrics, tasks);
    let mut api = Api::new(config.api.clone(), reader.clone(), raft.clone())
        .with_gossip(Some(membership.clone()))
        .with_peers(other_servers)
        .with_wan(&config.wan_rpc_pool, metrics, tasks);
    // A server needs no copy of the failover policies (`None`), because they are in its state.
    let cluster: Arc<dyn Cluster> = Arc::new(ApiCluster::new(api.clone(), None));
    // `Datacenters` holds local copies of other datacenters' data. It is attached even if DNS is
    // disabled, because cached API reads also use these copies.
    if let Some(wan) = &membership.wan {
        let remote = &server.datacenters;
        let failovers = dns::upstream::Failovers::State(reader.clone());
        remote.attach(Arc::clone(&cluster), reader.clone(), failovers, metrics, tasks);
        let cached_reads = CachedReads { local: None, datacenters: remote.clone() };
        api = api.with_read_cache(Arc::new(cached_reads));
        datacenters::sync_to_dns(remote, &api, wan, tasks);
    }
    apply_memory_limits(api.capacity(), config);
    api.capacity().register_metrics(metrics);
    // From here on, DNS can catch up with the leader.
    server.leader.get_or_init(|| cluster);

    let settings = config.leader.clone();
    leader::start(settings, lan.clone(), reader.clone(), &raft, tasks);
    if let Some(dns) = &server.dns {
        let zone = dns.settings.zone.subscribe();
        leader::start_zone(zone, reader.clone(), &raft, tasks);
    }
    servers::start(config, lan, &reader, &raft, tasks).await;
    servers::track_supported_kinds(lan, &raft, &api, tasks);
    elections::announce(lan, &raft, tasks);
    elections::repeat_while_registering(lan, &raft, &reader, tasks);
    Ok(StateHandles {
        api,
        reader,
        raft: Some(raft),
        freshness: server.freshness,
        dns: server.dns,
        readiness: Some(readiness),
        restored_names_ttl: None,
    })
}

/// Opens a client agent's connection to the servers, and starts DNS.
async fn open_client(
    config: &Config,
    peers: &Peers,
    metrics: &Metrics,
    layers: &Layers,
) -> Result<StateHandles, StartError> {
    let freshness = Arc::new(dns::Freshness::new());
    let tasks = &layers.middle;
    let ClientState { api, reader, cache, restored_names_ttl } =
        client::open_api(config, peers, &freshness, metrics, tasks).await;

    let failovers = Failovers::start(&api, tasks);
    if restored_names_ttl.is_some() {
        // The policies are otherwise loaded with the first name that DNS has to fetch.
        let failovers = failovers.clone();
        tasks.spawn(async move { failovers.load().await });
    }
    let policies = dns::upstream::Failovers::Replica(failovers.policies());
    let cluster: Arc<dyn Cluster> = Arc::new(ApiCluster::new(api.clone(), Some(failovers)));
    let upstream = match &cache {
        Some(cache) => {
            let names = Arc::new(CachedNames(cache.clone()));
            dns::Upstream::Servers(
                names,
                Arc::clone(&cluster),
                dns::PreparedQueryLimiter::default(),
            )
        }
        None => dns::Upstream::Absent,
    };

    let datacenters = dns::Datacenters::default();
    datacenters.attach(cluster, reader.clone(), policies, metrics, tasks);
    let cached_reads = CachedReads { local: cache, datacenters: datacenters.clone() };
    let api = api.with_read_cache(Arc::new(cached_reads));

    let data = DnsData {
        catalog: reader.clone(),
        freshness: Arc::clone(&freshness),
        upstream,
        datacenters,
    };
    let dns = dns_setup::start(config, data, metrics, &layers.front).await?;
    Ok(StateHandles {
        api,
        reader,
        raft: None,
        readiness: None,
        freshness,
        dns,
        restored_names_ttl,
    })
}

/// Applies the memory limits to a server, at startup and on reload.
pub(super) fn apply_memory_limits(capacity: &Capacity, config: &Config) {
    capacity.catalog.set_max_bytes(config.max_catalog_bytes);
    capacity.kv.set_max_bytes(config.max_kv_bytes);
    capacity.sessions.set_max_bytes(config.max_session_bytes);
}

/// Returns the `peers.json` files in which an operator asks this server for a recovery.
pub fn recovery_files(config: &Config) -> Vec<PathBuf> {
    let directories = config.identity.operator_dirs();
    Recovery::find_files(directories.iter().map(|directory| raft_directory(directory)))
}
