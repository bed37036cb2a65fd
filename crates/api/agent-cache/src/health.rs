//! Serves blocking queries and `?cached` reads of a service's health from the subscription.
//!
//! A *view* has the instances of one service that one token may read, and a channel of its own.
//! Unlike the partial catalog of DNS, it keeps the rows exactly as the servers have them. Reads with
//! any tags or filter share it.
//!
//! **Invariant**: a read that is not `?cached` is served only while the view's server has a leader.
//! At other times it is declined, so that the servers decide whether it fails.

use std::collections::HashMap;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;

use imbl::OrdMap;
use parking_lot::Mutex;
use tokio::sync::{OnceCell, watch};
use tokio::time::{Instant, timeout, timeout_at};

use herald_api::encoding::HEARTBEAT_GRACE;
use herald_api::{FUTURE_INDEX_WAIT, HealthRead, HealthRequest, ReadMeta};
use herald_runtime::clock;
use herald_runtime::task::{Tasks, spawn_blocking};
use herald_store::State;
use herald_store::catalog::fragment::Fragment;
use herald_store::delta::{InstanceName, InstanceRow};
use herald_store::partial::CatalogKey;
use herald_subscription::protocol::{CloseReason, Contact, MAX_NAME_BYTES, ServiceUpdate, Update};
use herald_subscription::{Batch, Event, Interruption, Subscription};
use herald_types::{Index, ServiceName, TokenSecret};

use super::task::MAX_RESPONSE_IDLE;

/// Maximum number of views. Reads of further services go to the servers.
const MAX_VIEWS: usize = 2_048;
/// Maximum estimated size of all rows, in bytes. No view is added beyond half of it.
const MAX_BYTES: u64 = 64 << 20;
/// How long a view outlasts its last blocking query.
const MAX_IDLE: Duration = Duration::from_secs(60);
/// How long a read waits for the first rows of a view.
const START_TIMEOUT: Duration = Duration::from_secs(1);
/// A state with more rows than this is built on a blocking thread.
const MAX_INLINE_ROWS: usize = 100;

/// The views of a client agent.
#[derive(derive_more::Debug)]
pub(super) struct HealthViews {
    subscription: Subscription,
    #[debug(skip)]
    views: Mutex<HashMap<ViewKey, View>>,
    total_bytes: AtomicU64,
    tasks: Tasks,
}

#[derive(Clone, PartialEq, Eq, Hash)]
struct ViewKey {
    /// The name as it was requested, because rules are case-sensitive.
    service: Box<str>,
    token: Option<TokenSecret>,
}

struct View {
    status: watch::Sender<Status>,
    expires_at: Instant,
    /// When a `?cached` read last used the view.
    cached_at: Option<Instant>,
}

#[derive(Clone, Default)]
struct Status {
    phase: Phase,
    /// How often the token has changed or been refused.
    token_changes: u64,
    rows: Arc<Rows>,
    /// The server's last report, and when it arrived. A change of this alone wakes no reader.
    contact: Option<(Contact, Instant)>,
}

#[derive(Clone, Copy, Default, PartialEq, Eq)]
enum Phase {
    #[default]
    Starting,
    Current,
    /// The server has no leader, is silent or is gone.
    Outdated,
    Ended,
}

/// One version of a view's instances.
#[derive(Default)]
struct Rows {
    by_name: OrdMap<InstanceName, InstanceRow>,
    /// `None` before the first update, or if the service is hidden from the token.
    index: Option<Index>,
    is_filtered: bool,
    bytes: u64,
    /// Built by the first read of this version.
    state: OnceCell<Option<Arc<State>>>,
}

impl HealthViews {
    pub(super) fn new(subscription: Subscription, tasks: &Tasks) -> Arc<Self> {
        Arc::new(Self {
            subscription,
            views: Mutex::default(),
            total_bytes: AtomicU64::new(0),
            tasks: tasks.clone(),
        })
    }

