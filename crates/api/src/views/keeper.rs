//! The single task that creates, updates and evicts views.
//!
//! Long, since every view event is handled here, one at a time.

use std::collections::{HashMap, HashSet};
use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering};
use std::time::Duration;

use prometheus_client::metrics::counter::Counter;
use tokio::sync::{Semaphore, mpsc, oneshot, watch};
use tokio::time::Instant;
use tokio_util::sync::{CancellationToken, DropGuard};

use herald_base::clock;
use herald_base::metrics::Metrics;
use herald_base::task::Tasks;
use herald_store::Reader;
use herald_types::{Consistency, Index, SERVERS_SERVICE};

use super::budget::Budget;
use super::follow::Follower;
use super::held::{HoldError, ViewCatalog};
use super::missing::{Absent, NegativeCache};
use super::responses::{Response, Responses};
use super::shared::{REGRESSIONS_MAX, ReadReport, Shared};
use super::{
    CONTACT_MAX, Config, ContactCallback, Content, MethodError, Picture, Presence, ReadOptions,
    Start, ViewKey, WantError,
};

/// Capacity of the queue of read reports.
const TOLD_MAX: usize = 64;
/// At the limit, one in this many views is evicted in a batch, so that the oldest need not be
/// searched for on every insert.
const EVICTED_SHARE: usize = 64;

type Reply = oneshot::Sender<Result<Presence, WantError>>;

/// A request for one name.
#[derive(Debug)]
pub(super) struct Ask {
    pub(super) wanted: ViewKey,
    pub(super) demand: Demand,
    pub(super) answer: Reply,
}

/// What a caller needs to know about a name.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Demand {
    /// Whether it exists; a cached result is enough.
    Known,
    /// Whether it exists, as confirmed by the leader.
    Fresh,
    /// A view of it, whether or not it exists.
    Watched,
}

/// The bookkeeping for one view.
#[derive(Debug)]
struct View {
    life: u64,
    index: Index,
    /// The result of the latest response. Only the view of `consul` exists before its first one.
    presence: Option<Presence>,
    regressions: u8,
    used: Instant,
    /// Stops the view's watcher when dropped.
    _follower: DropGuard,
}

/// The callers waiting for one fetch.
#[derive(Debug, Default)]
struct Waiters {
    now: Vec<Reply>,
    /// Callers that arrived after the fetch started, and need a later one.
    next: Vec<Reply>,
}

/// The metrics of the views.
#[derive(Debug)]
struct Counts {
    first: Counter,
    refused: Counter,
    failed: Counter,
    missing: Arc<AtomicUsize>,
}

/// The state of all views, owned by the view task.
pub(super) struct Keeper {
    config: Config,
    held: ViewCatalog,
    reader: Reader,
    heard: ContactCallback,
    /// When a server last responded.
    heard_at: Option<Instant>,
    /// Whether that server had lost the leader.
    was_stale: bool,
    views: HashMap<ViewKey, View>,
    addresses: usize,
    lives: u64,
    /// Fetches in flight, by view key and by whether they must be fresh.
    reading: HashMap<(ViewKey, bool), Waiters>,
    missing: NegativeCache,
    /// Names that retain their view while they do not exist. Each has a view or a fetch in flight.
    watched: HashSet<ViewKey>,
    absent: Absent,
    responses: Responses,
    budget: Budget,
    shared: Shared,
    told: mpsc::Receiver<ReadReport>,
    counts: Counts,
    tasks: Tasks,
}

impl Counts {
    #[expect(clippy::cast_precision_loss, reason = "metric values")]
    fn new(metrics: &Metrics, views: &Arc<AtomicUsize>) -> Self {
        let counter = |name, help| metrics.register(name, help, Counter::default());
        let show = |name, help, count: &Arc<AtomicUsize>| {
            let count = Arc::clone(count);
            metrics.show(name, help, move || count.load(Ordering::Relaxed) as f64);
        };
        let missing = Arc::default();
        show("views", "Names that are cached and watched for DNS", views);
        show("views_missing", "Names in the negative cache", &missing);
        Self {
            first: counter(
                "views_reads",
                "Fetches of names that DNS did not have in its cache",
            ),
            refused: counter(
                "views_refused",
                "Fetches of uncached names that were rejected by the rate or concurrency limit",
            ),
            failed: counter("views_failures", "Fetches of uncached names that failed"),
            missing,
        }
    }
}

