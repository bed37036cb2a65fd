//! The agent: builds the components from its configuration, starts them in order and stops them in
//! reverse.
//!
//! This module owns only what concerns the agent as a whole: queries about the agent itself
//! (`control`), its gossip pools, joining and leaving (`pools`, `join`, `leave`), configuration
//! reloads (`reload`), renewed TLS files (`certificates`), who may join (`security`), the log
//! (`logging`), the startup banner, the PID file, and each component's share of the file
//! descriptors (`descriptors`).
//!
//! # Startup
//!
//! 1. If the data directory is Consul's, `takeover` reads it. A server binds its RPC port, because
//!    gossip advertises it. It accepts no connections yet.
//! 2. Persisted state is opened before the pools start, so that an agent whose data directory is
//!    locked, or whose Raft log is corrupt, never becomes a member. `local::Storage` locks the
//!    directory. A server then starts DNS, which delays queries until the state is loaded, and
//!    `raft::Storage` verifies the Raft log. A recovery from `peers.json` needs gossip, so it
//!    postpones that to step 4.
//! 3. `pools` loads the keyrings and starts the WAN pool, then the LAN pool, whose tags advertise
//!    the WAN port. Each rejoins the members it knew.
//! 4. `state` starts Raft, which replays the committed entries after the snapshot, and the leader's
//!    duties. On a client agent it instead starts request forwarding, the views (local copies of
//!    catalog data, kept current from the servers) and DNS.
//! 5. A restarted client agent waits up to a second to learn of a server. Local services and checks
//!    start, then HTTP. Then the RPC server accepts connections, systemd is notified, and the agent
//!    starts to feed its watchdog.
//! 6. `join` contacts the agents listed in `start_join` before startup completes, and those listed
//!    in `retry_join` in the background. If a server sees another server in the LAN pool but not
//!    in the WAN pool, it joins that server in the WAN pool too.
//!
//! # Shutdown
//!
//! A graceful leave (a signal, or `PUT /v1/agent/leave`) is announced in the WAN pool, then in the
//! LAN pool, while HTTP and DNS keep serving. Only then do the tasks stop, layer by layer, starting
//! with those that serve clients. SIGUSR2 announces a restart to the servers, and then stops the
//! tasks without leaving the cluster.
//!
//! **Invariant**: an agent that fails to start has stopped everything it had started.
//!
//! This file is long because the start order and its errors are best read in one place.

mod access;
mod banner;
mod callers;
mod certificates;
mod client;
mod control;
mod datacenters;
mod descriptors;
mod dns_setup;
mod elections;
mod join;
mod keyring_file;
mod leave;
pub mod logging;
mod networks;
mod operations;
mod pid_file;
mod pools;
mod readiness;
mod reload;
mod request_limits;
mod security;
mod servers;
mod state;
mod takeover;

use std::io;
use std::net::SocketAddr;
use std::sync::Arc;
use std::time::Duration;

use tokio::task::spawn_blocking;

use herald_api::{Api, RpcService, methods};
use herald_base::activation;
use herald_base::metrics::Metrics;
use herald_base::rate_limit::RequestLimiter;
use herald_base::task::Tasks;
use herald_dns as dns;
use herald_gossip::admission;
use herald_gossip::membership::Membership;
use herald_gossip::pool::Pool;
use herald_http as http;
use herald_http::control::{Control, LeaveFuture, ReloadFuture};
use herald_leader as leader;
use herald_local::{self as local, Local, NodeCount, events};
use herald_operator::{data_dir, process_metrics, recovery, statsd};
use herald_raft as raft;
use herald_rpc as rpc;
use herald_types::MemberStatus;
use herald_watch as watch;

use self::security::{agent_ca, enrolment};
use crate::config::{Config, NodeIdFileError};

pub use banner::{GREETING, banner};
pub use control::build_date;
pub use herald_raft::{RecoverError, StoppedServer};
pub use join::JoinError;
pub use keyring_file::KeyringFileError;
pub use leave::ExitReason;
pub use pid_file::PidFileError;
pub use pools::PoolsError;
pub use security::enrolment::CredentialsError;
pub use security::{OPEN_NOTICE, join_instructions};
pub use state::recovery_files;

/// Version of this program.
pub const VERSION: &str = env!("CARGO_PKG_VERSION");

