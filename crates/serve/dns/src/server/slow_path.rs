//! The slow path: answers the queries that need more than this agent's memory, outside the UDP
//! worker threads.
//!
//! A worker passes on the query's bytes and where to send the answer. A bounded pool of tasks first
//! tries the static zones, which are loaded from files. It then tries this agent's memory again,
//! after the `upstream` module has fetched the missing data from the servers. This module enforces
//! the pool's capacity and the deadline. Queries for the recursors and unfinished CNAME chains have
//! their own capacity and deadlines, so that a dead recursor does not delay other names.
//!
//! Until the initial state (the catalog) is loaded, queries that need it wait here. A delay of a
//! second does less harm than SERVFAIL: resolvers cache a SERVFAIL for 5 to 60 s, and a stub
//! resolver that gets one may not try its next server.
//!
//! **Invariant**: an accepted query gets a reply within its deadline, even if only SERVFAIL. A
//! rejected query gets SERVFAIL immediately, or no reply if the initial state is not loaded yet.

use std::sync::Arc;
use std::time::Duration;

use arc_swap::ArcSwap;
use futures_util::future::OptionFuture;
use tokio::sync::{OwnedSemaphorePermit, Semaphore, SemaphorePermit, mpsc, oneshot};
use tokio_util::sync::CancellationToken;

use herald_dns_tap::Tap;
use herald_runtime::clock;
use herald_runtime::metrics::Metrics;
use herald_runtime::task::Tasks;
use herald_store as store;

use super::config::SlowPathConfig;
use super::handler_pool::InMemoryResolver;
use super::metrics::{DnsMetrics, ShardCounter};
use super::rate_limit::ResponseLimiter;
use super::servfail::write_servfail;
use super::socket::{DnsSocket, LocalAddress};
use crate::config::options::Options;
use crate::config::settings::Settings;
use crate::handler::{Action, ReceivedQuery, Transport};
use crate::recursors::Recursors;
use crate::static_zones::StaticZones;
use crate::transfer::Primary;
use crate::upstream::freshness::Freshness;
use crate::upstream::remote_dc::Datacenters;
use crate::upstream::{ResolveError, Upstream, UpstreamResults, WAN_EXTRA_TIME};
use crate::wire::edns::EdeCode;

/// The error of a query that reaches the slow path's own deadline.
const TIMED_OUT: ResolveError = ResolveError::Timeout(EdeCode::NoReachableAuthority);

/// A handle to the slow path. Clones share the same pool.
#[derive(Clone)]
pub(crate) struct SlowPath {
    jobs: mpsc::Sender<(Job, ReplyTarget)>,
    pool: Arc<Pool>,
}

/// Where to send an answer.
#[derive(Debug)]
pub(crate) enum ReplyTarget {
    /// Through the socket that received the query, from the address that it was sent to.
    Datagram(Arc<DnsSocket>, Option<LocalAddress>),
    /// To the task that serves the TCP connection.
    Connection(oneshot::Sender<Vec<u8>>),
}

/// A query in the slow path.
#[derive(Debug)]
struct Job {
    action: Action,
    /// The query, or the answer so far.
    message: Vec<u8>,
    received: ReceivedQuery,
    started: tokio::time::Instant,
    /// Held until the query is answered, which bounds the pool. `None` if no permit was left for
    /// the job's next action.
    permit: Option<OwnedSemaphorePermit>,
}

/// The sources of the slow path's answers.
#[derive(Clone, Debug)]
pub struct SlowPathSources {
    /// Zones loaded from files, which are tried first.
    pub zones: StaticZones,
    /// The recursors, for names outside all zones.
    pub recursors: Recursors,
    /// Serves zone transfers to secondary name servers.
    pub primary: Primary,
    /// The servers that are asked for data that is missing from memory.
    pub upstream: Upstream,
    /// The remote datacenters, for queries that name one of them or fail over to one.
    pub datacenters: Datacenters,
    /// The current DNS settings.
    pub settings: Arc<ArcSwap<Settings>>,
    /// Signals when the initial state is loaded.
    pub freshness: Arc<Freshness>,
    /// Gets each answer that is sent, while anyone listens.
    pub tap: Tap,
}

