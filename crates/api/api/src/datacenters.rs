//! Tracks the remote datacenters and their servers, as seen in the WAN pool.

use std::collections::BTreeMap;
use std::net::SocketAddr;
use std::sync::Arc;
use std::time::Duration;

use itertools::Itertools as _;
use parking_lot::{Mutex, MutexGuard};

use herald_gossip::pool::Pool;
use herald_gossip::tags;
use herald_rpc::PoolConfig;
use herald_runtime::metrics::Metrics;
use herald_runtime::task::Tasks;
use herald_store::Reader;
use herald_types::{Consistency, Datacenter, Member, MemberStatus};

use super::forward::{Forwarder, Servers};
use super::{Config, MethodError, RemoteError};

/// Datacenters count as equally distant if their distances differ by at most this much plus 20%.
const DISTANCE_TOLERANCE: Duration = Duration::from_millis(5);
/// Timeout for asking the primary datacenter about an ACL object that has not been replicated.
pub(super) const PRIMARY_TIMEOUT: Duration = Duration::from_secs(2);

/// Routes a server's calls to remote datacenters.
#[derive(Debug)]
pub(super) struct WanRouter {
    pool: Pool,
    config: Arc<Config>,
    pool_config: PoolConfig,
    /// This server's state. The forwarders use it to recognize local tokens, which they do not
    /// send.
    reader: Reader,
    metrics: Metrics,
    tasks: Tasks,
    routes: Mutex<Routes>,
}

/// The servers of each remote datacenter, derived from one snapshot of the member list.
#[derive(Debug, Default)]
struct Routes {
    members: Arc<[Member]>,
    datacenters: BTreeMap<Datacenter, RemoteDatacenter>,
}

/// A remote datacenter. Once all its servers have left the pool it has no addresses, but the entry
/// is retained while its forwarder is in use.
#[derive(Debug)]
struct RemoteDatacenter {
    forwarder: Arc<Forwarder>,
    addresses: ServerAddresses,
}

#[derive(Debug, Default, PartialEq, Eq)]
struct ServerAddresses {
    alive: Vec<SocketAddr>,
    failed: Vec<SocketAddr>,
    has_consul: bool,
}

impl WanRouter {
    /// Starts a router that watches the members of `pool`.
    pub(super) fn start(
        pool: Pool,
        config: Arc<Config>,
        pool_config: PoolConfig,
        reader: Reader,
        metrics: &Metrics,
        tasks: &Tasks,
    ) -> Arc<Self> {
        let mut member_changes = pool.members_changed();
        let wan = Arc::new(Self {
            pool,
            config,
            pool_config,
            reader,
            metrics: metrics.clone(),
            tasks: tasks.clone(),
            routes: Mutex::default(),
        });
        let router = Arc::clone(&wan);
        tasks.spawn_named("wan-routes", async move {
            // `routes` refreshes the routes as a side effect. Do that at each change, so that calls
            // waiting on a failed server move to another one.
            while member_changes.changed().await.is_ok() {
                drop(router.routes());
            }
        });
        wan
    }

    /// Returns the forwarder to a remote datacenter's servers.
    pub(super) fn remote(&self, datacenter: &Datacenter) -> Result<Arc<Forwarder>, MethodError> {
        let forwarder_of = |route: &RemoteDatacenter| Arc::clone(&route.forwarder);
        let forwarder = self.routes().datacenters.get(datacenter).map(forwarder_of);
        let is_in_datacenter = |member: &Member| {
            let tag = member.tags.get("dc");
            is_listed(member) && tag.is_some_and(|name| name == datacenter.as_str())
        };
        match forwarder {
            Some(forwarder) if forwarder.server_count() > 0 => Ok(forwarder),
            // The datacenter has members, but none with a known RPC address. This happens when a
            // gossip snapshot from before an upgrade lists the servers without their ports.
            _ if self.pool.members().iter().any(is_in_datacenter) => {
                let message = "Remote DC has no server currently reachable";
                Err(RemoteError::Unavailable(message.to_owned()).into())
            }
            _ => Err(MethodError::NoPathToDatacenter),
        }
    }

    /// Returns whether gossip reports all servers of a datacenter as failed, or a call has just
    /// failed on all of them.
    pub(super) fn is_unreachable(&self, datacenter: &Datacenter, consistency: Consistency) -> bool {
        let routes = self.routes();
        routes.datacenters.get(datacenter).is_none_or(|route| {
            route.addresses.alive.is_empty() || route.forwarder.servers.failed_recently(consistency)
        })
    }

