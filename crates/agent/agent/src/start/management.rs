//! The third stage: starts the components with which operators manage and observe the agent.

use std::sync::Arc;

use herald_http::control::Control;
use herald_local::Local;
use herald_operator::statsd;
use herald_rpc as rpc;
use herald_runtime::rate_limit::RequestLimiter;

use super::core::Core;
use crate::control::{self, AgentControl};
use crate::dns_setup::ActiveDnsSettings;
use crate::leave::{Departure, LeaveCoordinator};
use crate::logging::LogHandles;
use crate::reload::{ReloadTargets, Reloader};
use crate::{access, certificates, networks, operations, servers};

/// The handles through which the agent is managed.
pub(super) struct Management {
    /// The rate limits of HTTP and of the RPC server, which a reload can change.
    pub(super) request_limiter: Arc<RequestLimiter>,
    pub(super) reloader: Arc<Reloader>,
    pub(super) leaver: Arc<LeaveCoordinator>,
    /// Answers the HTTP requests about the agent itself.
    pub(super) control: Arc<dyn Control>,
}

/// Starts the scheduled operations, the export of metrics and the tasks that trigger reloads.
pub(super) fn start(
    core: &Core<'_>,
    local: &Local,
    dns_settings: Option<ActiveDnsSettings>,
    listener: Option<&rpc::Listener>,
    log: LogHandles,
) -> Management {
    let config = core.config;
    let lan = core.peers.lan();
    let tasks = &core.layers.middle;
    let request_limiter = Arc::new(RequestLimiter::new(config.request_limits, core.metrics));
    let components = operations::Components {
        api: &core.api,
        reader: &core.reader,
        raft: core.raft.as_ref(),
        lan,
        dns: core.dns.clone(),
    };
    let operations = operations::start(config, components, core.metrics, tasks);

    let reload_targets = ReloadTargets {
        backups: operations.backups,
        local: local.clone(),
        dns_settings,
        tap: core.explainer.as_ref().map(|explainer| explainer.tap().clone()),
        capacity: Arc::clone(core.api.capacity()),
        max_rpc_connections_per_client: listener.map(rpc::Listener::max_conns_per_client),
        request_limiter: Arc::clone(&request_limiter),
        log_level: log.level,
        tasks: core.layers.front.clone(),
    };
    let reloader = Arc::new(Reloader::new(config, reload_targets));
    let departure = match core.peers.gossip() {
        Some(membership) => Departure::Gossip(membership.clone()),
        None => Departure::Catalog { api: core.api.clone(), local: local.clone() },
    };
    let leaver = LeaveCoordinator::new(
        departure,
        servers::raft_membership(config, core.raft.as_ref()),
        core.exit.clone(),
        core.layers.back.clone(),
    );

    let control = Arc::new(AgentControl {
        description: control::describe(config),
        bootstrap: config.identity.bootstrap,
        is_open: core.is_open,
        data_dir: config.identity.data_dir.clone(),
        api: core.api.clone(),
        raft: core.raft.clone(),
        dns: core.dns.clone(),
        monitor: log.monitor,
        doctor: operations.doctor,
        activity: operations.activity,
        peers: core.peers.clone(),
        leaver: Arc::clone(&leaver),
        reloader: Arc::clone(&reloader),
    });

    networks::watch_interfaces(&reloader, tasks);
    statsd::start(&config.statsd, core.metrics, tasks);
    if core.dns.is_some() {
        access::restrict_dns(&core.api, &reloader, &core.freshness, core.restored_names_ttl, tasks);
    }
    certificates::start(config, lan, core.metrics, tasks);
    Management { request_limiter, reloader, leaver, control }
}
