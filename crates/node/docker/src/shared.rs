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

/// The action for a container that has instances, but is not in a list.
pub(crate) const MISSING: &str = "missing";

/// What has happened to a container since its follower last looked.
#[derive(Debug, Default)]
pub(crate) struct Mailbox {
    pub(crate) mail: Mutex<Option<Mail>>,
    pub(crate) arrived: Notify,
    /// Interrupts an inspection.
    pub(crate) urgent: Notify,
}

#[derive(Debug, Default)]
pub(crate) struct Mail {
    pub(crate) has_died: bool,
    /// Whether it has died or was not listed. It then counts as critical if it cannot be inspected.
    pub(crate) is_missing: bool,
    /// The signals since it last died.
    pub(crate) signals: Vec<String>,
    /// The last failure that an event has announced.
    pub(crate) failure: Option<Failure>,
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
    /// Has the container inspected, because of an event with this action and signal, or of none.
    pub(crate) fn post(&self, action: &str, signal: &str) {
        let mut mail = self.mail.lock();
        let mail = mail.get_or_insert_default();
        match action {
            "die" => {
                *mail = Mail { has_died: true, is_missing: true, ..Mail::default() };
            }
            "kill" if !mail.signals.iter().any(|it| it == signal) => {
                mail.signals.push(signal.to_owned());
            }
            "pause" => mail.failure = Some(Failure::Paused),
            "health_status: unhealthy" => mail.failure = Some(Failure::Unhealthy),
            MISSING => mail.is_missing = true,
            _ => {}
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

/// What the followers share.
pub(crate) struct Shared {
    pub(crate) config: Config,
    pub(crate) host: Host,
    pub(crate) engine: HttpClient,
    pub(crate) registry: Registry,
    pub(crate) inspections: Semaphore,
    /// Those of the containers that have a follower, or are about to get one.
    pub(crate) mailboxes: Mutex<HashMap<String, Arc<Mailbox>>>,
    /// The containers that need a follower, and the notification that there are some.
    pub(crate) unfollowed: (Mutex<Vec<String>>, Notify),
}

impl Shared {
    pub(crate) async fn inspect(&self, path: &str) -> Result<Container, RequestError> {
        let _permit = self.inspections.acquire().await;
        self.engine.get(path).await
    }
}
