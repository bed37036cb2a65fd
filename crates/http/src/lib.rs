//! The HTTP API on port 8500: registration, queries, and the console.
//!
//! One file per API group; each adds its paths to `routes::Routes`. A handler takes checked
//! values from `extract`, asks [`herald_api`], and answers through `json`, `reply` and
//! `error`. Services of this node belong to another part; this one only translates.
//!
//! **Invariant**: body, header, connections and every wait have a bound, on every path.
//! **Invariant**: a request that is answered 4xx has changed nothing.

use std::net::SocketAddr;
use std::sync::Arc;
use std::time::Duration;

use herald_api::Api;
use herald_api::turns::Turns;
use herald_base::activation::Sockets;
use herald_base::conn_limit::{ClientLimit, Clients};
use herald_base::document::domain;
use herald_base::document::keys;
use herald_base::metrics::Metrics;
use herald_base::task::Tasks;
use herald_client::http::HttpClient;
use herald_dns::Explainer;
use herald_gossip::membership::Membership;
use herald_local::Local;
use herald_local::events::Events;

use crate::control::Control;

mod absent;
mod app;
#[cfg(test)]
mod arbitrary;
pub mod control;
mod endpoints;

mod error;
mod extract;
mod json;
mod query;
mod read;
mod reply;
mod routes;
mod server;
mod ui;

use self::server::counts::Counts;
use app::{App, Shared};
use endpoints::agent::{monitor, refusals};
use routes::Routes;
use server::{body, in_process};
pub use ui::Config as ConsoleConfig;

keys! {
    /// Where to listen, and the bounds of what clients may do.
    #[derive(Clone, Debug)]
    pub struct Config {
        /// Addresses to listen on (`client_addr` or `addresses.http`, with `ports.http`). Port 0
        /// takes a free one: see [`Handle::addresses`].
        listen: Vec<SocketAddr> = vec![SocketAddr::from(([127, 0, 0, 1], 8500))]
            => derived::<Vec<_>>().shown_as("HTTPAddrs", |all| all.iter().map(url).collect()),
        /// Host names that clients may use on a loopback address, besides those of this machine.
        /// Web pages of these hosts may also write.
        allowed_hosts: Vec<String>
            => key_with("http_config.allowed_hosts", |all| all.list(domain)),
        /// Serves the console at `/ui/`. `ui_config.enabled` is another spelling.
        ui: bool => key("ui").shown("EnableUI"),
        /// The settings of the console.
        console: ConsoleConfig => part(),
        /// Longest request body, in octets; past it 413.
        body_octets_max: usize = 2 * 1024 * 1024,
        /// Time in which a whole body must arrive; past it 408.
        body_deadline: Duration = Duration::from_secs(30),
        /// Octets of bodies in memory over all requests; past it 503.
        bodies_octets_max: usize = 256 * 1024 * 1024,
        /// Bytes of responses to reads that clients have yet to receive, of which one address may
        /// have half; past it 503.
        max_response_bytes: usize = 256 * 1024 * 1024,
        /// Longest request header, at least 8,192 octets; past it 431.
        header_octets_max: usize = 65_536,
        /// Most header fields; past it 431.
        header_fields_max: usize = 100,
        /// Time in which a whole header must arrive; past it 408.
        header_deadline: Duration = Duration::from_secs(10),
        /// Time between requests after which a connection is closed.
        idle_deadline: Duration = Duration::from_secs(120),
        /// Time in which a client may take nothing of its answer before the connection is closed.
        write_deadline: Duration = Duration::from_secs(30),
        /// Connections in all; past it 503.
        connections_max: usize = CONNECTIONS_MAX,
        /// Most HTTP connections of one client address; one more gets 429. 0 leaves only the limit
        /// on all connections. Default: 200, and 4,096 for a loopback address.
        client_connections_max: ClientLimit = ClientLimit { remote: 200, loopback: 4_096 }
            => key_with("limits.http_max_conns_per_client", |field| {
                let count = field.integer(0..=1_000_000)?;
                Some(ClientLimit::uniform(if count == 0 { CONNECTIONS_MAX } else { count }))
            }).reloads().shown_as("HTTPMaxConnsPerClient", |limit| limit.remote.into()),
        /// Any time above zero lets Prometheus read the metrics. The agent keeps them for as long
        /// as it runs, whatever the time.
        prometheus_retention: Duration = Duration::from_secs(24 * 3_600)
            => key("telemetry.prometheus_retention_time")
                .shown_as("Telemetry.PrometheusRetentionTime", time),
        /// Time for requests in progress when the agent stops.
        drain: Duration = Duration::from_secs(1),
        /// Sockets that are taken where one is at an address to listen on.
        sockets: Sockets,
    }
}

