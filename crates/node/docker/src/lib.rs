//! Registers the containers of a Docker or Podman engine as services of this agent.
//!
//! One task follows the engine's events. Because events can get lost, the task also lists the
//! containers after each reconnect and periodically. An event or a list only wakes the container's
//! `follower`, which inspects the container, turns it into registrations (`mapping`), and writes
//! them through the `registry`. Each port of a container becomes one service instance. The instance
//! has a TTL check named `container`, which mirrors the container's state. A container that cannot
//! be registered is *skipped*: it gets only a *marker*, an instance whose check tells operators the
//! reason.
//!
//! # Invariants
//!
//! - An instance is removed only after the engine has said that its container has exited or is
//!   gone.
//! - Only instances that this crate has registered are touched.
//! - A container whose inspection hangs delays no other.

mod config;
mod engine;
#[cfg(test)]
mod fixture;
mod follower;
mod health;
mod mapping;
mod registry;
mod shared;
mod skip;

use std::collections::HashMap;
use std::convert::Infallible;
use std::net::{IpAddr, SocketAddr};
use std::sync::Arc;
use std::time::Duration;

use futures_util::StreamExt as _;
use futures_util::future::join_all;
use futures_util::stream::FuturesUnordered;
use itertools::Itertools as _;
use parking_lot::Mutex;
use tokio::net::TcpStream;
use tokio::sync::{Notify, Semaphore};
use tokio::time::{sleep, timeout};

use herald_http_client::{HttpAddress, HttpClient, Lines, RequestError};
use herald_local::Local;
use herald_runtime::clock;
use herald_runtime::task::Tasks;
use herald_types::{ServiceId, Status};

use self::engine::{Event, Phase, Summary};
use self::follower::Follower;
use self::health::Health;
use self::mapping::Host;
use self::registry::Registry;
use self::shared::{Notice, Shared};

pub use self::config::Config;

const REQUEST_TIMEOUT: Duration = Duration::from_secs(5);
/// How often all containers are inspected.
const FULL_SCAN_INTERVAL: Duration = Duration::from_secs(30);
/// How often Podman's containers are listed. Podman has no event for a container that begins to
/// stop.
const PODMAN_INTERVAL: Duration = Duration::from_secs(1);
/// The delay between two attempts to connect to the engine.
const RECONNECT_DELAY: Duration = Duration::from_millis(250);
/// How often the ports of instances are probed while the engine is unreachable. It is also the
/// timeout of one probe.
const PROBE_INTERVAL: Duration = Duration::from_secs(2);
/// Maximum number of inspections in flight.
const MAX_INSPECTIONS: usize = 64;

/// The component that registers containers. It follows the engine once [`Containers::start`] is
/// called.
#[derive(derive_more::Debug)]
pub struct Containers(#[debug(skip)] Shared);

impl Containers {
    /// Finds the instances of containers among the services that the agent has restored. Instances
    /// from before the last reboot turn critical. `ip` is the address of this node.
    pub async fn restore(config: Config, local: Local, ip: IpAddr) -> Self {
        let engine_token = None;
        let shared = Shared {
            host: Host { name: local.node_name().to_string(), ip },
            engine: HttpClient::new(
                HttpAddress::Socket(config.socket.clone()),
                engine_token,
                REQUEST_TIMEOUT,
            ),
            registry: Registry::new(local, config.token.clone()),
            inspections: Semaphore::new(MAX_INSPECTIONS),
            mailboxes: Mutex::default(),
            unfollowed: Mutex::default(),
            follower_needed: Notify::new(),
            config,
        };

        // After a reboot, the ports of restored instances may belong to other containers.
        let output = "The machine has restarted, and the container engine has not answered yet";
        let registry = &shared.registry;
        let outdated = registry.of_earlier_boots();
        let reports = outdated.iter().map(|id| registry.report(id, Health::Down, output));
        join_all(reports).await;
        Self(shared)
    }

    /// Starts to follow the engine. If the feature is off, instead removes the instances that were
    /// registered while it was on.
    pub fn start(self, tasks: &Tasks) {
        let shared = self.0;
        tasks.spawn_named("docker", async move {
            if shared.config.enabled {
                tokio::join!(shared.follow_engine(), shared.run_followers());
            } else {
                shared.remove_all_instances().await;
            }
        });
    }
}

/// The kind of engine. Docker and Podman differ in which events they send.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum EngineKind {
    Docker,
    Podman,
}