impl SlowPathSources {
    /// Returns `action`, unless it forwards a query whose answer the recursors' cache can write to
    /// `buffer` at once.
    #[inline]
    pub fn skip_if_cached(
        &self,
        action: Action,
        received: &ReceivedQuery,
        buffer: &mut [u8],
    ) -> Action {
        if action != Action::Forward {
            return action;
        }
        let length = self.recursors.answer_in_place(received, buffer, &self.settings.load());
        length.map_or(action, Action::Send)
    }

    /// Passes the request of a secondary name server to the code that serves zone transfers, and
    /// returns the stream of response messages.
    pub async fn transfer(
        &self,
        query: &[u8],
        received: &ReceivedQuery,
    ) -> mpsc::Receiver<Vec<u8>> {
        let settings = self.settings.load_full();
        self.primary.answer(query, received, settings).await
    }
}

impl From<StaticZones> for SlowPathSources {
    /// Creates sources with only static zones, default settings and nothing to wait for.
    fn from(zones: StaticZones) -> Self {
        let why_valid = "the datacenter and node names are valid";
        let mut options =
            Options::new("dc1".parse().expect(why_valid), "n1".parse().expect(why_valid));
        options.static_zones = zones.origins().to_vec();
        let settings = Settings::new(options).expect("the defaults are valid");
        let max_forwarded = SlowPathConfig::default().max_forwarded;
        Self {
            zones,
            recursors: Recursors::new(max_forwarded, &Metrics::new(), &Tasks::new()),
            primary: Primary::new(store::open_server().1, &Metrics::new()),
            upstream: Upstream::Absent,
            datacenters: Datacenters::default(),
            settings: Arc::new(ArcSwap::from_pointee(settings)),
            freshness: Arc::new(Freshness::fresh()),
            tap: Tap::default(),
        }
    }
}

/// The state shared by the pool's tasks.
struct Pool {
    sources: SlowPathSources,
    memory: Arc<dyn InMemoryResolver>,
    limiter: Arc<ResponseLimiter>,
    /// Permits for the queued or running queries that herald can answer by itself.
    internal_permits: Arc<Semaphore>,
    /// Permits for the queued or running queries that may wait for a recursor.
    recursor_permits: Arc<Semaphore>,
    /// Limits how many queries are being answered at the same time.
    concurrency: Semaphore,
    deadline: Duration,
    stopping: CancellationToken,
    metrics: Arc<DnsMetrics>,
}

impl SlowPath {
    /// Starts the pool.
    pub(crate) fn start(
        limits: &SlowPathConfig,
        sources: SlowPathSources,
        memory: Arc<dyn InMemoryResolver>,
        limiter: Arc<ResponseLimiter>,
        metrics: &Arc<DnsMetrics>,
        tasks: &Tasks,
    ) -> Self {
        // The channel is large enough for a job from every permit of both semaphores.
        let (jobs, job_receiver) = mpsc::channel(2 * limits.max_queries.max(1));
        let pool = Arc::new(Pool {
            sources,
            memory,
            limiter,
            internal_permits: Arc::new(Semaphore::new(limits.max_queries)),
            recursor_permits: Arc::new(Semaphore::new(limits.max_queries)),
            concurrency: Semaphore::new(limits.max_concurrent),
            deadline: limits.deadline,
            stopping: tasks.stopping(),
            metrics: Arc::clone(metrics),
        });
        tasks.spawn(dispatch(job_receiver, Arc::clone(&pool), tasks.clone()));
        Self { jobs, pool }
    }

    /// Returns the sources that the slow path answers from.
    pub(crate) fn sources(&self) -> &SlowPathSources {
        &self.pool.sources
    }

