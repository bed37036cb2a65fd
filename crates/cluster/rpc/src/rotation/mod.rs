//! Server selection and retries for the RPC client.
//!
//! This module owns the order of the servers; the [`Pool`] owns the connections. Based on the
//! observed behaviour of Consul agents with one and two servers.
//!
//! **Invariant**: a call is retried only if nothing was sent, or if the server reported that it has
//! no leader or no disk space.

use std::borrow::Cow;
use std::io;
use std::net::SocketAddr;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use futures_util::future::select_ok;
use parking_lot::{Mutex, MutexGuard};
use rand::RngExt;
use tokio::sync::Notify;
use tokio::time::Instant;

use herald_runtime::clock;
use herald_runtime::simulation::rare_branch;
use herald_runtime::task::Tasks;

use super::{CallError, Pool, remote_error};

/// Total time for which a call waits for a leader.
const LEADER_WAIT: Duration = Duration::from_secs(7);
/// Maximum delay between retries: a sixteenth of the wait for a leader.
const MAX_RETRY_DELAY: Duration = Duration::from_micros(437_500);
/// A call is retried only if this much time is left, since a timeout would be less informative than
/// the previous error.
const MIN_ATTEMPT_TIME: Duration = Duration::from_millis(500);
/// Minimum interval at which the servers are put back in their preferred order, which is the order
/// that they had before any call failed. Jitter lengthens the interval by up to 50%.
const RESTORE_INTERVAL: Duration = Duration::from_secs(120);
/// Timeout for a ping.
const PING_TIMEOUT: Duration = Duration::from_secs(10);
/// Timeout for pinging all servers at once, when this agent may be partitioned.
const PARTITION_PING_TIMEOUT: Duration = Duration::from_secs(2);
/// The agents of a failed server reconnect within this time for each node of the datacenter. It is
/// about what a TLS handshake costs a server.
const RECONNECT_WINDOW_PER_NODE: Duration = Duration::from_millis(2);
/// The upper bound of that window. An agent without gossip may have only 8 s left to reconnect.
const MAX_RECONNECT_WINDOW: Duration = Duration::from_secs(6);

/// The order in which servers are called. The first is used until a call to it fails.
#[derive(Debug, Default)]
pub struct Rotation {
    servers: Mutex<Order>,
    /// Set when a server becomes unresponsive. Cleared when any server answers a ping from
    /// [`Caller::ensure_reachable`].
    maybe_partitioned: AtomicBool,
    /// Notified when the servers or their order may have changed.
    changed: Notify,
    reconnect_delay: Mutex<Duration>,
}

/// The servers in their current and their preferred order.
#[derive(Debug, Default)]
struct Order {
    current: Vec<SocketAddr>,
    /// The order in the absence of failures. It is random, to spread agents over the servers. It is
    /// also stable, so that an agent needs a connection to only one server.
    preferred: Vec<SocketAddr>,
    /// Whether the first server has changed since `Rotation::take_first_changed` was last called.
    first_changed: bool,
}

impl Rotation {
    /// Updates the servers from gossip. New ones are inserted at random positions and missing ones
    /// are removed.
    ///
    /// A new server replaces the one in use only at the next [`Rotation::restore`]. Each agent calls
    /// that at another time, so a server that returns gets its share of the agents gradually.
    pub fn set(&self, servers: &[SocketAddr]) {
        let mut order = self.lock_for_change();
        let Order { current, preferred, .. } = &mut *order;
        current.retain(|server| servers.contains(server));
        preferred.retain(|server| servers.contains(server));
        let first_free = usize::from(!current.is_empty());
        for server in servers {
            if !preferred.contains(server) {
                let position = rand::rng().random_range(0..=preferred.len());
                current.insert(position.max(first_free), *server);
                preferred.insert(position, *server);
            }
        }
    }

    /// Moves `servers` behind all the others, in the preferred order too, so that `restore` does
    /// not undo the move.
    pub fn move_to_back(&self, servers: &[SocketAddr]) {
        let mut order = self.lock_for_change();
        // `false` sorts first. The sort is stable, so both groups keep their relative order.
        order.current.sort_by_key(|server| servers.contains(server));
        order.preferred.sort_by_key(|server| servers.contains(server));
    }

