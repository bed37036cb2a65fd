//! What each server reports about itself, and the summary of all servers for `status`, `doctor` and the
//! console.

use std::net::SocketAddr;
use std::time::Duration;

use futures_util::future::join_all;
use parking_lot::Mutex;

use herald_runtime::clock;
use herald_types::{Consistency, RequestContext};

use super::{ClusterHealth, GetHealth, GetUpgrade, Upgrade};
use crate::forward::Forwarder;
use crate::method::Lookup;
use crate::methods::problems::clock_offset;
use crate::methods::status::Leader;
use crate::server::Server;
use crate::wire::{decode, encode, mesh_role, record};
use crate::{Api, MethodError, Permission, Resource};

/// How long the summary waits for one server.
const TIMEOUT: Duration = Duration::from_secs(2);

record! {
    /// The state of the servers. `Health` and `Upgrade` come from the leader, and are missing without
    /// one.
    Summary: Deserialize {
        "Health" health: Option<ClusterHealth> => omit_zero,
        "Upgrade" upgrade: Option<Upgrade> => omit_zero,
        "Servers" servers: Vec<ServerReport>,
    }

    /// What a live server says about itself, or the `Error` with which asking it failed. `ClockOffset`
    /// is the least that its clock is ahead of the asking agent's, in milliseconds. A server is
    /// `Outside` if the leader's Raft configuration or its own lacks it.
    ServerReport: Deserialize {
        "Name" name: String,
        "Address" address: String,
        "Error" error: String => omit_zero,
        "Time" time: u64 => time,
        "ClockOffset" clock_offset: i64,
        "DiskLow" is_disk_low: bool,
        "Outside" is_outside: bool,
        "Backup" backup: Option<Backup> => omit_zero,
    }

    /// The scheduled snapshots of a server. `Error` is that of the last attempt. They are `Overdue` if
    /// none has succeeded for two intervals.
    Backup: Deserialize {
        "Interval" interval: i64 => duration,
        "LastSuccess" last_success: u64 => time,
        "Overdue" is_overdue: bool,
        "Error" error: String => omit_zero,
    }

    /// The size of a datacenter's catalog. The billable instances exclude those of the servers,
    /// and proxies and gateways.
    Usage: Deserialize {
        "BillableServiceInstances" billable_instances: u64,
        "ConnectServiceInstances" mesh: MeshUsage,
        "Nodes" nodes: u64,
        "ServiceInstances" instances: u64,
        "Services" services: u64,
        "Index" index: u64 => hidden,
    }

    /// The instances that were registered for a service mesh, which herald only stores.
    MeshUsage: Deserialize {
        "api-gateway" api_gateways: u64,
        "connect-native" native: u64,
        "connect-proxy" proxies: u64,
        "ingress-gateway" ingress_gateways: u64,
        "mesh-gateway" mesh_gateways: u64,
        "terminating-gateway" terminating_gateways: u64,
    }
}

/// Returns a server's report about itself. Only herald has this method.
#[derive(Debug)]
pub struct GetReport;

impl Lookup for GetReport {
    const METHOD: &'static str = "Operator.ServerInfo";
    const ROUTED_BY_DATACENTER: bool = false;
    type Reply = ServerReport;

    fn required_permission() -> Option<Permission<'static>> {
        Some(Resource::Operator.read(""))
    }

    fn respond(server: &Server) -> ServerReport {
        let status = server.raft.status();
        let backup = server.unreplicated_state::<Mutex<Option<Backup>>>().lock().clone();
        let name = server.membership.as_ref().map_or("", |pools| pools.lan.name());
        ServerReport {
            name: name.to_owned(),
            address: server.config.address.to_string(),
            time: clock::timestamp().0,
            is_disk_low: server.capacity.is_disk_low() || server.raft.is_disk_full(),
            is_outside: !status.servers.iter().any(|peer| peer.id == server.raft.id()),
            backup,
            ..ServerReport::default()
        }
    }
}

/// Counts what the catalog holds. Only herald has this method.
#[derive(Debug)]
pub struct GetUsage;

impl Lookup for GetUsage {
    const METHOD: &'static str = "Operator.CatalogUsage";
    type Reply = Usage;

