//! Keeps the instances of one container current.
//!
//! An event only means "inspect the container again". The exception is the signal that asks the
//! container to stop: the engine reports a stopping container as healthy until it has exited, but
//! the container must get no more clients.
//!
//! An inspection can hang, so an event that announces a failure also takes effect at once. The
//! failure counts until the next inspection succeeds.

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
use crate::mapping;
use crate::shared::{Failure, Mail, Mailbox, Shared};
use crate::skip::{Skip, SkipReason};

/// How long a container counts as stopping after its stop signal, unless its own stop timeout is
/// longer. A container that still runs after that time is taken to have ignored the signal.
const STOP_TIME: Duration = Duration::from_secs(120);
/// Upper limit on a container's own stop timeout.
const MAX_STOP_TIMEOUT_SECONDS: i64 = 24 * 3_600;
/// The delay before the next inspection, after an inspection or a registration has failed.
const RETRY_DELAY: Duration = Duration::from_secs(2);

/// The task of one container.
pub(crate) struct Follower<'a> {
    shared: &'a Shared,
    /// The container's ID.
    id: String,
    /// The result of the last inspection, or `None` before the first. A container that is gone has
    /// only default values.
    container: Option<Container>,
    /// Signals that have not yet been compared with the stop signal.
    signals: Vec<String>,
    /// Until when the container counts as stopping. `None` if it is not stopping.
    stopping_until: Option<Instant>,
    /// A failure that an event has announced since the last inspection.
    failure: Option<Failure>,
    /// The IDs of the container's instances. If the container is skipped, the ID of its marker: the
    /// instance that tells operators the reason.
    registered: Vec<ServiceId>,
    /// Why the container is skipped, if it is.
    skip: Option<Skip>,
    /// Whether the container is skipped because one of its IDs is in use.
    has_conflict: bool,
    /// The last registration that the agent has rejected.
    rejected: Option<Rejection>,
}

/// A registration that failed because the agent rejected at least one of its `definitions`.
struct Rejection {
    definitions: Vec<ServiceDefinition>,
    skip: Skip,
}

/// The result of an attempt to register a container's instances.
enum Outcome {
    Registered(Vec<ServiceId>),
    Skipped(Skip),
}

impl<'a> Follower<'a> {
    pub(crate) fn new(shared: &'a Shared, id: String) -> Self {
        Self {
            shared,
            id,
            container: None,
            signals: Vec::new(),
            stopping_until: None,
            failure: None,
            registered: Vec::new(),
            skip: None,
            has_conflict: false,
            rejected: None,
        }
    }

