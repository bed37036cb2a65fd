//! User events (`event`, `/v1/event`): their encoding, and the recent ones that this agent has
//! received.
//!
//! An event is a serf user event in the LAN pool whose name starts with `consul:event:`; its
//! payload holds the user's data and filters. This module retains the latest events whose filters
//! match this agent. `gossip` is responsible for spreading and deduplicating them.
//!
//! **Invariant**: at most [`KEPT_MAX`] events are retained, and events from the network are
//! validated first.

mod event;
mod filters;

use std::sync::Arc;

use tokio::sync::broadcast::error::RecvError;
use tokio::sync::{broadcast, watch};

use herald_base::task::Tasks;
use herald_gossip::membership::EVENT_PREFIX;
use herald_gossip::serf::UserEvent;

use crate::Local;

pub use event::{Event, EventError, OCTETS_MAX, ReceiveError};
pub use filters::FilterError;

use filters::Filters;

/// Maximum number of retained events. A new one evicts the oldest.
pub const KEPT_MAX: usize = 256;
/// The name of the event that asks agents to run a command. It is forwarded to subscribers but not
/// retained.
pub const EXECUTION: &str = "_rexec";
/// Maximum number of queued remote execution events.
const EXECUTIONS_MAX: usize = 32;

/// Events in arrival order, newest last.
pub type Recent = Arc<[Arc<Event>]>;

/// A handle to the events that this agent has received. Clones share the same events.
#[derive(Clone, Debug)]
pub struct Events {
    recent: watch::Receiver<Recent>,
    executions: broadcast::Sender<Arc<Event>>,
}

impl Events {
    /// Subscribes to the list of retained events, which changes with each new one.
    pub fn recent(&self) -> watch::Receiver<Recent> {
        self.recent.clone()
    }

    /// Subscribes to future [`EXECUTION`] events for this agent.
    pub fn executions(&self) -> broadcast::Receiver<Arc<Event>> {
        self.executions.subscribe()
    }
}

/// Starts a task that retains the incoming events whose filters match the node and services of
/// `local`.
pub fn start(heard: broadcast::Receiver<UserEvent>, local: Local, tasks: &Tasks) -> Events {
    let (keep, recent) = watch::channel(Recent::from([]));
    let executions = broadcast::Sender::new(EXECUTIONS_MAX);
    tasks.spawn(follow(heard, local, keep, executions.clone()));
    Events { recent, executions }
}

async fn follow(
    mut heard: broadcast::Receiver<UserEvent>,
    local: Local,
    keep: watch::Sender<Recent>,
    executions: broadcast::Sender<Arc<Event>>,
) {
    loop {
        match heard.recv().await.map(|told| select(&told, &local)) {
            // There are no subscribers if remote execution is disabled.
            Ok(Some(event)) if event.name == EXECUTION => drop(executions.send(event.into())),
            Ok(Some(event)) => keep.send_modify(|recent| *recent = with(recent, event)),
            Ok(None) => {}
            Err(RecvError::Lagged(missed)) => {
                tracing::warn!(
                    missed,
                    "dropped events that arrived faster than they could be processed"
                );
            }
            Err(RecvError::Closed) => return,
        }
    }
}

/// Decodes a serf user event, and returns it if it is an event for this agent.
fn select(told: &UserEvent, local: &Local) -> Option<Event> {
    if !told.name.starts_with(EVENT_PREFIX) {
        return None;
    }
    let (event, filters) = receive(told)
        .inspect_err(
            |error| tracing::debug!(name = %told.name, "ignoring an invalid event: {error}"),
        )
        .ok()?;
    let state = local.state();
    let services = state.services().map(AsRef::as_ref);
    if !filters.take(local.node_name().as_str(), services) {
        tracing::debug!(name = %event.name, id = %event.id, "an event is not for this agent");
        return None;
    }
    tracing::debug!(name = %event.name, id = %event.id, "new event");
    Some(event)
}

fn receive(told: &UserEvent) -> Result<(Event, Filters), ReceiveError> {
    let event = Event::receive(told.time, &told.payload)?;
    let filters = event.filters()?;
    Ok((event, filters))
}

/// Returns `recent` with `event` appended, evicting the oldest if it is full.
fn with(recent: &Recent, event: Event) -> Recent {
    let surplus = (recent.len() + 1).saturating_sub(KEPT_MAX);
    let newest = recent.iter().skip(surplus).cloned();
    newest.chain([Arc::new(event)]).collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_newest_events_are_kept_in_their_order() {
        let mut recent = Recent::from([]);
        for number in 0..KEPT_MAX + 3 {
            let event = Event::new(&number.to_string(), &[], "", "", "").unwrap();
            recent = with(&recent, event);
        }
        let names: Vec<&str> = recent.iter().map(|event| event.name.as_str()).collect();
        let expected: Vec<String> = (3..KEPT_MAX + 3).map(|number| number.to_string()).collect();
        assert_eq!(names, expected);
    }
}