    fn required_permission() -> Option<Permission<'static>> {
        Some(Resource::Operator.read(""))
    }

    fn respond(server: &Server) -> Usage {
        let state = server.reader.state();
        let catalog = &state.catalog;
        let mut mesh = MeshUsage::default();
        let mut billable_instances = 0;
        for instance in catalog.services().flat_map(|entry| entry.instances()) {
            match &*mesh_role(&instance.service) {
                "api-gateway" => mesh.api_gateways += 1,
                "connect-proxy" => mesh.proxies += 1,
                "ingress-gateway" => mesh.ingress_gateways += 1,
                "mesh-gateway" => mesh.mesh_gateways += 1,
                "terminating-gateway" => mesh.terminating_gateways += 1,
                "connect-native" => {
                    mesh.native += 1;
                    billable_instances += 1;
                }
                _ if instance.service.name.is_servers() => {}
                _ => billable_instances += 1,
            }
        }

        Usage {
            services: catalog.service_count() as u64,
            instances: catalog.instance_count(),
            billable_instances,
            mesh,
            nodes: catalog.node_count() as u64,
            index: state.latest_index().0,
        }
    }
}

impl Api {
    /// Sets what this server reports about its scheduled snapshots.
    pub fn set_backup(&self, backup: Option<Backup>) {
        if let Ok(server) = self.server() {
            *server.unreplicated_state::<Mutex<Option<Backup>>>().lock() = backup;
        }
    }

    /// Asks the leader and all live servers about their state. For another datacenter, only its leader
    /// is asked.
    ///
    /// # Errors
    /// The caller lacks `operator:read`.
    pub async fn summary(&self, caller: &RequestContext) -> Result<Summary, MethodError> {
        self.authorize(caller, &[Resource::Operator.read("")]).await?;
        let context = &RequestContext {
            datacenter: caller.datacenter.clone(),
            deadline: Some(TIMEOUT),
            ..RequestContext::with_token(caller.token.clone())
        };

        let mut servers = Vec::new();
        let mut calls = Vec::new();
        if !self.is_remote(context) {
            if let Ok(server) = self.server() {
                servers.push(GetReport::respond(server));
            }
            if let Some(others) = self.other_servers() {
                for address in others.addresses() {
                    calls.push(fetch_report(others, address, context));
                }
            }
        }

        // The leader is asked twice: for the health and for the upgrade.
        let leader_calls = tokio::time::timeout(2 * TIMEOUT, self.summary_from_leader(context));
        let (from_leader, reports) = tokio::join!(leader_calls, join_all(calls));
        let Summary { health, upgrade, .. } = from_leader.unwrap_or_default();
        servers.extend(reports.into_iter().flatten());

        // A server with the log of another cluster reports that it is a member, so also compare
        // with the leader's list.
        if let Some(health) = &health {
            for report in &mut servers {
                let is_known_to_leader = health.servers.iter().any(|peer| peer.name == report.name);
                if report.error.is_empty() && !is_known_to_leader {
                    report.is_outside = true;
                }
            }
        }

        servers.sort_by(|left, right| left.name.cmp(&right.name));
        Ok(Summary { health, upgrade, servers })
    }

    /// Returns a summary with only the parts that come from the leader.
    async fn summary_from_leader(&self, context: &RequestContext) -> Summary {
        // Without a leader, the calls below would wait for an election.
        let leader_address = self.lookup::<Leader>(context).await.unwrap_or_default();
        if leader_address.is_empty() {
            return Summary::default();
        }
        let health = self.on_leader(context, GetHealth::default()).await.ok();
        let upgrade = self.on_leader(context, GetUpgrade::default()).await.ok();
        Summary { health, upgrade, servers: Vec::new() }
    }
}

/// Asks one server for its report. Returns `None` if it runs Consul.
async fn fetch_report(
    servers: &Forwarder,
    address: SocketAddr,
    context: &RequestContext,
) -> Option<ServerReport> {
    let context = RequestContext { consistency: Consistency::Stale, ..context.clone() };
    let sent = clock::timestamp().0;
    let reply = servers.read_at(address, &context, GetReport::METHOD, &encode(&())).await;
    let received = clock::timestamp().0;

    match reply.and_then(|bytes| Ok(decode::<ServerReport>(&bytes)?)) {
        Ok(report) => {
            let clock_offset = clock_offset(report.time, sent..=received);
            Some(ServerReport { clock_offset, ..report })
        }
        Err(error) if error.is_unknown_method() => None,
        Err(error) => {
            let address = address.to_string();
            Some(ServerReport {
                name: address.clone(),
                address,
                error: error.to_string(),
                ..ServerReport::default()
            })
        }
    }
}
