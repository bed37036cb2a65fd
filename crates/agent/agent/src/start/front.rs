//! The last stage: starts to serve HTTP clients and other agents.

use std::sync::Arc;

use herald_api::RpcService;
use herald_hooks::{exec, watch};
use herald_http as http;
use herald_leader as leader;
use herald_local::Local;
use herald_local::events::Events;
use herald_raft::Raft;
use herald_rpc as rpc;
use herald_runtime::rate_limit::RequestLimiter;

use super::core::Core;
use super::management::Management;
use crate::StartError;
use crate::security::{agent_ca, enrolment};
use crate::server_port::{LimitedService, Subscriptions};

/// Builds the handlers of the RPC server, and starts to sign or request the certificates of
/// `auto_encrypt`.
pub(super) fn rpc_handlers(core: &Core<'_>, limiter: &Arc<RequestLimiter>) -> rpc::Handlers {
    let config = core.config;
    let layers = core.layers;
    let mut service = RpcService::new(core.api.clone(), core.membership.clone(), core.metrics);
    service.extensions = herald_reports::METHODS;
    service.auto_encrypt = agent_ca::start_signing(config, &core.reader, &layers.middle);
    agent_ca::start_requesting(config, &core.api, &layers.middle);

    let mut subscriptions = None;
    let mut streaming = None;
    if let Some(raft) = &core.raft {
        let started =
            Subscriptions::start(&core.api, &core.reader, raft, core.metrics, &layers.front);
        let dependencies = herald_streaming::Dependencies {
            api: core.api.clone(),
            reader: core.reader.clone(),
            raft: raft.clone(),
            changes: Arc::clone(&started.server),
        };
        let limiter = Arc::clone(limiter);
        streaming =
            Some(herald_streaming::handler(dependencies, limiter, core.metrics, &layers.front));
        subscriptions = Some(started);
    }
    rpc::Handlers {
        service: Arc::new(LimitedService {
            service,
            limiter: Arc::clone(limiter),
            raft: core.raft.clone(),
            wan: core.membership.wan.clone(),
            readiness: core.readiness.clone(),
            subscriptions,
        }),
        raft: core.raft.as_ref().map(Raft::handler),
        enrolment: enrolment::handler(config, &core.api),
        subscriptions: streaming,
    }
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
        membership: Some(core.membership.clone()),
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
pub(super) fn serve_rpc(
    core: &Core<'_>,
    listener: rpc::Listener,
    handlers: rpc::Handlers,
) -> rpc::Drain {
    if let Some(raft) = &core.raft {
        // When an agent vanishes and its RPC connections close, the leader marks that agent's
        // node as unreachable, so that DNS prefers instances on other nodes. Subscribe to
        // disconnects before serving, so that none is missed.
        let disconnects = listener.subscribe_disconnects();
        leader::start_reachability(
            core.config.leader.clone(),
            core.membership.lan.clone(),
            core.reader.clone(),
            raft.clone(),
            disconnects,
            &core.layers.middle,
        );
    }
    listener.serve(handlers, core.metrics, &core.layers.front)
}
