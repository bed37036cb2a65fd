//! How a client agent reaches the replicated state. It tracks the servers of its datacenter through
//! gossip, or else through one of them. For each name that is queried over DNS it keeps a cache
//! entry: a local copy of the catalog data for that name.
//!
//! A server tracks the other servers in the same way, so that it can ask them to confirm that they
//! have applied a drain (the removal of an instance from lookups).

mod leader_log;

use std::collections::HashSet;
use std::net::SocketAddr;
use std::sync::Arc;
use std::time::Duration;

use parking_lot::Mutex;

use herald_acl::DownPolicy;
use herald_agent_cache::{AgentCache, ViewFile};
use herald_api::{Api, Servers};
use herald_config::Config;
use herald_dns::Freshness;
use herald_gossip::pool::Pool;
use herald_gossip::tags::{Server, is_non_herald_server};
use herald_local::Local;
use herald_presence::{Presence, SyncKind};
use herald_runtime::metrics::Metrics;
use herald_runtime::task::{Tasks, spawn_blocking};
use herald_store::{Reader, open_client};
use herald_types::{Datacenter, Member, MemberStatus, NodeId};

use self::leader_log::LeaderLog;
use crate::peers::Peers;

/// How long a restarted client agent delays its checks and HTTP while it does not know of any
/// server.
const REJOIN_TIMEOUT: Duration = Duration::from_secs(1);
const REJOIN_POLL_INTERVAL: Duration = Duration::from_millis(2);

/// A client agent's access to the replicated state.
pub(super) struct ClientState {
    pub(super) api: Api,
    /// Reads the part of the catalog that `cache` has fetched.
    pub(super) reader: Reader,
    /// Always set here, since only a server's API cannot start this cache.
    pub(super) cache: Option<AgentCache>,
    /// If names were restored, how long their token stays valid.
    pub(super) restored_names_ttl: Option<Duration>,
}

/// Opens an API that forwards to the servers among `peers`, and starts the cache that feeds DNS.
/// herald and Consul servers are treated alike.
pub(super) async fn open_api(
    config: &Config,
    peers: &Peers,
    freshness: &Arc<Freshness>,
    metrics: &Metrics,
    tasks: &Tasks,
) -> ClientState {
    let pool_config = match peers {
        Peers::Gossip(_) => config.rpc_pool.clone(),
        Peers::Servers(_) => herald_presence::pool_config(&config.rpc_pool),
    };
    let servers = Servers::new(&pool_config, metrics, tasks);
    servers.start_rebalancing(tasks);
    let (writer, reader) = open_client();
    let api = Api::for_client(config.api.clone(), servers.clone());

    let freshness = Arc::clone(freshness);
    let leader_log = Mutex::new(LeaderLog::default());
    // The cache calls this whenever a server responds. `ago` is the time since that server last
    // heard from the leader. Once any server has responded, `set_loaded` lets DNS answer that a
    // name does not exist.
    let on_contact = move |ago| {
        freshness.set_last_contact(ago);
        freshness.set_loaded();
        leader_log.lock().record(ago);
    };
    let file = open_view_file(config, &api).await;
    let restored_names_ttl = file.as_ref().and_then(ViewFile::valid_for);
    let cache =
        AgentCache::start_local(&api, writer, reader.clone(), on_contact, file, metrics, tasks);

    match peers {
        Peers::Gossip(membership) => {
            follow_gossip(&membership.lan, config, servers, cache.clone(), tasks);
        }
        Peers::Servers(presence) => start_presence(presence, config, servers, api.clone(), tasks),
    }
    ClientState { api, reader, cache, restored_names_ttl }
}

/// Keeps `servers` current from the LAN pool.
fn follow_gossip(
    lan: &Pool,
    config: &Config,
    servers: Servers,
    cache: Option<AgentCache>,
    tasks: &Tasks,
) {
    watch_servers(lan, config, tasks, move |current| {
        servers.set_consul(current.has_consul);
        servers.rotation().set_node_count(current.pool_size);
        servers.set(&current.alive, &current.failed);
        if !current.alive_changed {
            return;
        }
        tracing::info!("known servers: {:?}", current.alive);
        if let Some(cache) = &cache {
            cache.servers_changed();
        }
    });
}

/// Connects an agent without gossip, which keeps `servers` current.
fn start_presence(
    presence: &Arc<Presence>,
    config: &Config,
    servers: Servers,
    api: Api,
    tasks: &Tasks,
) {
    let presence = Arc::clone(presence);
    let tls = config.rpc_pool.tls.clone();
    tasks.spawn_named("presence", async move {
        if let Some(tls) = tls {
            tls.wait_until_issued().await;
        }
        presence.run(&api, &servers).await;
    });
}

