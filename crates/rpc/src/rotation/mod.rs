//! Which server is called next, and when a call is repeated.
//!
//! Owns the order of the servers; connections are the [`Pool`]'s. Source: what agents were seen to do,
//! with one and with two servers.
//!
//! **Invariant**: a call is repeated only where nothing was sent, or where the server says that it
//! has no leader to carry it out.

use std::borrow::Cow;
use std::io;
use std::net::SocketAddr;
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use std::time::Duration;

use futures_util::future::select_ok;
use rand::RngExt;
use tokio::time::Instant;

use herald_base::clock;
use herald_base::task::Tasks;

use super::{CallError, Pool};

/// How long a call waits for a leader in all.
const HOLD: Duration = Duration::from_secs(7);
/// Longest pause before it asks again: a sixteenth of that.
const PAUSE_MAX: Duration = Duration::from_micros(437_500);
/// Least time for an answer with which a call is repeated: one that ends at its deadline tells less
/// than the error before.
const LAST_ATTEMPT: Duration = Duration::from_millis(500);
/// The error text of a server that knows no leader.
const NO_LEADER: &str = "No cluster leader";
/// Least time between two returns to the preferred order; the longest is half as much more.
const RESTORE_INTERVAL: Duration = Duration::from_secs(120);
/// Longest wait for a sign of life.
const PING_TIMEOUT: Duration = Duration::from_secs(10);
/// The same when all servers are pinged at once, since this agent may be cut off.
const CUT_OFF_TIMEOUT: Duration = Duration::from_secs(2);

/// Servers in the order in which they are to be called: the first one is, until a call fails.
#[derive(Debug, Default)]
pub struct Rotation {
    servers: Mutex<Order>,
    /// Whether a server has fallen silent, and none has answered [`Caller::ensure_reachable`] since.
    may_be_cut_off: AtomicBool,
}

/// The servers in their current and their preferred order.
#[derive(Debug, Default)]
struct Order {
    current: Vec<SocketAddr>,
    /// The order without failures. It is random, which spreads the agents, and stays, so that an agent
    /// needs only one mux.
    preferred: Vec<SocketAddr>,
    has_moved: bool,
}

impl Rotation {
    /// Takes the list that gossip gives: new ones enter at a random place, those not in it go.
    pub fn set(&self, servers: &[SocketAddr]) {
        let Order {
            current, preferred, ..
        } = &mut *self.lock();
        current.retain(|server| servers.contains(server));
        preferred.retain(|server| servers.contains(server));
        for server in servers {
            if !preferred.contains(server) {
                let place = rand::rng().random_range(0..=preferred.len());
                current.insert(place, *server);
                preferred.insert(place, *server);
            }
        }
    }

    /// Puts `servers` behind all others.
    pub fn put_last(&self, servers: &[SocketAddr]) {
        let order = &mut *self.lock();
        for list in [&mut order.current, &mut order.preferred] {
            list.sort_by_key(|server| servers.contains(server));
        }
    }

    /// The one to call.
    pub fn first(&self) -> Option<SocketAddr> {
        self.lock().current.first().copied()
    }

    fn first_except(&self, skipped: &[SocketAddr]) -> Option<SocketAddr> {
        let order = self.lock();
        order
            .current
            .iter()
            .copied()
            .find(|it| !skipped.contains(it))
    }

    /// Lists all servers by address.
    pub fn all(&self) -> Vec<SocketAddr> {
        let mut all = self.lock().current.clone();
        all.sort_unstable();
        all
    }

    /// Number of servers.
    pub fn len(&self) -> usize {
        self.lock().current.len()
    }

    /// Whether there are none.
    pub fn is_empty(&self) -> bool {
        self.len() == 0
    }

    /// A call failed: that server, if it is still the first, goes to the end.
    pub fn failed(&self, server: SocketAddr) {
        let order = &mut *self.lock();
        if order.current.first() == Some(&server) {
            order.current.rotate_left(1);
            order.has_moved |= order.current.len() > 1;
        }
    }

