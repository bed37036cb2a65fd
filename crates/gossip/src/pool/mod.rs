//! One pool: the task that drives its protocol, and what other parts hold of it.
//!
//! [`Pool`] is that; it puts commands into the bounded queue of the one task (`driver`) and reads
//! what that task publishes. Streams have tasks of their own (`serve` for those that come in,
//! `exchange` for those that go out), which ask the one task for this node's state and hand it
//! the other's.
//!
//! **Invariant**: only the driver changes the protocol's state. Others look into it for an instant
//! (coordinates, figures), under a lock that no task holds while waiting.
//!
//! **Invariant**: once a leave has been told, or the agent stops, the pool answers nothing more.

mod backlog;
mod config;
mod counts;
mod driver;
mod exchange;
mod gate;
mod join;
mod keys;
mod limit;
mod outgoing;
mod presence;
mod serve;
mod shared;

use std::net::SocketAddr;
use std::sync::Arc;
use std::time::Duration;

use tokio::sync::oneshot::Sender;
use tokio::sync::{broadcast, watch};

pub use config::{Config, Scope};
pub use join::{JoinOutcome, RetryError, Target, reasons, retry_join};
pub use keys::KeyReport;
pub use outgoing::JoinFailure;

use super::admission::Admission;
use super::coordinate::Coordinate;
use super::serf::{self, Input, KeyOperation, LamportTime, Outcome, Query, Tags, UserEvent};
use super::snapshot::Store;
use super::swim::{self, Verdict, WitnessInput};
use herald_base::metrics::Metrics;
use herald_base::task::Tasks;
use herald_types::Member;

use driver::Driver;
use shared::{Command, Shared};

/// Why a pool does not start. Nothing of it is left running.
#[derive(Debug, thiserror::Error)]
pub enum StartError {
    /// Another program may have the port.
    #[error("cannot listen on {address} for gossip: {source}")]
    Bind {
        /// Where.
        address: SocketAddr,
        /// Why not.
        source: std::io::Error,
    },
    /// The tags are too long.
    #[error(transparent)]
    Tags(#[from] serf::SerfError),
    /// A file of the pool cannot be read or written.
    #[error("cannot use {path}: {source}")]
    File {
        /// Which.
        path: String,
        /// Why not.
        source: std::io::Error,
    },
}

/// Why the pool did not do something. Nothing was changed.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub enum PoolError {
    /// The protocol refuses.
    #[error(transparent)]
    Serf(#[from] serf::SerfError),
    /// The agent is stopping.
    #[error("the agent is stopping")]
    Stopped,
}

/// A running pool. Clones share it.
#[derive(Clone, derive_more::Debug)]
#[debug("Pool({:?}, {})", shared.scope, shared.address)]
pub struct Pool {
    shared: Arc<Shared>,
}

impl Pool {
    /// Binds the sockets and starts the pool; joins only the members that the snapshot knows.
    ///
    /// # Errors
    /// [`StartError`].
    pub fn start(
        config: Config,
        admission: Arc<dyn Admission>,
        metrics: &Metrics,
        tasks: &Tasks,
    ) -> Result<Self, StartError> {
        let store = config.snapshot.as_ref().map(|path| {
            Store::open(path, config.rejoin_after_leave).map_err(|source| StartError::File {
                path: path.display().to_string(),
                source,
            })
        });
        let driver = Driver::start(config, admission, store.transpose()?, metrics, tasks)?;
        let shared = Arc::clone(&driver.shared);
        shared.tasks.spawn(driver.run());
        Ok(Self { shared })
    }

    /// Address that it listens on.
    pub fn address(&self) -> SocketAddr {
        self.shared.address
    }

    /// Name of this agent in the pool.
    pub fn name(&self) -> &str {
        &self.shared.name
    }

    /// Whether it knew other members when the agent last stopped, and so rejoins them by itself.
    pub fn rejoins(&self) -> bool {
        self.shared.rejoins
    }

    /// All members in the order of their names, as last published; never waits.
    pub fn members(&self) -> Arc<[Member]> {
        Arc::clone(&self.shared.members.load())
    }

    /// Changes whenever the members do.
    pub fn members_changed(&self) -> watch::Receiver<u64> {
        self.shared.changed.subscribe()
    }

    /// User events from now on. A slow receiver misses the oldest.
    pub fn events(&self) -> broadcast::Receiver<UserEvent> {
        self.shared.events.subscribe()
    }

    /// Joins the agents at `targets`: names are looked up, each address is tried. Looks first, and
    /// joins only if the admission lets it. Takes at most the stream's deadline for each of the
    /// two.
    pub async fn join(&self, targets: &[Target], ignore_old: bool) -> JoinOutcome {
        join::join(&self.shared, targets, ignore_old).await
    }