    /// Picks a new [`Rotation::reconnect_delay`] for a datacenter of this size.
    pub fn set_node_count(&self, node_count: usize) {
        let factor = u32::try_from(node_count).unwrap_or(u32::MAX);
        let mut window = (RECONNECT_WINDOW_PER_NODE * factor).min(MAX_RECONNECT_WINDOW);
        if rare_branch("an agent reconnects as late as in a large datacenter") {
            window = MAX_RECONNECT_WINDOW;
        }
        *self.reconnect_delay.lock() = window.mul_f64(rand::rng().random());
    }

    /// Returns how long the agent's streams wait before they turn to another server, so that
    /// thousands of agents do not arrive there at once: a random time of up to 6 s. The streams
    /// share it, as they share their connection. Calls do not wait.
    pub fn reconnect_delay(&self) -> Duration {
        *self.reconnect_delay.lock()
    }

    /// Returns the server to call next.
    pub fn first(&self) -> Option<SocketAddr> {
        self.lock().current.first().copied()
    }

    fn first_except(&self, skipped: &[SocketAddr]) -> Option<SocketAddr> {
        self.lock().current.iter().copied().find(|server| !skipped.contains(server))
    }

    /// Returns all servers, in the order in which they are tried.
    pub fn in_order(&self) -> Vec<SocketAddr> {
        self.lock().current.clone()
    }

    /// Returns all servers, sorted by address.
    pub fn all(&self) -> Vec<SocketAddr> {
        let mut all = self.in_order();
        all.sort();
        all
    }

    /// Returns the number of servers.
    pub fn len(&self) -> usize {
        self.lock().current.len()
    }

    /// Returns whether there are no servers.
    pub fn is_empty(&self) -> bool {
        self.len() == 0
    }

    /// Records a failed call: moves `server` to the back if it is still first.
    pub fn mark_failed(&self, server: SocketAddr) {
        let order = &mut *self.lock_for_change();
        // Concurrent calls report the same failure; only the first report may rotate.
        if order.current.first() == Some(&server) {
            order.current.rotate_left(1);
            if order.current.len() > 1 {
                order.first_changed = true;
            }
        }
    }

    /// Returns whether a failure or `Rotation::restore` has changed the first server since the last
    /// call of this method.
    pub fn take_first_changed(&self) -> bool {
        std::mem::take(&mut self.lock().first_changed)
    }

    /// Restores the preferred order. Returns whether the first server changed.
    pub fn restore(&self) -> bool {
        let order = &mut *self.lock_for_change();
        let first_changed = order.current.first() != order.preferred.first();
        order.current.clone_from(&order.preferred);
        if first_changed {
            order.first_changed = true;
        }
        first_changed
    }

    /// Waits until `condition` holds. It is tested after each change of the servers or their order.
    pub async fn wait_until(&self, condition: impl Fn(&Self) -> bool) {
        loop {
            // Create the future first, or a change after the test would be missed.
            let changed = self.changed.notified();
            if condition(self) {
                return;
            }
            changed.await;
        }
    }

    /// Locks the order, and wakes the waiters. They see the change, because they need the lock too.
    fn lock_for_change(&self) -> MutexGuard<'_, Order> {
        let order = self.lock();
        self.changed.notify_waiters();
        order
    }

    /// Locks the order of the servers.
    fn lock(&self) -> MutexGuard<'_, Order> {
        self.servers.lock()
    }
}

/// Why a call to the servers failed.
#[derive(Debug, thiserror::Error)]
pub enum CallerError {
    /// No server is known. Nothing was changed, so a retry is safe.
    #[error("No known Consul servers")]
    NoServers,
    /// The call to the last server tried failed.
    #[error(transparent)]
    Call(#[from] CallError),
}

/// Which errors move a server to the back of the rotation.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum RotatePolicy {
    /// Every error except a rejection of the call, by the server or by the limit on blocking
    /// queries. Another server would reject the call too, unless the first server is outdated. A
    /// server that has no leader or no disk space, or cannot reach the next hop, has not rejected
    /// the call.
    ExceptRejections,
    /// Only connection errors. This is for calls that the server merely forwards to another server.
    ConnectionErrors,
}