    /// Whether a failure or a return has made another server the first since the last call.
    pub fn take_moved(&self) -> bool {
        std::mem::take(&mut self.lock().has_moved)
    }

    /// Returns to the preferred order. Whether another server is the first now.
    pub fn restore(&self) -> bool {
        let order = &mut *self.lock();
        let has_moved = order.current.first() != order.preferred.first();
        order.current.clone_from(&order.preferred);
        order.has_moved |= has_moved;
        has_moved
    }

    /// A panic elsewhere does not make the list useless.
    fn lock(&self) -> MutexGuard<'_, Order> {
        self.servers.lock().unwrap_or_else(PoisonError::into_inner)
    }
}

/// Why a call to the servers has no result.
#[derive(Debug, thiserror::Error)]
pub enum CallerError {
    /// No server is known. Nothing was changed; a retry is safe.
    #[error("No known Consul servers")]
    NoServers,
    /// The last server that was asked did not answer.
    #[error(transparent)]
    Call(#[from] CallError),
}

/// The failures after which the next server is called first.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Blame {
    /// All of them.
    Any,
    /// All but refusals: another server would refuse the same.
    NoRefusal,
    /// Those of the connection: the server only passes the call on.
    Connection,
}

impl Blame {
    fn covers(self, error: &CallError) -> bool {
        match error {
            CallError::Connect { .. } | CallError::Broken(_) => true,
            CallError::Remote(text) if !text.contains(NO_LEADER) => self == Self::Any,
            CallError::Remote(_) | CallError::Deadline(_) => self != Self::Connection,
        }
    }
}

/// Calls whichever server is first, and waits for a leader. Clones share the order.
#[derive(Clone, Debug)]
pub struct Caller {
    pool: Pool,
    rotation: Arc<Rotation>,
    blame: Blame,
    /// See [`Caller::blocking`].
    is_blocking: bool,
}

impl Caller {
    /// Calls through `pool`.
    pub fn new(pool: Pool, rotation: Arc<Rotation>, blame: Blame) -> Self {
        Self {
            pool,
            rotation,
            blame,
            is_blocking: false,
        }
    }

    /// Gives a caller, with the same places, for blocking queries that must not miss a change. Such a
    /// call breaks within 2 s of its server falling silent, and its 7 s for a leader begin when a
    /// server first says that it has none.
    #[must_use]
    pub fn blocking(&self) -> Self {
        Self {
            is_blocking: true,
            ..self.clone()
        }
    }

    /// Returns to the preferred order every two to three minutes, and moves on again if that server
    /// answers no ping.
    pub fn keep_spread(&self, tasks: &Tasks) {
        let caller = self.clone();
        tasks.spawn(async move {
            loop {
                let stagger = RESTORE_INTERVAL.mul_f64(rand::rng().random::<f64>() / 2.0);
                tokio::time::sleep(RESTORE_INTERVAL + stagger).await;
                if !caller.rotation.restore() {
                    continue;
                }
                for _ in 0..caller.rotation.len() {
                    if caller.ping().await {
                        break;
                    }
                }
            }
        });
    }

    /// Calls `method`. What is answered with `No cluster leader` is repeated for up to 7 s, while
    /// half a second is left until the deadline; a failed connection goes on to the next server,
    /// once for each.
    ///
    /// # Errors
    /// [`CallerError`], which says whether the call may have been carried out.
    pub async fn call(
        &self,
        method: &str,
        body: &[u8],
        deadline: Instant,
    ) -> Result<Vec<u8>, CallerError> {
        self.call_anew(method, || Cow::Borrowed(body), deadline)
            .await
    }

