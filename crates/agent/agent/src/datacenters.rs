//! Keeps the DNS server's datacenter list in sync with the WAN gossip pool, and tells that pool
//! which servers belong to this cluster.

use herald_api::Api;
use herald_dns::Datacenters;
use herald_gossip::admission::WanAdmission;
use herald_gossip::pool::Pool;
use herald_raft::Raft;
use herald_runtime::task::Tasks;

/// Keeps a server's DNS updated with the known datacenters.
pub(super) fn sync_to_dns(datacenters: &Datacenters, api: &Api, wan: &Pool, tasks: &Tasks) {
    let datacenters = datacenters.clone();
    let api = api.clone();
    let mut changed = wan.members_changed();
    let update = move || datacenters.set(api.datacenters().unwrap_or_default());
    // Update once now, since the task below reacts only to later changes.
    update();
    tasks.spawn_named("datacenter-list", async move {
        while changed.changed().await.is_ok() {
            update();
        }
    });
}

/// Makes the WAN pool reject servers that claim this datacenter's name but are in neither the LAN
/// pool nor the Raft configuration.
pub(super) fn reject_name_conflicts(rules: &WanAdmission, lan: &Pool, raft: &Raft) {
    let lan = lan.clone();
    let raft = raft.clone();
    rules.set_foreign_server_predicate(move |node| {
        let status = raft.status();
        // A server that has not joined or bootstrapped a cluster yet cannot determine which servers
        // are foreign, so it rejects none.
        status.is_initialized()
            && !status.servers.iter().any(|server| server.peer.name == node)
            && !lan.members().iter().any(|member| member.name == node)
    });
}