impl RotatePolicy {
    fn rotates_on(self, error: &CallError) -> bool {
        match error {
            CallError::Connect { .. } | CallError::Broken(_) => true,
            // Rotating would move all blocking queries to another server, and so cause even more
            // calls.
            CallError::TooManyQueries { .. } => false,
            CallError::Deadline(_) => self == Self::ExceptRejections,
            CallError::Remote(_) if self == Self::ConnectionErrors => false,
            CallError::Remote(message) => {
                remote_error::was_not_forwarded(message) || remote_error::is_disk_low(message)
            }
        }
    }
}

/// Calls the first server in the rotation, retrying until there is a leader. Clones share the
/// rotation.
#[derive(Clone, Debug)]
pub struct Caller {
    pool: Pool,
    rotation: Arc<Rotation>,
    policy: RotatePolicy,
    /// Whether the calls are blocking queries. See [`Caller::blocking`].
    is_blocking: bool,
}

impl Caller {
    /// Creates a caller that uses `pool`.
    pub fn new(pool: Pool, rotation: Arc<Rotation>, policy: RotatePolicy) -> Self {
        Self { pool, rotation, policy, is_blocking: false }
    }

    /// Returns a caller for blocking queries that must not miss a change. It shares this caller's
    /// concurrency limit.
    ///
    /// A query of the returned caller fails within 2 s of its server becoming unresponsive. The
    /// query's 7 s wait for a leader starts when a server first reports that it has no leader, not
    /// when the query starts.
    #[must_use]
    pub fn blocking(&self) -> Self {
        Self { is_blocking: true, ..self.clone() }
    }

    /// Spawns a task that restores the preferred order every two to three minutes, and rotates past
    /// servers that do not answer a ping.
    pub fn spawn_rebalancer(&self, tasks: &Tasks) {
        let caller = self.clone();
        tasks.spawn_named("rpc-rebalance", async move {
            loop {
                let jitter = RESTORE_INTERVAL.mul_f64(rand::rng().random::<f64>() / 2.0);
                tokio::time::sleep(RESTORE_INTERVAL + jitter).await;
                // If the first server did not change, there is nothing to check, so an idle agent
                // sends nothing.
                let first_changed = caller.rotation.restore();
                if first_changed {
                    caller.rotate_to_responsive_server().await;
                }
            }
        });
    }

    /// Calls `method`. After `No cluster leader`, retries for up to 7 s, as long as half a second
    /// remains before the deadline. After a failure to connect, or at a server that lacks disk
    /// space, tries each of the other servers once.
    ///
    /// # Errors
    /// [`CallerError`], which says whether the call may have been executed.
    pub async fn call(
        &self,
        method: &str,
        body: &[u8],
        deadline: Instant,
    ) -> Result<Vec<u8>, CallerError> {
        self.call_with(method, || Cow::Borrowed(body), deadline).await
    }

