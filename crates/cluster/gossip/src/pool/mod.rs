//! A running gossip pool: the task that drives the protocol, and the handle that other components
//! use.
//!
//! [`Pool`] is the handle. It sends commands to the bounded queue of the `driver` task and reads
//! what that task publishes. Each TCP stream runs in its own task, which gets the local state from
//! the driver and passes the peer's state back. The module `inbound` serves the streams that peers
//! open, and `exchange` opens streams to peers.
//!
//! **Invariant**: only the driver changes the protocol state. Other tasks read it briefly
//! (coordinates, statistics) under a lock that no task holds while waiting.
//!
//! **Invariant**: once a leave has propagated or the agent stops, the pool no longer responds.

mod allowlist;
mod backlog;
mod config;
mod driver;
mod error;
mod exchange;
mod inbound;
mod join;
mod keys;
mod liveness;
mod log_limit;
mod metrics;
mod outgoing;
mod retry;
mod shared;

use std::net::SocketAddr;
use std::sync::Arc;
use std::time::Duration;

use tokio::sync::oneshot::Sender;
use tokio::sync::{broadcast, watch};

pub use config::{GossipPoolConfig, Scope};
pub use error::{JoinFailure, PoolError, StartError};
pub use join::{JoinOutcome, JoinTarget, format_join_failures};
pub use keys::KeyReport;
pub use retry::{RetryError, retry_join};

use super::admission::Admission;
use super::coordinate::Coordinate;
use super::keyring::Keyring;
use super::serf::{Input, KeyOperation, LamportTime, Outcome, Query, UserEvent};
use super::snapshot::SnapshotFile;
use super::swim::{self, FastProbeInput, Reachability};
use herald_runtime::metrics::Metrics;
use herald_runtime::task::Tasks;
use herald_types::Member;

use driver::Driver;
use shared::{Command, Shared};

/// A handle to a running pool. Clones share the pool.
#[derive(Clone, derive_more::Debug)]
#[debug("Pool({:?}, {})", shared.scope, shared.address)]
pub struct Pool {
    shared: Arc<Shared>,
}

impl Pool {
    /// Binds the sockets and starts the pool. The pool rejoins the members that its snapshot file
    /// recorded before the restart. To join any others, call [`Pool::join`].
    ///
    /// # Errors
    /// [`StartError`].
    pub fn start(
        config: GossipPoolConfig,
        admission: Arc<dyn Admission>,
        metrics: &Metrics,
        tasks: &Tasks,
    ) -> Result<Self, StartError> {
        // Open the snapshot before the driver starts, so that a failure leaves no task running.
        let snapshot_file = open_snapshot(&config)?;
        let driver = Driver::start(config, admission, snapshot_file, metrics, tasks)?;
        let shared = Arc::clone(&driver.shared);
        shared.tasks.spawn_named("gossip", driver.run());
        Ok(Self { shared })
    }

    /// Returns the address that the pool listens on.
    pub fn address(&self) -> SocketAddr {
        self.shared.address
    }

    /// Returns this agent's name in the pool.
    pub fn name(&self) -> &str {
        &self.shared.name
    }

    /// Whether the pool had other members when the agent last stopped, and so rejoins them
    /// automatically.
    pub fn rejoins(&self) -> bool {
        self.shared.rejoins
    }

    /// Returns the last published members, sorted by name. Never blocks.
    pub fn members(&self) -> Arc<[Member]> {
        Arc::clone(&self.shared.members.load())
    }

    /// Returns a receiver that is notified whenever the members change. Its value counts how often
    /// the member list has been published.
    pub fn members_changed(&self) -> watch::Receiver<u64> {
        self.shared.changed.subscribe()
    }

    /// Subscribes to user events. A receiver that falls behind loses the oldest events.
    pub fn subscribe_events(&self) -> broadcast::Receiver<UserEvent> {
        self.shared.events.subscribe()
    }

    /// Joins the agents at `targets`, resolving names and trying every address. Each join first
    /// inspects the remote pool, by fetching its members without revealing this node, and proceeds
    /// only if the admission rules allow it. The inspection and the join each take at most the
    /// configured `stream_timeout`. With `ignore_old`, user events from before the join are not
    /// delivered.
    pub async fn join(&self, targets: &[JoinTarget], ignore_old: bool) -> JoinOutcome {
        join::join(&self.shared, targets, ignore_old).await
    }

    /// Announces that this node is leaving, and waits until that has propagated.
    ///
    /// # Errors
    /// The agent is already stopping.
    pub async fn leave(&self) -> Result<(), PoolError> {
        self.call(Command::Leave).await
    }

    /// Marks a failed member as left. With `prune`, also removes it immediately. This works even if
    /// the member is missing from this agent's member list.
    ///
    /// # Errors
    /// The agent is leaving or stopping.
    pub async fn force_leave(&self, node: &str, prune: bool) -> Result<(), PoolError> {
        self.apply(Input::ForceLeave { node: node.to_owned(), prune }).await?;
        Ok(())
    }

    /// Broadcasts a user event to all members and returns its Lamport time. With `coalesce`, a
    /// newer event with the same name supersedes this one.
    ///
    /// # Errors
    /// The event is too large.
    pub async fn fire_event(
        &self,
        name: &str,
        payload: &[u8],
        coalesce: bool,
    ) -> Result<LamportTime, PoolError> {
        let input =
            Input::FireEvent { name: name.to_owned(), payload: payload.to_owned(), coalesce };
        Ok(match self.apply(input).await? {
            Outcome::EventFired(time) => time,
            // `FireEvent` never has these outcomes.
            Outcome::Done | Outcome::QuerySent(_) => 0,
        })
    }