    /// Queues the message in `buffer` for `action`. Returns the number of bytes of `buffer` that
    /// the caller must send now, which is 0 if the message was queued.
    ///
    /// If the slow path is full, writes SERVFAIL to `buffer` and returns its length. Before the
    /// initial state is loaded it returns 0 instead, so that the client gets no reply and retries.
    pub(crate) fn submit(
        &self,
        action: Action,
        received: &ReceivedQuery,
        buffer: &mut [u8],
        reply_to: impl FnOnce() -> ReplyTarget,
    ) -> usize {
        let message = action.message(received, buffer);
        let job = self.pool.try_acquire(action).map(|permit| Job {
            action,
            message: message.to_vec(),
            received: *received,
            started: clock::now(),
            permit: Some(permit),
        });
        // The channel has capacity for every permit, so sending fails only during shutdown.
        if job.is_some_and(|job| self.jobs.try_send((job, reply_to())).is_ok()) {
            return 0;
        }
        self.pool.metrics.engine.slow_path_rejected.inc();
        if action == Action::SlowPath && !self.sources().freshness.is_loaded() {
            return 0;
        }
        let code = EdeCode::NoReachableAuthority;
        write_servfail(buffer, received.length, action, code)
    }
}

/// Spawns a task for each queued job.
async fn dispatch(mut jobs: mpsc::Receiver<(Job, ReplyTarget)>, pool: Arc<Pool>, tasks: Tasks) {
    while let Some((job, reply_to)) = jobs.recv().await {
        // The permit that each job holds bounds the number of tasks.
        tasks.spawn_draining(Arc::clone(&pool).run_job(job, reply_to));
    }
}

impl Pool {
    /// Takes a permit for a query that needs `action`. Returns `None` if the slow path is full.
    fn try_acquire(&self, action: Action) -> Option<OwnedSemaphorePermit> {
        let permits = match action {
            Action::Forward | Action::Alias { .. } => &self.recursor_permits,
            _ => &self.internal_permits,
        };
        Arc::clone(permits).try_acquire_owned().ok()
    }

    /// Carries a job through its remaining actions, and sends the answer.
    async fn run_job(self: Arc<Self>, mut job: Job, reply_to: ReplyTarget) {
        // `Action::SlowPath` stands for a query that a worker could not answer from memory.
        if job.action == Action::SlowPath {
            // The query may turn out to need another datacenter, which gets extra time.
            let deadline = job.started + self.deadline + WAN_EXTRA_TIME;
            let outcome = tokio::time::timeout_at(deadline, self.answer(&job)).await;
            match outcome.unwrap_or(Err(TIMED_OUT)) {
                Ok(next) => (job.action, job.message) = next,
                Err(error) => {
                    let engine = &self.metrics.engine;
                    let counter = match error {
                        ResolveError::Timeout(_) => Some(&engine.slow_path_timeouts),
                        ResolveError::Busy(_) => Some(&engine.slow_path_rejected),
                        ResolveError::Failed(_) => None,
                    };
                    if let Some(counter) = counter {
                        counter.inc();
                    }
                    return self.send(&job, servfail(&job, error.code()), reply_to);
                }
            }
            if let Action::Send(_) = job.action {
                let answer = std::mem::take(&mut job.message);
                return self.send(&job, answer, reply_to);
            }
            // The next action may wait for the recursors, so exchange the permit for a new one
            // from the matching semaphore.
            job.permit = self.try_acquire(job.action);
        }

        // A TCP connection streams its zone transfers itself, so this transfer was requested over
        // UDP. Only its first message is sent, because the answer is a single datagram.
        if job.action == Action::Transfer {
            let mut messages = self.sources.transfer(&job.message, &job.received).await;
            let answer = messages.recv().await;
            let answer = answer.unwrap_or_else(|| servfail(&job, EdeCode::Other));
            return self.send(&job, answer, reply_to);
        }

        let (sources, memory) = (&self.sources, &*self.memory);
        let completed = sources.complete(memory, job.action, &job.message, &job.received);
        // Without a permit the action is skipped, and the client gets SERVFAIL.
        let completed = OptionFuture::from(job.permit.as_ref().map(|_| completed));
        // A recursor can take seconds, which must not delay shutdown.
        let answer = self.stopping.run_until_cancelled(completed).await;
        let answer = answer.flatten().flatten();
        let answer = answer.unwrap_or_else(|| servfail(&job, EdeCode::NoReachableAuthority));
        self.send(&job, answer, reply_to);
    }