    /// Runs until the container has no instance and no retry is pending. Returns the container's
    /// ID.
    pub(crate) async fn run(mut self, mailbox: Arc<Mailbox>) -> String {
        let mut freed = self.shared.registry.freed.subscribe();
        let path = format!("/containers/{}/json", encode(&self.id));
        loop {
            // Subscribe before taking the mail, or an urgent notice between the two would be
            // missed.
            let urgent = mailbox.urgent.notified();
            let mail = mailbox.mail.lock().take().unwrap_or_default();
            let is_missing = mail.is_missing;
            self.apply_mail(mail).await;

            let inspected = tokio::select! {
                inspected = self.shared.inspect(&path) => inspected,
                () = urgent => continue,
            };
            let wake_at = match inspected {
                Ok(container) => self.update(container).await,
                // The container is gone, which a default `Container` stands for.
                Err(RequestError::Status { status, .. }) if status == 404 => {
                    self.update(Container::default()).await
                }
                Err(error) => {
                    tracing::debug!("cannot inspect a container: {error}");
                    // The instances of a missing container turn critical, but stay registered until
                    // the engine confirms that the container is gone.
                    if is_missing {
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
                // `select!` evaluates this even if the arm is disabled, hence the fallback instant.
                () = sleep_until(wake_at.unwrap_or_else(clock::now)), if wake_at.is_some() => {}
                // Retry when an ID becomes free. The conflicting ID may have belonged to the
                // container that this one replaces.
                _ = freed.changed(), if self.has_conflict => {}
            }
        }
    }

    /// Records what events have announced. A stop signal or a failure is reported at once.
    async fn apply_mail(&mut self, mail: Mail) {
        if mail.has_died {
            self.stopping_until = None;
            self.failure = None;
            self.signals.clear();
        }
        self.signals.extend(mail.signals);
        self.failure = mail.failure.or(self.failure);

        let has_stop_signal = self.process_signals();
        if has_stop_signal || mail.failure.is_some() {
            self.report().await;
        }
    }

    /// Consumes the pending signals. If one is the stop signal, marks the container as stopping and
    /// returns `true`.
    fn process_signals(&mut self) -> bool {
        // The stop signal is unknown before the first inspection, so the signals stay pending.
        let Some(container) = &self.container else {
            return false;
        };
        let signals = std::mem::take(&mut self.signals);
        if !signals.iter().any(|signal| container.stops_on(signal)) {
            return false;
        }

        let seconds = container.config.stop_timeout.clamp(0, MAX_STOP_TIMEOUT_SECONDS);
        let own_timeout = Duration::from_secs(seconds.cast_unsigned());
        self.stopping_until = Some(clock::now() + STOP_TIME.max(own_timeout));
        true
    }

    /// Applies the result of an inspection. Returns the time of the next inspection, or `None` if
    /// the follower can wait for a notice.
    async fn update(&mut self, container: Container) -> Option<Instant> {
        let has_restarted = self
            .container
            .as_ref()
            .is_some_and(|known| known.state.started_at != container.state.started_at);
        let has_ignored_stop = self.stopping_until.is_some_and(|until| until <= clock::now());
        if has_restarted || has_ignored_stop {
            self.stopping_until = None;
        }

        // `None` leaves the registrations as they are.
        let mapped = match Phase::of(&container.state.status) {
            Phase::Running => {
                Some(mapping::instances(&container, &self.shared.config, &self.shared.host))
            }
            Phase::Changing => None,
            Phase::Ended => Some(Ok(Vec::new())),
        };
        self.container = Some(container);
        // The inspection supersedes any failure that an event has announced.
        self.failure = None;
        // Signals that arrived before the first inspection are still pending.
        self.process_signals();

        // Report a failure before `apply` changes the addresses, or a new address would inherit the
        // passing status. Report a recovery only afterwards, or an old address would turn passing.
        if self.status() != Status::Passing {
            self.report().await;
        }
        if let Some(mapped) = mapped
            && let Err(error) = self.apply(mapped).await
        {
            // Return without a report: the instances may have old addresses, so they must not turn
            // passing.
            tracing::warn!("cannot register a container, will retry: {error}");
            return Some(clock::now() + RETRY_DELAY);
        }
        self.report().await;

        // Inspect again when the stop time ends, in case the container has ignored its stop signal.
        if self.registered.is_empty() { None } else { self.stopping_until }
    }

    /// Registers the instances in `mapped`, or a marker if the container is skipped. Then removes
    /// all other instances of the container.
    ///
    /// # Errors
    /// The agent cannot persist a registration now. The earlier instances remain.
    async fn apply(
        &mut self,
        mapped: Result<Vec<ServiceDefinition>, Skip>,
    ) -> Result<(), PersistError> {
        self.has_conflict = false;
        let outcome = match mapped {
            Ok(wanted) => self.register(wanted, self.status()).await?,
            Err(skip) => Outcome::Skipped(skip),
        };

        let previous_skip = self.skip.take();
        match outcome {
            Outcome::Registered(ids) => self.registered = ids,
            Outcome::Skipped(skip) => {
                self.registered = self.register_marker(&skip, previous_skip.as_ref()).await?;
                self.skip = Some(skip);
            }
        }

        let mut stale = self.shared.registry.instances_of(&self.id);
        stale.retain(|id| !self.registered.contains(id));
        join_all(stale.iter().map(|id| self.shared.registry.remove(id))).await;
        Ok(())
    }

    /// Registers the instance that tells operators why the container is skipped, and logs the
    /// reason if it is new. Returns no ID if the marker cannot be registered either.
    async fn register_marker(
        &mut self,
        skip: &Skip,
        previous_skip: Option<&Skip>,
    ) -> Result<Vec<ServiceId>, PersistError> {
        let Some(container) = &self.container else {
            return Ok(Vec::new());
        };
        if previous_skip != Some(skip) {
            tracing::warn!("container {} is not registered: {}", container.name(), skip.reason);
        }

        let wanted = match mapping::skipped(container, skip, &self.shared.host) {
            Ok(marker) => vec![marker],
            Err(_) => Vec::new(),
        };
        match self.register(wanted, Status::Warning).await? {
            Outcome::Registered(ids) => Ok(ids),
            Outcome::Skipped(_) => Ok(Vec::new()),
        }
    }

    /// Registers all of `wanted`. Those that are new start with `status`.
    async fn register(
        &mut self,
        wanted: Vec<ServiceDefinition>,
        status: Status,
    ) -> Result<Outcome, PersistError> {
        // Do not repeat a rejected registration. The instances that the agent accepts would appear
        // in DNS for a moment, until `apply` removes them again.
        if let Some(rejection) = &self.rejected
            && rejection.definitions == wanted
        {
            return Ok(Outcome::Skipped(rejection.skip.clone()));
        }

        let registry = &self.shared.registry;
        let container = &self.id;
        let mut definitions = Vec::new();
        for mapped in &wanted {
            match registry.define(container, mapped.clone(), status) {
                Ok(definition) => definitions.push(definition),
                Err(reason) => return Ok(Outcome::Skipped(skip_for(mapped, reason))),
            }
        }

        for definition in &definitions {
            if !registry.is_free_for(definition, container) {
                self.has_conflict = true;
                let reason = SkipReason::IdInUse(definition.service.id.clone());
                return Ok(Outcome::Skipped(skip_for(definition, reason)));
            }
        }

        let registrations =
            definitions.iter().map(|definition| registry.register(container, definition));
        let results = join_all(registrations).await;
        for (definition, result) in definitions.iter().zip(results) {
            match result {
                Ok(()) => {}
                Err(ChangeError::Persist(error)) => return Err(error),
                Err(ChangeError::Rejected(error)) => {
                    let skip = skip_for(definition, SkipReason::Rejected(error));
                    self.rejected = Some(Rejection { definitions: wanted, skip: skip.clone() });
                    return Ok(Outcome::Skipped(skip));
                }
            }
        }
        let ids = definitions.into_iter().map(|definition| definition.service.id).collect();
        Ok(Outcome::Registered(ids))
    }

    /// Returns the status for the `container` check of each instance.
    fn status(&self) -> Status {
        let (health, _) = self.check_result();
        health.status()
    }

    /// Returns the container's health, and the output for the `container` check of each instance.
    fn check_result(&self) -> (Health, String) {
        let Some(container) = &self.container else {
            // No inspection has succeeded yet, so all that is known is a failure from an event.
            let health = self.failure.map_or(Health::Down, Failure::health);
            return (health, String::new());
        };

        let (health, word) = if self.stopping_until.is_some() {
            (Health::Down, "stopping")
        } else if let Some(failure) = self.failure {
            (failure.health(), failure.word())
        } else {
            container.health()
        };
        // A container that is gone has the default status, which is empty.
        let output = if word.is_empty() {
            "The container is gone".to_owned()
        } else {
            format!("Container {} is {word}", container.name())
        };
        (health, output)
    }

    /// Updates the checks and drains of all of the container's instances.
    async fn report(&self) {
        let ids = self.shared.registry.instances_of(&self.id);
        join_all(ids.iter().map(|id| self.report_instance(id))).await;
    }

    async fn report_instance(&self, id: &ServiceId) {
        let registry = &self.shared.registry;
        // For a skipped container, `self.registered` holds only the marker.
        if let Some(skip) = &self.skip
            && let Some(container) = &self.container
            && self.registered.contains(id)
        {
            let output =
                format!("Container {} is not registered: {}", container.name(), skip.reason);
            registry.report(id, Health::Running(Status::Warning), &output).await;
        } else {
            let (health, output) = self.check_result();
            registry.report(id, health, &output).await;
        }
    }
}

/// Returns the [`Skip`] of a container whose instance `definition` cannot be registered.
fn skip_for(definition: &ServiceDefinition, reason: SkipReason) -> Skip {
    Skip::new(definition.service.name.as_str(), reason)
}

#[cfg(test)]
mod tests;
