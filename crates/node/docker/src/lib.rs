//! Registers the containers of a Docker or Podman engine as services of this agent.
//!
//! One task follows the engine's events, and lists the containers after each reconnect and periodically,
//! because events get lost. Either only wakes the container's `follower`. That inspects it, turns it into
//! registrations (`mapping`), and writes them through the `registry`.
//!
//! # Invariants
//!
//! - An instance is removed only after the engine has said that its container has exited or is gone.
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
use tokio::sync::Semaphore;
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
use self::shared::{MISSING, Shared};

pub use self::config::Config;

const REQUEST_TIMEOUT: Duration = Duration::from_secs(5);
/// How often all containers are inspected.
const FULL_INTERVAL: Duration = Duration::from_secs(30);
/// How often Podman is listed. It has no event for a container that begins to stop.
const PODMAN_INTERVAL: Duration = Duration::from_secs(1);
/// How often the agent tries to reach an engine that is away, and how often it probes the instances meanwhile.
const RECONNECT_DELAY: Duration = Duration::from_millis(250);
const PROBE_INTERVAL: Duration = Duration::from_secs(2);
/// Maximum number of inspections in flight.
const MAX_INSPECTIONS: usize = 64;

/// The registration of containers, before it has started.
#[derive(derive_more::Debug)]
pub struct Containers(#[debug(skip)] Shared);

impl Containers {
    /// Finds the instances of containers among the restored services. `ip` is the address of this node.
    pub async fn restore(config: Config, local: Local, ip: IpAddr) -> Self {
        let shared = Shared {
            host: Host { name: local.node_name().to_string(), ip },
            engine: HttpClient::new(
                HttpAddress::Socket(config.socket.clone()),
                None,
                REQUEST_TIMEOUT,
            ),
            registry: Registry::new(local, config.token.clone()),
            inspections: Semaphore::new(MAX_INSPECTIONS),
            mailboxes: Mutex::default(),
            unfollowed: Default::default(),
            config,
        };
        // After a reboot, their ports may belong to other containers.
        let output = "The machine has restarted, and the container engine has not answered yet";
        let registry = &shared.registry;
        let outdated = registry.of_earlier_boots();
        let reports = outdated.iter().map(|id| registry.report(id, Health::Down, output));
        join_all(reports).await;
        Self(shared)
    }

    /// Starts to follow the engine. If the feature is off, removes the instances that it has left behind.
    pub fn start(self, tasks: &Tasks) {
        let shared = self.0;
        tasks.spawn(async move {
            if shared.config.enabled {
                tokio::join!(shared.follow_engine(), shared.run_followers());
            }
            let registry = &shared.registry;
            let ids: Vec<_> = registry
                .containers()
                .iter()
                .flat_map(|it| registry.instances_of(it))
                .unique()
                .collect();
            join_all(ids.iter().map(|it| registry.remove(it))).await;
        });
    }
}

impl Shared {
    /// Has a container inspected.
    fn post(&self, id: &str, action: &str, signal: &str) {
        let mut mailboxes = self.mailboxes.lock();
        let mailbox = mailboxes.entry(id.to_owned()).or_insert_with(|| {
            self.unfollowed.0.lock().push(id.to_owned());
            self.unfollowed.1.notify_one();
            Arc::default()
        });
        mailbox.post(action, signal);
    }

    async fn run_followers(&self) {
        let mut running = FuturesUnordered::new();
        loop {
            let ids = tokio::select! {
                () = self.unfollowed.1.notified() => std::mem::take(&mut *self.unfollowed.0.lock()),
                Some(id) = running.next() => vec![id],
            };
            let mut mailboxes = self.mailboxes.lock();
            for id in ids {
                // Mail may have arrived while a follower was ending.
                match mailboxes.get(&id).filter(|it| it.has_mail()) {
                    Some(mailbox) => running.push(Follower::new(self, id).run(Arc::clone(mailbox))),
                    None => drop(mailboxes.remove(&id)),
                }
            }
        }
    }

    async fn follow_engine(&self) {
        let socket = self.config.socket.display();
        let mut connection = self.connect().await;
        loop {
            let error = match connection {
                Ok((events, is_podman)) => {
                    tracing::info!("registering the containers of the engine at {socket}");
                    let Err(error) = self.follow(events, is_podman).await;
                    error
                }
                Err(error) => error.to_string(),
            };
            tracing::warn!("cannot follow the container engine at {socket}, will retry: {error}");
            let reconnect = async {
                loop {
                    sleep(RECONNECT_DELAY).await;
                    if let Ok(connection) = self.connect().await {
                        return connection;
                    }
                }
            };
            connection = tokio::select! {
                connection = reconnect => Ok(connection),
                never = self.probe_instances() => match never {},
            };
        }
    }

    /// Opens the stream of events, and finds out whether the engine is Podman.
    async fn connect(&self) -> Result<(Lines, bool), RequestError> {
        let version: serde_json::Value = self.engine.get("/version").await?;
        // A replay with `since` would be incomplete without saying so.
        Ok((self.engine.lines("/events").await?, version.to_string().contains("Podman")))
    }

    /// Wakes followers until the engine goes away. The events are open before the first list, so nothing falls
    /// between the two.
    async fn follow(&self, mut events: Lines, is_podman: bool) -> Result<Infallible, String> {
        // The states in the last list. Removing a container from it has the next list wake its follower.
        let states = Mutex::new(HashMap::new());
        let read_events = async {
            while let Some(Event { kind, action, actor }) =
                events.next().await.map_err(|it| it.to_string())?
            {
                let id = match &*kind {
                    "container" => &actor.id,
                    "network" => &actor.attributes.container,
                    _ => continue,
                };
                // Each run of a health check makes three events about its exec.
                if !id.is_empty() && !action.starts_with("exec") {
                    self.post(id, &action, &actor.attributes.signal);
                    // Podman sends `health_status` before the status has changed.
                    states.lock().remove(id);
                }
            }
            Err("it has closed the connection".to_owned())
        };
        tokio::select! {
            ended = read_events => ended,
            ended = self.list_periodically(&states, is_podman) => ended.map_err(|it| it.to_string()),
        }
    }

    async fn list_periodically(
        &self,
        states: &Mutex<HashMap<String, String>>,
        is_podman: bool,
    ) -> Result<Infallible, RequestError> {
        let (path, interval) = if is_podman {
            ("/containers/json?all=1", PODMAN_INTERVAL)
        } else {
            ("/containers/json", FULL_INTERVAL)
        };
        let mut full_at = clock::now();
        loop {
            let listed: Vec<Summary> = self.engine.get(path).await?;
            let living = listed.into_iter().filter(|it| Phase::of(&it.state) != Phase::Ended);
            let new: HashMap<_, _> = living.map(|it| (it.id, it.state)).collect();
            let old = std::mem::replace(&mut *states.lock(), new.clone());
            let is_full = full_at <= clock::now();
            if is_full {
                full_at = clock::now() + FULL_INTERVAL;
            }
            let changed = new
                .iter()
                .filter(|(id, state)| is_full || old.get(*id) != Some(state))
                .map(|(id, _)| id.clone());
            let missing = self.registry.containers().into_iter().filter(|it| !new.contains_key(it));
            changed.for_each(|id| self.post(&id, "", ""));
            missing.for_each(|id| self.post(&id, MISSING, ""));
            sleep(interval).await;
        }
    }

    /// Stands in for the engine: with `live-restore`, containers go on serving without it. A connection says
    /// nothing about a container that was not passing, so those stay as they are.
    async fn probe_instances(&self) -> Infallible {
        let ids = self.registry.passing();
        loop {
            join_all(ids.iter().map(|it| self.probe(it))).await;
            sleep(PROBE_INTERVAL).await;
        }
    }

    async fn probe(&self, id: &ServiceId) {
        let Some(service) =
            self.registry.local.state().service(id).filter(|it| !it.has_tag("udp")).cloned()
        else {
            return;
        };
        let target = SocketAddr::new(service.address.ip().unwrap_or(self.host.ip), service.port);
        let mut is_open = accepts_connections(target).await;
        if !is_open {
            // An engine that starts closes the published ports for a moment, while it sets them up again.
            sleep(PROBE_INTERVAL / 2).await;
            is_open = accepts_connections(target).await;
        }
        let (status, verb) = if is_open {
            (Status::Passing, "accepts")
        } else {
            (Status::Critical, "does not accept")
        };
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
