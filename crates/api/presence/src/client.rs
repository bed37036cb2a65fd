//! The agent's side: finds a server, stays connected, and publishes what the server says.

use std::collections::{BTreeMap, VecDeque};
use std::net::SocketAddr;
use std::sync::Arc;
use std::time::Duration;

use futures_util::StreamExt as _;
use futures_util::stream::FuturesUnordered;
use itertools::Itertools as _;
use parking_lot::Mutex;
use tokio::sync::{Notify, broadcast, watch};
use tokio::time::{sleep, timeout};

use herald_api::methods::members::{MemberRecord, member_without_gossip};
use herald_api::{Api, Servers, TokenKind};
use herald_gossip::serf::UserEvent;
use herald_gossip::tags;
use herald_rpc::PoolConfig;
use herald_runtime::clock;
use herald_runtime::retry::{Backoff, FailureLog};
use herald_types::{Datacenter, Member, MemberStatus, Node};

use crate::link::{Link, LinkError};
use crate::protocol::{Event, FAILURE_TIMEOUT, Hello, Notice, Status};

/// Idle time after which a server is pinged, and how long it may then take to respond. Their sum
/// leaves time to reach another server before the node fails.
const PING_INTERVAL: Duration = Duration::from_secs(2);
const PING_TIMEOUT: Duration = Duration::from_secs(3);
/// Timeout for a connection and its TLS handshake.
const DIAL_TIMEOUT: Duration = Duration::from_secs(5);
/// Idle connections and streams take a server's memory and count against its limits. After an
/// outage, each agent has a connection to every server.
const IDLE_TIMEOUT: Duration = Duration::from_secs(10);
const MAX_IDLE_STREAMS: usize = 2;
/// How long an attempt runs alone before the next server is tried beside it.
const ATTEMPT_DELAY: Duration = Duration::from_millis(1_500);
/// The same for the server that was just lost. It responds at once after a reset, or not at all.
const REOPEN_DELAY: Duration = Duration::from_millis(250);
/// The shortest and the longest delay after all servers have failed.
const MIN_BACKOFF: Duration = Duration::from_millis(50);
const MAX_BACKOFF: Duration = Duration::from_secs(3);
/// A stream that has lasted this long resets the backoff.
const STABLE_AFTER: Duration = Duration::from_secs(1);
/// Longest interval at which a connected agent of a small cluster considers another server.
const MOVE_INTERVAL: Duration = Duration::from_secs(4);
/// How many events are queued, and how many are remembered in order to drop duplicates.
const MAX_EVENTS: usize = 256;

/// Returns `config` with timeouts that detect a dead server in seconds, as gossip otherwise would.
pub fn pool_config(config: &PoolConfig) -> PoolConfig {
    let mut config = config.clone();
    config.dial_timeout = DIAL_TIMEOUT;
    config.idle_timeout = IDLE_TIMEOUT;
    config.max_idle_streams = MAX_IDLE_STREAMS;
    config.mux.ping_interval = PING_INTERVAL;
    config.mux.peer_timeout = PING_TIMEOUT;
    config
}

/// What an agent has to do about its registrations.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum SyncKind {
    /// The catalog may have lost some, so all must be compared.
    Full,
    /// A leader is within reach again, so a failed sync should be retried now.
    Retry,
}

/// The membership of an agent without gossip.
#[derive(derive_more::Debug)]
#[debug("Presence({})", own.name)]
pub struct Presence {
    own: Member,
    /// The addresses that the operator has configured.
    seeds: watch::Sender<Vec<SocketAddr>>,
    known: Mutex<Known>,
    members_changed: watch::Sender<u64>,
    events: broadcast::Sender<UserEvent>,
    full_sync: Notify,
    retry_sync: Notify,
}

/// What the servers have said.
#[derive(Default)]
struct Known {
    servers: Vec<Member>,
    node_count: u64,
    /// Whether the agent is connected, and the leader knows.
    is_monitored: bool,
    epoch: Option<u64>,
    was_registered: bool,
    recent_events: VecDeque<UserEvent>,
}

/// The task of [`Presence::run`].
struct Client<'a> {
    presence: &'a Presence,
    api: &'a Api,
    servers: &'a Servers,
}