/// Why the engine is no longer followed.
#[derive(Debug, thiserror::Error)]
enum FollowError {
    #[error("it has closed the connection")]
    Closed,
    #[error(transparent)]
    Request(#[from] RequestError),
}

/// An open stream of events.
struct Connection {
    events: Lines,
    kind: EngineKind,
}

/// The state of each container in the last list, by container ID.
type ListedStates = Mutex<HashMap<String, String>>;

impl Shared {
    async fn remove_all_instances(&self) {
        let ids: Vec<_> = self
            .registry
            .containers()
            .iter()
            .flat_map(|container| self.registry.instances_of(container))
            .unique()
            .collect();
        join_all(ids.iter().map(|id| self.registry.remove(id))).await;
    }

    /// Posts `notice` to the follower of the container `id`, and requests a follower if it has
    /// none.
    fn post(&self, id: &str, notice: Notice<'_>) {
        let mut mailboxes = self.mailboxes.lock();
        if !mailboxes.contains_key(id) {
            self.unfollowed.lock().push(id.to_owned());
            self.follower_needed.notify_one();
        }
        mailboxes.entry(id.to_owned()).or_default().post(notice);
    }

    /// Runs a follower for each container that has a mailbox. Never returns.
    async fn run_followers(&self) {
        let mut running = FuturesUnordered::new();
        loop {
            // These containers have no follower: they are new, or their follower has just ended.
            let ids = tokio::select! {
                () = self.follower_needed.notified() => std::mem::take(&mut *self.unfollowed.lock()),
                Some(id) = running.next() => vec![id],
            };

            let mut mailboxes = self.mailboxes.lock();
            for id in ids {
                // A new container always has mail. A container whose follower has ended needs
                // another follower only if mail arrived meanwhile.
                if let Some(mailbox) = mailboxes.get(&id)
                    && mailbox.has_mail()
                {
                    running.push(Follower::new(self, id).run(Arc::clone(mailbox)));
                } else {
                    mailboxes.remove(&id);
                }
            }
        }
    }

    /// Follows the engine, and reconnects after each failure. Never returns.
    async fn follow_engine(&self) {
        let socket = self.config.socket.display();
        let mut connected = self.connect().await;
        loop {
            let error = match connected {
                Ok(connection) => {
                    tracing::info!("registering the containers of the engine at {socket}");
                    let Err(error) = self.follow(connection).await;
                    error
                }
                Err(error) => FollowError::Request(error),
            };
            tracing::warn!("cannot follow the container engine at {socket}, will retry: {error}");

            // Probe the instances for as long as the engine is unreachable.
            connected = tokio::select! {
                connection = self.reconnect() => Ok(connection),
                never = self.probe_instances() => match never {},
            };
        }
    }

    /// Opens the stream of events, and finds out whether the engine is Podman.
    async fn connect(&self) -> Result<Connection, RequestError> {
        let version: serde_json::Value = self.engine.get("/version").await?;
        let is_podman = version.to_string().contains("Podman");
        let kind = if is_podman { EngineKind::Podman } else { EngineKind::Docker };

        // Do not request missed events with the parameter `since`: the engine's replay can be
        // incomplete without saying so. The first list of containers catches up instead.
        let events = self.engine.lines("/events").await?;
        Ok(Connection { events, kind })
    }

    /// Tries to connect until that succeeds.
    async fn reconnect(&self) -> Connection {
        loop {
            sleep(RECONNECT_DELAY).await;
            if let Ok(connection) = self.connect().await {
                return connection;
            }
        }
    }

    /// Wakes followers until the connection to the engine fails. The stream of events is open
    /// before the first list, so no change between the two is missed.
    async fn follow(&self, connection: Connection) -> Result<Infallible, FollowError> {
        let states = ListedStates::default();
        tokio::select! {
            ended = self.read_events(connection.events, &states) => match ended {
                Ok(()) => Err(FollowError::Closed),
                Err(error) => Err(error.into()),
            },
            Err(error) = self.list_periodically(&states, connection.kind) => Err(error.into()),
        }
    }

