//! Broadcasts user events to the agents of the LAN pool.

use herald_gossip::membership::EVENT_PREFIX;
use herald_gossip::pool::{Pool, PoolError};

use super::multi_error;

/// An event was not sent. The messages match Consul's.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub(super) enum EventError {
    /// The event has no name.
    #[error("Missing name")]
    MissingName,
    /// The pool rejected the event: it is too large, or the agent is stopping.
    #[error("{}", broadcast_error_message(&.0.to_string()))]
    Pool(#[source] PoolError),
}

/// Broadcasts an event, already encoded by another agent, to all agents of the pool including this
/// one.
///
/// # Errors
/// [`EventError`].
pub(super) async fn fire(lan: &Pool, name: &str, payload: &[u8]) -> Result<(), EventError> {
    if name.is_empty() {
        return Err(EventError::MissingName);
    }
    // The prefix distinguishes user events from Consul's internal serf events.
    let name = format!("{EVENT_PREFIX}{name}");
    // The event must not be merged with others of the same name.
    let coalesce = false;
    let fired = lan.fire_event(&name, payload, coalesce).await;
    fired.map(drop).map_err(EventError::Pool)
}

/// Formats the error for an event that was not sent, as Consul does.
pub fn broadcast_error_message(reason: &str) -> String {
    multi_error(&[format!("error broadcasting event to segment \"\": {reason}")])
}
