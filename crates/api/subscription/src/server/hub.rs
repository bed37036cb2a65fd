//! Finds the watches that the catalog's changes affect.
//!
//! **Invariant**: [`Subscriber::take_changes`] returns a state together with every watch that has
//! changed between the previous call and that state.

use std::collections::{BTreeSet, HashMap, HashSet};
use std::hash::Hash;
use std::net::IpAddr;
use std::sync::Arc;
use std::time::Duration;

use parking_lot::Mutex;
use tokio::sync::Notify;

use herald_store::delta::Change;
use herald_store::partial::CatalogKey;
use herald_store::{Reader, Scope, State};
use herald_types::Index;

use crate::protocol::{ChannelId, WatchId};

/// Minimum time between two rounds of wake-ups. The changes in between share one batch.
const MIN_ROUND_INTERVAL: Duration = Duration::from_millis(20);

type SubscriberId = u64;

/// The watches of all sessions, by name.
pub(super) struct Hub {
    reader: Reader,
    registry: Mutex<Registry>,
}

/// One session's registration. The session must remove its watches before it drops this.
pub(super) struct Subscriber<'a> {
    hub: &'a Hub,
    id: SubscriberId,
    wakeup: Arc<Notify>,
}

/// The watches of one session whose names have changed.
#[derive(Default)]
pub(super) struct Marked {
    pub(super) watches: BTreeSet<WatchId>,
    /// An index before the first of these changes. The sessions that keep up all have the same, so
    /// they can share their updates.
    pub(super) since: Index,
}

#[derive(Default)]
struct Registry {
    /// The number of each channel's watch. A second watch of a name in one channel replaces the
    /// first, so that no agent can multiply the work for a change.
    watches: HashMap<CatalogKey, HashMap<(SubscriberId, ChannelId), u64>>,
    inboxes: HashMap<SubscriberId, Inbox>,
    last_id: SubscriberId,
    /// The changes up to this index have been marked.
    marked_up_to: Index,
    /// The sessions that the next round wakes.
    to_wake: Vec<Arc<Notify>>,
}

struct Inbox {
    marked: Marked,
    wakeup: Arc<Notify>,
}

impl Hub {
    pub(super) fn new(reader: Reader) -> Self {
        Self { reader, registry: Mutex::default() }
    }

    /// Wakes the affected sessions after each change. Never returns.
    pub(super) async fn run(&self) {
        let mut watcher = self.reader.watch(&Scope::ChangeLog);
        loop {
            let to_wake = {
                let mut registry = self.registry.lock();
                registry.mark_changes(&self.reader.state());
                std::mem::take(&mut registry.to_wake)
            };
            for wakeup in to_wake {
                wakeup.notify_one();
            }
            tokio::time::sleep(MIN_ROUND_INTERVAL).await;
            watcher.changed().await;
        }
    }

    pub(super) fn register(&self) -> Subscriber<'_> {
        let wakeup = Arc::<Notify>::default();
        let mut registry = self.registry.lock();
        registry.last_id += 1;
        let id = registry.last_id;
        let inbox = Inbox { marked: Marked::default(), wakeup: Arc::clone(&wakeup) };
        registry.inboxes.insert(id, inbox);
        Subscriber { hub: self, id, wakeup }
    }

    pub(super) fn wake_all(&self) {
        for inbox in self.registry.lock().inboxes.values() {
            inbox.wakeup.notify_one();
        }
    }
}

impl Subscriber<'_> {
    pub(super) fn watch(&self, watch: WatchId, key: CatalogKey) {
        let watches = &mut self.hub.registry.lock().watches;
        watches.entry(key).or_default().insert((self.id, watch.channel), watch.number);
    }

    pub(super) fn unwatch(&self, watch: WatchId, key: &CatalogKey) {
        let watches = &mut self.hub.registry.lock().watches;
        if let Some(of_key) = watches.get_mut(key) {
            of_key.remove(&(self.id, watch.channel));
            shrink_if_sparse(of_key);
            if of_key.is_empty() {
                watches.remove(key);
            }
        }
    }

    /// Waits until there may be something to send. Cancel-safe.
    pub(super) async fn woken(&self) {
        self.wakeup.notified().await;
    }

    /// Returns the latest state, and the watches that have changed since the previous call.
    pub(super) fn take_changes(&self) -> (Arc<State>, Marked) {
        let mut registry = self.hub.registry.lock();
        // Load the state under the lock, so that it is not older than what has been marked.
        let state = self.hub.reader.state();
        registry.mark_changes(&state);
        let inbox = registry.inboxes.get_mut(&self.id).expect("only `drop` removes the inbox");
        (state, std::mem::take(&mut inbox.marked))
    }
}

impl Drop for Subscriber<'_> {
    fn drop(&mut self) {
        self.hub.registry.lock().inboxes.remove(&self.id);
    }
}

impl Registry {
    /// Marks the watches that the changes up to `state` affect. Wakes nobody: if sessions woke each
    /// other, nothing would limit the rate of batches.
    fn mark_changes(&mut self, state: &State) {
        let since = std::mem::replace(&mut self.marked_up_to, state.latest_index());
        if since == self.marked_up_to || self.watches.is_empty() {
            return;
        }

        let affected: Vec<_> = match state.change_log.after(since) {
            Some(changes) => {
                let keys: HashSet<_> = changes.flat_map(affected_keys).collect();
                keys.iter().filter_map(|key| self.watches.get(key)).collect()
            }
            // The state was replaced, or has had too many changes at once.
            None => self.watches.values().collect(),
        };
        for (&(subscriber, channel), &number) in affected.into_iter().flatten() {
            let Some(inbox) = self.inboxes.get_mut(&subscriber) else {
                continue;
            };
            if inbox.marked.watches.is_empty() {
                inbox.marked.since = since;
                self.to_wake.push(Arc::clone(&inbox.wakeup));
            }
            inbox.marked.watches.insert(WatchId { channel, number });
        }
    }
}

/// Returns the names under which a change may be watched.
fn affected_keys(change: &Change) -> impl Iterator<Item = CatalogKey> {
    let mapped = match change {
        Change::Address(IpAddr::V4(ip)) => Some(CatalogKey::Address(ip.to_ipv6_mapped().into())),
        _ => None,
    };
    std::iter::once(change.key()).chain(mapped)
}

/// Frees the memory of removed entries, which no quota counts.
pub(super) fn shrink_if_sparse<K: Eq + Hash, V>(map: &mut HashMap<K, V>) {
    map.shrink_to(4 * map.len());
}
