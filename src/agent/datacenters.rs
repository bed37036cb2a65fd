//! Tells DNS which datacenters the WAN pool knows, and that pool which servers are this cluster's.

use herald_api::Api;
use herald_base::task::Tasks;
use herald_dns::Datacenters;
use herald_gossip::admission::Wan;
use herald_gossip::pool::Pool;
use herald_raft::Raft;

/// Keeps the DNS of a server told of the datacenters, from now on.
pub(super) fn follow(datacenters: &Datacenters, api: &Api, wan: &Pool, tasks: &Tasks) {
    let (datacenters, api, mut changed) = (datacenters.clone(), api.clone(), wan.members_changed());
    let tell = move || datacenters.set(api.datacenters().unwrap_or_default());
    tell();
    tasks.spawn(async move {
        while changed.changed().await.is_ok() {
            tell();
        }
    });
}

/// Has the WAN pool refuse servers of this datacenter that neither the LAN pool nor the cluster has.
pub(super) fn refuse_namesakes(rules: &Wan, lan: &Pool, raft: &Raft) {
    let (lan, raft) = (lan.clone(), raft.clone());
    rules.know_cluster(move |node| {
        let status = raft.status();
        status.is_initialized()
            && !status.servers.iter().any(|server| server.peer.name == node)
            && !lan.members().iter().any(|member| member.name == node)
    });
}