    /// Calls `method` like [`Caller::call`], with a request that is made anew each time that it is
    /// sent: one that waits has less time left then.
    ///
    /// # Errors
    /// As [`Caller::call`].
    pub async fn call_anew<'a>(
        &self,
        method: &str,
        body: impl Fn() -> Cow<'a, [u8]> + Send + Sync,
        deadline: Instant,
    ) -> Result<Vec<u8>, CallerError> {
        let begin = clock::now();
        let last = deadline.checked_sub(LAST_ATTEMPT).unwrap_or(begin);
        let mut held_since = (!self.is_blocking).then_some(begin);
        // Other calls turn the rotation too, so counting attempts could skip the one living server.
        let mut unreachable = Vec::new();
        let mut server = self.rotation.first().ok_or(CallerError::NoServers)?;
        loop {
            let (body, sent) = (body(), clock::now());
            // Boxed, so that other calls do not carry the room for it.
            let silent = async { Box::pin(self.pool.until_silent(server)).await };
            let error = tokio::select! {
                biased;
                result = self.pool.call(server, method, &body, deadline) => match result {
                    Ok(result) => return Ok(result),
                    Err(error) => error,
                },
                () = silent, if self.is_blocking => {
                    self.rotation.may_be_cut_off.store(true, Ordering::Relaxed);
                    let text = "the server answers no ping";
                    CallError::Broken(io::Error::new(io::ErrorKind::TimedOut, text))
                }
            };
            if self.blame.covers(&error) {
                self.rotation.failed(server);
            }
            let now = clock::now();
            match &error {
                // A server that only passes the call on has waited for a leader itself.
                CallError::Remote(_) if self.blame == Blame::Connection => return Err(error.into()),
                CallError::Remote(text) if text.contains(NO_LEADER) => {
                    // No server holds a call this long without a leader: it had one in between.
                    held_since.take_if(|_| self.is_blocking && now > sent + 2 * HOLD);
                    let hold = last.min(*held_since.get_or_insert(now) + HOLD);
                    // A dead leader refuses the connection in each round, and must not end the hold.
                    unreachable.clear();
                    let Some(pause) = pause(now, hold, rand::rng().random()) else {
                        return Err(error.into());
                    };
                    tokio::time::sleep(pause).await;
                }
                CallError::Connect { .. } if now < deadline => unreachable.push(server),
                _ => return Err(error.into()),
            }
            server = self.rotation.first_except(&unreachable).ok_or(error)?;
        }
    }

    /// After a server has fallen silent, pings all servers at once; otherwise returns at once. An agent
    /// that is cut off would else wait for each of them in turn, for longer than a lock-delay lasts.
    ///
    /// # Errors
    /// No server has answered within 2 s. Nothing was changed.
    pub async fn ensure_reachable(&self) -> Result<(), CallerError> {
        let may_be_cut_off = &self.rotation.may_be_cut_off;
        if !may_be_cut_off.load(Ordering::Relaxed) {
            return Ok(());
        }
        let (deadline, mut pings) = (clock::now() + CUT_OFF_TIMEOUT, Vec::new());
        for server in self.rotation.all() {
            pings.push(Box::pin(self.pool.call(
                server,
                "Status.Ping",
                &[0x80],
                deadline,
            )));
        }
        if pings.is_empty() {
            return Err(CallerError::NoServers);
        }
        select_ok(pings).await?;
        may_be_cut_off.store(false, Ordering::Relaxed);
        Ok(())
    }

    /// Gives the pool, for calls to one particular server.
    pub fn pool(&self) -> &Pool {
        &self.pool
    }

    /// Gives up a server that has failed: what waits for it fails now.
    pub fn give_up(&self, server: SocketAddr) {
        self.pool.give_up(server);
    }

    /// Whether the first server gives a sign of life; else another one is first now.
    async fn ping(&self) -> bool {
        let Some(server) = self.rotation.first() else {
            return true;
        };
        let deadline = clock::now() + PING_TIMEOUT;
        let pong = self
            .pool
            .call(server, "Status.Ping", &[0x80], deadline)
            .await;
        if pong.is_err() {
            self.rotation.failed(server);
        }
        pong.is_ok()
    }
}

/// How long to wait before a server is asked for its leader again, by a `share` from 0 to 1; `None`
/// if that takes longer than `hold`.
fn pause(now: Instant, hold: Instant, share: f64) -> Option<Duration> {
    let pause = PAUSE_MAX.mul_f64(share);
    (now + pause < hold).then_some(pause)
}

#[cfg(test)]
mod tests;