    /// Announces that this node leaves, and waits until that has spread.
    ///
    /// # Errors
    /// The agent is stopping already.
    pub async fn leave(&self) -> Result<(), PoolError> {
        self.ask(Command::Leave).await
    }

    /// Declares that a failed member has left; `prune` forgets it at once.
    ///
    /// # Errors
    /// No member has that name.
    pub async fn force_leave(&self, node: &str, prune: bool) -> Result<(), PoolError> {
        let node = node.to_owned();
        let forced = self.apply(Input::ForceLeave { node, prune });
        forced.await.map(drop)
    }

    /// Tells all members something.
    ///
    /// # Errors
    /// It is too long.
    pub async fn fire(
        &self,
        name: &str,
        payload: &[u8],
        coalesce: bool,
    ) -> Result<LamportTime, PoolError> {
        let input = Input::Fire {
            name: name.to_owned(),
            payload: payload.to_owned(),
            coalesce,
        };
        Ok(match self.apply(input).await? {
            Outcome::Fired(time) => time,
            Outcome::Done | Outcome::Asked(_) => 0,
        })
    }

    /// Has all members, this one too, do something with their keys, and waits for their answers.
    ///
    /// # Errors
    /// The agent is stopping.
    pub async fn keys(
        &self,
        operation: KeyOperation,
        relay_factor: u8,
    ) -> Result<KeyReport, PoolError> {
        let query = Query::keys(&operation, relay_factor);
        let asked = self.ask(|reply| Command::Query(query, reply)).await?;
        Ok(keys::report(asked?))
    }

    /// Other tags for this node.
    ///
    /// # Errors
    /// They are too long.
    pub async fn set_tags(&self, tags: Tags) -> Result<(), PoolError> {
        self.apply(Input::SetTags(tags)).await.map(drop)
    }

    /// This node's coordinate.
    pub fn coordinate(&self) -> Coordinate {
        self.shared.protocol().coordinate()
    }

    /// The coordinate of a member as this node last heard it.
    pub fn coordinate_of(&self, name: &str) -> Option<Coordinate> {
        self.shared.protocol().coordinate_of(name)
    }

    /// Estimates the round-trip time from this node to a member.
    pub fn round_trip(&self, name: &str) -> Option<Duration> {
        Some(self.coordinate().distance(&self.coordinate_of(name)?))
    }

    /// Whether this name is known as that of a former member.
    pub fn was_member(&self, name: &str) -> bool {
        self.shared.protocol().was_member(name)
    }

    /// Whether no member has been heard for so long that this agent is cut off, or alone.
    pub fn is_silent(&self) -> bool {
        self.shared.protocol().swim().is_silent(self.shared.now())
    }

    /// Whether `member` answers a ping over TCP within a second, whatever its status is.
    pub async fn answers(&self, member: &Member) -> bool {
        let address = SocketAddr::new(member.address, member.port);
        presence::answers(&self.shared, &member.name, address).await
    }

    /// Subscribes to this server's verdicts on which members are reachable. A slow receiver misses
    /// the oldest.
    pub fn verdicts(&self) -> broadcast::Receiver<Verdict> {
        self.shared.verdicts.subscribe()
    }

    /// Gives this server work as a witness. Does nothing once the agent stops.
    pub async fn witness(&self, input: WitnessInput) {
        let input = swim::Input::Witness(input);
        self.shared.feed(Input::Swim(input)).await;
    }

    /// Whether an agent at `ip` was refused the name of another one, which answers.
    pub fn refuses(&self, name: &str, ip: std::net::IpAddr) -> bool {
        self.shared.protocol().swim().refuses(name, ip)
    }

    /// Whether packets are encrypted.
    pub fn encrypted(&self) -> bool {
        self.shared.keyring.load().is_some()
    }

    /// Figures for people (`info`), by name.
    pub fn figures(&self) -> Vec<(String, String)> {
        let figures = self.shared.protocol().figures();
        let figures = figures.into_iter();
        let mut figures: Vec<_> = figures
            .map(|(name, value)| (name.to_owned(), value.to_string()))
            .collect();
        figures.push(("encrypted".to_owned(), self.encrypted().to_string()));
        figures
    }

    async fn apply(&self, input: Input<'static>) -> Result<Outcome, PoolError> {
        Ok(self.ask(|reply| Command::Apply(input, reply)).await??)
    }

    async fn ask<T>(&self, command: impl FnOnce(Sender<T>) -> Command) -> Result<T, PoolError> {
        self.shared.ask(command).await.ok_or(PoolError::Stopped)
    }
}