    /// Wakes the follower of each container that an event is about, until the stream ends.
    async fn read_events(
        &self,
        mut events: Lines,
        states: &ListedStates,
    ) -> Result<(), RequestError> {
        while let Some(Event { kind, action, actor }) = events.next().await? {
            let id = match kind.as_str() {
                "container" => &actor.id,
                "network" => &actor.attributes.container,
                _ => continue,
            };
            // Some network events name no container. Events about an exec (a command run inside the
            // container) are only noise: each run of a `HEALTHCHECK` causes three of them.
            if id.is_empty() || action.starts_with("exec") {
                continue;
            }

            self.post(id, Notice::from_event(&action, &actor.attributes.signal));
            // Podman sends `health_status` before the status has changed. Forgetting the state
            // makes the next list wake the follower once more.
            states.lock().remove(id);
        }
        Ok(())
    }

    /// Lists the containers at an interval. Wakes the follower of each container whose state has
    /// changed, or that has instances but is not listed. Every [`FULL_SCAN_INTERVAL`], a full scan
    /// wakes the followers of all containers.
    async fn list_periodically(
        &self,
        states: &ListedStates,
        kind: EngineKind,
    ) -> Result<Infallible, RequestError> {
        let (path, interval) = match kind {
            EngineKind::Docker => ("/containers/json", FULL_SCAN_INTERVAL),
            EngineKind::Podman => ("/containers/json?all=1", PODMAN_INTERVAL),
        };
        let mut next_full_scan = clock::now();
        loop {
            let listed: Vec<Summary> = self.engine.get(path).await?;
            let current: HashMap<_, _> = listed
                .into_iter()
                .filter(|container| Phase::of(&container.state) != Phase::Ended)
                .map(|container| (container.id, container.state))
                .collect();
            let previous = std::mem::replace(&mut *states.lock(), current.clone());

            let is_full_scan = next_full_scan <= clock::now();
            if is_full_scan {
                next_full_scan = clock::now() + FULL_SCAN_INTERVAL;
            }

            let registered = self.registry.containers();
            for (id, state) in &current {
                if is_full_scan || previous.get(id) != Some(state) {
                    self.post(id, Notice::Other);
                }
            }
            for id in registered {
                if !current.contains_key(&id) {
                    self.post(&id, Notice::Missing);
                }
            }
            sleep(interval).await;
        }
    }

    /// Probes the ports of instances while the engine is unreachable. With Docker's `live-restore`
    /// option, containers go on serving without the engine. Only instances that were passing are
    /// probed, because an open port does not show that a failing container has recovered.
    async fn probe_instances(&self) -> Infallible {
        let ids = self.registry.passing();
        loop {
            join_all(ids.iter().map(|id| self.probe(id))).await;
            sleep(PROBE_INTERVAL).await;
        }
    }

    /// Sets the check of an instance according to whether its TCP port accepts connections.
    async fn probe(&self, id: &ServiceId) {
        let Some(service) = self.registry.local.state().service(id).cloned() else {
            return;
        };
        // `mapping` gives this tag to UDP ports, which a TCP connection cannot test.
        if service.has_tag("udp") {
            return;
        }

        let target = SocketAddr::new(service.address.ip().unwrap_or(self.host.ip), service.port);
        let mut is_open = accepts_connections(target).await;
        if !is_open {
            // Try once more: a starting engine closes the published ports for a moment, while it
            // sets them up again.
            sleep(PROBE_INTERVAL / 2).await;
            is_open = accepts_connections(target).await;
        }

        let status = if is_open { Status::Passing } else { Status::Critical };
        let verb = if is_open { "accepts" } else { "does not accept" };
        let output = format!("The container engine is away, and {target} {verb} connections");
        self.registry.report(id, Health::Running(status), &output).await;
    }
}

async fn accepts_connections(target: SocketAddr) -> bool {
    let connected = timeout(PROBE_INTERVAL, TcpStream::connect(target)).await;
    matches!(connected, Ok(Ok(_)))
}

#[cfg(test)]
mod tests;