    /// Implements `ReadCache::read_health`.
    pub(super) async fn read(self: &Arc<Self>, request: &HealthRequest) -> HealthRead {
        let deadline = clock::now() + request.wait;
        let Some(mut statuses) = self.join(request) else {
            return HealthRead::Declined;
        };
        let token_changes = statuses.borrow().token_changes;
        let is_hit = statuses.borrow().phase != Phase::Starting;
        drop(
            timeout(START_TIMEOUT, statuses.wait_for(|status| status.phase != Phase::Starting))
                .await,
        );

        let index_of = |status: &Status| {
            if status.token_changes == token_changes { status.index_for(request) } else { None }
        };
        if let Some(seen) = request.index {
            // The caller may have its index from the leader, so give the view a moment to catch up.
            let caught_up =
                statuses.wait_for(|status| index_of(status).is_none_or(|index| index >= seen));
            if timeout(FUTURE_INDEX_WAIT.min(request.wait), caught_up).await.is_ok() {
                drop(
                    timeout_at(
                        deadline,
                        statuses.wait_for(|status| index_of(status) != Some(seen)),
                    )
                    .await,
                );
            } else if !request.is_cached {
                return HealthRead::Declined;
            }
        }

        let status = statuses.borrow().clone();
        if status.token_changes != token_changes {
            return HealthRead::TokenChanged;
        }
        if let Some(index) = index_of(&status)
            && let Some((contact, received_at)) = status.contact
            && let Some(state) = status.rows.state(index).await
        {
            let age = match status.phase {
                Phase::Current => Duration::ZERO,
                _ => contact.last_contact.saturating_add(received_at.elapsed()),
            };
            let meta = ReadMeta {
                index,
                known_leader: contact.has_leader,
                last_contact: contact.last_contact,
                cache_age: (request.is_cached && is_hit).then_some(age),
                is_filtered: status.rows.is_filtered,
            };
            return HealthRead::Served(state, meta);
        }
        HealthRead::Declined
    }

    /// Finds the view for a request, or starts it if that is possible.
    fn join(self: &Arc<Self>, request: &HealthRequest) -> Option<watch::Receiver<Status>> {
        let key =
            ViewKey { service: request.service.as_str().into(), token: request.token.clone() };
        let expires_at = clock::now() + request.wait + MAX_IDLE;
        let cached_at = request.is_cached.then(clock::now);

        let mut views = self.views.lock();
        if let Some(view) = views.get_mut(&key) {
            view.expires_at = view.expires_at.max(expires_at);
            view.cached_at = view.cached_at.max(cached_at);
            return Some(view.status.subscribe());
        }
        let has_capacity =
            views.len() < MAX_VIEWS && self.total_bytes.load(Ordering::Relaxed) < MAX_BYTES / 2;
        if !has_capacity || !self.subscription.is_connected() || key.service.len() > MAX_NAME_BYTES
        {
            return None;
        }

        let (status, statuses) = watch::channel(Status::default());
        views.insert(key.clone(), View { status: status.clone(), expires_at, cached_at });
        self.tasks
            .spawn_named("health-view", Arc::clone(self).run(key, request.service.clone(), status));
        Some(statuses)
    }

    async fn run(
        self: Arc<Self>,
        key: ViewKey,
        service: ServiceName,
        status: watch::Sender<Status>,
    ) {
        self.follow(&key, &CatalogKey::Service(service), &status).await;
        self.views.lock().remove(&key);
        self.change(&status, |status| status.clear(Phase::Ended));
    }

    /// Keeps a view up to date until it ends.
    async fn follow(&self, key: &ViewKey, name: &CatalogKey, status: &watch::Sender<Status>) {
        let token = key.token.clone();
        let mut channel = self.subscription.channel(move || token.clone());
        channel.watch(name.clone());
        loop {
            let interruption = match timeout(HEARTBEAT_GRACE, channel.next()).await {
                Ok(Event::Batch(batch)) if batch.has_caught_up => {
                    self.change(status, |status| status.apply(batch));
                    // A view expires only while it could be started again.
                    let has_expired = self.views.lock().get(key).is_none_or(View::has_expired);
                    if has_expired || self.total_bytes.load(Ordering::Relaxed) > MAX_BYTES {
                        return;
                    }
                    continue;
                }
                Ok(Event::Batch(_) | Event::Opened { .. }) => continue,
                Ok(Event::Interrupted(interruption)) => interruption,
                Err(_) => Interruption::Disconnected,
            };

            match interruption {
                Interruption::Unsupported => return,
                Interruption::Closed(CloseReason::Refused) => {
                    return status.send_modify(|status| status.token_changes += 1);
                }
                Interruption::Closed(CloseReason::PermissionsChanged) => {
                    channel.unwatch(name);
                    channel.watch(name.clone());
                    self.change(status, |status| {
                        status.token_changes += 1;
                        status.clear(Phase::Starting)
                    });
                }
                Interruption::Disconnected | Interruption::Closed(CloseReason::Unavailable) => {
                    status.send_modify(|status| status.phase = Phase::Outdated);
                }
            }
        }
    }