impl Keeper {
    pub(super) fn new(
        config: Config,
        start: Start,
        woken: watch::Sender<()>,
        metrics: &Metrics,
        tasks: &Tasks,
    ) -> Self {
        let (tell, told) = mpsc::channel(TOLD_MAX);
        let views = Arc::default();
        let counts = Counts::new(metrics, &views);
        let now = clock::now();
        let shared = Shared {
            source: start.source,
            places: Arc::new(Semaphore::new(config.pace.reads_max)),
            pace: config.pace.clone(),
            told: tell,
            views,
            woken,
        };
        let mut keeper = Self {
            held: ViewCatalog::new(start.writer),
            reader: start.reader,
            heard: start.heard,
            heard_at: None,
            was_stale: false,
            views: HashMap::new(),
            addresses: 0,
            lives: 0,
            reading: HashMap::new(),
            missing: NegativeCache::new(config.missing_max, config.missing_time),
            watched: HashSet::new(),
            absent: Absent::default(),
            responses: Responses::default(),
            budget: Budget::new(config.first_per_second, config.first_max, now),
            config,
            shared,
            told,
            counts,
            tasks: tasks.clone(),
        };
        if let Ok(servers) = SERVERS_SERVICE.parse() {
            keeper.keep(ViewKey::Service(servers), Index::ZERO, None);
        }
        keeper
    }

    /// Returns the shared handles: the view count, the watched names that are missing, and the
    /// cached responses.
    pub(super) fn published(&self) -> (Arc<AtomicUsize>, Absent, Responses) {
        (
            Arc::clone(&self.shared.views),
            self.absent.clone(),
            self.responses.clone(),
        )
    }

    pub(super) async fn run(mut self, mut asked: mpsc::Receiver<Ask>) {
        let mut sweep = tokio::time::interval(self.config.sweep);
        loop {
            tokio::select! {
                ask = asked.recv() => match ask {
                    Some(ask) => self.ask(ask),
                    None => return,
                },
                // `shared` holds a sender, so this channel never closes.
                Some(told) = self.told.recv() => self.hear(told),
                _ = sweep.tick() => self.sweep(),
            }
            self.counts
                .missing
                .store(self.missing.len(), Ordering::Relaxed);
            self.shared.views.store(self.views.len(), Ordering::Relaxed);
        }
    }

    fn ask(&mut self, ask: Ask) {
        let (now, fresh) = (clock::now(), ask.demand == Demand::Fresh);
        if ask.demand == Demand::Watched {
            self.watched.insert(ask.wanted.clone());
            self.missing.remove(&ask.wanted);
        }
        let view = self.views.get_mut(&ask.wanted);
        let known = view.and_then(|view| Some((view.presence?, view)));
        let is_first = known.is_none();
        if !fresh {
            if let Some((presence, view)) = known {
                view.used = now;
                return tell(ask.answer, Ok(presence));
            }
            if self.missing.holds(&ask.wanted, now) {
                return tell(ask.answer, Ok(Presence::Missing));
            }
        }
        let key = (ask.wanted, fresh);
        let has_place = self.has_place(&key.0);
        match self.reading.get_mut(&key) {
            // The fetch in flight started before this request, so it is not fresh enough.
            Some(waiting) if fresh => waiting.next.push(ask.answer),
            Some(waiting) => waiting.now.push(ask.answer),
            None if has_place && self.budget.begin(now, is_first) => {
                self.begin(key, vec![ask.answer]);
            }
            None => {
                self.counts.refused.inc();
                self.unwatch_without_view(&key.0);
                tell(ask.answer, Err(WantError::Busy));
            }
        }
    }

    fn unwatch_without_view(&mut self, wanted: &ViewKey) {
        if !self.views.contains_key(wanted) {
            self.watched.remove(wanted);
        }
    }

