//! The agents that are connected to this server, and those that it has just lost.

use std::collections::HashMap;
use std::time::Duration;

use tokio::sync::watch;
use tokio::time::{Instant, timeout};

use herald_runtime::clock;

use crate::protocol::{AgentKey, ROSTER_WAIT, RosterReport};

/// How long a lost agent stays in the roster, so that the leader learns of it.
const LOSS_RETENTION: Duration = Duration::from_secs(5);

/// How a server has lost an agent.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Loss {
    /// The stream has closed unannounced.
    Closed,
    /// The heartbeats have stopped.
    Silent,
}

/// One server's list of agents.
pub(crate) struct Roster(watch::Sender<State>);

/// One stream's place in the roster, until it is dropped.
pub(crate) struct Entry<'a> {
    roster: &'a Roster,
    agent: AgentKey,
    /// What the drop records; `None` if the agent is not at fault. It is set in advance, because a
    /// stream's task is cancelled when its connection closes.
    pub(crate) loss: Option<Loss>,
}

#[derive(Default)]
struct State {
    version: u64,
    /// The number of each agent's streams. A dead one can overlap with its successor.
    streams: HashMap<AgentKey, usize>,
    lost: HashMap<AgentKey, (Loss, Instant)>,
    is_stopping: bool,
}

impl Roster {
    pub(crate) fn new() -> Self {
        // A restarted server must not repeat a version, and a leader without a roster asks with 0.
        let version = rand::random_range(1..1 << 62);
        Self(watch::Sender::new(State { version, ..State::default() }))
    }

    pub(crate) fn enter(&self, agent: AgentKey) -> Entry<'_> {
        self.0.send_modify(|state| {
            state.version += 1;
            *state.streams.entry(agent).or_default() += 1;
            state.lost.remove(&agent);
        });
        Entry { roster: self, agent, loss: None }
    }

    /// Records no more losses, because this server is about to close all connections itself.
    pub(crate) fn stop(&self) {
        self.0.send_modify(|state| state.is_stopping = true);
    }

    pub(crate) fn forget_old_losses(&self) {
        let now = clock::now();
        self.0.send_if_modified(|state| {
            let count = state.lost.len();
            state.lost.retain(|_, (_, lost_at)| now < *lost_at + LOSS_RETENTION);
            let has_changed = state.lost.len() < count;
            state.version += u64::from(has_changed);
            has_changed
        });
    }

    pub(crate) async fn wait_until_used(&self) {
        let is_used = |state: &State| !state.streams.is_empty() || !state.lost.is_empty();
        // The wait cannot fail, because `self` is the sender.
        drop(self.0.subscribe().wait_for(is_used).await);
    }

    /// Waits for a version other than `known`, for at most [`ROSTER_WAIT`].
    pub(crate) async fn report(&self, known: u64) -> RosterReport {
        let mut states = self.0.subscribe();
        let changed = timeout(ROSTER_WAIT, states.wait_for(|state| state.version != known)).await;
        let Ok(Ok(state)) = changed else {
            return RosterReport { version: known, ..RosterReport::default() };
        };

        let mut report = RosterReport {
            version: state.version,
            connected: state.streams.keys().copied().collect(),
            ..RosterReport::default()
        };
        for (agent, (loss, _)) in &state.lost {
            match loss {
                Loss::Closed => report.closed.push(*agent),
                Loss::Silent => report.silent.push(*agent),
            }
        }
        report
    }
}

impl Drop for Entry<'_> {
    fn drop(&mut self) {
        self.roster.0.send_modify(|state| {
            if let Some(count @ 2..) = state.streams.get_mut(&self.agent) {
                *count -= 1;
                return;
            }
            state.version += 1;
            state.streams.remove(&self.agent);
            if let Some(loss) = self.loss
                && !state.is_stopping
            {
                state.lost.insert(self.agent, (loss, clock::now()));
            }
        });
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test(start_paused = true)]
    async fn agent_is_lost_with_its_last_stream_and_then_forgotten() {
        let roster = Roster::new();
        let first = roster.enter(7);
        let mut second = roster.enter(7);
        second.loss = Some(Loss::Closed);

        drop(first);
        let connected = roster.report(0).await;
        assert_eq!(connected.connected, [7]);
        assert!(connected.closed.is_empty());

        drop(second);
        let lost = roster.report(connected.version).await;
        assert!(lost.connected.is_empty());
        assert_eq!(lost.closed, [7]);

        tokio::time::advance(LOSS_RETENTION).await;
        roster.forget_old_losses();
        let forgotten = roster.report(lost.version).await;
        assert_ne!(forgotten.version, lost.version);
        assert!(forgotten.closed.is_empty());
    }

    #[tokio::test(start_paused = true)]
    async fn unchanged_roster_is_not_sent_again() {
        let roster = Roster::new();
        let _entry = roster.enter(7);
        let version = roster.report(0).await.version;

        assert_eq!(roster.report(version).await, RosterReport { version, ..Default::default() });
    }

    #[tokio::test(start_paused = true)]
    async fn stopping_server_blames_no_agent() {
        let roster = Roster::new();
        let mut entry = roster.enter(7);
        entry.loss = Some(Loss::Closed);

        roster.stop();
        drop(entry);

        assert!(roster.report(0).await.closed.is_empty());
    }
}
