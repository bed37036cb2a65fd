//! Reads and encodes the updates of watched names, once for all tokens with equal permissions.

use std::collections::HashMap;
use std::sync::{Arc, OnceLock};
use std::time::Duration;

use parking_lot::Mutex;
use prometheus_client::metrics::counter::Counter;
use tokio::sync::Notify;

use herald_acl::{Permissions, Resource};
use herald_runtime::conn_limit::quota::SharedBytes;
use herald_runtime::simulation::rare_branch;
use herald_store::State;
use herald_store::catalog::WatchKey;
use herald_store::delta::{InstanceName, ServiceDelta};
use herald_store::partial::CatalogKey;
use herald_types::{Index, NodeName, SERVERS_SERVICE, ServiceName};

use crate::protocol::{ServiceUpdate, Update, encode, short_hash};

/// How long an encoded update waits for further sessions that need it.
const RETENTION: Duration = Duration::from_secs(1);
/// Maximum size of the retained updates, in bytes.
const MAX_RETAINED_BYTES: usize = 32 << 20;
/// The memory of a retained update besides its bytes and its service's name.
const ENTRY_OVERHEAD_BYTES: usize = 256;

/// What a channel's token may read.
pub(super) struct Audience {
    pub(super) permissions: Arc<Permissions>,
    /// Equal for the tokens that get equal updates.
    pub(super) id: u128,
}

/// An encoded [`Update`].
pub(super) enum Encoded {
    /// The name has not changed since the given index.
    Unchanged,
    /// The name has changed.
    Changed(SharedBytes),
    /// All that the token may see of the name. It must be sent only if it differs from what was
    /// sent last, or it would reveal a change of something hidden.
    Current(SharedBytes),
}

/// The updates of services that have just been encoded.
pub(super) struct SharedUpdates {
    retained: Mutex<Retained>,
    added: Notify,
    encodings: Counter,
}

#[derive(Default)]
struct Retained {
    updates: HashMap<UpdateKey, Arc<OnceLock<SharedBytes>>>,
    bytes: usize,
}

/// Everything on which the update of a service depends.
#[derive(PartialEq, Eq, Hash)]
struct UpdateKey {
    /// The name as it was requested, because rules are case-sensitive.
    service: Box<str>,
    since: Index,
    last_change: Index,
    audience: u128,
}

/// Reads the updates of one batch.
pub(super) struct UpdateReader<'a> {
    state: &'a State,
    shared: &'a SharedUpdates,
    /// The instances that have changed after `grouped_after`. The watches of a batch mostly have
    /// the same index, so they share one scan of the log.
    changes_by_service: HashMap<&'a ServiceName, Vec<&'a InstanceName>>,
    grouped_after: Index,
}

impl Audience {
    pub(super) fn new(permissions: Arc<Permissions>) -> Self {
        if permissions.reads_all(&[Resource::Node, Resource::Service]) {
            return Self { permissions, id: 0 };
        }
        // A dry run must see the token's reads again in each of its periods.
        let period = permissions.dry_run_period().to_le_bytes();
        let id = short_hash(&[permissions.read_digest().as_bytes(), &period].concat());
        Self { permissions, id }
    }

    fn sees_node(&self, name: &NodeName) -> bool {
        self.permissions.allows(Resource::Node.read(name.as_str()))
    }

    fn sees_service(&self, name: &ServiceName) -> bool {
        self.permissions.allows(Resource::Service.read(name.as_str()))
    }

    /// Returns whether the token may learn that a service exists or has changed.
    pub(super) fn observes(&self, name: &ServiceName) -> bool {
        // Everyone knows that there are servers, and every agent watches them.
        name.as_str() == SERVERS_SERVICE
            || self.permissions.may_observe(Resource::Service, name.as_str())
    }
}

impl SharedUpdates {
    pub(super) fn new(encodings: Counter) -> Self {
        Self { retained: Mutex::default(), added: Notify::new(), encodings }
    }

