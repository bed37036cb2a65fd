//! The instances that belong to containers, among the agent's local services.
//!
//! Such an instance has the check `container:ID`, whose notes name the container and the boot of this machine
//! in which it was registered. The agent's journal thus remembers whose it is across restarts.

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

const CHECK_NAME: &str = "container";
/// The check changes only when its container does, so it must never expire.
const TTL: Duration = Duration::from_secs(100 * 365 * 86_400);

/// The reason of the drain of a container that is down. It tells that drain from an operator's.
const DRAIN_REASON: &str = "The container is stopping or not running";

/// Registers and removes instances on behalf of containers.
#[derive(Debug)]
pub(crate) struct Registry {
    pub(crate) local: Local,
    token: Option<TokenSecret>,
    boot: String,
    /// The container that has each ID. An ID is claimed before it is registered.
    owners: Mutex<HashMap<ServiceId, String>>,
    /// Changes when an ID becomes free.
    pub(crate) freed: watch::Sender<()>,
}

fn check_id(id: &ServiceId) -> Option<CheckId> {
    format!("{CHECK_NAME}:{id}").parse().ok()
}

/// Returns the instance, the container and the boot, if `local` is the check of a container.
fn origin(local: &LocalCheck) -> Option<(&ServiceId, &str, &str)> {
    let (check, id) = (&local.check, local.check.service_id.as_ref()?);
    let (container, boot) = check.notes.strip_prefix("Container ")?.split_once(", boot ")?;
    (check_id(id)? == check.id).then_some((id, container, boot))
}

impl Registry {
    pub(crate) fn new(local: Local, token: Option<TokenSecret>) -> Self {
        let state = local.state();
        let owners = state
            .checks()
            .filter_map(|it| origin(it))
            .map(|(id, container, _)| (id.clone(), container.to_owned()));
        Self {
            owners: Mutex::new(owners.collect()),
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
            .filter(|(_, it)| *it == container)
            .map(|(id, _)| id.clone())
            .collect()
    }

    /// Returns the passing instances.
    pub(crate) fn passing(&self) -> Vec<ServiceId> {
        let state = self.local.state();
        let passing = state
            .checks()
            .filter(|local| local.check.status == Status::Passing)
            .filter_map(|local| origin(local));
        passing.map(|(id, ..)| id.clone()).collect()
    }

    /// Returns the instances that were registered before this machine last booted.
    pub(crate) fn of_earlier_boots(&self) -> Vec<ServiceId> {
        let state = self.local.state();
        let origins = state.checks().filter_map(|local| origin(local));
        origins.filter(|(.., boot)| *boot != self.boot).map(|(id, ..)| id.clone()).collect()
    }

    /// Returns whether the agent has the instance `id`, and nobody has replaced it with a service of their own.
    fn has(&self, id: &ServiceId) -> bool {
        self.local
            .state()
            .service(id)
            .is_some_and(|it| it.meta.get(source::META_KEY) == Some(SOURCE))
    }

    /// Completes the definition of an instance of `container`. A new one starts with `status`.
    ///
    /// # Errors
    /// The ID is too long for those of its checks.
    pub(crate) fn define(
        &self,
        container: &str,
        mut definition: ServiceDefinition,
        status: Status,
    ) -> Result<ServiceDefinition, String> {
        // The other checks get the IDs that they would have without this one, which TTL clients rely on.
        let ids = definition.check_ids().map_err(|it| it.to_string())?;
        definition.checks.iter_mut().zip(ids).for_each(|(check, id)| check.id = Some(id));
        definition.checks.push(CheckDefinition {
            id: Some(check_id(&definition.service.id).ok_or("the ID is too long")?),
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
        let (id, state) = (&definition.service.id, self.local.state());
        let mut checks = definition.checks.iter().filter_map(|it| state.check(it.id.as_ref()?));
        let is_free = match self.owners.lock().get(id) {
            Some(owner) => owner == container && (self.has(id) || state.service(id).is_none()),
            None => state.service(id).is_none(),
        };
        is_free && checks.all(|it| it.check.service_id.as_ref() == Some(id))
    }

    /// Returns whether the agent has this instance already. Registering it again would end its drain.
    fn is_current(&self, definition: &ServiceDefinition) -> bool {
        let state = self.local.state();
        let has_check = |wanted: &CheckDefinition| {
            let found = wanted.id.as_ref().and_then(|it| state.check(it)).map(|it| &it.definition);
            found.is_some_and(|it| {
                (&it.kind, &it.notes, &it.token) == (&wanted.kind, &wanted.notes, &wanted.token)
            })
        };
        // The agent adds tagged addresses of its own.
        let service = state
            .service(&definition.service.id)
            .map(|it| Service { tagged_addresses: None, ..Service::clone(it) });
        service.as_ref() == Some(&definition.service) && definition.checks.iter().all(has_check)
    }

    /// Adds or replaces an instance of `container`, for which it must be free.
    ///
    /// # Errors
    /// The agent rejects the instance, or cannot persist it. Nothing changed.
    pub(crate) async fn register(
        &self,
        container: &str,
        definition: &ServiceDefinition,
    ) -> Result<(), ChangeError<RegisterError>> {
        let id = &definition.service.id;
        if self.is_current(definition) {
            return Ok(());
        }
        let is_new = self.owners.lock().insert(id.clone(), container.to_owned()).is_none();
        let registered = self.local.register_service(definition.clone(), true).await;
        if is_new && registered.is_err() {
            self.owners.lock().remove(id);
        }
        registered
    }

    /// Updates the check and the drain of an instance.
    pub(crate) async fn report(&self, id: &ServiceId, health: Health, output: &str) {
        if !self.has(id) {
            return;
        }
        // The check goes first, because a drain waits for the disk.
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

    /// Removes an instance. If that cannot be persisted, the ID stays claimed, so it is retried.
    pub(crate) async fn remove(&self, id: &ServiceId) {
        if self.has(id)
            && let Err(error) = self.local.deregister_service(id).await
        {
            tracing::warn!("cannot remove the instance {id} of a container: {error}");
            return self
                .report(id, Health::Down, "The container no longer has this instance")
                .await;
        }
        self.owners.lock().remove(id);
        self.freed.send_replace(());
    }
}

#[cfg(test)]
mod tests;
