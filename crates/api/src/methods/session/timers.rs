//! Counts down sessions and lock-delays on the leader, and ends them by commands.
//!
//! **Invariant**: no time is ever shorter than promised. The timers run on the monotonic clock, and each
//! leadership starts all of them from their whole length.

use std::collections::HashMap;
use std::sync::{Arc, Mutex, MutexGuard};
use std::time::Duration;

use itertools::Itertools as _;
use prometheus_client::metrics::counter::Counter;
use tokio::time::Instant;

use herald_base::clock;
use herald_base::metrics::Metrics;
use herald_base::task::Tasks;
use herald_store::kv::LockDelays;
use herald_store::session::{self, Session, Sessions};
use herald_store::{Operation, Row, State};
use herald_types::{Index, RequestContext};

use crate::server::Server;
use crate::{Api, MethodError};

/// A session ends after this many times its TTL, as in Consul. Clients count on that.
const TTL_FACTOR: u32 = 2;
/// Sessions, and lock-delays, that one command ends: bounds its size in the log.
const ENDS_MAX: usize = 256;
/// After a pass over all timers the task rests so many times as long, which bounds its share of a core.
const REST_FACTOR: u32 = 20;
/// Pause after a command that failed.
const RETRY: Duration = Duration::from_millis(100);

/// Names a timer by the index that started it, and by its length.
pub(super) type Timer = (Index, Duration);

/// The deadlines of one leadership.
#[derive(Debug, Default)]
pub(super) struct Timers {
    term: u64,
    deadlines: HashMap<Timer, Instant>,
}

/// Gives the timer of a session, if it has a TTL.
pub(super) fn of_session(row: &Row<Session>) -> Option<Timer> {
    let (ttl, _) = row.value.ttl;
    (!ttl.is_zero()).then_some((row.modify_index, ttl * TTL_FACTOR))
}

/// Gives the timer of a lock-delay.
pub(super) fn of_delay(row: &Row<Duration>) -> Timer {
    (row.modify_index, row.value)
}

/// Works on the timers of the present term, on a server that leads.
pub(super) fn with<T>(server: &Server, work: impl FnOnce(&mut Timers) -> T) -> T {
    let timers = server.unreplicated::<Mutex<Timers>>();
    let mut timers: MutexGuard<'_, Timers> = timers.lock().expect("no holder panics");
    let term = server.raft.status().term;
    if timers.term != term {
        // Another server may have led meanwhile, and taken renewals.
        let deadlines = HashMap::new();
        *timers = Timers { term, deadlines };
    }
    work(&mut timers)
}

impl Timers {
    /// Gives the time that a timer has left. One that has not started yet has all of it.
    pub(super) fn left(&self, timer: Timer) -> Duration {
        let deadline = self.deadlines.get(&timer);
        deadline.map_or(timer.1, |it| it.saturating_duration_since(clock::now()))
    }

    /// Starts a timer again, unless it has run out: its end may be on its way into the log.
    pub(super) fn renew(&mut self, timer: Timer) -> bool {
        let runs = !self.left(timer).is_zero();
        if runs {
            self.deadlines.insert(timer, clock::now() + timer.1);
        }
        runs
    }

    /// Keeps a timer for each session and lock-delay; gives the commands that are due, and the next deadline.
    fn follow(&mut self, state: &State) -> (Vec<Vec<Operation>>, Option<Instant>) {
        let (now, before) = (clock::now(), std::mem::take(&mut self.deadlines));
        let mut is_due = |timer: Timer| {
            let deadline = before.get(&timer).copied().unwrap_or(now + timer.1);
            self.deadlines.insert(timer, deadline);
            deadline <= now
        };
        let sessions = state.sessions.all();
        let sessions = sessions.filter(|row| of_session(row).is_some_and(&mut is_due));
        let sessions = sessions.map(|row| session::Operation::End(row.value.id).into());
        let mut ends: Vec<_> = sessions
            .collect::<Vec<_>>()
            .chunks(ENDS_MAX)
            .map(<[_]>::to_vec)
            .collect();
        let delays = state.keys.delays.list("");
        let delays = delays.filter(|(_, row)| is_due(of_delay(row)));
        let delays = delays.map(|(key, row)| (Arc::from(key), row.modify_index));
        for chunk in &delays.chunks(ENDS_MAX) {
            ends.push(vec![Operation::EndLockDelays(chunk.collect())]);
        }
        (ends, self.deadlines.values().min().copied())
    }
}

/// Has a server end sessions and lock-delays whenever it leads.
pub(crate) fn start(api: &Api, metrics: &Metrics, tasks: &Tasks) {
    let Ok(server) = api.server().cloned() else {
        return;
    };
    let help = "Sessions that this server has ended as the leader, because nobody renewed them";
    let expired = metrics.register("sessions_expired", help, Counter::default());
    let mut status = server.raft.status_changed();
    tasks.spawn(async move {
        loop {
            let term = match status.wait_for(|status| status.leads()).await {
                Ok(status) => status.term,
                Err(_) => return,
            };
            tokio::select! {
                () = lead(&server, &expired) => {}
                _ = status.wait_for(|status| !status.leads() || status.term != term) => {}
            }
            // Nobody could renew while this server had no majority.
            with(&server, |timers| timers.deadlines = HashMap::new());
        }
    });
}

async fn lead(server: &Server, expired: &Counter) {
    let mut sessions = server.reader.watch(&Sessions::scope_of(None).into());
    let mut delays = server.reader.watch(&LockDelays::below("").into());
    let mut has_failed = false;
    loop {
        let begin = clock::now();
        let (ends, next) = with(server, |timers| timers.follow(&server.reader.state()));
        let rested = begin + (clock::now() - begin) * REST_FACTOR;
        if !ends.is_empty() {
            let ended = commit(server, ends, expired).await;
            if let Err(error) = &ended {
                if !has_failed {
                    tracing::warn!(
                        "sessions or lock-delays could not be ended, will retry: {error}"
                    );
                }
                tokio::time::sleep_until(rested.max(clock::now() + RETRY)).await;
            }
            has_failed = ended.is_err();
            continue;
        }
        tokio::select! {
            () = sessions.changed() => {}
            () = delays.changed() => {}
            () = tokio::time::sleep_until(next.unwrap_or(begin)), if next.is_some() => {}
        }
        tokio::time::sleep_until(rested).await;
    }
}

async fn commit(
    server: &Server,
    commands: Vec<Vec<Operation>>,
    expired: &Counter,
) -> Result<(), MethodError> {
    for ends in commands {
        let sessions = ends
            .iter()
            .filter(|end| matches!(end, Operation::Session(_)));
        let count = sessions.count() as u64;
        // A leader that was paused has missed renewals: its successor must not take this command.
        server
            .commit_as_leader(&RequestContext::default(), ends)
            .await?;
        expired.inc_by(count);
    }
    Ok(())
}
