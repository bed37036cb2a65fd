//! Finds the watches that the catalog's changes affect.
//!
//! The watchers of a popular name are woken in waves, one in each round. So they do not hold up the
//! changes of other names, and a name that keeps changing costs each of them only a few batches a
//! second.
//!
//! **Invariant**: [`Subscriber::take_changes`] returns a state together with every watch that has
//! changed between the previous call and that state.

use std::collections::{BTreeSet, HashMap, HashSet, VecDeque};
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
/// The number of waves that reach all sessions.
const MAX_WAVES: usize = 20;
/// The smallest size of a wave. A name is popular if its watchers do not fit into one.
const MIN_WAVE_SIZE: usize = 32;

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
    to_wake: BTreeSet<SubscriberId>,
    /// The sessions that wait for a wave, each at most once.
    queue: VecDeque<SubscriberId>,
}

struct Inbox {
    marked: Marked,
    wakeup: Arc<Notify>,
    is_queued: bool,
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
                registry.next_round()
            };
            for wakeup in to_wake {
                wakeup.notify_one();
            }
            tokio::time::sleep(MIN_ROUND_INTERVAL).await;
            if self.registry.lock().queue.is_empty() {
                watcher.changed().await;
            }
        }
    }

    pub(super) fn register(&self) -> Subscriber<'_> {
        let wakeup = Arc::<Notify>::default();
        let mut registry = self.registry.lock();
        registry.last_id += 1;
        let id = registry.last_id;
        let inbox =
            Inbox { marked: Marked::default(), wakeup: Arc::clone(&wakeup), is_queued: false };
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
        for watchers in affected {
            let is_popular = watchers.len() > self.wave_size();
            for (&(subscriber, channel), &number) in watchers {
                let Some(inbox) = self.inboxes.get_mut(&subscriber) else {
                    continue;
                };
                if inbox.marked.watches.is_empty() {
                    inbox.marked.since = since;
                }
                inbox.marked.watches.insert(WatchId { channel, number });

                if !is_popular {
                    self.to_wake.insert(subscriber);
                } else if !inbox.is_queued {
                    inbox.is_queued = true;
                    self.queue.push_back(subscriber);
                }
            }
        }
    }

    fn wave_size(&self) -> usize {
        self.inboxes.len().div_ceil(MAX_WAVES).max(MIN_WAVE_SIZE)
    }

    /// Returns the sessions to wake now: the watchers of ordinary names, and then one wave.
    fn next_round(&mut self) -> Vec<Arc<Notify>> {
        let mut due = Vec::from_iter(std::mem::take(&mut self.to_wake));
        let wave_size = self.wave_size().min(self.queue.len());
        for subscriber in self.queue.drain(..wave_size) {
            if let Some(inbox) = self.inboxes.get_mut(&subscriber) {
                inbox.is_queued = false;
                due.push(subscriber);
            }
        }

        due.iter()
            .filter_map(|subscriber| self.inboxes.get(subscriber))
            // A session takes all its changes whenever it sends anything.
            .filter(|inbox| !inbox.marked.watches.is_empty())
            .map(|inbox| Arc::clone(&inbox.wakeup))
            .collect()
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

#[cfg(test)]
mod tests {
    use futures_util::future::join_all;
    use tokio::time::sleep;

    use herald_runtime::clock;

    use super::*;
    use crate::fixture::TestCluster;

    const SESSIONS: usize = 1_000;

    fn watch<'a>(hub: &'a Hub, services: &[&str]) -> Subscriber<'a> {
        let subscriber = hub.register();
        for (number, service) in (0..).zip(services) {
            let key = CatalogKey::Service(service.parse().unwrap());
            subscriber.watch(WatchId { channel: 0, number }, key);
        }
        subscriber.take_changes();
        subscriber
    }

    #[tokio::test(start_paused = true)]
    async fn popular_name_goes_out_in_waves_behind_other_names() {
        let cluster = TestCluster::start();
        cluster.register("a", "other", 80);
        let hub = Hub::new(cluster.servers[0].replica.reader.clone());
        let mut subscribers: Vec<_> = (0..10).map(|_| watch(&hub, &["web", "db"])).collect();
        subscribers.resize_with(SESSIONS, || watch(&hub, &["web"]));

        cluster.register("b", "web", 80);
        cluster.register("c", "db", 80);
        let start = clock::now();
        let waits = subscribers.iter().map(async |subscriber| {
            subscriber.woken().await;
            start.elapsed()
        });
        let delays = tokio::select! {
            delays = join_all(waits) => delays,
            () = hub.run() => unreachable!(),
            () = sleep(Duration::from_millis(500)) => panic!("a session was not woken"),
        };

        assert_eq!(delays[..10], [Duration::ZERO; 10]);
        assert_eq!(BTreeSet::from_iter(delays).len(), MAX_WAVES);
    }

    #[tokio::test]
    async fn name_that_keeps_changing_reaches_each_session_once_in_a_cycle() {
        let cluster = TestCluster::start();
        let hub = Hub::new(cluster.servers[0].replica.reader.clone());
        let _subscribers: Vec<_> = (0..SESSIONS).map(|_| watch(&hub, &["web"])).collect();

        let mut registry = hub.registry.lock();
        let mut woken = Vec::new();
        for port in (1..).take(MAX_WAVES) {
            cluster.register("a", "web", port);
            registry.mark_changes(&hub.reader.state());
            woken.extend(registry.next_round().iter().map(Arc::as_ptr));
        }

        assert_eq!(woken.len(), SESSIONS);
        assert_eq!(BTreeSet::from_iter(woken).len(), SESSIONS);
        assert!(registry.queue.len() <= SESSIONS);
    }
}
