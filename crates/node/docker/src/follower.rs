//! Keeps the instances of one container current.
//!
//! An event only means "inspect the container again". The exception is the signal that asks it to stop: the
//! engine calls it healthy until it has exited, but it must get no more clients.
//!
//! An inspection can hang, so an event that announces a failure also takes effect until the next one has succeeded.

use std::sync::Arc;
use std::time::Duration;

use futures_util::future::join_all;
use tokio::time::{Instant, sleep_until};

use herald_http_client::{RequestError, encode};
use herald_local::{ChangeError, PersistError, ServiceDefinition};
use herald_runtime::clock;
use herald_types::{ServiceId, Status};

use crate::engine::{Container, Phase};
use crate::health::Health;
use crate::mapping::{self, Skip};
use crate::shared::{Failure, Mailbox, Shared};

/// A container that still runs this long after its stop signal, and after its own timeout, has ignored it.
const STOP_TIME: Duration = Duration::from_secs(120);
const RETRY_DELAY: Duration = Duration::from_secs(2);

/// The task of one container.
pub(crate) struct Follower<'a> {
    shared: &'a Shared,
    id: String,
    /// The result of the last inspection.
    container: Option<Container>,
    /// Signals that have not yet been compared with the stop signal.
    signals: Vec<String>,
    /// Until when the container counts as stopping.
    stopping: Option<Instant>,
    /// A failure that an event has announced since the last inspection.
    failure: Option<Failure>,
    /// Its instances, or the one that says why it is skipped.
    registered: Vec<ServiceId>,
    skip: Option<Skip>,
    /// Whether it is skipped because one of its IDs is in use.
    has_conflict: bool,
    /// The instances that the agent has rejected, and why.
    rejected: Option<(Vec<ServiceDefinition>, Skip)>,
}

impl<'a> Follower<'a> {
    pub(crate) fn new(shared: &'a Shared, id: String) -> Self {
        Self {
            shared,
            id,
            container: None,
            signals: Vec::new(),
            stopping: None,
            failure: None,
            registered: Vec::new(),
            skip: None,
            has_conflict: false,
            rejected: None,
        }
    }

    /// Runs until the container has no instance, and returns its ID.
    pub(crate) async fn run(mut self, mailbox: Arc<Mailbox>) -> String {
        let (mut freed, path) = (
            self.shared.registry.freed.subscribe(),
            format!("/containers/{}/json", encode(&self.id)),
        );
        loop {
            let urgent = mailbox.urgent.notified();
            let mail = mailbox.mail.lock().take().unwrap_or_default();
            if mail.has_died {
                (self.stopping, self.failure, self.signals) = (None, None, Vec::new());
            }
            self.signals.extend(mail.signals);
            self.failure = mail.failure.or(self.failure);
            if self.note_signals() || mail.failure.is_some() {
                self.report().await;
            }
            let inspected = tokio::select! {
                inspected = self.shared.inspect(&path) => inspected,
                () = urgent => continue,
            };
            let wake_at = match inspected {
                Ok(container) => self.update(container).await,
                Err(RequestError::Status { status, .. }) if status == 404 => {
                    self.update(Container::default()).await
                }
                Err(error) => {
                    tracing::debug!("cannot inspect a container: {error}");
                    if mail.is_missing {
                        self.container = Some(Container::default());
                        self.report().await;
                    }
                    Some(clock::now() + RETRY_DELAY)
                }
            };
            if wake_at.is_none() && self.shared.registry.instances_of(&self.id).is_empty() {
                return self.id;
            }
            tokio::select! {
                () = mailbox.arrived.notified() => {}
                () = sleep_until(wake_at.unwrap_or_else(clock::now)), if wake_at.is_some() => {}
                // Its ID may have belonged to the container that it replaces.
                _ = freed.changed(), if self.has_conflict => {}
            }
        }
    }

    /// Returns whether one of the signals has asked the container to stop.
    fn note_signals(&mut self) -> bool {
        let Some(container) = &self.container else {
            return false;
        };
        let is_stop = self.signals.drain(..).any(|it| container.stops_on(&it));
        if is_stop {
            let own_timeout =
                Duration::from_secs(container.config.stop_timeout.clamp(0, 86_400).cast_unsigned());
            self.stopping = Some(clock::now() + STOP_TIME.max(own_timeout));
        }
        is_stop
    }