    /// Changes a view, and accounts for its memory. `modify` returns whether to wake the readers.
    fn change(&self, status: &watch::Sender<Status>, modify: impl FnOnce(&mut Status) -> bool) {
        let old_bytes = status.borrow().rows.bytes;
        status.send_if_modified(modify);
        self.total_bytes.fetch_add(status.borrow().rows.bytes, Ordering::Relaxed);
        self.total_bytes.fetch_sub(old_bytes, Ordering::Relaxed);
    }
}

impl View {
    fn has_expired(&self) -> bool {
        // Anyone can ask for names without instances, which must not take up the views for days.
        let is_cached = self.cached_at.is_some_and(|time| time.elapsed() < MAX_RESPONSE_IDLE)
            && !self.status.borrow().rows.by_name.is_empty();
        !is_cached && self.expires_at < clock::now()
    }
}

impl Status {
    /// Returns the index of the rows, if they can answer `request`.
    fn index_for(&self, request: &HealthRequest) -> Option<Index> {
        match self.phase {
            Phase::Current => self.rows.index,
            Phase::Outdated if request.is_cached => self.rows.index,
            _ => None,
        }
    }

    /// Drops the rows. Returns `true`, as readers must be woken.
    fn clear(&mut self, phase: Phase) -> bool {
        self.phase = phase;
        self.rows = Arc::default();
        true
    }

    /// Applies a batch, and returns whether readers must be woken.
    fn apply(&mut self, batch: Batch) -> bool {
        let phase = if batch.contact.has_leader { Phase::Current } else { Phase::Outdated };
        let has_changed = phase != self.phase || !batch.updates.is_empty();
        self.phase = phase;
        self.contact = Some((batch.contact, clock::now()));
        for (_, update) in batch.updates {
            if let Update::Service(update) = update {
                self.rows = Arc::new(self.rows.updated(update));
            }
        }
        has_changed
    }
}

impl Rows {
    fn updated(&self, update: ServiceUpdate) -> Self {
        let ServiceUpdate { delta, index, is_filtered } = update;
        let mut rows = Self { index, is_filtered, ..Self::default() };
        if !delta.is_whole {
            rows.by_name = self.by_name.clone();
            rows.bytes = self.bytes;
        }
        for name in &delta.removed {
            rows.bytes -= rows.by_name.remove(name).map_or(0, |old| old.bytes());
        }
        for row in delta.rows {
            rows.bytes += row.bytes();
            rows.bytes -= rows.by_name.insert(row.name(), row).map_or(0, |old| old.bytes());
        }
        rows
    }

    /// Returns a state that has just these rows, or `None` if they are too many.
    async fn state(&self, index: Index) -> Option<Arc<State>> {
        let by_name = self.by_name.clone();
        let build = move || {
            let mut fragment = Fragment::default();
            for row in by_name.values() {
                row.add_to(&mut fragment).ok()?;
            }
            Some(Arc::new(State::from_catalog(fragment.finish(index), index)))
        };
        let state = self.state.get_or_init(|| async {
            if self.by_name.len() <= MAX_INLINE_ROWS {
                return build();
            }
            spawn_blocking(build).await.ok()?
        });
        state.await.clone()
    }
}

#[cfg(test)]
mod tests {
    use tokio::time::sleep;

    use herald_api::Permissions;
    use herald_subscription::fixture::TestCluster;

    use super::*;

    const SECOND: Duration = Duration::from_secs(1);

    /// Starts servers that have `web` with port 80 at index 1, and a connected agent.
    async fn start() -> (TestCluster, Arc<HealthViews>) {
        let cluster = TestCluster::start();
        cluster.register("n1", "web", 80);
        let views = HealthViews::new(cluster.subscription(), &Tasks::new());
        // In an agent, the channel of DNS keeps the subscription connected.
        let mut channel = views.subscription.channel(|| None);
        views.tasks.spawn(async move {
            loop {
                channel.next().await;
            }
        });
        sleep(SECOND).await;
        (cluster, views)
    }

