//! The instances that belong to containers, among the agent's local services.
//!
//! Each such instance has a `container` check, with the ID `container:INSTANCE_ID`. The check's
//! notes name the container, and the boot of this machine in which the instance was registered. The
//! agent persists checks, so after a restart the notes tell which container owns the instance.

use std::collections::HashMap;
use std::time::Duration;

use parking_lot::Mutex;
use tokio::sync::watch;

use herald_local::{
    ChangeError, CheckDefinition, CheckKind, CheckResult, Local, LocalCheck, RegisterError,
    ServiceDefinition, ServiceMaintenance,
};
use herald_types::{CheckId, Service, ServiceId, Status, TokenSecret, source};

use crate::health::Health;
use crate::mapping::SOURCE;
use crate::skip::SkipReason;

const CHECK_NAME: &str = "container";
/// The TTL of the `container` check: 100 years. The check is updated only when its container
/// changes, so it must never expire.
const TTL: Duration = Duration::from_secs(100 * 365 * 86_400);

/// The reason that is given when the instances of a container that is down are drained (taken out
/// of DNS answers). It distinguishes such a drain from an operator's.
const DRAIN_REASON: &str = "The container is stopping or not running";

/// Registers and removes instances on behalf of containers.
#[derive(Debug)]
pub(crate) struct Registry {
    pub(crate) local: Local,
    token: Option<TokenSecret>,
    /// Identifies the current boot of this machine.
    boot: String,
    /// The ID of the container that owns each instance ID. An instance ID is claimed here before
    /// the instance is registered.
    owners: Mutex<HashMap<ServiceId, String>>,
    /// Changes when an ID becomes free.
    pub(crate) freed: watch::Sender<()>,
}

/// Where an instance comes from, according to its `container` check.
struct Origin<'a> {
    instance: &'a ServiceId,
    container: &'a str,
    /// The boot of this machine in which the instance was registered.
    boot: &'a str,
}

/// Returns the ID of an instance's `container` check, or `None` if it would be too long.
fn check_id(id: &ServiceId) -> Option<CheckId> {
    format!("{CHECK_NAME}:{id}").parse().ok()
}

/// Returns the origin of an instance, if `local` is its `container` check.
fn origin(local: &LocalCheck) -> Option<Origin<'_>> {
    let check = &local.check;
    let instance = check.service_id.as_ref()?;
    let (container, boot) = check.notes.strip_prefix("Container ")?.split_once(", boot ")?;
    // Compare the ID too, because any other check could have such notes.
    if check_id(instance)? != check.id {
        return None;
    }
    Some(Origin { instance, container, boot })
}

impl Registry {
    /// Creates a registry that knows the instances which the agent has restored.
    pub(crate) fn new(local: Local, token: Option<TokenSecret>) -> Self {
        let state = local.state();
        let owners = state
            .checks()
            .filter_map(|check| origin(check))
            .map(|origin| (origin.instance.clone(), origin.container.to_owned()))
            .collect();
        Self {
            owners: Mutex::new(owners),
            local,
            token,
            boot: herald_local::boot_id(),
            freed: watch::Sender::default(),
        }
    }

    /// Returns the containers that have instances, once for each instance.
    pub(crate) fn containers(&self) -> Vec<String> {
        self.owners.lock().values().cloned().collect()
    }

    pub(crate) fn instances_of(&self, container: &str) -> Vec<ServiceId> {
        self.owners
            .lock()
            .iter()
            .filter(|(_, owner)| *owner == container)
            .map(|(id, _)| id.clone())
            .collect()
    }

    /// Returns the passing instances.
    pub(crate) fn passing(&self) -> Vec<ServiceId> {
        let state = self.local.state();
        state
            .checks()
            .filter(|local| local.check.status == Status::Passing)
            .filter_map(|local| origin(local))
            .map(|origin| origin.instance.clone())
            .collect()
    }

    /// Returns the instances that were registered before this machine last booted.
    pub(crate) fn of_earlier_boots(&self) -> Vec<ServiceId> {
        let state = self.local.state();
        state
            .checks()
            .filter_map(|local| origin(local))
            .filter(|origin| origin.boot != self.boot)
            .map(|origin| origin.instance.clone())
            .collect()
    }

    /// Returns whether the agent has the instance `id`, and nobody has replaced it with a service
    /// of their own.
    fn is_container_instance(&self, id: &ServiceId) -> bool {
        self.local
            .state()
            .service(id)
            .is_some_and(|service| service.meta.get(source::META_KEY) == Some(SOURCE))
    }

    /// Completes the definition of an instance of `container`, by adding the `container` check and
    /// the token. If the instance is new, that check starts with `status`.
    ///
    /// # Errors
    /// The instance's ID is too long to be part of the IDs of its checks.
    pub(crate) fn define(
        &self,
        container: &str,
        mut definition: ServiceDefinition,
        status: Status,
    ) -> Result<ServiceDefinition, SkipReason> {
        // Assign the IDs of the other checks first, so that they are the same as without the
        // `container` check. A service that reports to a TTL check relies on that check's ID.
        let ids = definition.check_ids().map_err(SkipReason::CheckId)?;
        for (check, id) in definition.checks.iter_mut().zip(ids) {
            check.id = Some(id);
        }

        let id = check_id(&definition.service.id).ok_or(SkipReason::IdTooLong)?;
        definition.checks.push(CheckDefinition {
            id: Some(id),
            name: CHECK_NAME.into(),
            notes: format!("Container {container}, boot {}", self.boot).into(),
            status: Some(status),
            token: self.token.clone(),
            ..CheckDefinition::new(CheckKind::Ttl(TTL))
        });
        definition.token.clone_from(&self.token);
        Ok(definition)
    }