    /// Drops the updates soon after they were added. Never returns.
    pub(super) async fn expire(&self) {
        loop {
            self.added.notified().await;
            tokio::time::sleep(RETENTION).await;
            *self.retained.lock() = Retained::default();
        }
    }

    fn get_or_encode(&self, key: UpdateKey, read: impl FnOnce() -> Update) -> SharedBytes {
        let overhead = ENTRY_OVERHEAD_BYTES + key.service.len();
        let cell = Arc::clone(self.retained.lock().updates.entry(key).or_default());
        // Encode outside the lock, so that a large service delays only those who need it.
        let encoded = cell.get_or_init(|| {
            let bytes = encode(&read());
            self.encodings.inc();
            self.added.notify_one();

            let mut retained = self.retained.lock();
            retained.bytes += overhead + bytes.len();
            if retained.bytes > MAX_RETAINED_BYTES {
                *retained = Retained::default();
            }
            SharedBytes::new(bytes)
        });
        encoded.clone()
    }
}

impl<'a> UpdateReader<'a> {
    pub(super) fn new(state: &'a State, shared: &'a SharedUpdates) -> Self {
        Self { state, shared, changes_by_service: HashMap::new(), grouped_after: Index::ZERO }
    }

    /// Returns the update for an agent that has `key` as of `since`, or not at all if that is 0.
    pub(super) fn read(&mut self, key: &CatalogKey, since: Index, audience: &Audience) -> Encoded {
        let catalog = &self.state.catalog;
        let update = match key {
            CatalogKey::Service(name) => return self.read_service(name, since, audience),
            CatalogKey::Node(name) => {
                let node = catalog.node(name).map(|entry| &entry.node);
                Update::Node(node.filter(|node| audience.sees_node(&node.name)).cloned())
            }
            CatalogKey::Address(ip) => Update::Owner(catalog.visible_owner_of(
                *ip,
                |node| audience.sees_node(node),
                |service| audience.sees_service(service),
            )),
        };
        Encoded::Current(SharedBytes::new(encode(&update)))
    }

    fn read_service(&mut self, name: &ServiceName, since: Index, audience: &Audience) -> Encoded {
        let last_change = self.state.index_of(&WatchKey::ServiceHealth(name.clone()).into());
        let is_observable = audience.observes(name);
        // The kind of answer must not reveal when a hidden service has changed.
        let since = if is_observable { since } else { Index::ZERO };
        if last_change <= since {
            return Encoded::Unchanged;
        }

        let key =
            UpdateKey { service: name.as_str().into(), since, last_change, audience: audience.id };
        let bytes = self.shared.get_or_encode(key, || {
            let needed = [Resource::Service.read(name.as_str()), Resource::Node.read_all()];
            Update::Service(ServiceUpdate {
                delta: self.delta(name, since, audience),
                index: is_observable.then_some(last_change),
                is_filtered: audience.permissions.marks_filtered(&needed),
            })
        });
        if is_observable { Encoded::Changed(bytes) } else { Encoded::Current(bytes) }
    }

    fn delta(&mut self, name: &ServiceName, since: Index, audience: &Audience) -> ServiceDelta {
        let catalog = &self.state.catalog;
        let is_visible = |node: &NodeName, service: &ServiceName| {
            audience.sees_node(node) && audience.sees_service(service)
        };
        match self.changed_instances(name, since) {
            Some(names) => catalog.difference(names.iter().copied(), is_visible).into(),
            None => ServiceDelta::whole(catalog, name, is_visible),
        }
    }

    /// Returns the instances of a service that have changed after `since`, if they are known.
    fn changed_instances(
        &mut self,
        name: &ServiceName,
        since: Index,
    ) -> Option<&[&'a InstanceName]> {
        if since == Index::ZERO || rare_branch("the change log is too short") {
            return None;
        }
        if since != self.grouped_after {
            let changes = self.state.change_log.instances_after(since)?;
            self.changes_by_service.clear();
            for instance in changes {
                self.changes_by_service.entry(&instance.service).or_default().push(instance);
            }
            self.grouped_after = since;
        }
        Some(self.changes_by_service.get(name).map_or(&[], Vec::as_slice))
    }
}