    /// Returns whether calls to other datacenters use TLS and verify the server.
    pub(super) fn uses_verified_tls(&self) -> bool {
        self.pool_config.tls.is_some()
    }

    /// Returns the routes after syncing them with the pool, so that every listed datacenter can be
    /// called.
    fn routes(&self) -> MutexGuard<'_, Routes> {
        let mut routes = self.routes.lock();
        let members = self.pool.members();
        // The pool publishes a new list on every change, so the same pointer means the same
        // members.
        if Arc::ptr_eq(&routes.members, &members) {
            return routes;
        }

        let mut by_datacenter = addresses_by_datacenter(&members);
        // Calls within the local datacenter never go through the WAN pool.
        by_datacenter.remove(&self.config.datacenter);
        for datacenter in by_datacenter.keys() {
            let route = routes.datacenters.entry(datacenter.clone());
            route.or_insert_with(|| self.new_datacenter(datacenter));
        }

        routes.datacenters.retain(|datacenter, route| {
            // A datacenter that is no longer listed gets an empty server list.
            let new_addresses = by_datacenter.remove(datacenter).unwrap_or_default();
            if new_addresses != route.addresses {
                route.forwarder.servers.set_consul(new_addresses.has_consul);
                route.forwarder.servers.set(&new_addresses.alive, &new_addresses.failed);
                route.addresses = new_addresses;
            }
            // Retain an entry without servers while its forwarder is in use, so that the holders of
            // the forwarder get the new addresses if the datacenter returns.
            route.forwarder.server_count() > 0 || Arc::strong_count(&route.forwarder) > 1
        });
        routes.members = members;
        routes
    }

    fn new_datacenter(&self, datacenter: &Datacenter) -> RemoteDatacenter {
        let servers =
            Servers::for_datacenter(datacenter, &self.pool_config, &self.metrics, &self.tasks);
        let mut forwarder = Forwarder::new(servers, Arc::clone(&self.config));
        forwarder.home = Some(self.reader.clone());
        RemoteDatacenter { forwarder: Arc::new(forwarder), addresses: ServerAddresses::default() }
    }
}

/// Returns whether the member still belongs to the pool. A failed member does; one that has left
/// does not.
fn is_listed(member: &Member) -> bool {
    !matches!(member.status, MemberStatus::None | MemberStatus::Left)
}

/// Groups the servers' RPC addresses by datacenter.
fn addresses_by_datacenter(members: &[Member]) -> BTreeMap<Datacenter, ServerAddresses> {
    let servers: Vec<_> = members
        .iter()
        .filter(|member| is_listed(member))
        .filter_map(tags::Server::from_member)
        // Sort, so that unchanged addresses compare equal to the previous list.
        .sorted_by_key(|server| server.address)
        .collect();
    let is_alive = |server: &tags::Server| server.status == MemberStatus::Alive;
    // Whether a live server now has this address.
    let is_reused =
        |address| servers.iter().any(|server| is_alive(server) && server.address == address);

    let mut by_datacenter: BTreeMap<_, ServerAddresses> = BTreeMap::new();
    for server in &servers {
        let entry = by_datacenter.entry(server.datacenter.clone()).or_default();
        entry.has_consul |= !server.is_herald();
        if is_alive(server) {
            entry.alive.push(server.address);
        } else if !is_reused(server.address) {
            // An address counts as failed only if no live server has taken it over.
            entry.failed.push(server.address);
        }
    }
    by_datacenter
}

/// Lists the local datacenter first, then the others by distance.
pub(super) fn sorted_by_distance(
    local: Datacenter,
    members: &[Member],
    distance: impl Fn(&str) -> Option<Duration>,
) -> Vec<Datacenter> {
    let mut by_datacenter: BTreeMap<Datacenter, Vec<Duration>> = BTreeMap::new();
    for member in members.iter().filter(|member| is_listed(member)) {
        // A remote agent's `dc` tag may not be a valid name.
        let Some(Ok(datacenter)) = member.tags.get("dc").map(|name| name.parse()) else {
            continue;
        };
        // A server without a coordinate counts as farthest.
        let distance = distance(&member.name).unwrap_or(Duration::MAX);
        by_datacenter.entry(datacenter).or_default().push(distance);
    }
    by_datacenter.remove(&local);

    let mut others: Vec<(Duration, Datacenter)> = by_datacenter
        .into_iter()
        .map(|(datacenter, distances)| (median(distances), datacenter))
        .collect();
    others.sort();

    // Measured distances fluctuate. Treat similar ones as equal, so that the order is stable
    // between calls.
    let mut group_distance: Option<Duration> = None;
    for (distance, _) in &mut others {
        // Replace each distance by that of the nearest datacenter in its group. A distance that is
        // not close to the current group's starts a new group.
        match group_distance {
            Some(nearest) if is_close(nearest, *distance) => *distance = nearest,
            _ => group_distance = Some(*distance),
        }
    }
    // Within a group of equal distances, this sorts by name.
    others.sort();

    let mut datacenters = vec![local];
    datacenters.extend(others.into_iter().map(|(_, datacenter)| datacenter));
    datacenters
}

