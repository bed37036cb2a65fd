//! Wakes exactly the blocking queries that watch a changed `Scope`, without scanning all watchers.
//! A scope is the part of the state that a query watches.
//!
//! **Invariant**: a scope is registered if and only if it has a watcher.
//!
//! **Invariant**: the writer publishes a state before waking watchers, and a watcher is registered
//! before its owner reads the state. A change is therefore either in the state that was read or
//! causes a wake-up. Both sides take the lock of the scope's shard, which orders them.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, AtomicUsize, Ordering};

use dashmap::DashMap;
use parking_lot::Mutex;
use tokio::sync::Notify;

use super::Scope;
use super::change::PrefixShape;

/// The registry of watched scopes.
#[derive(Debug, Default)]
pub(super) struct Watches {
    lists: DashMap<Scope, Arc<WaitList>>,
    /// The number of prefix watchers for each shape, which is a table number and a prefix length. A
    /// changed name is looked up only with these prefix lengths.
    shapes: Mutex<BTreeMap<PrefixShape, usize>>,
}

/// The state that the watchers of one scope share.
#[derive(Debug, Default)]
struct WaitList {
    watchers: AtomicUsize,
    /// How many times the watchers have been woken.
    changes: AtomicU64,
    changed: Notify,
}

impl Watches {
    /// Registers a watcher for `scope`.
    pub(super) fn watch(self: &Arc<Self>, scope: &Scope) -> Watcher {
        if let Some(shape) = scope.shape() {
            *self.shapes.lock().entry(shape).or_default() += 1;
        }
        let wait_list = {
            let entry = self.lists.entry(scope.clone()).or_default();
            // Increment under the shard lock, so that the entry cannot be removed in between.
            entry.watchers.fetch_add(1, Ordering::Relaxed);
            Arc::clone(&entry)
        };
        Watcher {
            seen: wait_list.changes.load(Ordering::Acquire),
            wait_list,
            watches: Arc::clone(self),
            scope: scope.clone(),
        }
    }

    /// Wakes the watchers of `scope` if `has_changed` returns true. `has_changed` is only called if
    /// the scope has watchers.
    pub(super) fn wake_if(&self, scope: &Scope, has_changed: impl FnOnce(&Scope) -> bool) {
        // Clone the wait list out of the map, so that the predicate runs without the shard lock.
        let wait_list = self.lists.get(scope).map(|entry| Arc::clone(&entry));
        if let Some(wait_list) = wait_list
            && has_changed(scope)
        {
            wait_list.changes.fetch_add(1, Ordering::Release);
            wait_list.changed.notify_waiters();
        }
    }

    /// Returns whether there are no watchers.
    pub(super) fn is_empty(&self) -> bool {
        self.lists.is_empty()
    }

    /// Returns all watched scopes, for when it is not known which of them changed.
    pub(super) fn scopes(&self) -> Vec<Scope> {
        self.lists.iter().map(|entry| entry.key().clone()).collect()
    }

    /// Returns the table numbers and lengths of the watched prefixes.
    pub(super) fn shapes(&self) -> Vec<PrefixShape> {
        self.shapes.lock().keys().copied().collect()
    }

    #[cfg(test)]
    pub(super) fn len(&self) -> usize {
        self.lists.len()
    }
}

/// A registered watch on one scope. Create it before reading the state, so that no change is
/// missed.
#[derive(Debug)]
pub struct Watcher {
    watches: Arc<Watches>,
    scope: Scope,
    wait_list: Arc<WaitList>,
    /// The value of `WaitList::changes` that this watcher last saw.
    seen: u64,
}

impl Watcher {
    /// Waits until the scope has changed since the previous call, or since this watcher was
    /// created. Cancel-safe.
    pub async fn changed(&mut self) {
        loop {
            // Create the future before reading the counter, so that a wake-up in between is not
            // lost.
            let notified = self.wait_list.changed.notified();
            let changes = self.wait_list.changes.load(Ordering::Acquire);
            if changes != self.seen {
                self.seen = changes;
                return;
            }
            notified.await;
        }
    }
}

impl Drop for Watcher {
    fn drop(&mut self) {
        self.wait_list.watchers.fetch_sub(1, Ordering::Relaxed);
        // Check the count under the shard lock, because a new watcher may register concurrently.
        let unused = |_: &Scope, wait_list: &mut Arc<WaitList>| {
            wait_list.watchers.load(Ordering::Relaxed) == 0
        };
        self.watches.lists.remove_if_mut(&self.scope, unused);

        if let Some(shape) = self.scope.shape() {
            let mut shapes = self.watches.shapes.lock();
            // The last watcher of a shape removes it, so that writes stop looking up that prefix
            // length.
            if let Some(count) = shapes.remove(&shape)
                && count > 1
            {
                shapes.insert(shape, count - 1);
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::catalog::WatchKey;

    impl Watches {
        fn wake(&self, scope: &Scope) {
            self.wake_if(scope, |_| true);
        }
    }

    fn health_of(service: &str) -> Scope {
        WatchKey::ServiceHealth(service.parse().unwrap()).into()
    }

    #[tokio::test]
    async fn a_change_before_the_wait_is_not_missed() {
        let watches = Arc::new(Watches::default());
        let mut web = watches.watch(&health_of("web"));
        // Service names are case-insensitive.
        watches.wake(&health_of("WEB"));
        web.changed().await;
    }

    #[tokio::test]
    async fn other_keys_do_not_wake() {
        let watches = Arc::new(Watches::default());
        let mut web = watches.watch(&health_of("web"));
        let mut all = watches.watch(&WatchKey::Services.into());
        watches.wake(&WatchKey::Services.into());
        tokio::select! {
            biased;
            () = web.changed() => panic!("woken by another key"),
            () = all.changed() => {}
        }
    }

    #[tokio::test]
    async fn entry_is_removed_with_its_last_watcher() {
        let watches = Arc::new(Watches::default());
        let first = watches.watch(&health_of("web"));
        let second = watches.watch(&health_of("web"));

        drop(first);
        assert_eq!(watches.len(), 1);
        drop(second);
        assert_eq!(watches.len(), 0);
    }

    #[tokio::test]
    async fn cancelled_wait_can_be_resumed() {
        let watches = Arc::new(Watches::default());
        let mut web = watches.watch(&health_of("web"));
        tokio::select! {
            biased;
            () = web.changed() => panic!("nothing changed"),
            // This branch wins, which cancels the wait above after it has been polled once.
            () = std::future::ready(()) => {}
        }
        watches.wake(&health_of("web"));
        web.changed().await;
    }
}
