//! Starts an agent's components in order. The crate's documentation explains that order.
//!
//! The stages are `core` (storage, gossip and the shared state), `node` (this node's services and
//! checks), `management` (reloads and the operator's tools) and `front` (HTTP and the RPC server).

mod callers;
mod core;
mod front;
mod management;
mod node;
mod seeds;

use std::path::PathBuf;
use std::sync::Arc;

use herald_config::Config;
use herald_local::{self as local, events};
use herald_operator::{process_metrics, watchdog};
use herald_rpc as rpc;
use herald_runtime::metrics::Metrics;
use herald_runtime::task::spawn_blocking;
use herald_runtime::{activation, fs};

use self::core::Core;
use super::logging::LogHandles;
use super::pid_file::PidFile;
use super::security::{agent_ca, setup};
use super::{Agent, Layers, REVISION, StartError, VERSION, access, descriptors, join, takeover};

impl Agent {
    /// Starts every component that `config` enables. Once this returns, DNS and HTTP are serving,
    /// and a server also accepts RPCs.
    ///
    /// # Errors
    /// [`StartError`].
    pub async fn start(config: &Config) -> Result<Self, StartError> {
        Self::start_with_log(config, LogHandles::default()).await
    }

    /// Starts an agent with access to the process's log output, so that reloads can set the log
    /// level and `/v1/agent/monitor` can stream the output.
    ///
    /// # Errors
    /// [`StartError`].
    pub async fn start_with_log(config: &Config, log: LogHandles) -> Result<Self, StartError> {
        let layers = Layers::default();
        let new_files = files_of_a_new_cluster(config);
        // Box the large future, or every caller's future would be large too.
        let started = Box::pin(start_components(config, log, &layers)).await;
        if started.is_err() {
            layers.stop().await;
            // Otherwise the agent would stay in a closed cluster even without the setting.
            for path in new_files {
                drop(fs::remove_file(&path).or_else(|_| fs::remove_dir_all(&path)));
            }
        }
        started
    }
}

/// Returns the files that this start creates because of `secure_ca`.
fn files_of_a_new_cluster(config: &Config) -> Vec<PathBuf> {
    let Some(files) = setup::files(config) else {
        return Vec::new();
    };
    if config.security.ca_file.is_none() || files.has_member() {
        return Vec::new();
    }
    let pools = std::iter::once(&config.gossip.lan).chain(&config.gossip.wan);
    let mut paths: Vec<_> = pools.filter_map(|pool| pool.keyring_file.clone()).collect();
    paths.push(files.0.directory().to_owned());
    paths.retain(|path| !fs::is_present(path));
    paths
}

/// Joins a closed cluster, if that is pending. No port is bound yet, so other agents that are
/// joining do not wait for this one.
async fn join_closed_cluster(config: &Config) -> Result<(), StartError> {
    if !setup::is_pending(config) {
        return Ok(());
    }
    let directory = config.local.data_dir.clone();
    let locking = spawn_blocking(move || local::Storage::open(directory.as_deref()));
    let _lock = locking.await?.map_err(local::StartError::from)?;
    Ok(setup::join_as_configured(config).await?)
}