    fn send(&self, job: &Job, mut answer: Vec<u8>, reply_to: ReplyTarget) {
        match reply_to {
            // A closed connection needs no answer.
            ReplyTarget::Connection(sender) => drop(sender.send(answer)),
            ReplyTarget::Datagram(socket, local) => {
                let (shard, add) = (&self.metrics.slow, ShardCounter::add_atomic);
                if let Some(length) = self.limiter.limit(job.received.source.ip(), &mut answer) {
                    answer.truncate(length);
                    shard.rate_limited.add_atomic(1);
                }
                match socket.send(&answer, job.received.source, local) {
                    Ok(_) => {
                        let latency = clock::now() - job.started;
                        shard.record_answer(&answer, latency, add);
                        self.sources.tap.record(
                            &answer,
                            job.received.source,
                            Transport::Udp,
                            latency,
                        );
                    }
                    Err(_) => shard.send_errors.add_atomic(1),
                }
            }
        }
    }

    /// Answers from the static zones or from memory. Returns the next action with its message, or
    /// the reason for a SERVFAIL.
    async fn answer(&self, job: &Job) -> Result<(Action, Vec<u8>), ResolveError> {
        let sources = &self.sources;
        let from_zones = async {
            let _active = self.acquire_concurrency().await?;
            let settings = sources.settings.load_full();
            Ok::<_, ResolveError>(sources.zones.answer(&job.message, &job.received, &settings))
        };
        let from_zones = tokio::time::timeout_at(job.started + self.deadline, from_zones).await;
        if let Some(next) = from_zones.map_err(|_| TIMED_OUT)?? {
            return Ok(next);
        }
        // Reserve a tenth of the time to answer from memory if the upstream times out.
        let upstream_deadline = job.started + self.deadline * 9 / 10;
        // Wait without a concurrency permit, so that static zones are answered in the meantime.
        sources.freshness.wait_until_loaded(upstream_deadline).await;
        sources.freshness.wait_until_complete(upstream_deadline).await;
        let mut concurrency_permit = Some(self.acquire_concurrency().await?);
        let attempt = |results: &UpstreamResults| {
            let answer = self.memory.answer(&job.message, &job.received, results);
            // Release the permit: a query that waits for the upstream must not hold up others.
            concurrency_permit = None;
            answer
        };
        let upstream = &sources.upstream;
        let resolved = upstream.resolve(&sources.datacenters, upstream_deadline, attempt);
        let (action, message, summary) = resolved.await?;
        // The worker or TCP connection has already counted the query, so only the properties of the
        // answer are counted here.
        let shard = match job.received.transport {
            Transport::Udp => &self.metrics.slow,
            Transport::Tcp => &self.metrics.tcp,
        };
        shard.record_properties(summary, ShardCounter::add_atomic);
        Ok((action, message))
    }

    async fn acquire_concurrency(&self) -> Result<SemaphorePermit<'_>, ResolveError> {
        let active = self.concurrency.acquire().await;
        active.map_err(|_| ResolveError::Failed(EdeCode::NoReachableAuthority))
    }
}

/// Builds a SERVFAIL with an extended error for the query of `job`.
fn servfail(job: &Job, code: EdeCode) -> Vec<u8> {
    let query = &job.message;
    let mut answer = query.clone();
    // Make space for the OPT record with the extended error, which may be longer than the query's.
    answer.resize(query.len() + 32, 0);
    let size = write_servfail(&mut answer, query.len(), job.action, code);
    answer.truncate(size);
    answer
}
