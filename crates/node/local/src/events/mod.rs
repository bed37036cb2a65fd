//! User events (`herald event` and `/v1/event`): their encoding, and the recent ones that this
//! agent has received.
//!
//! An event is a serf user event in the LAN pool whose name starts with `consul:event:`; its
//! payload holds the user's data and filters. This module retains the latest events whose filters
//! match this agent. The crate `herald_gossip` is responsible for spreading and deduplicating
//! events.
//!
//! **Invariant**: at most [`MAX_RECENT_EVENTS`] events are retained, and events from the network are
//! validated first.

mod event;
mod filters;

use std::sync::Arc;

use tokio::sync::broadcast::error::RecvError;
use tokio::sync::{broadcast, watch};

use herald_gossip::membership::EVENT_PREFIX;
use herald_gossip::serf::UserEvent;
use herald_runtime::task::Tasks;

use crate::Local;

pub use event::{Event, EventError, MAX_EVENT_BYTES, ReceiveError};
pub use filters::FilterError;

use filters::Filters;

/// Maximum number of retained events. A new one evicts the oldest.
pub const MAX_RECENT_EVENTS: usize = 256;
/// The name of the event that instructs agents to run a command. It is forwarded to subscribers but
/// not retained.
pub const REMOTE_EXEC_EVENT: &str = "_rexec";
/// Maximum number of queued remote execution events.
const MAX_QUEUED_EXECUTIONS: usize = 32;

/// Events in arrival order, newest last.
pub type RecentEvents = Arc<[Arc<Event>]>;

/// A handle to the events that this agent has received. Clones share the same events.
#[derive(Clone, Debug)]
pub struct Events {
    recent: watch::Receiver<RecentEvents>,
    executions: broadcast::Sender<Arc<Event>>,
}

impl Events {
    /// Subscribes to the list of retained events, which changes with each new one.
    pub fn recent(&self) -> watch::Receiver<RecentEvents> {
        self.recent.clone()
    }

    /// Subscribes to future [`REMOTE_EXEC_EVENT`] events for this agent.
    pub fn executions(&self) -> broadcast::Receiver<Arc<Event>> {
        self.executions.subscribe()
    }
}

/// Starts a task that retains the incoming events whose filters match the node and services of
/// `local`.
pub fn start(incoming: broadcast::Receiver<UserEvent>, local: Local, tasks: &Tasks) -> Events {
    let (recent_sender, recent) = watch::channel(RecentEvents::from([]));
    let executions = broadcast::Sender::new(MAX_QUEUED_EXECUTIONS);
    let receiving = receive_loop(incoming, local, recent_sender, executions.clone());
    tasks.spawn_named("events", receiving);
    Events { recent, executions }
}

async fn receive_loop(
    mut incoming: broadcast::Receiver<UserEvent>,
    local: Local,
    recent_sender: watch::Sender<RecentEvents>,
    executions: broadcast::Sender<Arc<Event>>,
) {
    loop {
        let user_event = match incoming.recv().await {
            Ok(user_event) => user_event,
            // The broadcast channel is bounded, and events are best effort.
            Err(RecvError::Lagged(missed)) => {
                tracing::warn!(
                    missed,
                    "dropped events that arrived faster than they could be processed"
                );
                continue;
            }
            Err(RecvError::Closed) => return,
        };
        let Some(event) = accept(&user_event, &local) else {
            continue;
        };

        if event.name == REMOTE_EXEC_EVENT {
            // There are no subscribers if remote execution is disabled.
            drop(executions.send(event.into()));
        } else {
            recent_sender.send_modify(|recent| *recent = push_bounded(recent, event));
        }
    }
}

/// Decodes a serf user event, and returns it if it is an event for this agent.
fn accept(user_event: &UserEvent, local: &Local) -> Option<Event> {
    let (event, filters) = decode(user_event)?;
    let state = local.state();
    let services = state.services().map(AsRef::as_ref);
    if !filters.matches_agent(local.node_name().as_str(), services) {
        tracing::debug!(name = %event.name, id = %event.id, "ignoring an event whose filters do not match this agent");
        return None;
    }
    tracing::debug!(name = %event.name, id = %event.id, "new event");
    Some(event)
}

/// Returns `None` for an invalid event, and for one of Consul's internal events.
fn decode(user_event: &UserEvent) -> Option<(Event, Filters)> {
    let name = user_event.name.strip_prefix(EVENT_PREFIX)?;
    let (event, filters) = match decode_payload(user_event) {
        Ok(decoded) => decoded,
        Err(error) => {
            // Any member of the pool can send invalid events, so log them only at debug level.
            tracing::debug!(name, "ignoring an invalid event: {error}");
            return None;
        }
    };
    // A server authorizes an event by the name of the serf event, so the name in the payload must
    // be the same.
    if event.name != name {
        return None;
    }
    Some((event, filters))
}

/// Decodes the event in the payload, and compiles its filters.
fn decode_payload(user_event: &UserEvent) -> Result<(Event, Filters), ReceiveError> {
    let event = Event::decode(user_event.time, &user_event.payload)?;
    let filters = event.filters()?;
    Ok((event, filters))
}

/// Returns `recent` with `event` appended, evicting the oldest if it is full.
fn push_bounded(recent: &RecentEvents, event: Event) -> RecentEvents {
    let surplus = (recent.len() + 1).saturating_sub(MAX_RECENT_EVENTS);
    let newest = recent.iter().skip(surplus).cloned();
    newest.chain([Arc::new(event)]).collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn payload_cannot_claim_another_name_than_the_authorized_one() {
        let payload = Event::new("deploy", &[], "", "", "").unwrap().encode();
        for (name, is_accepted) in [("deploy", true), ("other", false)] {
            let user_event = UserEvent {
                time: 1,
                name: format!("{EVENT_PREFIX}{name}"),
                payload: payload.clone(),
                coalesce: false,
            };
            assert_eq!(decode(&user_event).is_some(), is_accepted, "{name}");
        }
    }

    #[test]
    fn latest_events_are_retained_in_order() {
        let mut recent = RecentEvents::from([]);
        for number in 0..MAX_RECENT_EVENTS + 3 {
            // An event without a payload or filters.
            let event = Event::new(&number.to_string(), &[], "", "", "").unwrap();
            recent = push_bounded(&recent, event);
        }

        let names: Vec<&str> = recent.iter().map(|event| event.name.as_str()).collect();
        let expected: Vec<String> =
            (3..MAX_RECENT_EVENTS + 3).map(|number| number.to_string()).collect();
        assert_eq!(names, expected);
    }
}
