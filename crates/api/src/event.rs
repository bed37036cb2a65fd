//! How agents are told what a user sends to all of them (`event`).

use herald_gossip::membership::EVENT_PREFIX;
use herald_gossip::pool::{Pool, PoolError};

use super::several;

/// An event was not sent. The texts are those of Consul.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub(super) enum EventError {
    /// It has no name.
    #[error("Missing name")]
    Name,
    /// The pool does not take it; it is too long, or the agent stops.
    #[error("{}", unsent(&.0.to_string()))]
    Pool(#[source] PoolError),
}

/// Tells all agents of the pool, this one too, an event as another agent has encoded it.
///
/// # Errors
/// [`EventError`].
pub(super) async fn fire(lan: &Pool, name: &str, payload: &[u8]) -> Result<(), EventError> {
    if name.is_empty() {
        return Err(EventError::Name);
    }
    let name = format!("{EVENT_PREFIX}{name}");
    let fired = lan.fire(&name, payload, false).await;
    fired.map(drop).map_err(EventError::Pool)
}

/// An event was not sent, as clients of Consul know it.
pub fn unsent(reason: &str) -> String {
    several(&[format!(
        "error broadcasting event to segment \"\": {reason}"
    )])
}