    /// Runs a keyring operation on all members, including this one, and collects their responses.
    /// Each response is also relayed through `relay_factor` other members.
    ///
    /// # Errors
    /// The agent is stopping.
    pub async fn keyring_operation(
        &self,
        operation: KeyOperation,
        relay_factor: u8,
    ) -> Result<KeyReport, PoolError> {
        let query = Query::for_key_operation(&operation, relay_factor);
        let responses = self.call(|reply| Command::Query(query, reply)).await?;
        Ok(keys::build_report(responses?))
    }

    /// Replaces this member's keys, in a pool with `has_managed_keys`. They are not saved.
    pub fn replace_keyring(&self, keyring: Keyring) {
        self.shared.keyring.store(Some(Arc::new(keyring)));
    }

    /// Sets one of this node's tags, or removes it if `value` is `None`.
    ///
    /// # Errors
    /// The encoded tags are too long.
    pub async fn set_tag(&self, name: &str, value: Option<&str>) -> Result<(), PoolError> {
        let input = Input::SetTag { name: name.to_owned(), value: value.map(str::to_owned) };
        self.apply(input).await?;
        Ok(())
    }

    /// Returns this node's coordinate.
    pub fn coordinate(&self) -> Coordinate {
        self.shared.protocol().coordinate()
    }

    /// Returns the last coordinate received from a member.
    pub fn coordinate_of(&self, name: &str) -> Option<Coordinate> {
        self.shared.protocol().coordinate_of(name)
    }

    /// Estimates the round-trip time from this node to a member.
    pub fn round_trip(&self, name: &str) -> Option<Duration> {
        let own = self.coordinate();
        let other = self.coordinate_of(name)?;
        Some(own.distance(&other))
    }

    /// Whether the node `name`, which is missing from this agent's member list, has been forced to
    /// leave in the last few minutes.
    pub fn was_forced_out(&self, name: &str) -> bool {
        self.shared.protocol().was_forced_out(name)
    }

    /// Whether `name` is known to be a former member.
    pub fn was_member(&self, name: &str) -> bool {
        self.shared.protocol().was_member(name)
    }

    /// Whether this agent has heard from no member for so long that it must be partitioned or
    /// alone.
    pub fn is_isolated(&self) -> bool {
        self.shared.protocol().swim().is_isolated(self.shared.now())
    }

    /// Whether `member` acks a TCP ping within a second. It is pinged whatever its status in the
    /// pool.
    pub async fn responds_to_ping(&self, member: &Member) -> bool {
        let address = SocketAddr::new(member.address, member.port);
        liveness::responds_to_ping(&self.shared, &member.name, address).await
    }

    /// Whether `member` acks a UDP ping within a second. The ping is sent from a temporary socket
    /// rather than from the pool's, and changes nothing in the pool.
    pub async fn responds_to_udp_ping(&self, member: &Member) -> bool {
        let address = SocketAddr::new(member.address, member.port);
        liveness::responds_to_udp_ping(&self.shared, &member.name, address).await
    }

    /// Subscribes to the results of this server's fast prober, which pings a member after a sign of
    /// failure to find out quickly whether it is reachable. A receiver that falls behind loses the
    /// oldest results.
    pub fn subscribe_reachability(&self) -> broadcast::Receiver<Reachability> {
        self.shared.reachability.subscribe()
    }

    /// Sends an input to this server's fast prober. Does nothing once the agent is stopping.
    pub async fn fast_probe(&self, input: FastProbeInput) {
        let input = swim::Input::FastProbe(input);
        self.shared.feed(Input::Swim(input)).await;
    }

    /// Whether an agent at `ip` was denied the node name `name` because the member that has this
    /// name still responds.
    pub fn rejected_name_claim(&self, name: &str, ip: std::net::IpAddr) -> bool {
        self.shared.protocol().swim().rejected_name_claim(name, ip)
    }

    /// Whether packets are encrypted.
    pub fn is_encrypted(&self) -> bool {
        self.shared.keyring.load().is_some()
    }

    /// Returns the names and values of the statistics that `herald info` shows.
    pub fn stats(&self) -> Vec<(String, String)> {
        let numbers = self.shared.protocol().stats();
        let mut stats: Vec<_> = numbers
            .into_iter()
            .map(|(name, number)| (name.to_owned(), number.to_string()))
            .collect();
        stats.push(("encrypted".to_owned(), self.is_encrypted().to_string()));
        stats
    }

    /// Passes `input` to the protocol through the driver, and returns the outcome.
    async fn apply(&self, input: Input<'static>) -> Result<Outcome, PoolError> {
        let result = self.call(|reply| Command::Apply(input, reply)).await?;
        result.map_err(PoolError::Serf)
    }

    /// Sends a command to the driver and waits for the reply. `command` builds the command around
    /// the sender for that reply.
    async fn call<T>(&self, command: impl FnOnce(Sender<T>) -> Command) -> Result<T, PoolError> {
        self.shared.call(command).await.ok_or(PoolError::Stopped)
    }
}

/// Opens the pool's snapshot file, if it is configured to have one.
fn open_snapshot(config: &GossipPoolConfig) -> Result<Option<SnapshotFile>, StartError> {
    let Some(path) = &config.snapshot else {
        return Ok(None);
    };
    match SnapshotFile::open(path, config.rejoin_after_leave) {
        Ok(file) => Ok(Some(file)),
        Err(source) => Err(StartError::File { path: path.display().to_string(), source }),
    }
}