    /// Like [`Caller::call`], but calls `body` to build the request again for each attempt. A
    /// blocking query needs this, because each attempt has less time left to wait.
    ///
    /// # Errors
    /// As [`Caller::call`].
    pub async fn call_with<'a>(
        &self,
        method: &str,
        body: impl Fn() -> Cow<'a, [u8]> + Send + Sync,
        deadline: Instant,
    ) -> Result<Vec<u8>, CallerError> {
        let started = clock::now();
        let retry_cutoff = deadline.checked_sub(MIN_ATTEMPT_TIME).unwrap_or(started);
        // `None` means that the wait for a leader has not started. A blocking query may run for
        // minutes before the leader is lost, so its wait starts only at the first
        // `No cluster leader` error.
        let mut leader_wait_start = if self.is_blocking { None } else { Some(started) };
        // Remember which servers have failed. Other calls also advance the rotation, so merely
        // counting attempts could skip the only live server.
        let mut failed_servers = Vec::new();
        let mut server = self.rotation.first().ok_or(CallerError::NoServers)?;

        loop {
            let request = body();
            let sent_at = clock::now();
            // The future is boxed, so that it does not enlarge the future of a non-blocking call.
            let unresponsive = async { Box::pin(self.pool.wait_until_unresponsive(server)).await };
            let error = tokio::select! {
                biased;
                result = self.pool.call(server, method, &request, deadline) => match result {
                    Ok(response) => return Ok(response),
                    Err(error) => error,
                },
                () = unresponsive, if self.is_blocking => {
                    // This flag makes the next `ensure_reachable` ping all servers.
                    self.rotation.maybe_partitioned.store(true, Ordering::Relaxed);
                    let message = "the server does not respond to pings";
                    CallError::Broken(io::Error::new(io::ErrorKind::TimedOut, message))
                }
            };
            if self.policy.rotates_on(&error) {
                self.rotation.mark_failed(server);
            }

            let now = clock::now();
            match &error {
                // This policy is for calls that the server forwards to another server, which has
                // already waited for a leader.
                CallError::Remote(_) if self.policy == RotatePolicy::ConnectionErrors => {
                    return Err(error.into());
                }
                CallError::Remote(message) if remote_error::mentions_no_leader(message) => {
                    // A server without a leader would have failed the call sooner. So if a blocking
                    // query ran for this long, there was a leader during it, and the wait for a
                    // leader starts over.
                    if self.is_blocking && now > sent_at + 2 * LEADER_WAIT {
                        leader_wait_start = None;
                    }
                    let wait_start = *leader_wait_start.get_or_insert(now);
                    let wait_deadline = retry_cutoff.min(wait_start + LEADER_WAIT);

                    // Try the failed servers again. Otherwise a dead leader, which refuses the
                    // connection in every round, could end the wait early.
                    failed_servers.clear();
                    let fraction: f64 = rand::rng().random();
                    let Some(delay) = retry_delay(now, wait_deadline, fraction) else {
                        return Err(error.into());
                    };
                    tokio::time::sleep(delay).await;
                }
                // Nothing was sent, so even a write is safe to retry on another server.
                CallError::Connect { .. } if now < deadline => failed_servers.push(server),
                CallError::Remote(message)
                    if remote_error::is_disk_low(message) && now < deadline =>
                {
                    failed_servers.push(server);
                }
                // The call was rejected, is out of time, or may have been executed.
                _ => return Err(error.into()),
            }
            // If every server has failed, return the last error.
            server = self.rotation.first_except(&failed_servers).ok_or(error)?;
        }
    }

    /// Checks that at least one server responds. If a server was recently unresponsive, this pings
    /// all servers concurrently; otherwise it returns immediately. Without this check, a
    /// partitioned agent would wait for each server in turn. That could outlast a lock-delay, the
    /// time for which a lost lock cannot be taken by another client.
    ///
    /// # Errors
    /// No server responded within 2 s. Nothing was changed.
    pub async fn ensure_reachable(&self) -> Result<(), CallerError> {
        let maybe_partitioned = &self.rotation.maybe_partitioned;
        if !maybe_partitioned.load(Ordering::Relaxed) {
            return Ok(());
        }

        let deadline = clock::now() + PARTITION_PING_TIMEOUT;
        let mut pings = Vec::new();
        for server in self.rotation.all() {
            pings.push(Box::pin(self.pool.ping(server, deadline)));
        }
        // `select_ok` panics on an empty list.
        if pings.is_empty() {
            return Err(CallerError::NoServers);
        }
        select_ok(pings).await?;
        maybe_partitioned.store(false, Ordering::Relaxed);
        Ok(())
    }

    /// Returns the pool, for calls to a specific server.
    pub fn pool(&self) -> &Pool {
        &self.pool
    }

    /// Evicts a failed server, so that calls waiting for it fail immediately.
    pub fn evict(&self, server: SocketAddr) {
        self.pool.evict(server);
    }

    /// Pings the first server, and rotates until one responds or each has been tried.
    async fn rotate_to_responsive_server(&self) {
        for _ in 0..self.rotation.len() {
            let Some(server) = self.rotation.first() else {
                return;
            };
            if self.pool.ping(server, clock::now() + PING_TIMEOUT).await.is_ok() {
                return;
            }
            self.rotation.mark_failed(server);
        }
    }
}

/// Returns the delay before the next retry, which is `fraction` (0 to 1) of `MAX_RETRY_DELAY`.
/// Returns `None` if the delay would not end before `wait_deadline`.
fn retry_delay(now: Instant, wait_deadline: Instant, fraction: f64) -> Option<Duration> {
    let delay = MAX_RETRY_DELAY.mul_f64(fraction);
    (now + delay < wait_deadline).then_some(delay)
}

#[cfg(test)]
mod tests;