    /// Applies the result of an inspection. Returns when the next one is due without an event.
    async fn update(&mut self, container: Container) -> Option<Instant> {
        let is_same_run = self
            .container
            .as_ref()
            .is_none_or(|it| it.state.started_at == container.state.started_at);
        self.stopping.take_if(|until| !is_same_run || *until <= clock::now());
        let mapped = match Phase::of(&container.state.status) {
            Phase::Running => {
                Some(mapping::instances(&container, &self.shared.config, &self.shared.host))
            }
            Phase::Changing => None,
            Phase::Ended => Some(Ok(Vec::new())),
        };
        (self.container, self.failure) = (Some(container), None);
        self.note_signals();
        // An old address must not turn passing, nor a new one inherit that status.
        if self.status() != Status::Passing {
            self.report().await;
        }
        let applied = match mapped {
            Some(mapped) => self.apply(mapped).await,
            None => Ok(()),
        };
        if let Err(error) = applied {
            // The instances may have old addresses, so they do not turn passing.
            tracing::warn!("cannot register a container, will retry: {error}");
            return Some(clock::now() + RETRY_DELAY);
        }
        self.report().await;
        self.stopping.filter(|_| !self.registered.is_empty())
    }

    /// Makes `mapped` the container's instances.
    ///
    /// # Errors
    /// The agent cannot persist them now. The earlier ones remain.
    async fn apply(
        &mut self,
        mapped: Result<Vec<ServiceDefinition>, Skip>,
    ) -> Result<(), PersistError> {
        self.has_conflict = false;
        let mut registered = match mapped {
            Ok(wanted) => self.register(wanted, self.status()).await?,
            Err(skip) => Err(skip),
        };
        let (skip, known) = (registered.as_ref().err().cloned(), self.skip.take());
        if let (Some(skip), Some(container)) = (&skip, &self.container) {
            if known.as_ref() != Some(skip) {
                tracing::warn!("container {} is not registered: {}", container.name(), skip.reason);
            }
            let marker = Vec::from_iter(mapping::skipped(container, skip, &self.shared.host));
            registered = self.register(marker, Status::Warning).await?;
        }
        (self.registered, self.skip) = (registered.unwrap_or_default(), skip);
        let mut stale = self.shared.registry.instances_of(&self.id);
        stale.retain(|it| !self.registered.contains(it));
        join_all(stale.iter().map(|it| self.shared.registry.remove(it))).await;
        Ok(())
    }

    /// Registers all of `wanted` and returns their IDs, or says why the container must be skipped.
    async fn register(
        &mut self,
        wanted: Vec<ServiceDefinition>,
        status: Status,
    ) -> Result<Result<Vec<ServiceId>, Skip>, PersistError> {
        let (registry, container) = (&self.shared.registry, &self.id);
        let skip = |definition: &ServiceDefinition, reason| Skip {
            service: definition.service.name.to_string(),
            reason,
        };
        // Another attempt would put the acceptable ones into DNS for a moment.
        if let Some((_, skip)) = self.rejected.as_ref().filter(|(rejected, _)| *rejected == wanted)
        {
            return Ok(Err(skip.clone()));
        }
        let complete = wanted.iter().map(|it| {
            registry.define(container, it.clone(), status).map_err(|reason| skip(it, reason))
        });
        let complete: Vec<_> = match complete.collect() {
            Ok(complete) => complete,
            Err(skip) => return Ok(Err(skip)),
        };
        if let Some(taken) = complete.iter().find(|it| !registry.is_free_for(it, container)) {
            self.has_conflict = true;
            return Ok(Err(skip(taken, format!("the ID {} is in use", taken.service.id))));
        }
        let results = join_all(complete.iter().map(|it| registry.register(container, it))).await;
        for (definition, result) in complete.iter().zip(results) {
            match result {
                Ok(()) => {}
                Err(ChangeError::Persist(error)) => return Err(error),
                Err(ChangeError::Rejected(error)) => {
                    let skip = skip(definition, error.to_string());
                    self.rejected = Some((wanted, skip.clone()));
                    return Ok(Err(skip));
                }
            }
        }
        Ok(Ok(complete.into_iter().map(|it| it.service.id).collect()))
    }

    fn status(&self) -> Status {
        let (health, _) = self.result();
        health.status()
    }

    /// Returns the container's health, and the output of the check `container`.
    fn result(&self) -> (Health, String) {
        let Some(container) = &self.container else {
            // Only an event has announced a failure so far.
            let health = self.failure.map_or(Health::Down, Failure::health);
            return (health, String::new());
        };
        let (health, word) = match self.failure {
            _ if self.stopping.is_some() => (Health::Down, "stopping"),
            Some(failure) => (failure.health(), failure.word()),
            None => container.health(),
        };
        match word {
            "" => (health, "The container is gone".to_owned()),
            word => (health, format!("Container {} is {word}", container.name())),
        }
    }

    async fn report(&self) {
        let (registry, ids) = (&self.shared.registry, self.shared.registry.instances_of(&self.id));
        let reports = ids.iter().map(async |id| {
            let (health, output) = match (&self.skip, &self.container) {
                (Some(skip), Some(container)) if self.registered.contains(id) => (
                    Health::Running(Status::Warning),
                    format!("Container {} is not registered: {}", container.name(), skip.reason),
                ),
                _ => self.result(),
            };
            registry.report(id, health, &output).await;
        });
        join_all(reports).await;
    }
}

#[cfg(test)]
mod tests;