const CONNECTIONS_MAX: usize = 8_192;

/// The parts that the API speaks to.
#[derive(Clone)]
pub struct Dependencies {
    /// Shared state.
    pub api: Api,
    /// Services and checks of this node.
    pub local: Local,
    /// The agent.
    pub control: Arc<dyn Control>,
    /// Explains the answers of this agent's DNS; `None` where that is off.
    pub explainer: Option<Explainer>,
    /// The pools of this agent; `None` where the API stands without an agent that is in any.
    pub membership: Option<Membership>,
    /// Events for this agent.
    pub events: Events,
}

/// The API does not start. Nothing is left listening.
#[derive(Debug, thiserror::Error)]
pub enum StartError {
    /// An address cannot be listened on; another program may have it.
    #[error("http cannot listen on {address} (tcp): {source}")]
    Listen {
        /// Address and port asked for.
        address: SocketAddr,
        /// What the system says.
        source: std::io::Error,
    },
}

/// A started API. It runs until its [`Tasks`] stop.
#[derive(Clone, Debug)]
pub struct Handle {
    addresses: Vec<SocketAddr>,
    clients: Arc<Clients>,
    client: HttpClient,
}

impl Handle {
    /// Addresses listened on, in the order of [`Config::listen`], with the ports they got.
    pub fn addresses(&self) -> &[SocketAddr] {
        &self.addresses
    }

    /// Gives the client for parts of this agent. It needs no port, and no limit of connections counts it.
    pub fn client(&self) -> &HttpClient {
        &self.client
    }

    /// Bounds the connections of one client address from now on; those that are open stay.
    pub fn set_client_connections_max(&self, limit: ClientLimit) {
        self.clients.set_limit(limit);
    }
}

/// Listens on every address and serves the API in the background.
///
/// # Errors
/// [`StartError`].
pub async fn start(
    config: Config,
    dependencies: Dependencies,
    metrics: &Metrics,
    tasks: &Tasks,
) -> Result<Handle, StartError> {
    let counts = Counts::new(metrics);
    let listeners = server::listen(&config.listen, &config.sockets).await?;
    let addresses = listeners.iter().map(|(address, _)| *address).collect();
    let app = Arc::new(App {
        api: dependencies.api,
        local: dependencies.local,
        control: dependencies.control,
        explainer: dependencies.explainer,
        membership: dependencies.membership,
        events: dependencies.events,
        counts: counts.clone(),
        metrics: metrics.clone(),
        prometheus_retention: config.prometheus_retention,
        bounds: body::Bounds {
            octets_max: config.body_octets_max,
            deadline: config.body_deadline,
        },
        bodies: body::Budget::new(config.bodies_octets_max),
        // How many may in all, the log knows itself.
        listeners: Clients::new(usize::MAX, Arc::new(monitor::OF_ADDRESS_MAX.into())),
        turns: Turns::default(),
        refusals: refusals::Refusals::new(),
        stopping: tasks.stopping(),
    });
    let router =
        ui::routes(Routes::default(), config.ui, &config.console).finish(endpoints::GROUPS, app);
    let clients = Clients::new(config.connections_max, Arc::default());
    clients.set_limit(config.client_connections_max);
    let client = in_process::serve(router.clone(), tasks);
    server::serve(
        config,
        Arc::clone(&clients),
        listeners,
        router,
        counts,
        tasks,
    );
    Ok(Handle {
        addresses,
        clients,
        client,
    })
}

#[cfg(test)]
mod reference;