impl Presence {
    /// Creates the membership of the agent whose catalog entry is `node`. Returns `None` unless
    /// [`Node::lacks_gossip`] holds, and the node has an IP address.
    pub fn new(node: &Node, datacenter: &Datacenter) -> Option<Self> {
        Some(Self {
            own: member_without_gossip(node, datacenter)?,
            seeds: watch::Sender::default(),
            known: Mutex::default(),
            members_changed: watch::Sender::new(0),
            events: broadcast::Sender::new(MAX_EVENTS),
            full_sync: Notify::new(),
            retry_sync: Notify::new(),
        })
    }

    /// Sets the RPC addresses that are tried besides those that servers have advertised.
    pub fn set_seeds(&self, seeds: Vec<SocketAddr>) {
        self.seeds.send_replace(seeds);
    }

    /// Returns the seeds, and the RPC addresses that servers have advertised.
    pub fn all_addresses(&self) -> Vec<SocketAddr> {
        let advertised = self.advertised().into_iter().map(|server| server.address);
        self.seeds().into_iter().chain(advertised).unique().collect()
    }

    fn seeds(&self) -> Vec<SocketAddr> {
        self.seeds.borrow().clone()
    }

    /// Returns whether a server has ever accepted the agent.
    pub fn has_joined(&self) -> bool {
        self.known.lock().epoch.is_some()
    }

    /// Returns whether the agent is connected to a server that reports it to the leader.
    pub fn is_monitored(&self) -> bool {
        self.known.lock().is_monitored
    }

    /// Returns the servers, as a server has last listed them, and this agent.
    pub fn members(&self) -> Arc<[Member]> {
        self.known.lock().servers.iter().chain([&self.own]).cloned().collect()
    }

    /// Returns a receiver that is notified whenever [`Presence::members`] changes.
    pub fn members_changed(&self) -> watch::Receiver<u64> {
        self.members_changed.subscribe()
    }

    /// Returns the number of nodes in the catalog, rounded up to a power of two; 0 if unknown.
    pub fn node_count(&self) -> usize {
        self.known.lock().node_count.try_into().unwrap_or(usize::MAX)
    }

    /// Subscribes to user events. Those that are fired while the agent has no server are lost.
    pub fn subscribe_events(&self) -> broadcast::Receiver<UserEvent> {
        self.events.subscribe()
    }

    /// Waits until the agent's registrations need a sync. Only one task may call this.
    pub async fn sync_needed(&self) -> SyncKind {
        tokio::select! {
            () = self.full_sync.notified() => SyncKind::Full,
            () = self.retry_sync.notified() => SyncKind::Retry,
        }
    }

    /// Stays connected, with the agent token of `api`, and keeps `servers` current. Never returns.
    pub async fn run(&self, api: &Api, servers: &Servers) {
        // The wait cannot fail, because `self` has the sender.
        drop(self.seeds.subscribe().wait_for(|seeds| !seeds.is_empty()).await);
        servers.set(&self.seeds(), &[]);
        Client { presence: self, api, servers }.run().await;
    }

    fn advertised(&self) -> Vec<tags::Server> {
        self.known.lock().servers.iter().filter_map(tags::Server::from_member).collect()
    }

    /// Returns whether `address` leads to a server through a load balancer or a forwarded port.
    fn is_proxy(&self, address: SocketAddr) -> bool {
        self.advertised().iter().all(|server| server.address != address)
    }

    /// Returns the addresses for the agent's calls while it is connected to `current`.
    fn usable_servers(&self, current: SocketAddr) -> Vec<SocketAddr> {
        if self.is_proxy(current) {
            // The agent may have no route to the addresses that the servers advertise.
            return self.seeds();
        }
        let mut advertised = self.advertised();
        advertised
            .retain(|server| server.status == MemberStatus::Alive || server.address == current);
        advertised.iter().map(|server| server.address).collect()
    }

    fn receive_status(&self, status: Status) {
        let mut known = self.known.lock();
        if !status.is_registered || known.epoch.is_some_and(|epoch| epoch != status.epoch) {
            self.full_sync.notify_one();
        } else if status.is_monitored && !known.is_monitored {
            self.retry_sync.notify_one();
        }
        known.epoch = Some(status.epoch);
        known.is_monitored = status.is_monitored;
        known.was_registered |= status.is_registered;
        known.node_count = status.node_count;

        let servers: Vec<_> = status.servers.into_iter().filter_map(MemberRecord::parse).collect();
        if servers != known.servers {
            known.servers = servers;
            self.members_changed.send_modify(|count| *count += 1);
        }
    }

