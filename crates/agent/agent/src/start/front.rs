//! The last stage: starts to serve HTTP clients and other agents.

use std::sync::Arc;

use herald_api::RpcService;
use herald_gossip::pool::Pool;
use herald_hooks::{exec, watch};
use herald_http as http;
use herald_leader as leader;
use herald_local::Local;
use herald_local::events::Events;
use herald_presence as presence;
use herald_raft::Raft;
use herald_rpc as rpc;
use herald_runtime::rate_limit::RequestLimiter;

use super::core::Core;
use super::management::Management;
use crate::StartError;
use crate::readiness::Readiness;
use crate::security::{agent_ca, enrolment};
use crate::server_port::{LimitedService, Subscriptions};

/// A server's RPC port, ready to serve.
pub(super) struct ServerPort {
    listener: rpc::Listener,
    handlers: rpc::Handlers,
    pub(super) presence: Arc<presence::Server>,
}

/// Builds the handlers of the RPC server, and starts to sign the certificates of `auto_encrypt`.
/// Returns `None` on a client agent.
pub(super) fn prepare_rpc(
    core: &Core<'_>,
    listener: Option<rpc::Listener>,
    limiter: &Arc<RequestLimiter>,
) -> Option<ServerPort> {
    let config = core.config;
    let layers = core.layers;
    let listener = listener?;
    let raft = core.raft.as_ref()?;
    let readiness = core.readiness.as_ref()?;
    let membership = core.peers.gossip()?;

    let mut service = RpcService::new(core.api.clone(), membership.clone(), core.metrics);
    service.extensions = herald_reports::METHODS;
    service.auto_encrypt = agent_ca::start_signing(config, &core.reader, &layers.middle);

    let subscriptions =
        Subscriptions::start(&core.api, &core.reader, raft, core.metrics, &layers.front);
    let dependencies = herald_streaming::Dependencies {
        api: core.api.clone(),
        reader: core.reader.clone(),
        raft: raft.clone(),
        changes: Arc::clone(&subscriptions.server),
    };
    let streaming =
        herald_streaming::handler(dependencies, Arc::clone(limiter), core.metrics, &layers.front);
    let presence = start_presence(core, raft, &membership.lan, Arc::clone(readiness));

    let handlers = rpc::Handlers {
        service: Arc::new(LimitedService {
            service,
            limiter: Arc::clone(limiter),
            raft: raft.clone(),
            wan: membership.wan.clone(),
            readiness: Arc::clone(readiness),
            subscriptions,
            presence: Arc::clone(&presence),
        }),
        raft: Some(raft.handler()),
        enrolment: enrolment::handler(config, &core.api, start_registrar(core)),
        subscriptions: Some(streaming),
    };
    Some(ServerPort { listener, handlers, presence })
}

/// In a closed cluster, starts a server's duties, and returns the handler of its machines' requests.
fn start_registrar(core: &Core<'_>) -> Option<Arc<dyn herald_pki::enrolment::Registrar>> {
    let registrar = Arc::new(herald_trust::Registrar::new(
        core.api.clone(),
        core.reader.clone(),
        core.raft.clone()?,
        core.installer.clone()?,
        core.peers.gossip()?.clone(),
        core.config.identity.bootstrap_expect,
    ));
    herald_trust::start_duties(&registrar, &core.layers.middle);
    Some(registrar)
}

/// Starts to serve the agents without gossip and, as the leader, to detect their failures.
fn start_presence(
    core: &Core<'_>,
    raft: &Raft,
    lan: &Pool,
    readiness: Arc<Readiness>,
) -> Arc<presence::Server> {
    let tasks = &core.layers.middle;
    let dependencies = presence::Dependencies {
        api: core.api.clone(),
        reader: core.reader.clone(),
        raft: raft.clone(),
        lan: lan.clone(),
        on_unknown_agent: Box::new(move || readiness.expect_unlisted_agents()),
    };
    let server = presence::Server::start(dependencies, core.metrics, tasks);
    let pool = rpc::Pool::new(core.config.rpc_pool.clone(), core.metrics, tasks);
    let reconnect_timeout = core.config.gossip.lan.serf.reconnect_timeout;
    presence::start_detector(Arc::clone(&server), pool, reconnect_timeout, tasks);
    server
}

/// Starts HTTP, and then watches and remote exec, which are its clients. Enables reloads, now that
/// every component that a reload updates is running.
pub(super) async fn start_http(
    core: &Core<'_>,
    management: &Management,
    local: &Local,
    events: &Events,
) -> Result<http::Handle, StartError> {
    let config = core.config;
    let tasks = &core.layers.front;
    let dependencies = http::Dependencies {
        api: core.api.clone(),
        control: Arc::clone(&management.control),
        local: local.clone(),
        explainer: core.explainer.clone(),
        membership: core.peers.gossip().cloned(),
        events: events.clone(),
    };
    let request_limiter = Some(Arc::clone(&management.request_limiter));
    let http_config = http::Config { request_limiter, ..config.http.clone() };
    let http = http::start(http_config, dependencies, core.metrics, tasks).await?;
    // HTTP and DNS share the sockets that were inherited from systemd. DNS has started earlier, so
    // no listener will take a socket that is still left.
    config.http.sockets.close_unused();

    // Watches and remote exec use the HTTP API through an in-process client.
    let watches = watch::start(&config.watches, http.client(), core.metrics, tasks);
    if !config.disable_remote_exec {
        let dependencies = exec::Dependencies { client: http.client(), access: &config.api.access };
        exec::start(&config.identity.node, events, dependencies, core.metrics, tasks);
    }

    management.reloader.set_started(http.clone(), watches);
    management.reloader.watch_files(config, &core.layers.middle);
    Ok(http)
}

/// Makes a server accept connections on its RPC port.
pub(super) fn serve_rpc(core: &Core<'_>, port: ServerPort) -> rpc::Drain {
    let ServerPort { listener, handlers, .. } = port;
    if let Some(raft) = &core.raft
        && let Some(lan) = core.peers.lan()
    {
        // When an agent vanishes and its RPC connections close, the leader marks that agent's
        // node as unreachable, so that DNS prefers instances on other nodes. Subscribe to
        // disconnects before serving, so that none is missed.
        let disconnects = listener.subscribe_disconnects();
        leader::start_reachability(
            core.config.leader.clone(),
            lan.clone(),
            core.reader.clone(),
            raft.clone(),
            disconnects,
            &core.layers.middle,
        );
    }
    listener.serve(handlers, core.metrics, &core.layers.front)
}