    fn blocking(index: u64) -> HealthRequest {
        let service = "web".parse().unwrap();
        HealthRequest {
            service,
            token: None,
            index: Some(Index(index)),
            wait: 60 * SECOND,
            is_cached: false,
        }
    }

    /// Starts a read, calls `act` ten seconds later, and describes how and when the read ends.
    async fn read_during(
        views: &Arc<HealthViews>,
        request: HealthRequest,
        act: impl FnOnce(),
    ) -> String {
        let started = clock::now();
        let read = async {
            let outcome = match views.read(&request).await {
                HealthRead::Served(state, meta) => {
                    format!("{} at index {}", state.catalog.instance_count(), meta.index)
                }
                other => format!("{other:?}"),
            };
            format!("{outcome} after {} s", started.elapsed().as_secs())
        };
        let act_later = async {
            sleep(10 * SECOND).await;
            act();
        };
        tokio::join!(read, act_later).0
    }

    #[tokio::test(start_paused = true)]
    async fn blocking_query_ends_with_a_change_of_its_service_or_its_wait() {
        let (cluster, views) = start().await;

        let added = read_during(&views, blocking(1), || cluster.register("n2", "web", 80)).await;
        let unrelated = read_during(&views, blocking(2), || cluster.register("n3", "db", 80)).await;
        let removed = read_during(&views, blocking(2), || cluster.deregister("n1")).await;

        assert_eq!(added, "2 at index 2 after 10 s");
        assert_eq!(unrelated, "2 at index 2 after 60 s");
        assert_eq!(removed, "1 at index 4 after 10 s");
    }

    #[tokio::test(start_paused = true)]
    async fn index_that_the_view_does_not_reach_is_left_to_the_servers() {
        let (_cluster, views) = start().await;

        assert_eq!(read_during(&views, blocking(9), || {}).await, "Declined after 1 s");
    }

    #[tokio::test(start_paused = true)]
    async fn only_cached_reads_are_served_without_a_leader() {
        let (cluster, views) = start().await;

        let outcome =
            read_during(&views, blocking(1), || cluster.servers[0].set_has_leader(false)).await;
        assert_eq!(outcome, "Declined after 10 s");

        let cached = HealthRequest { index: None, is_cached: true, ..blocking(1) };
        let HealthRead::Served(_, meta) = views.read(&cached).await else {
            panic!("the read was not served");
        };
        assert_eq!(meta.cache_age, Some(60 * SECOND));
    }

    #[tokio::test(start_paused = true)]
    async fn deleted_token_ends_its_query_and_its_view() {
        let (cluster, views) = start().await;
        let delete = || drop(cluster.servers[0].replica.permissions.send_replace(None));

        assert_eq!(read_during(&views, blocking(1), delete).await, "TokenChanged after 10 s");
        sleep(SECOND).await;
        assert!(views.views.lock().is_empty());
    }

    #[tokio::test(start_paused = true)]
    async fn unused_view_frees_its_memory_and_its_watch() {
        let (cluster, views) = start().await;
        read_during(&views, blocking(1), || cluster.register("n1", "web", 81)).await;
        assert!(views.total_bytes.load(Ordering::Relaxed) > 0);

        sleep(120 * SECOND).await;

        assert_eq!(views.total_bytes.load(Ordering::Relaxed), 0);
        assert_eq!(cluster.servers[0].metric("subscription_names"), 0);
    }

    #[tokio::test(start_paused = true)]
    async fn cached_read_survives_a_change_of_its_token_and_then_an_outage() {
        let (cluster, views) = start().await;
        let server = &cluster.servers[0];
        let cached = || HealthRequest { index: None, is_cached: true, ..blocking(1) };
        views.read(&cached()).await;

        server.replica.permissions.send_replace(Some(Arc::new(Permissions::unrestricted())));
        sleep(600 * SECOND).await;
        server.is_down.store(true, Ordering::Relaxed);
        cluster.move_agents_to(0);
        sleep(SECOND).await;

        assert_eq!(read_during(&views, cached(), || {}).await, "1 at index 1 after 0 s");
    }
}