/// Returns whether `farther` exceeds `nearer` by at most 20% plus [`DISTANCE_TOLERANCE`].
fn is_close(nearer: Duration, farther: Duration) -> bool {
    farther <= nearer.saturating_add(nearer / 5 + DISTANCE_TOLERANCE)
}

/// Returns the median, or the upper of the two middle values.
fn median(mut distances: Vec<Duration>) -> Duration {
    distances.sort();
    let middle = distances.get(distances.len() / 2);
    middle.copied().unwrap_or(Duration::MAX)
}

#[cfg(test)]
mod tests {
    use std::net::{IpAddr, Ipv4Addr};

    use super::*;

    fn server(name: &str, datacenter: &str, status: MemberStatus) -> Member {
        Member {
            name: name.to_owned(),
            address: IpAddr::V4(Ipv4Addr::LOCALHOST),
            port: 8302,
            tags: std::sync::Arc::new([("dc".to_owned(), datacenter.to_owned())].into()),
            status,
            versions: [0; 6],
        }
    }

    /// Returns the sorted datacenter names, as seen from `dc1`.
    fn names(members: &[Member], distance: impl Fn(&str) -> Option<Duration>) -> Vec<String> {
        let datacenters = sorted_by_distance("dc1".parse().unwrap(), members, distance);
        datacenters.iter().map(ToString::to_string).collect()
    }

    #[test]
    fn local_datacenter_is_listed_even_without_members() {
        assert_eq!(names(&[], |_| None), ["dc1"]);
    }

    #[test]
    fn datacenters_sort_by_median_distance_with_unknown_last() {
        use MemberStatus::Alive;
        let members = [
            server("a.far", "far", Alive),
            server("b.far", "far", Alive),
            server("c.far", "far", Alive),
            server("a.near", "near", Alive),
            server("a.unknown", "unknown", Alive),
            server("a.dc1", "dc1", Alive),
        ];
        // The median of `far` is 80 ms, although one of its servers is the nearest of all.
        let distance = |name: &str| match name {
            "a.far" | "a.dc1" => Some(Duration::from_millis(1)),
            "b.far" => Some(Duration::from_millis(90)),
            "c.far" => Some(Duration::from_millis(80)),
            "a.near" => Some(Duration::from_millis(20)),
            _ => None,
        };
        assert_eq!(names(&members, distance), ["dc1", "near", "far", "unknown"]);
    }

    #[test]
    fn datacenters_at_similar_distance_sort_by_name() {
        let members = ["a", "b", "c"].map(|name| server(name, name, MemberStatus::Alive));
        // `millis` holds the distances of `a`, `b` and `c`.
        for (millis, expected) in [
            // Within 20% of the nearest.
            ([44, 40, 38], ["dc1", "a", "b", "c"]),
            // Within `DISTANCE_TOLERANCE` of the nearest.
            ([3, 1, 2], ["dc1", "a", "b", "c"]),
            // Only `b` and `c` are close to each other.
            ([80, 41, 40], ["dc1", "b", "c", "a"]),
        ] {
            let distance = |name: &str| {
                let position = members.iter().position(|member| member.name == name)?;
                Some(Duration::from_millis(millis[position]))
            };
            assert_eq!(names(&members, distance), expected);
        }
    }

    #[test]
    fn datacenter_is_dropped_when_servers_leave_but_not_when_they_fail() {
        let members = [
            server("a.gone", "gone", MemberStatus::Left),
            server("a.failed", "failed", MemberStatus::Failed),
            // A datacenter name cannot contain a space, so this member is ignored.
            server("a.bad", "no name", MemberStatus::Alive),
        ];
        assert_eq!(names(&members, |_| None), ["dc1", "failed"]);
    }
}
