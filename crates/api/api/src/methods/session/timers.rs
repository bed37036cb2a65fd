//! Tracks session TTLs and lock-delays on the leader, and expires them through Raft commands.
//!
//! **Invariant**: no TTL or lock-delay is ever shorter than promised. The timers use the monotonic
//! clock, and each new leader restarts them at their full length.

use std::collections::HashMap;
use std::sync::Arc;
use std::time::Duration;

use parking_lot::Mutex;
use prometheus_client::metrics::counter::Counter;
use tokio::time::Instant;

use herald_runtime::clock;
use herald_runtime::metrics::Metrics;
use herald_runtime::retry::FailureLog;
use herald_runtime::task::Tasks;
use herald_store::kv::LockDelays;
use herald_store::session::{self, Session, Sessions};
use herald_store::{Operation, Row, State};
use herald_types::{Index, RequestContext};

use crate::server::Server;
use crate::{Api, MethodError};

/// A session expires after this multiple of its TTL, as in Consul. Clients rely on that.
const TTL_FACTOR: u32 = 2;
/// Maximum number of sessions or lock-delays that one command expires. This bounds the size of the
/// command's Raft log entry.
const MAX_EXPIRIES_PER_COMMAND: usize = 256;
/// After a scan of all timers, the task idles for this multiple of the scan's duration, which
/// bounds its CPU use.
const IDLE_FACTOR: u32 = 20;
/// Delay before retrying a failed command.
const RETRY_DELAY: Duration = Duration::from_millis(100);

/// Identifies the timer of a session or a lock-delay.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
pub(super) struct Timer {
    /// The Raft index at which the session or lock-delay was written.
    index: Index,
    length: Duration,
}

/// The timer deadlines of one leadership term.
#[derive(Debug, Default)]
pub(super) struct Timers {
    term: u64,
    /// The Raft index at which a snapshot was last restored.
    restored_at: Index,
    deadlines: HashMap<Timer, Instant>,
}

/// The result of a scan of all timers.
struct Scan {
    /// The commands that expire what is due.
    commands: Vec<Vec<Operation>>,
    next_deadline: Option<Instant>,
}

/// Returns the timer of a session, if it has a TTL.
pub(super) fn session_timer(row: &Row<Session>) -> Option<Timer> {
    let (ttl, _) = row.value.ttl;
    if ttl.is_zero() {
        return None;
    }
    Some(Timer { index: row.modify_index, length: ttl * TTL_FACTOR })
}

/// Returns the timer of a lock-delay.
pub(super) fn lock_delay_timer(row: &Row<Duration>) -> Timer {
    Timer { index: row.modify_index, length: row.value }
}

/// Runs `work` on the timers of the current Raft term. Call this only on the leader.
pub(super) fn with_timers<T>(server: &Server, work: impl FnOnce(&mut Timers) -> T) -> T {
    let shared_timers = server.unreplicated_state::<Mutex<Timers>>();
    let mut timers = shared_timers.lock();
    let restored_at = server.reader.peek(|state| state.cluster.restored_at());
    let term = server.raft.status().term;
    if timers.term != term || timers.restored_at != restored_at {
        // Restart all timers. In a new term, another server may have been the leader in between,
        // and accepted renewals. After a restore, a timer's index may denote another session.
        *timers = Timers { term, restored_at, deadlines: HashMap::new() };
    }
    work(&mut timers)
}

impl Timers {
    /// Returns a timer's remaining time, which is its full length if it has not started yet.
    pub(super) fn remaining(&self, timer: Timer) -> Duration {
        match self.deadlines.get(&timer) {
            Some(deadline) => deadline.saturating_duration_since(clock::now()),
            None => timer.length,
        }
    }

    /// Restarts a timer and returns `true`. Returns `false` if the timer has already expired,
    /// because the command that ends its session may already have been proposed.
    pub(super) fn renew(&mut self, timer: Timer) -> bool {
        let is_running = !self.remaining(timer).is_zero();
        if is_running {
            self.deadlines.insert(timer, clock::now() + timer.length);
        }
        is_running
    }