/// Syncs the local services of an agent without gossip whenever its server shows the need. Unlike
/// elections and changes of the servers, that does not make all agents sync at once.
pub(super) fn sync_on_request(presence: &Arc<Presence>, local: &Local, tasks: &Tasks) {
    let presence = Arc::clone(presence);
    let local = local.clone();
    tasks.spawn_named("presence-sync", async move {
        loop {
            match presence.sync_needed().await {
                SyncKind::Full => local.servers_changed(),
                SyncKind::Retry => local.retry_sync(),
            }
        }
    });
}

/// Opens the file of saved names, unless DNS could never answer from it.
async fn open_view_file(config: &Config, api: &Api) -> Option<ViewFile> {
    let needs_servers = config.acl.enabled && config.acl.down_policy == DownPolicy::Deny;
    if config.dns.is_none() || !config.dns_options.allow_stale || needs_servers {
        return None;
    }
    let directory = config.identity.state_dir()?;
    let max_age = config.dns_options.max_stale;
    let api = api.clone();
    spawn_blocking(move || ViewFile::open(&directory, max_age, move || api.dns_token())).await.ok()
}

/// Waits until a restarted client agent knows a server again, for at most [`REJOIN_TIMEOUT`].
///
/// During a restart, requests queue in the HTTP socket, among them session renewals and the reads
/// of lock holders. If they were served immediately, they would all fail for lack of a server.
/// So would the alias checks that mirror another node.
pub(super) async fn wait_for_rejoin(peers: &Peers, api: &Api) {
    let rejoined = async {
        // `known_servers` is `None` on a server, so a server never waits here.
        while peers.lan().is_none_or(Pool::rejoins) && api.known_servers() == Some(0) {
            tokio::time::sleep(REJOIN_POLL_INTERVAL).await;
        }
    };
    // Continue after the timeout, because the agent's own endpoints work without a server.
    drop(tokio::time::timeout(REJOIN_TIMEOUT, rejoined).await);
}

/// Returns the other alive servers of this server's datacenter, and keeps the list up to date.
pub(super) fn other_servers(
    config: &Config,
    lan: &Pool,
    metrics: &Metrics,
    tasks: &Tasks,
) -> Servers {
    let servers = Servers::new(&config.rpc_pool, metrics, tasks);
    let servers_handle = servers.clone();
    let local_address = config.api.address;
    watch_servers(lan, config, tasks, move |current| {
        let mut others = current.alive.clone();
        others.retain(|address| *address != local_address);
        servers_handle.set(&others, &current.failed);
    });
    servers
}

/// Syncs the local services with the catalog whenever the set of servers changes, since a new
/// server may not know these services.
pub(super) fn sync_on_server_change(config: &Config, lan: &Pool, local: &Local, tasks: &Tasks) {
    let local = local.clone();
    watch_servers(lan, config, tasks, move |current| {
        if current.alive_changed {
            local.servers_changed();
        }
    });
}

/// The RPC addresses of a datacenter's servers, sorted.
#[derive(Debug, Default)]
struct ServerAddresses {
    alive: Vec<SocketAddr>,
    /// Addresses of failed servers, except those that an alive server now uses.
    failed: Vec<SocketAddr>,
    /// The IDs of the alive servers. A new machine may take an address before gossip misses the old one.
    ids: HashSet<NodeId>,
    /// Whether `alive` or `ids` differs from the previous call of `on_change` (see `watch_servers`).
    alive_changed: bool,
    /// Whether a Consul server is alive.
    has_consul: bool,
    /// The number of all members, rounded up to a power of two so that it seldom changes.
    pool_size: usize,
}

/// Spawns a task that calls `on_change` with the current servers whenever they change.
fn watch_servers(
    lan: &Pool,
    config: &Config,
    tasks: &Tasks,
    on_change: impl Fn(&ServerAddresses) + Send + 'static,
) {
    let lan = lan.clone();
    let datacenter = config.identity.datacenter.clone();
    let tls = config.rpc_pool.tls.clone();
    tasks.spawn_named("server-list", async move {
        // Report no server until the cluster has issued this agent's certificate. Calls would fail
        // without the certificate, and their callers would then back off.
        if let Some(tls) = tls {
            tls.wait_until_issued().await;
        }
        // Subscribe before reading the members, or a change between the two would be missed.
        let mut changed = lan.members_changed();
        let mut previous = ServerAddresses::default();
        loop {
            let mut current = server_addresses(&lan.members(), &datacenter);
            current.alive_changed = current.alive != previous.alive || current.ids != previous.ids;
            // Most member changes concern client agents, and need no callback.
            if current.alive_changed
                || current.failed != previous.failed
                || current.has_consul != previous.has_consul
                || current.pool_size != previous.pool_size
            {
                on_change(&current);
                previous = current;
            }
            if changed.changed().await.is_err() {
                return;
            }
        }
    });
}