    /// Returns whether the limit on concurrent address fetches allows a fetch of this key.
    fn has_place(&self, wanted: &ViewKey) -> bool {
        let is_address = |it: &ViewKey| matches!(it, ViewKey::Address(_));
        let reading = self.reading.keys().filter(|(it, _)| is_address(it));
        !is_address(wanted) || reading.count() < self.config.addresses_first_max
    }

    /// Starts a fetch that the limiter has admitted.
    fn begin(&mut self, (wanted, fresh): (ViewKey, bool), waiting: Vec<Reply>) {
        self.counts.first.inc();
        let how = ReadOptions {
            consistency: if fresh {
                Consistency::Default
            } else {
                Consistency::Stale
            },
            index: Index::ZERO,
            wait: Duration::ZERO,
            limit: self.config.first_limit,
            follows: false,
        };
        let entry = self.reading.entry((wanted.clone(), fresh)).or_default();
        entry.now = waiting;
        let (source, told) = (Arc::clone(&self.shared.source), self.shared.told.clone());
        self.tasks.spawn(async move {
            let outcome = source.read(&wanted, &how).await;
            let ended = ReadReport::Read {
                wanted,
                fresh,
                outcome,
            };
            // The send fails only when the agent is stopping.
            drop(told.send(ended).await);
        });
    }

    fn hear(&mut self, told: ReadReport) {
        match told {
            ReadReport::Read {
                wanted,
                fresh,
                outcome,
            } => self.end(wanted, fresh, outcome),
            ReadReport::Contact(last_contact) => self.contact(last_contact),
            ReadReport::Followed {
                wanted,
                life,
                last_contact,
                picture,
            } => {
                // Ignore a late report from the watcher of a view that has since been removed.
                if self.views.get(&wanted).is_none_or(|view| view.life != life) {
                    return;
                }
                if let Some(picture) = picture
                    && let Err(error) = self.take(&wanted, picture)
                {
                    tracing::error!("{wanted} could not be updated: {error}");
                    // The view is now out of date and must not be served.
                    self.give_up(&wanted);
                    return;
                }
                self.contact(last_contact);
            }
        }
    }

    /// Removes a view, unless it is that of `consul`. The next query fetches it again.
    fn give_up(&mut self, wanted: &ViewKey) {
        if !is_pinned(wanted)
            && let Err(error) = self.remove(wanted)
        {
            tracing::error!("{wanted} could not be evicted: {error}");
        }
    }

    /// Applies the result of a finished fetch and replies to its callers.
    fn end(&mut self, wanted: ViewKey, fresh: bool, outcome: Result<Picture, MethodError>) {
        self.budget.end();
        let key = (wanted, fresh);
        let Some(waiting) = self.reading.remove(&key) else {
            return;
        };
        let outcome = outcome.map_err(WantError::from).and_then(|picture| {
            let last_contact = picture.last_contact;
            let presence = self.take(&key.0, picture);
            let presence = presence.map_err(|error| WantError::Answer(error.to_string()))?;
            self.contact(last_contact);
            Ok(presence)
        });
        if let Err(error) = &outcome {
            self.counts.failed.inc();
            self.unwatch_without_view(&key.0);
            tracing::debug!("failed to fetch {}: {error}", key.0);
        }
        for answer in waiting.now {
            tell(answer, outcome.clone());
        }
        if !waiting.next.is_empty() {
            // This reuses the slot that was just released, so it cannot fail.
            self.budget.begin(clock::now(), false);
            self.begin(key, waiting.next);
        }
    }

    /// Records that a server has responded.
    fn contact(&mut self, last_contact: Duration) {
        self.heard_at = Some(clock::now());
        self.responses.note_contact(last_contact);
        let is_stale = last_contact > CONTACT_MAX;
        if std::mem::replace(&mut self.was_stale, is_stale) && !is_stale {
            // Blocking queries may still be waiting on the stale server.
            self.shared.woken.send_replace(());
        }
        (self.heard)(last_contact);
    }

