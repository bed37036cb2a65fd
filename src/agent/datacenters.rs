//! Feeds DNS the datacenters of the WAN pool, and tells that pool which servers belong to this
//! cluster.

use herald_api::Api;
use herald_base::task::Tasks;
use herald_dns::Datacenters;
use herald_gossip::admission::Wan;
use herald_gossip::pool::Pool;
use herald_raft::Raft;

/// Keeps a server's DNS updated with the known datacenters.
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

/// Makes the WAN pool reject servers that claim this datacenter's name but are in neither the LAN
/// pool nor the cluster.
pub(super) fn refuse_namesakes(rules: &Wan, lan: &Pool, raft: &Raft) {
    let (lan, raft) = (lan.clone(), raft.clone());
    rules.know_cluster(move |node| {
        let status = raft.status();
        status.is_initialized()
            && !status.servers.iter().any(|server| server.peer.name == node)
            && !lan.members().iter().any(|member| member.name == node)
    });
}