fn server_addresses(members: &[Member], datacenter: &Datacenter) -> ServerAddresses {
    let alive = addresses_with_status(members, datacenter, MemberStatus::Alive);
    let mut failed = addresses_with_status(members, datacenter, MemberStatus::Failed);
    failed.retain(|address| !alive.contains(address));
    let has_consul = members
        .iter()
        .any(|member| member.status == MemberStatus::Alive && is_non_herald_server(&member.tags));
    let pool_size = members.len().next_power_of_two();
    let ids = members
        .iter()
        .filter(|member| member.status == MemberStatus::Alive)
        .filter_map(|member| Server::from_member(member)?.id)
        .collect();
    ServerAddresses { alive, failed, ids, alive_changed: false, has_consul, pool_size }
}

/// Returns the RPC addresses of the servers of `datacenter` that have `status`.
fn addresses_with_status(
    members: &[Member],
    datacenter: &Datacenter,
    status: MemberStatus,
) -> Vec<SocketAddr> {
    let mut addresses: Vec<_> = members
        .iter()
        .filter(|member| member.status == status)
        .filter_map(Server::from_member)
        .filter(|server| server.datacenter == *datacenter)
        .map(|server| server.address)
        .collect();
    // Sort, so that lists can be compared. A renamed server appears twice with one address.
    addresses.sort();
    addresses.dedup();
    addresses
}

#[cfg(test)]
mod tests {
    use std::net::{IpAddr, Ipv4Addr};

    use super::*;

    /// Builds a member with the tags of a server whose RPC port is `port`.
    fn member(port: &str, datacenter: &str, status: MemberStatus) -> Member {
        let pairs = [
            ("role", "consul"),
            ("dc", datacenter),
            ("port", port),
            ("vsn", "2"),
            ("build", "1.8.7"),
        ];
        let tags = pairs.map(|(name, value)| (name.to_owned(), value.to_owned()));
        Member {
            name: port.to_owned(),
            address: IpAddr::V4(Ipv4Addr::LOCALHOST),
            port: 8301,
            tags: Arc::new(tags.into()),
            status,
            versions: [0; 6],
        }
    }

    #[test]
    fn lists_alive_and_failed_servers_of_the_datacenter() {
        let mut client = member("1", "dc1", MemberStatus::Alive);
        Arc::make_mut(&mut client.tags).insert("role".to_owned(), "node".to_owned());
        let members = [
            member("8302", "dc1", MemberStatus::Alive),
            member("8300", "dc1", MemberStatus::Alive),
            member("8303", "dc1", MemberStatus::Failed),
            // Another server now has this address.
            member("8300", "dc1", MemberStatus::Failed),
            member("8306", "dc2", MemberStatus::Failed),
            member("8304", "dc1", MemberStatus::Left),
            member("8305", "dc2", MemberStatus::Alive),
            // A server without a valid RPC port is ignored.
            member("", "dc1", MemberStatus::Alive),
            client,
        ];
        let current = server_addresses(&members, &"dc1".parse().unwrap());
        let addresses = |ports: &[u16]| -> Vec<SocketAddr> {
            ports.iter().map(|port| (Ipv4Addr::LOCALHOST, *port).into()).collect()
        };
        assert_eq!(current.alive, addresses(&[8300, 8302]));
        assert_eq!(current.failed, addresses(&[8303]));
    }

    #[test]
    fn new_machine_at_the_same_address_is_told_apart() {
        let [old, new] = [1, 2].map(|number| {
            let mut server = member("8300", "dc1", MemberStatus::Alive);
            let id = format!("00000000-0000-0000-0000-00000000000{number}");
            Arc::make_mut(&mut server.tags).insert("id".to_owned(), id);
            server_addresses(&[server], &"dc1".parse().unwrap())
        });
        assert_eq!(old.alive, new.alive);
        assert_ne!(old.ids, new.ids);
    }
}