    /// Applies a server's update. It is visible to DNS when this returns.
    fn take(&mut self, wanted: &ViewKey, picture: Picture) -> Result<Presence, HoldError> {
        let now = clock::now();
        let index = picture.index;
        if let Some(view) = self.views.get_mut(wanted)
            && let Some(presence) = view.presence
            && index < view.index
        {
            // An older index usually comes from a lagging server. Accept it only when servers that
            // have a leader keep reporting it.
            if !(picture.follows && view.regressions >= REGRESSIONS_MAX) {
                view.regressions += u8::from(picture.follows);
                return Ok(presence);
            }
            self.held.begin_anew();
        }
        let Some(content) = picture.content else {
            self.missing.put(wanted.clone(), now);
            if self.watched.contains(wanted) && !self.views.contains_key(wanted) {
                self.make_room(wanted, now)?;
                self.keep(wanted.clone(), index, None);
            }
            return self.lose(wanted, index).map(|()| Presence::Missing);
        };
        self.missing.remove(wanted);
        if !self.views.contains_key(wanted) {
            self.make_room(wanted, now)?;
        }
        match (wanted, content) {
            (ViewKey::Service(name), Content::Service(state)) => {
                self.held.put_service(name, &state, index)?;
            }
            (_, Content::Node(node)) => self.held.put_node(&node, index)?,
            (ViewKey::Address(ip), Content::Owner(owner)) => {
                self.held.writer.set_owner(*ip, Some(owner));
            }
            (ViewKey::Read(read), Content::Response(body)) => {
                let current_at = now.checked_sub(picture.last_contact).unwrap_or(now);
                self.responses.put(
                    read,
                    Response {
                        body,
                        index,
                        current_at,
                    },
                );
            }
            (_, Content::Service(_) | Content::Owner(_) | Content::Response(_)) => {}
        }
        match self.views.get_mut(wanted) {
            Some(view) => {
                view.index = index;
                (view.presence, view.regressions) = (Some(Presence::Present), 0);
            }
            None => self.keep(wanted.clone(), index, Some(Presence::Present)),
        }
        self.absent.set(wanted, false);
        self.fit_memory(wanted, now)?;
        Ok(Presence::Present)
    }

    /// Records that a name does not exist, or no longer does.
    fn lose(&mut self, wanted: &ViewKey, index: Index) -> Result<(), HoldError> {
        let is_watched = self.watched.contains(wanted);
        match self.views.get_mut(wanted) {
            Some(view) if is_watched || is_pinned(wanted) => {
                self.absent.set(wanted, is_watched);
                view.index = index;
                (view.presence, view.regressions) = (Some(Presence::Missing), 0);
                self.let_go(wanted)
            }
            Some(_) => self.remove(wanted),
            None => Ok(()),
        }
    }

    /// Creates a view and spawns its watcher.
    fn keep(&mut self, wanted: ViewKey, index: Index, presence: Option<Presence>) {
        self.lives += 1;
        let stop = CancellationToken::new();
        let follower = Follower {
            shared: self.shared.clone(),
            wanted: wanted.clone(),
            life: self.lives,
            index,
            regressions: 0,
            beats: is_pinned(&wanted),
        };
        let stopped = stop.clone();
        self.tasks.spawn(async move {
            tokio::select! {
                () = stopped.cancelled() => {}
                () = follower.run() => {}
            }
        });
        self.addresses += usize::from(matches!(wanted, ViewKey::Address(_)));
        let view = View {
            life: self.lives,
            index,
            presence,
            regressions: 0,
            used: clock::now(),
            _follower: stop.drop_guard(),
        };
        self.views.insert(wanted, view);
    }

    /// Stops a view and releases its data.
    fn remove(&mut self, wanted: &ViewKey) -> Result<(), HoldError> {
        self.watched.remove(wanted);
        self.absent.set(wanted, false);
        if self.views.remove(wanted).is_some() {
            self.addresses -= usize::from(matches!(wanted, ViewKey::Address(_)));
        }
        self.let_go(wanted)
    }

    fn let_go(&mut self, wanted: &ViewKey) -> Result<(), HoldError> {
        match wanted {
            ViewKey::Service(name) => self.held.drop_service(name),
            ViewKey::Node(name) => self.held.drop_node(name),
            ViewKey::Address(ip) => {
                self.held.writer.set_owner(*ip, None);
                Ok(())
            }
            ViewKey::Read(read) => {
                self.responses.remove(read);
                Ok(())
            }
        }
    }

