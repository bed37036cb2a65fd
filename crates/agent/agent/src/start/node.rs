//! The second stage: starts this node's services and checks, and then lets DNS answer.

use herald_local::{self as local, Local, NodeCount};

use super::callers::ApiLeader;
use super::core::Core;
use crate::peers::Peers;
use crate::{StartError, client, datacenters, elections, servers};

/// Starts the DNS tap, which observes queries. Then starts the services and checks that are
/// persisted in `registrations` or defined in the configuration.
pub(super) async fn start(
    core: &Core<'_>,
    registrations: local::Storage,
) -> Result<Local, StartError> {
    let config = core.config;
    let tasks = &core.layers.middle;
    // This precedes the local services, so that the first answers for them are logged and counted.
    start_tap(core)?;
    let local = start_local(core, registrations).await?;
    if let Some(raft) = &core.raft
        && let Some(membership) = core.peers.gossip()
    {
        datacenters::reject_name_conflicts(&core.wan_rules, &membership.lan, raft);
        servers::announce_stop(membership, raft, tasks);
        // This marks the replicated state as loaded, which lets DNS answer. It must follow the
        // start of the local services, or DNS would answer that they do not exist.
        servers::track_freshness(config.raft.id, raft, &core.reader, &core.freshness, tasks);
    }
    Ok(local)
}

/// Starts the query log, dnstap and the count of callers, as far as they are configured.
fn start_tap(core: &Core<'_>) -> Result<(), StartError> {
    let Some(explainer) = &core.explainer else {
        return Ok(());
    };
    let node = core.config.identity.node.clone();
    let leader = ApiLeader { api: core.api.clone(), peers: core.peers.clone() };
    let classifier = explainer.clone();
    let classify = move |name: &[u8]| classifier.classify(name);
    explainer
        .tap()
        .start(&core.config.tap, node, leader, classify, &core.layers.middle)
        .map_err(StartError::QueryLog)?;
    explainer.tap().set_counting(core.config.counts_callers());
    Ok(())
}

/// Starts the local services and checks, including those defined in files.
async fn start_local(core: &Core<'_>, registrations: local::Storage) -> Result<Local, StartError> {
    let config = core.config;
    let tasks = &core.layers.middle;

    let peers = core.peers.clone();
    let mut local_config = config.local.clone();
    // The anti-entropy interval scales with the size of the cluster.
    local_config.sync.nodes = NodeCount::new(move || peers.count());
    let api = core.api.clone();
    let local = local::start_with_storage(registrations, local_config, api, core.metrics, tasks)?;

    // After a reboot, this marks the restored instances of containers as down. It must precede the
    // first sync, which would otherwise report those instances as passing.
    let ip = config.identity.serf_lan.ip();
    let containers =
        herald_docker::Containers::restore(config.docker.clone(), local.clone(), ip).await;
    match &core.peers {
        Peers::Gossip(membership) => {
            elections::sync_on_election(&membership.lan, &local, tasks);
            if !config.identity.server {
                client::sync_on_server_change(config, &membership.lan, &local, tasks);
            }
        }
        Peers::Servers(presence) => client::sync_on_request(presence, &local, tasks),
    }

    // Load the definitions even if there are none, because this call also completes the restore of
    // persisted registrations.
    let limits = config.local.limits.clone();
    local.load(&config.definitions, limits).await?;
    containers.start(tasks);
    Ok(local)
}