    fn receive_event(&self, event: Event<'_>) {
        let Event { time, name, payload } = event;
        let event = UserEvent { time, name, payload: payload.0.into_owned(), coalesce: false };
        let recent = &mut self.known.lock().recent_events;
        // During a move, both servers send the same events.
        if recent.contains(&event) {
            return;
        }
        recent.truncate(MAX_EVENTS - 1);
        recent.push_front(event.clone());
        // Nobody listens until the agent has started.
        drop(self.events.send(event));
    }
}

impl Client<'_> {
    async fn run(&self) {
        let mut backoff = Backoff::new(MIN_BACKOFF, MAX_BACKOFF);
        let mut failure_log = FailureLog::default();
        let mut previous = None;
        let mut disconnected_at = clock::now();
        let mut min_delay = Duration::ZERO;
        loop {
            match self.connect(previous.take(), ATTEMPT_DELAY.max(min_delay)).await {
                Ok(link) => {
                    failure_log.reset();
                    let connected_at = clock::now();
                    previous = Some(self.stay_connected(link).await);
                    disconnected_at = clock::now();
                    if connected_at.elapsed() >= STABLE_AFTER {
                        backoff.reset();
                    }
                }
                Err(failures) => {
                    let reasons = failures
                        .iter()
                        .map(|(server, error)| format!("{server}: {error}"))
                        .join("; ");
                    failure_log.failed_with(&reasons, || {
                        tracing::warn!(
                            "cannot join a server on its RPC port, will retry: {reasons}"
                        );
                    });
                    // The seeds may have changed, and other calls may succeed with other tokens.
                    self.servers.set(&self.presence.all_addresses(), &[]);
                }
            }

            // By then the node has either failed, or all agents are looking for a server. Haste
            // would only multiply the servers' work.
            min_delay = if disconnected_at.elapsed() >= FAILURE_TIMEOUT {
                self.servers.rotation().reconnect_delay()
            } else {
                Duration::ZERO
            };
            sleep(with_jitter(backoff.next_delay()).max(min_delay)).await;
        }
    }

    /// Returns how long to wait before turning away from `server`, as its other agents may do too.
    fn delay_before_leaving(&self, server: SocketAddr) -> Duration {
        // A proxy can fail while its server lives, and may lead to the same server several times.
        // The agent then needs all its time.
        if self.presence.is_proxy(server) {
            return Duration::ZERO;
        }
        self.servers.rotation().reconnect_delay()
    }

    /// Returns every address that may be a server's, the most promising first.
    fn candidates(&self, first: Option<SocketAddr>) -> Vec<SocketAddr> {
        let in_use = self.servers.rotation().in_order();
        first.into_iter().chain(in_use).chain(self.presence.all_addresses()).unique().collect()
    }

    /// Returns the first stream that a server accepts, or else all errors. Starts with `previous`.
    async fn connect(
        &self,
        previous: Option<SocketAddr>,
        attempt_delay: Duration,
    ) -> Result<Link, BTreeMap<SocketAddr, LinkError>> {
        let mut candidates = self.candidates(previous).into_iter();
        let mut delay = if previous.is_some() { REOPEN_DELAY } else { attempt_delay };
        let mut attempts = FuturesUnordered::new();
        let mut failures = BTreeMap::new();
        loop {
            if let Some(server) = candidates.next() {
                attempts.push(async move { (server, self.open(server).await) });
            }
            match timeout(delay, attempts.next()).await {
                Ok(Some((_, Ok(link)))) => return Ok(link),
                Ok(Some((server, Err(error)))) => {
                    // A refusal suggests that the server has died. A silent one may be alive and
                    // report this agent as lost, which leaves no time to wait.
                    if previous == Some(server) && error.is_refusal() && attempts.is_empty() {
                        sleep(self.delay_before_leaving(server)).await;
                    }
                    failures.insert(server, error);
                }
                Ok(None) => return Err(failures),
                Err(_elapsed) => {}
            }
            delay = attempt_delay;
        }
    }

    async fn open(&self, server: SocketAddr) -> Result<Link, LinkError> {
        let own = &self.presence.own;
        let token = self.api.access().tokens.get(TokenKind::Agent);
        let hello = Hello {
            datacenter: self.api.datacenter().to_string(),
            token: token.as_deref().unwrap_or_default().to_owned(),
            node: own.name.clone(),
            id: tags::node_id(own).map(|id| id.to_string()).unwrap_or_default(),
            is_returning: self.presence.known.lock().was_registered,
        };
        Box::pin(Link::open(self.servers, server, &hello)).await
    }

    /// Uses `link` and its successors until one fails. Returns the server of that one.
    async fn stay_connected(&self, mut link: Link) -> SocketAddr {
        loop {
            let server = link.server;
            tracing::info!("connected to the server at {server}");
            let on_notice = |notice: Notice<'_>| self.receive(server, notice);
            on_notice(Notice { status: Some(std::mem::take(&mut link.first_status)), event: None });
            let next = tokio::select! {
                next = self.find_better_server(server) => next,
                Err(error) = link.run(on_notice) => {
                    tracing::info!("lost the server at {server}: {error}");
                    self.presence.known.lock().is_monitored = false;
                    return server;
                }
            };
            link.close(on_notice).await;
            let Some(next) = next else {
                // Only a new connection can reach another server.
                self.servers.set(&self.presence.seeds(), &[server]);
                return server;
            };
            link = next;
        }
    }

    fn receive(&self, server: SocketAddr, notice: Notice<'_>) {
        if let Some(status) = notice.status {
            self.presence.receive_status(status);
            self.servers.rotation().set_node_count(self.presence.node_count());
            self.servers.set(&self.presence.usable_servers(server), &[]);
        }
        if let Some(event) = notice.event {
            self.presence.receive_event(event);
        }
    }

    /// Opens a stream to another server once the leader no longer hears from `current`, or the
    /// agent's calls have moved. Following them leaves the agent with a single connection.
    /// Returns `None` if the only hope is another server behind the same address.
    async fn find_better_server(&self, current: SocketAddr) -> Option<Link> {
        let rotation = self.servers.rotation();
        loop {
            sleep(with_jitter(MOVE_INTERVAL) + self.delay_before_leaving(current)).await;
            let mut candidates = if self.presence.is_monitored() {
                Vec::from_iter(rotation.first())
            } else {
                self.candidates(None)
            };
            candidates.retain(|server| *server != current);
            for server in candidates {
                match self.open(server).await {
                    Ok(link) if link.first_status.is_monitored => return Some(link),
                    Ok(link) => link.close(|_| {}).await,
                    Err(error) => tracing::debug!("cannot move to the server at {server}: {error}"),
                }
                rotation.mark_failed(server);
            }
            let was_registered = self.presence.known.lock().was_registered;
            if was_registered && !self.presence.is_monitored() && self.presence.is_proxy(current) {
                return None;
            }
        }
    }
}