async fn start_components(
    requested: &Config,
    log: LogHandles,
    layers: &Layers,
) -> Result<Agent, StartError> {
    let metrics = Metrics::with_naming(requested.metrics.clone());
    let identity = requested.identity.clone();
    let consul_directory = identity.consul_directory.as_ref();
    // Consul's last check results still apply if it has run since the machine booted. Ask before
    // `takeover::open` creates herald's directory, after which the answer is always no.
    let adopts_results =
        consul_directory.is_some_and(herald_import::Directory::has_current_results);
    // Do this before any port is bound. If Consul is still running, the error from here says so
    // more clearly than an error about a port in use would.
    let offer = spawn_blocking(move || takeover::open(&identity)).await??;
    join_closed_cluster(requested).await?;

    // From here on, use the adjusted configuration: it has the connection limits that the file
    // descriptors allow, and the RPC port that was bound.
    let (mut config, listener) = prepare(requested)?;
    config.api.access = access::start(&config, &metrics, &layers.back)?;
    config.api.problems = herald_api::Problems::new(&config.identity.node);
    config.api.convert_archive = herald_import::convert_for_restore;
    let server_address = listener.as_ref().map(rpc::Listener::address);
    process_metrics::register(&metrics, VERSION, REVISION);
    // Open storage before joining the pools: the data directory may be in use, or the Raft log may
    // be corrupt.
    let OpenedDirectory { config, mut registrations } = open_directory(config).await?;

    let import_tag = offer.as_ref().map(|offer| offer.position.to_string());
    let (core, dns_settings) = Core::start(&config, import_tag, &metrics, layers).await?;
    if adopts_results
        && let Some(entry) =
            takeover::own_node(offer.as_ref(), &core.api, &config.identity.node).await
    {
        registrations.adopt_results(&entry);
    }
    if let Some(offer) = offer
        && let Some(raft) = core.raft.clone()
        && let Some(membership) = core.peers.gossip()
    {
        let server = takeover::Server { api: core.api.clone(), reader: core.reader.clone(), raft };
        takeover::start(offer, server, membership.clone(), &layers.middle);
    }
    let local = node::start(&core, registrations).await?;
    let management = management::start(&core, &local, dns_settings, listener.as_ref(), log);

    let events = events::start(core.peers.subscribe_events(), local.clone(), &layers.middle);
    let port = front::prepare_rpc(&core, listener, &management.request_limiter);
    let presence = port.as_ref().map(|port| Arc::clone(&port.presence));
    agent_ca::start_requesting(&config, &core.api, &layers.middle);
    let restarts = local::RestartReporter::start(&config.local, core.api.clone(), &layers.middle);
    // HTTP starts late, so that no request finds a component missing.
    let http = front::start_http(&core, &management, &local, &events).await?;
    let rpc_drain = port.map(|port| front::serve_rpc(&core, port));

    // Report readiness before joining, so that booting does not wait for other machines.
    activation::notify::ready();
    watchdog::start(core.raft.clone(), &layers.back);
    join_cluster(&core).await?;
    // Write the PID file last, so that a second agent that fails to start cannot overwrite it.
    let pid_file = config.pid_file.clone().map(PidFile::create).transpose()?;
    Ok(Agent {
        layers: layers.clone(),
        metrics: metrics.clone(),
        raft: core.raft,
        reader: core.reader,
        dns: core.dns,
        http,
        rpc: server_address,
        rpc_drain,
        local,
        peers: core.peers,
        presence,
        leaver: management.leaver,
        exit: core.exit,
        restarts,
        reloader: management.reloader,
        pid_file,
    })
}

/// Divides the file descriptors among the components and, on a server, binds the RPC port, which
/// gossip advertises. Returns the configuration with the resulting limits and port.
fn prepare(requested: &Config) -> Result<(Config, Option<rpc::Listener>), StartError> {
    let mut config = requested.clone();
    if let Some(limit) = descriptors::raise_limit() {
        let dns = config.dns.as_mut();
        let rpc = config.rpc.as_mut();
        let checks = &mut config.local.limits;
        descriptors::apportion(limit, &mut config.http, dns, rpc, checks);
        descriptors::cap_per_client_limits(&mut config);
        descriptors::log_reduced_limits(limit, requested, &config);
    }

    let Some(rpc_config) = config.rpc.clone() else {
        return Ok((config, None));
    };
    let listener = rpc::Listener::bind(rpc_config)?;
    // Port 0 is resolved only by the bind, so advertise the actual port.
    let port = listener.address().port();
    config.identity.server_address.set_port(port);
    config.api.address.set_port(port);
    config.raft.peer.address.set_port(port);
    Ok((config, Some(listener)))
}

/// The result of [`open_directory`].
struct OpenedDirectory {
    /// The configuration, with the membership in a closed cluster.
    config: Config,
    /// The persisted services and checks. This holds the lock on the directory.
    registrations: local::Storage,
}

/// Locks the data directory and persists the node ID there, because a server's Raft log is tied to
/// that ID from its first start. Then loads the files of a closed cluster.
async fn open_directory(mut config: Config) -> Result<OpenedDirectory, StartError> {
    let open = move || {
        let registrations = local::Storage::open(config.local.data_dir.as_deref())
            .map_err(local::StartError::from)?;
        config.identity.persist_node_id()?;
        setup::load(&mut config)?;
        Ok(OpenedDirectory { config, registrations })
    };
    // This does blocking file I/O.
    spawn_blocking(open).await?
}

/// Starts the joins that run in the background, and waits for those of `start_join`.
async fn join_cluster(core: &Core<'_>) -> Result<(), StartError> {
    let config = core.config;
    let tasks = &core.layers.middle;
    let Some(membership) = core.peers.gossip() else {
        return seeds::require_start_join(config).await;
    };
    // The background joins start first, so that they do not wait for a slow `start_join`.
    join::spawn_retry_join(config, membership, core.raft.as_ref(), &core.exit, tasks);
    join::spawn_flood_join(config.identity.datacenter.clone(), membership, tasks);
    match join::start_join(config, membership).await {
        // The gossip key may have been replaced, and the agent has to run to get the new one.
        Err(error) if config.security.member.is_some() => tracing::warn!("{error}"),
        result => result?,
    }
    Ok(())
}