    /// Syncs the timers with the sessions and lock-delays in `state`, and returns the commands for
    /// those that are due.
    fn scan(&mut self, state: &State) -> Scan {
        let now = clock::now();
        // Rebuild the map, which drops the timers of entries that no longer exist.
        let old_deadlines = std::mem::take(&mut self.deadlines);
        // A timer starts when a scan first sees it, so it can only run longer than promised.
        let deadline_of =
            |timer: Timer| old_deadlines.get(&timer).copied().unwrap_or(now + timer.length);

        let mut invalidations: Vec<Operation> = Vec::new();
        for row in state.sessions.all() {
            let Some(timer) = session_timer(row) else {
                continue;
            };
            let deadline = deadline_of(timer);
            self.deadlines.insert(timer, deadline);
            if deadline <= now {
                invalidations.push(session::Operation::Invalidate(row.value.id).into());
            }
        }

        let mut ended_delays: Vec<(Arc<str>, Index)> = Vec::new();
        for (key, row) in state.kv.delays.list("") {
            let timer = lock_delay_timer(row);
            let deadline = deadline_of(timer);
            self.deadlines.insert(timer, deadline);
            if deadline <= now {
                ended_delays.push((Arc::from(key), row.modify_index));
            }
        }

        let mut commands = Vec::new();
        for chunk in invalidations.chunks(MAX_EXPIRIES_PER_COMMAND) {
            commands.push(chunk.to_vec());
        }
        for chunk in ended_delays.chunks(MAX_EXPIRIES_PER_COMMAND) {
            commands.push(vec![Operation::ExpireLockDelays(chunk.to_vec())]);
        }
        Scan { commands, next_deadline: self.deadlines.values().min().copied() }
    }
}

/// Starts the task that expires sessions and lock-delays while this server is the leader.
pub(crate) fn start(api: &Api, metrics: &Metrics, tasks: &Tasks) {
    let Ok(server) = api.server().cloned() else {
        return;
    };
    let help = "Sessions that this server invalidated as the leader because their TTL expired";
    let expired = metrics.register("sessions_expired", help, Counter::default());
    let mut status = server.raft.subscribe_status();
    tasks.spawn_named("session-timers", async move {
        loop {
            let term = match status.wait_for(|status| status.is_leader()).await {
                Ok(status) => status.term,
                Err(_) => return,
            };
            // Cancel the loop as soon as this term of leadership ends, even if this server is
            // elected again.
            tokio::select! {
                () = run_expiry_loop(&server, &expired) => {}
                _ = status.wait_for(|status| !status.is_leader() || status.term != term) => {}
            }
            // Clients could not renew their sessions while this server had no quorum, so restart
            // all timers.
            with_timers(&server, |timers| timers.deadlines = HashMap::new());
        }
    });
}

/// Expires sessions and lock-delays as they become due, and counts the sessions in `expired`. Never
/// returns.
async fn run_expiry_loop(server: &Server, expired: &Counter) {
    // Subscribe to all sessions and all lock-delays before the first scan, so that no change is
    // missed.
    let mut session_watcher = server.reader.watch(&Sessions::scope_of(None).into());
    let mut delay_watcher = server.reader.watch(&LockDelays::prefix_scope("").into());
    let mut failure_log = FailureLog::default();
    loop {
        let started = clock::now();
        let Scan { commands, next_deadline } =
            with_timers(server, |timers| timers.scan(&server.reader.state()));
        let idle_until = started + (clock::now() - started) * IDLE_FACTOR;

        if !commands.is_empty() {
            match commit(server, commands, expired).await {
                Ok(()) => failure_log.succeeded(|| {
                    tracing::info!("expiring sessions and lock-delays again");
                }),
                Err(error) => {
                    failure_log.failed(|| {
                        tracing::warn!(
                            "failed to expire sessions or lock-delays, will retry: {error}"
                        );
                    });
                    tokio::time::sleep_until(idle_until.max(clock::now() + RETRY_DELAY)).await;
                }
            }
            // Scan again: the commit took time, and more timers may be due.
            continue;
        }

        // Without a deadline, the last branch is disabled, and `started` is only a placeholder.
        tokio::select! {
            () = session_watcher.changed() => {}
            () = delay_watcher.changed() => {}
            () = tokio::time::sleep_until(next_deadline.unwrap_or(started)), if next_deadline.is_some() => {}
        }
        tokio::time::sleep_until(idle_until).await;
    }
}

/// Commits the expiry commands in order, and counts the invalidated sessions in `expired`.
async fn commit(
    server: &Server,
    commands: Vec<Vec<Operation>>,
    expired: &Counter,
) -> Result<(), MethodError> {
    for expiries in commands {
        let is_session = |operation: &&Operation| matches!(operation, Operation::Session(_));
        let session_count = expiries.iter().filter(is_session).count() as u64;
        // Never forward this command to a new leader. If this server has lost leadership, for
        // example during a pause, it may have missed renewals.
        let context = RequestContext::own(None);
        server.commit_as_leader(&context, expiries).await?;
        expired.inc_by(session_count);
    }
    Ok(())
}