/// Shortens `delay` by up to a half, so that agents do not act in lockstep.
fn with_jitter(delay: Duration) -> Duration {
    delay.mul_f64(rand::random_range(0.5..1.0))
}

#[cfg(test)]
mod tests {
    use futures_util::FutureExt as _;

    use herald_types::{Address, Meta, NO_GOSSIP_KEY, NodeId};

    use super::*;

    fn presence() -> Presence {
        let node = Node {
            id: Some(NodeId::from_u128(1)),
            meta: Meta::from_pairs([(NO_GOSSIP_KEY.to_owned(), "0.2.0".to_owned())]),
            ..Node::new("c1".parse().unwrap(), Address::from_text("10.0.0.1"))
        };
        Presence::new(&node, &"dc1".parse().unwrap()).unwrap()
    }

    #[test]
    fn full_sync_follows_only_a_lost_node_or_a_new_epoch() {
        let presence = presence();
        let sync_after = |status| {
            presence.receive_status(status);
            presence.sync_needed().now_or_never()
        };
        let normal = || Status { is_registered: true, is_monitored: true, ..Status::default() };

        assert_eq!(sync_after(normal()), Some(SyncKind::Retry));
        assert_eq!(sync_after(normal()), None);
        assert_eq!(sync_after(Status { is_monitored: false, ..normal() }), None);
        assert_eq!(sync_after(normal()), Some(SyncKind::Retry));
        assert_eq!(sync_after(Status { is_registered: false, ..normal() }), Some(SyncKind::Full));
        assert_eq!(sync_after(Status { epoch: 1, ..normal() }), Some(SyncKind::Full));
    }

    #[test]
    fn event_from_two_servers_is_delivered_once() {
        let presence = presence();
        let events = presence.subscribe_events();

        for time in [1, 2, 1] {
            presence.receive_event(Event { time, ..Event::default() });
        }

        assert_eq!(events.len(), 2);
    }
}
