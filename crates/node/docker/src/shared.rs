//! The state that the tasks which follow the engine and its containers share.

use std::collections::HashMap;
use std::sync::Arc;

use parking_lot::Mutex;
use tokio::sync::{Notify, Semaphore};

use herald_http_client::{HttpClient, RequestError};
use herald_types::Status;

use crate::config::Config;
use crate::engine::Container;
use crate::health::Health;
use crate::mapping::Host;
use crate::registry::Registry;

/// Why a container must be inspected again.
#[derive(Clone, Copy, Debug)]
pub(crate) enum Notice<'a> {
    /// Its process has exited.
    Died,
    /// It was sent the signal with this number.
    Signal(&'a str),
    /// It was paused, or has turned unhealthy.
    Failed(Failure),
    /// It has instances, but the engine does not list it.
    Missing,
    /// Any other event, or a periodic inspection.
    Other,
}

impl<'a> Notice<'a> {
    /// Classifies an event of the engine. `signal` matters only if `action` is `kill`.
    pub(crate) fn from_event(action: &str, signal: &'a str) -> Self {
        match action {
            "die" => Self::Died,
            "kill" => Self::Signal(signal),
            "pause" => Self::Failed(Failure::Paused),
            "health_status: unhealthy" => Self::Failed(Failure::Unhealthy),
            _ => Self::Other,
        }
    }
}

/// Passes notices about a container to its follower.
#[derive(Debug, Default)]
pub(crate) struct Mailbox {
    /// `None` if nothing was posted since the follower last took the mail.
    pub(crate) mail: Mutex<Option<Mail>>,
    /// Wakes a follower that is idle.
    pub(crate) arrived: Notify,
    /// Interrupts an inspection.
    pub(crate) urgent: Notify,
}

/// The notices that a follower has not yet taken, merged into one.
#[derive(Debug, Default)]
pub(crate) struct Mail {
    /// Whether the container's process has exited. The container may have restarted since.
    pub(crate) has_died: bool,
    /// Whether the container has died or was not listed. If the next inspection then fails, the
    /// instances turn critical.
    pub(crate) is_missing: bool,
    /// The signals since the container last died.
    pub(crate) signals: Vec<String>,
    /// The last failure that an event has announced.
    pub(crate) failure: Option<Failure>,
}

impl Mail {
    fn add_signal(&mut self, signal: &str) {
        if !self.signals.iter().any(|known| known == signal) {
            self.signals.push(signal.to_owned());
        }
    }
}

/// A failure that an event announces.
#[derive(Clone, Copy, Debug)]
pub(crate) enum Failure {
    Paused,
    Unhealthy,
}

impl Failure {
    pub(crate) fn health(self) -> Health {
        match self {
            Self::Paused => Health::Down,
            Self::Unhealthy => Health::Running(Status::Critical),
        }
    }

    /// Returns the word for the check's output.
    pub(crate) fn word(self) -> &'static str {
        match self {
            Self::Paused => "paused",
            Self::Unhealthy => "unhealthy",
        }
    }
}

impl Mailbox {
    /// Merges `notice` into the mail, and wakes the follower.
    pub(crate) fn post(&self, notice: Notice<'_>) {
        let mut pending = self.mail.lock();
        let mail = pending.get_or_insert_default();
        match notice {
            // Earlier signals and failures belong to the run that has ended.
            Notice::Died => *mail = Mail { has_died: true, is_missing: true, ..Mail::default() },
            Notice::Signal(signal) => mail.add_signal(signal),
            Notice::Failed(failure) => mail.failure = Some(failure),
            Notice::Missing => mail.is_missing = true,
            Notice::Other => {}
        }

        if mail.failure.is_some() || !mail.signals.is_empty() {
            self.urgent.notify_waiters();
        }
        self.arrived.notify_one();
    }

    pub(crate) fn has_mail(&self) -> bool {
        self.mail.lock().is_some()
    }
}

/// The state that the event loop and the followers share.
pub(crate) struct Shared {
    pub(crate) config: Config,
    pub(crate) host: Host,
    pub(crate) engine: HttpClient,
    pub(crate) registry: Registry,
    /// Limits the number of inspections in flight.
    pub(crate) inspections: Semaphore,
    /// The mailboxes by container ID. There is one for each container that has a follower or is
    /// about to get one.
    pub(crate) mailboxes: Mutex<HashMap<String, Arc<Mailbox>>>,
    /// The IDs of the containers that need a follower.
    pub(crate) unfollowed: Mutex<Vec<String>>,
    /// Notified when a container is added to `unfollowed`.
    pub(crate) follower_needed: Notify,
}

impl Shared {
    /// Requests the details of a container from the engine.
    pub(crate) async fn inspect(&self, path: &str) -> Result<Container, RequestError> {
        let _permit = self.inspections.acquire().await;
        self.engine.get(path).await
    }
}