/// The commit this program was built from, taken from `HERALD_REVISION` at build time. Empty if
/// that was unset.
pub const REVISION: &str = match option_env!("HERALD_REVISION") {
    Some(revision) => revision,
    None => "",
};

/// How long the tasks that serve clients (the front layer of `Layers`) may take to finish their
/// requests and queries in flight when the agent stops.
const FRONT_DRAIN_TIMEOUT: Duration = Duration::from_millis(1_400);
/// How long a stopping server waits for the calls that other agents have in flight.
const RPC_DRAIN_TIMEOUT: Duration = Duration::from_millis(500);
/// Timeout for transferring leadership to another server. It allows for a second attempt, and for
/// the followers to learn of the successor.
const LEADER_TRANSFER_TIMEOUT: Duration = Duration::from_secs(3);
/// How long the middle and back layers may each take to stop.
const LAYER_STOP_TIMEOUT: Duration = Duration::from_millis(250);

/// The agent failed to start. Nothing is left running.
#[derive(Debug, thiserror::Error)]
pub enum StartError {
    /// A thread could not be created.
    #[error("cannot start a thread: {0}")]
    Thread(#[source] io::Error),
    /// The local services and checks could not be started.
    #[error(transparent)]
    Local(#[from] local::StartError),
    /// Raft failed to start because the Raft log cannot be read.
    #[error(transparent)]
    Raft(#[from] raft::StartError),
    /// The data directory is Consul's, and cannot be taken over.
    #[error(transparent)]
    Import(#[from] herald_import::ImportError),
    /// A later release has written the Raft log.
    #[error(transparent)]
    Format(#[from] data_dir::NewerFormat),
    /// The recovery that `peers.json` asks for failed.
    #[error(transparent)]
    Recovery(#[from] recovery::RecoveryError),
    /// The services or checks in the configuration files cannot be registered.
    #[error(transparent)]
    Definitions(#[from] local::FilesError),
    /// The DNS settings are inconsistent.
    #[error(transparent)]
    DnsSettings(#[from] dns::SettingsError),
    /// A static zone cannot be loaded.
    #[error(transparent)]
    Zones(#[from] dns::ZonesError),
    /// DNS failed to start, possibly because its port is in use.
    #[error(transparent)]
    Dns(#[from] dns::StartError),
    /// The query log cannot be opened.
    #[error(transparent)]
    QueryLog(std::io::Error),
    /// HTTP failed to start, possibly because its port is in use.
    #[error(transparent)]
    Http(#[from] http::StartError),
    /// The RPC server failed to start, possibly because its port is in use.
    #[error(transparent)]
    Rpc(#[from] rpc::StartError),
    /// A gossip pool failed to start, possibly because its port is in use.
    #[error(transparent)]
    Pools(#[from] PoolsError),
    /// None of the agents listed in `start_join` was reached.
    #[error(transparent)]
    Join(#[from] JoinError),
    /// The persisted tokens or the audit log cannot be opened.
    #[error(transparent)]
    Access(#[from] herald_acl::StartError),
    /// The files of a closed cluster cannot be used.
    #[error(transparent)]
    Credentials(#[from] CredentialsError),
    /// The node ID cannot be persisted.
    #[error(transparent)]
    NodeId(#[from] NodeIdFileError),
    /// The PID file cannot be written.
    #[error(transparent)]
    PidFile(#[from] PidFileError),
}

impl From<tokio::task::JoinError> for StartError {
    fn from(error: tokio::task::JoinError) -> Self {
        Self::Thread(error.into())
    }
}

/// The agent's tasks, by layer. Each layer depends on the layers listed after it.
#[derive(Clone, Debug, Default)]
struct Layers {
    /// Tasks that serve clients.
    front: Tasks,
    /// Tasks that keep this node and its services in the catalog.
    middle: Tasks,
    /// Raft, which orders and applies writes, and gossip.
    back: Tasks,
}

impl Layers {
    /// Stops the layers front to back, so that work in flight still has its dependencies. Returns
    /// whether all tasks finished in time.
    async fn stop(&self) -> bool {
        let front = self.front.stop(FRONT_DRAIN_TIMEOUT).await;
        let middle = self.middle.stop(LAYER_STOP_TIMEOUT).await;
        let back = self.back.stop(LAYER_STOP_TIMEOUT).await;
        front && middle && back
    }
}

/// A running agent. Dropping it without [`Agent::stop`] leaves its tasks to the runtime.
#[derive(Debug)]
pub struct Agent {
    layers: Layers,
    metrics: Metrics,
    raft: Option<raft::Raft>,
    dns: Option<dns::Handle>,
    http: http::Handle,
    rpc: Option<SocketAddr>,
    rpc_drain: Option<rpc::Drain>,
    local: Local,
    membership: Membership,
    leaver: Arc<leave::LeaveCoordinator>,
    exit: leave::ExitSignal,
    restarts: Option<local::RestartReporter>,
    reloader: Arc<reload::Reloader>,
    pid_file: Option<pid_file::PidFile>,
    /// Whether this start created the CA of a closed cluster.
    has_created_cluster: bool,
}

impl Agent {
    /// Starts every component that `config` enables. Once this returns, DNS and HTTP are serving,
    /// and a server also accepts RPCs.
    ///
    /// # Errors
    /// [`StartError`].
    pub async fn start(config: &Config) -> Result<Self, StartError> {
        Self::start_with_log(config, logging::LogHandles::default()).await
    }

    /// Starts an agent with access to the process's log output, so that reloads can set the log
    /// level and `/v1/agent/monitor` can stream the output.
    ///
    /// # Errors
    /// [`StartError`].
    pub async fn start_with_log(
        config: &Config,
        log: logging::LogHandles,
    ) -> Result<Self, StartError> {
        let layers = Layers::default();
        // Box the large future, or every caller's future would be large too.
        let started = Box::pin(start_components(config, log, &layers)).await;
        if started.is_err() {
            layers.stop().await;
        }
        started
    }

    /// Returns the addresses on which HTTP is served.
    pub fn http_addresses(&self) -> &[SocketAddr] {
        self.http.addresses()
    }

    /// Returns the addresses on which HTTPS is served.
    pub fn https_addresses(&self) -> &[SocketAddr] {
        self.http.tls_addresses()
    }

    /// Returns the addresses on which DNS over TLS is served.
    pub fn dns_tls_addresses(&self) -> &[SocketAddr] {
        self.dns.as_ref().map_or(&[], dns::Handle::tls_addresses)
    }

    /// Returns the addresses on which DNS is served, over UDP and TCP.
    pub fn dns_addresses(&self) -> &[SocketAddr] {
        self.dns.as_ref().map_or(&[], |handle| handle.addresses())
    }

    /// Returns the services and checks of this node.
    pub fn local(&self) -> &Local {
        &self.local
    }

    /// Returns the agent's gossip pools.
    pub fn membership(&self) -> &Membership {
        &self.membership
    }

    /// Returns the agent's metrics.
    pub fn metrics(&self) -> &Metrics {
        &self.metrics
    }

    /// Returns the address of the RPC server, or `None` on a client agent.
    pub fn rpc_address(&self) -> Option<SocketAddr> {
        self.rpc
    }

    /// Leaves the pools, like [`Control::leave`]. Starts immediately and continues even if the
    /// future is dropped. HTTP and DNS keep serving until [`Agent::stop`].
    pub fn leave(&self) -> LeaveFuture {
        self.leaver.start()
    }

    /// Announces to the servers that this agent is about to stop and start again, so that its
    /// instances stay as they are meanwhile. This takes at most 3 seconds.
    pub async fn announce_restart(&self) {
        if let Some(restarts) = &self.restarts {
            restarts.announce().await;
        }
    }

    /// Waits until the agent must exit on its own, because it has left or cannot continue.
    pub async fn wait_for_exit(&self) -> ExitReason {
        self.exit.wait().await
    }

    /// Reloads the configuration, like [`Control::reload`]. Starts immediately and continues even
    /// if the future is dropped.
    pub fn reload(&self) -> ReloadFuture {
        self.reloader.start()
    }

    /// Stops accepting connections, lets work in flight finish, and stops every task and thread.
    /// This takes at most 6 seconds. Returns whether everything finished in time.
    ///
    /// A leader first transfers leadership, and a server then sends client agents to the other
    /// servers, so that no write fails and no client waits for an election.
    pub async fn stop(self) -> bool {
        // The drain closes the port. The successor has to connect to it before that, or this server
        // would never learn the outcome of the writes in flight.
        if let Some(raft) = &self.raft {
            // If the transfer times out, the other servers elect a leader as usual.
            drop(tokio::time::timeout(LEADER_TRANSFER_TIMEOUT, raft.step_down()).await);
        }
        if let Some(drain) = &self.rpc_drain {
            drain.run(RPC_DRAIN_TIMEOUT).await;
        }
        let finished = self.layers.stop().await;
        // Remove the PID file only once the ports are closed.
        drop(self.pid_file);
        finished
    }
}

#[expect(clippy::too_many_lines, reason = "the start order is clearest in one function")]
async fn start_components(
    config: &Config,
    log: logging::LogHandles,
    layers: &Layers,
) -> Result<Agent, StartError> {
    let metrics = Metrics::with_naming(config.metrics.clone());
    // This comes first, because it tells that Consul is still running better than a port in use does.
    let identity = config.identity.clone();
    let consul_directory = identity.consul_directory.as_ref();
    let adopts_results =
        consul_directory.is_some_and(herald_import::Directory::has_current_results);
    let offer = spawn_blocking(move || takeover::open(&identity)).await??;
    // From here on, use the adjusted configuration: it has the connection limits that the file
    // descriptors allow, and the RPC port that was bound.
    let (mut config, listener) = prepare(config)?;
    config.api.access = access::start(&config, &metrics, &layers.back)?;
    config.api.convert_archive = herald_import::convert_for_restore;
    let server_address = listener.as_ref().map(rpc::Listener::address);
    process_metrics::register(&metrics, VERSION, REVISION);
    // Open storage before joining the pools: the data directory may be in use, or the Raft log may
    // be corrupt.
    let (config, mut registrations, has_created_cluster) = open_directory(config).await?;
    let config = &config;
    let server = state::open_server(config, &metrics, layers).await?;
    // The admission rules decide which servers may be members of the WAN pool. The pool gets a
    // clone of them. They are completed below, once Raft is running.
    let wan_rules = admission::WanAdmission::new(config.identity.datacenter.clone());
    let import_tag = offer.as_ref().map(|it| it.position.to_string());
    let membership =
        start_pools(config, (wan_rules.clone(), import_tag), &metrics, &layers.back).await?;
    let exit = leave::ExitSignal::default();
    enrolment::start(config, &membership, &exit, &layers.middle);
    let is_open = security::report_open(config);
    access::warn_about_mismatch(config, &membership.lan, &layers.middle);
    let opened = Box::pin(state::open(config, server, &membership, &metrics, layers)).await?;
    let (api, raft) = (opened.api, opened.raft);
    let raft_membership = servers::raft_membership(config, raft.as_ref());
    let leaver = leave::LeaveCoordinator::new(
        membership.clone(),
        raft_membership,
        exit.clone(),
        layers.back.clone(),
    );
    let (lan, middle) = (&membership.lan, &layers.middle);
    // Start the API's background tasks, which handle network coordinates and sessions.
    methods::start(&api, &config.identity.node, lan, &metrics, middle);
    client::wait_for_rejoin(lan, &api).await;
    if adopts_results
        && let Some(entry) = takeover::own_node(offer.as_ref(), &api, &config.identity.node).await
    {
        registrations.adopt_results(&entry);
    }
    if let Some((offer, raft)) = offer.zip(raft.clone()) {
        takeover::start(
            offer,
            (api.clone(), opened.reader.clone(), raft),
            membership.clone(),
            middle,
        );
    }
    let dns_handles = opened.dns;
    let dns = dns_handles.as_ref().map(|dns_handles| dns_handles.handle.clone());
    let explainer = dns_handles.as_ref().map(|dns_handles| dns_handles.explainer.clone());
    // This precedes the local services, so that the first answers for them are logged and counted.
    if let Some(explainer) = &explainer {
        let (node, classifier) = (config.identity.node.clone(), explainer.clone());
        let classify = move |name: &[u8]| classifier.classify(name);
        let started = explainer.tap().start(
            &config.tap,
            node,
            callers::ApiLeader(api.clone()),
            classify,
            middle,
        );
        started.map_err(StartError::QueryLog)?;
    }
    let local = (registrations, api.clone());
    let local = start_local(config, lan, local, &metrics, middle).await?;
    if let Some(raft) = &raft {
        datacenters::reject_name_conflicts(&wan_rules, lan, raft);
        servers::announce_stop(&membership, raft, middle);
        // This marks the replicated state as loaded, which lets DNS answer. It must follow the
        // start of the local services, or DNS would answer that they do not exist.
        servers::track_freshness(config.raft.id, (raft, &opened.reader), &opened.freshness, middle);
    }
    let request_limiter = Arc::new(RequestLimiter::new(config.request_limits, &metrics));
    let state = (&api, &opened.reader, raft.as_ref());
    let operations = operations::start(config, state, (lan, dns.clone()), &metrics, middle);
    let reload_targets = reload::ReloadTargets {
        backups: operations.backups,
        local: local.clone(),
        dns_settings: dns_handles.map(|dns_handles| dns_handles.settings),
        capacity: Arc::clone(api.capacity()),
        max_rpc_connections_per_client: listener.as_ref().map(rpc::Listener::max_conns_per_client),
        request_limiter: Arc::clone(&request_limiter),
        log_level: log.level,
        tasks: layers.front.clone(),
    };
    let reloader = Arc::new(reload::Reloader::new(config, reload_targets));
    let control: Arc<dyn Control> = Arc::new(control::AgentControl {
        description: control::describe(config),
        bootstrap: config.identity.bootstrap,
        is_open,
        data_dir: config.identity.data_dir.clone(),
        api: api.clone(),
        raft: raft.clone(),
        dns: dns.clone(),
        monitor: log.monitor,
        doctor: operations.doctor,
        activity: operations.activity,
        membership: membership.clone(),
        leaver: Arc::clone(&leaver),
        reloader: Arc::clone(&reloader),
    });
    networks::watch_interfaces(&reloader, middle);
    statsd::start(&config.statsd, &metrics, middle);
    if dns.is_some() {
        access::restrict_dns(&api, &reloader, &opened.freshness, middle);
    }
    certificates::start(config, lan, &metrics, middle);
    let events = events::start(lan.subscribe_events(), local.clone(), middle);
    let mut service = RpcService::new(api.clone(), membership.clone(), &metrics);
    service.extensions = herald_reports::METHODS;
    service.auto_encrypt = agent_ca::start_signing(config, &opened.reader, middle);
    agent_ca::start_requesting(config, &api, middle);
    let handlers = rpc::Handlers {
        service: Arc::new(request_limits::LimitedService {
            service,
            limiter: Arc::clone(&request_limiter),
            raft: raft.clone(),
            wan: membership.wan.clone(),
            readiness: opened.readiness,
        }),
        raft: raft.as_ref().map(raft::Raft::handler),
        enrolment: enrolment::handler(config, &api),
        subscriptions: raft.clone().map(|raft| {
            let server = (api.clone(), opened.reader.clone(), raft);
            herald_streaming::handler(server, Arc::clone(&request_limiter), &metrics, &layers.front)
        }),
    };
    let restarts = local::RestartReporter::start(&config.local, api.clone(), middle);
    let dependencies = http::Dependencies {
        api,
        control,
        local: local.clone(),
        explainer,
        membership: Some(membership.clone()),
        events: events.clone(),
    };
    let http_config =
        http::Config { request_limiter: Some(request_limiter), ..config.http.clone() };
    // HTTP starts late, so that no request finds a component missing.
    let http = http::start(http_config, dependencies, &metrics, &layers.front).await?;
    // DNS shares these sockets, and has taken its own already.
    config.http.sockets.close_unused();
    // Watches and remote exec use the HTTP API through an in-process client.
    let watches = watch::start(&config.watches, http.client(), &metrics, &layers.front);
    if !config.disable_remote_exec {
        let node = &config.identity.node;
        herald_exec::start(
            node,
            &events,
            (http.client(), &config.api.access),
            &metrics,
            &layers.front,
        );
    }
    reloader.set_started(http.clone(), watches);
    reloader.watch_files(config, middle);
    let rpc_drain = listener.map(|listener| {
        if let Some(raft) = raft.clone() {
            // When an agent vanishes and its RPC connections close, the leader marks that agent's
            // node as unreachable, so that DNS prefers instances on other nodes. Subscribe to
            // disconnects before serving, so that none is missed.
            let disconnects = listener.subscribe_disconnects();
            let (settings, reader) = (config.leader.clone(), opened.reader);
            leader::start_reachability(settings, lan.clone(), reader, raft, disconnects, middle);
        }
        listener.serve(handlers, &metrics, &layers.front)
    });
    // Report readiness before joining, so that booting does not wait for other machines.
    activation::notify::ready();
    herald_operator::watchdog::start(raft.clone(), &layers.back);
    // The background joins start first, so that they do not wait for a slow `start_join`.
    join::spawn_retry_join(config, (&membership, raft.as_ref()), &exit, middle);
    join::spawn_flood_join(config.identity.datacenter.clone(), &membership, middle);
    join::start_join(config, &membership).await?;
    // Write the PID file last, so that a second agent that fails to start cannot overwrite it.
    let pid_path = config.pid_file.clone();
    let pid_file = pid_path.map(pid_file::PidFile::create).transpose()?;
    Ok(Agent {
        layers: layers.clone(),
        metrics,
        raft,
        dns,
        http,
        rpc: server_address,
        rpc_drain,
        local,
        membership,
        leaver,
        exit,
        restarts,
        reloader,
        pid_file,
        has_created_cluster,
    })
}

/// Divides the file descriptors among the components and, on a server, binds the RPC port, which
/// gossip advertises. Returns the configuration with the resulting limits and port.
fn prepare(requested: &Config) -> Result<(Config, Option<rpc::Listener>), StartError> {
    let mut config = requested.clone();
    if let Some(limit) = descriptors::raise_limit() {
        let (dns, rpc) = (config.dns.as_mut(), config.rpc.as_mut());
        let checks = &mut config.local.limits;
        descriptors::apportion(limit, &mut config.http, dns, rpc, checks);
        descriptors::cap_per_client_limits(&mut config);
        descriptors::log_reduced_limits(limit, requested, &config);
    }
    let listener = config.rpc.clone().map(rpc::Listener::bind).transpose()?;
    if let Some(listener) = &listener {
        // Port 0 is resolved only by the bind, so advertise the actual port.
        let port = listener.address().port();
        config.identity.server_address.set_port(port);
        config.api.address.set_port(port);
        config.raft.peer.address.set_port(port);
    }
    Ok((config, listener))
}

/// Starts the local services and checks, including those defined in files.
async fn start_local(
    config: &Config,
    lan: &Pool,
    (registrations, api): (local::Storage, Api),
    metrics: &Metrics,
    tasks: &Tasks,
) -> Result<Local, StartError> {
    let pool = lan.clone();
    let mut local_config = config.local.clone();
    // The anti-entropy interval scales with the size of the cluster.
    local_config.sync.nodes = NodeCount::new(move || {
        let all = pool.members();
        let alive = all.iter().filter(|it| it.status == MemberStatus::Alive);
        alive.count()
    });
    let local = local::start_with_storage(registrations, local_config, api, metrics, tasks)?;
    // This comes first, so that no sync finds the instances of an earlier boot passing.
    let ip = config.identity.serf_lan.ip();
    let containers =
        herald_docker::Containers::restore(config.docker.clone(), local.clone(), ip).await;
    elections::sync_on_election(lan, &local, tasks);
    if !config.identity.server {
        client::sync_on_server_change(config, lan, &local, tasks);
    }
    // Load the definitions even if there are none, because this call also completes the restore of
    // persisted registrations.
    let limits = config.local.limits.clone();
    local.load(&config.definitions, limits).await?;
    containers.start(tasks);
    Ok(local)
}

/// Locks the data directory and persists the node ID there, because a server's Raft log is tied to
/// that ID from its first start. Then prepares the files of a closed cluster. Returns the
/// configuration with that cluster's gossip key, and whether the cluster was just created.
async fn open_directory(mut config: Config) -> Result<(Config, local::Storage, bool), StartError> {
    let open = move || {
        let registrations = local::Storage::open(config.local.data_dir.as_deref());
        let registrations = registrations.map_err(local::StartError::from)?;
        config.identity.persist_node_id()?;
        let has_created_cluster = enrolment::prepare(&mut config)?;
        Ok((config, registrations, has_created_cluster))
    };
    // This does blocking file I/O.
    spawn_blocking(open).await?
}

async fn start_pools(
    config: &Config,
    rules_and_tag: (admission::WanAdmission, Option<String>),
    metrics: &Metrics,
    tasks: &Tasks,
) -> Result<Membership, StartError> {
    let (config, metrics, tasks) = (config.clone(), metrics.clone(), tasks.clone());
    let start = move || {
        let membership = pools::start(&config, rules_and_tag, &metrics, &tasks)?;
        // The join secrets contain the gossip key, which the pools have only now saved.
        enrolment::load_files(&config)?;
        Ok(membership)
    };
    // This does blocking file I/O.
    spawn_blocking(start).await?
}
