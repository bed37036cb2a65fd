//! The agent's side of its subscription. One task keeps a connection to the server that the agent's
//! calls go to, for as long as there is a channel.

mod channel;
mod connection;
mod connector;

use std::net::SocketAddr;
use std::sync::Arc;
use std::time::Duration;

use parking_lot::Mutex;
use rand::RngExt as _;
use tokio::sync::watch;
use tokio::time::{sleep, timeout};

use herald_rpc::{Rotation, Subscribed};
use herald_runtime::clock;
use herald_runtime::retry::Backoff;
use herald_runtime::task::Tasks;
use herald_store::stored::StoredError;
use herald_types::TokenSecret;

pub use self::channel::{Batch, Channel, Event, Interruption};
use self::connection::{Connection, ConnectionError, Link};
pub use self::connector::{ConnectError, Connector};
use crate::protocol::HEARTBEAT_INTERVAL;

/// Delay after the first of several failures in a row.
const MIN_BACKOFF: Duration = Duration::from_millis(50);
/// A connection that has lasted this long resets the backoff.
const STABLE_AFTER: Duration = Duration::from_secs(5);
/// How often an agent checks whether servers without subscriptions have been replaced.
const UNSUPPORTED_RETRY_DELAY: Duration = Duration::from_secs(30);

/// An agent's subscription to the servers of one datacenter. Clones share it.
#[derive(Clone, derive_more::Debug)]
pub struct Subscription(#[debug(skip)] Arc<Shared>);

struct Shared {
    connector: Box<dyn Connector>,
    rotation: Arc<Rotation>,
    max_backoff: Duration,
    /// Each channel holds a receiver.
    link: watch::Sender<Link>,
    /// Whether the task runs. Channels are added under this lock.
    is_running: Mutex<bool>,
    tasks: Tasks,
}

impl Subscription {
    /// Creates a subscription that follows the first server of `rotation`, and waits at most
    /// `max_backoff` between attempts. It connects once it has a channel, and again
    /// [`Rotation::reconnect_delay`] after it has lost a server.
    pub fn new(
        connector: impl Connector,
        rotation: Arc<Rotation>,
        max_backoff: Duration,
        tasks: &Tasks,
    ) -> Self {
        Self(Arc::new(Shared {
            connector: Box::new(connector),
            rotation,
            max_backoff,
            link: watch::Sender::new(Link::Down),
            is_running: Mutex::new(false),
            tasks: tasks.clone(),
        }))
    }

    /// Adds a channel. `token` is called each time that the channel is opened at a server.
    pub fn channel(
        &self,
        token: impl Fn() -> Option<TokenSecret> + Send + Sync + 'static,
    ) -> Channel {
        let mut is_running = self.0.is_running.lock();
        let channel = Channel::new(self.0.link.subscribe(), Box::new(token));
        if !*is_running {
            *is_running = true;
            self.0.tasks.spawn_named("subscription", Box::pin(Arc::clone(&self.0).run()));
        }
        channel
    }

    /// Returns whether a server has accepted the subscription, and has not failed since.
    pub fn is_connected(&self) -> bool {
        matches!(*self.0.link.borrow(), Link::Up(_))
    }
}

impl Shared {
    /// Runs until the last channel has been dropped.
    async fn run(self: Arc<Self>) {
        loop {
            tokio::select! {
                () = self.stay_connected() => {}
                () = self.link.closed() => {}
            }
            self.link.send_replace(Link::Down);
            // A channel may have been added since.
            let mut is_running = self.is_running.lock();
            if self.link.is_closed() {
                *is_running = false;
                return;
            }
        }
    }

    /// Connects again and again. Never returns.
    async fn stay_connected(&self) {
        let mut backoff = Backoff::new(MIN_BACKOFF, self.max_backoff);
        loop {
            let Some(server) = self.rotation.first() else {
                self.rotation.wait_until(|rotation| !rotation.is_empty()).await;
                continue;
            };
            let started = clock::now();
            let result = self.follow(server).await;
            // An attempt that has timed out has lasted long too, but must not reset the backoff.
            let was_connected = !matches!(result, Err(ConnectionError::Connect(_)));
            if was_connected && started.elapsed() >= STABLE_AFTER {
                backoff.reset();
            }

            let known = self.rotation.all();
            let delay = match result {
                Ok(()) => continue,
                Err(
                    ConnectionError::Connect(ConnectError::Unsupported)
                    | ConnectionError::Decode(StoredError::Newer { .. }),
                ) => {
                    self.link.send_replace(Link::Unsupported);
                    UNSUPPORTED_RETRY_DELAY
                }
                Err(error) => {
                    tracing::debug!("the subscription at {server} has failed: {error}");
                    self.rotation.mark_failed(server);
                    // Unlike the backoff, this does not end when the list of servers changes,
                    // because all agents learn of that together.
                    if was_connected {
                        sleep(self.rotation.reconnect_delay()).await;
                    }
                    backoff.next_delay()
                }
            };
            // Jitter keeps the agents out of lockstep.
            let delay = delay.mul_f64(rand::rng().random_range(0.5..1.0));
            drop(
                timeout(delay, self.rotation.wait_until(|rotation| rotation.all() != known)).await,
            );
        }
    }

    /// Carries the channels' messages until that fails, or the agent prefers another server.
    async fn follow(&self, server: SocketAddr) -> Result<(), ConnectionError> {
        let Subscribed { stream, evicted } = self.connector.connect(server).await?;
        let (connection, requests) = Connection::new();
        self.link.send_replace(Link::Up(Arc::clone(&connection)));

        let has_other_server = || self.rotation.len() > 1;
        let result = tokio::select! {
            Err(error) = connection.run(stream, requests, has_other_server) => Err(error),
            () = evicted => Err(ConnectionError::Evicted),
            () = self.superseded(server) => Ok(()),
        };
        self.link.send_replace(Link::Down);
        result
    }

    /// Waits until the agent's calls have moved away from `server`. An agent needs only one
    /// connection if its subscription follows them.
    async fn superseded(&self, server: SocketAddr) {
        let has_moved = |rotation: &Rotation| rotation.first().is_some_and(|first| first != server);
        loop {
            self.rotation.wait_until(has_moved).await;
            // During an election, calls try another server several times a second.
            sleep(HEARTBEAT_INTERVAL).await;
            if has_moved(&self.rotation) {
                return;
            }
        }
    }
}