    /// Returns whether the IDs of an instance and of its checks belong to nothing but `container`.
    pub(crate) fn is_free_for(&self, definition: &ServiceDefinition, container: &str) -> bool {
        let id = &definition.service.id;
        let state = self.local.state();
        let is_unused = state.service(id).is_none();
        let is_service_free = match self.owners.lock().get(id) {
            Some(owner) => owner == container && (is_unused || self.is_container_instance(id)),
            None => is_unused,
        };
        let are_checks_free = definition
            .checks
            .iter()
            .filter_map(|wanted| state.check(wanted.id.as_ref()?))
            .all(|existing| existing.check.service_id.as_ref() == Some(id));
        is_service_free && are_checks_free
    }

    /// Returns whether the agent already has this instance with these checks.
    fn is_current(&self, definition: &ServiceDefinition) -> bool {
        let state = self.local.state();
        let Some(existing) = state.service(&definition.service.id) else {
            return false;
        };
        // Ignore the tagged addresses, which the agent has added by itself.
        let comparable = Service { tagged_addresses: None, ..Service::clone(existing) };
        if comparable != definition.service {
            return false;
        }

        definition.checks.iter().all(|wanted| {
            let Some(local) = wanted.id.as_ref().and_then(|id| state.check(id)) else {
                return false;
            };
            let found = &local.definition;
            found.kind == wanted.kind && found.notes == wanted.notes && found.token == wanted.token
        })
    }

    /// Adds or replaces an instance of `container`. The caller must have checked
    /// [`Registry::is_free_for`].
    ///
    /// # Errors
    /// The agent rejects the instance, or cannot persist it. Nothing changed.
    pub(crate) async fn register(
        &self,
        container: &str,
        definition: &ServiceDefinition,
    ) -> Result<(), ChangeError<RegisterError>> {
        // Registering the instance again would end its drain.
        if self.is_current(definition) {
            return Ok(());
        }

        let id = &definition.service.id;
        let previous_owner = self.owners.lock().insert(id.clone(), container.to_owned());
        let replace_checks = true;
        let registered = self.local.register_service(definition.clone(), replace_checks).await;
        // Release the ID if it was claimed only for this failed attempt.
        if previous_owner.is_none() && registered.is_err() {
            self.owners.lock().remove(id);
        }
        registered
    }

    /// Updates the check and the drain of an instance.
    pub(crate) async fn report(&self, id: &ServiceId, health: Health, output: &str) {
        if !self.is_container_instance(id) {
            return;
        }
        // Set the check first, because changing the drain has to wait for a write to disk.
        self.set_check(id, health.status(), output).await;
        self.set_drain(id, health == Health::Down).await;
    }

    /// Sets the check of an instance, unless it already has that result.
    async fn set_check(&self, id: &ServiceId, status: Status, output: &str) {
        let Some(id) = check_id(id) else {
            return;
        };
        let is_different = self.local.state().check(&id).is_some_and(|current| {
            current.check.status != status || &*current.check.output != output
        });
        if is_different {
            let output = output.into();
            // This fails only if somebody has just removed the check.
            drop(self.local.update_ttl(&id, CheckResult { status, output }).await);
        }
    }

    /// Starts or ends the drain of a container that is down. An operator's drain is left alone.
    async fn set_drain(&self, id: &ServiceId, is_down: bool) {
        let Ok(drain_id) = ServiceMaintenance::Drain.check_id(id) else {
            return;
        };
        let current_reason =
            self.local.state().check(&drain_id).map(|drain| drain.check.notes.to_string());
        // Setting no reason ends the drain.
        let reason = match current_reason.as_deref() {
            None if is_down => Some(DRAIN_REASON),
            Some(DRAIN_REASON) if !is_down => None,
            _ => return,
        };

        let changed = self.local.set_service_maintenance(id, ServiceMaintenance::Drain, reason);
        if let Err(error) = changed.await {
            tracing::warn!("cannot change the drain of the instance {id} of a container: {error}");
        }
    }

    /// Removes an instance. If the removal cannot be persisted, the ID stays claimed, so the
    /// container's next inspection retries the removal.
    pub(crate) async fn remove(&self, id: &ServiceId) {
        if self.is_container_instance(id)
            && let Err(error) = self.local.deregister_service(id).await
        {
            tracing::warn!("cannot remove the instance {id} of a container: {error}");
            self.report(id, Health::Down, "The container no longer has this instance").await;
            return;
        }
        self.owners.lock().remove(id);
        self.freed.send_replace(());
    }
}

#[cfg(test)]
mod tests;