    /// Evicts the least recently used views if the count is at its limit.
    fn make_room(&mut self, wanted: &ViewKey, now: Instant) -> Result<(), HoldError> {
        let is_address = matches!(wanted, ViewKey::Address(_));
        let (count, most) = if is_address {
            (self.addresses, self.config.addresses_max)
        } else {
            (self.views.len(), self.config.views_max)
        };
        if count < most {
            return Ok(());
        }
        let oldest = self.oldest_first(now);
        let oldest = oldest.filter(|it| !is_address || matches!(it, ViewKey::Address(_)));
        let going = (count - most + 1).max(most / EVICTED_SHARE);
        oldest
            .take(going)
            .try_for_each(|wanted| self.remove(&wanted))
    }

    /// Evicts the least recently used views, except `newest`, while they exceed the memory limit.
    fn fit_memory(&mut self, newest: &ViewKey, now: Instant) -> Result<(), HoldError> {
        // Cached responses have their own limits, so that they never evict a DNS name.
        let is_read = |key: &ViewKey| matches!(key, ViewKey::Read(_));
        let is_full = |keeper: &Self| match newest {
            ViewKey::Read(_) => keeper.responses.is_full(),
            _ => keeper.reader.catalog().octets() > keeper.config.octets_max,
        };
        if !is_full(self) {
            return Ok(());
        }
        for wanted in self.oldest_first(now).filter(|it| it != newest) {
            if is_read(&wanted) == is_read(newest) {
                self.remove(&wanted)?;
                if !is_full(self) {
                    break;
                }
            }
        }
        Ok(())
    }

    /// Returns the evictable views, least recently used first.
    fn oldest_first(&mut self, now: Instant) -> impl Iterator<Item = ViewKey> + use<> {
        self.note_used(now);
        let views = self.views.iter().filter(|(it, _)| !is_pinned(it));
        let mut oldest: Vec<_> = views.map(|(it, view)| (view.used, it.clone())).collect();
        oldest.sort_unstable_by_key(|(used, _)| *used);
        oldest.into_iter().map(|(_, wanted)| wanted)
    }

    /// Removes unused views, but only while servers are reachable to fetch them again.
    fn sweep(&mut self) {
        let now = clock::now();
        self.missing.sweep(now);
        self.note_used(now);
        let recent = self.config.pace.beat + self.config.pace.limit;
        if self.heard_at.is_none_or(|at| now - at > recent) {
            return;
        }
        let config = &self.config;
        let views = self.views.iter().filter(|(wanted, view)| {
            let most = match wanted {
                ViewKey::Address(_) => config.address_unused_max,
                ViewKey::Read(read) if !read.is_polled => config.max_response_idle,
                _ => config.unused_max,
            };
            !is_pinned(wanted) && now - view.used > most
        });
        let unused: Vec<_> = views.map(|(wanted, _)| wanted.clone()).collect();
        for wanted in unused {
            self.give_up(&wanted);
        }
    }

    /// Collects from the DNS slots which views have been used since the last call.
    fn note_used(&mut self, now: Instant) {
        let dns = self.reader.dns();
        for (wanted, view) in &mut self.views {
            let used = match wanted {
                ViewKey::Service(name) => {
                    let slot = dns.service(&name.folded());
                    slot.is_some_and(|slot| slot.take_used())
                }
                ViewKey::Node(name) => {
                    let slot = dns.node(&name.folded());
                    slot.is_some_and(|slot| slot.take_used())
                }
                ViewKey::Address(ip) => dns.take_owner_used(*ip),
                // Every use arrives as a request, which updates the time.
                ViewKey::Read(_) => false,
            };
            if used {
                view.used = now;
            }
        }
    }
}

/// Returns whether this is the view of `consul`, which is never removed.
fn is_pinned(wanted: &ViewKey) -> bool {
    matches!(wanted, ViewKey::Service(name) if name.as_str() == SERVERS_SERVICE)
}

fn tell(answer: Reply, outcome: Result<Presence, WantError>) {
    // The caller may have given up.
    drop(answer.send(outcome));
}
