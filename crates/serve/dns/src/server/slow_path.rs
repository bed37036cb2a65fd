//! The slow path: answers the queries that need more than this agent's memory, outside the UDP
//! worker threads.
//!
//! A worker passes on the query's bytes and where to send the answer. A bounded pool of tasks first
//! tries the static zones, which are loaded from files. The pool then tries this agent's memory
//! again, and has the `upstream` module fetch any missing data from the servers. This module
//! enforces the pool's capacity and the deadline. Queries for the recursors and unfinished CNAME
//! chains have their own capacity and deadlines, so that a dead recursor does not delay other
//! names.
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
use super::servfail::{ERROR_OPT_BYTES, write_servfail};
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
    /// Passes each sent answer on to the tap, which feeds the query log and dnstap.
    pub tap: Tap,
}

impl SlowPathSources {
    /// Skips the slow path for a query that is to be forwarded, if the recursors' answer is cached:
    /// writes that answer to `buffer`, and returns [`Action::Send`]. Otherwise returns `action`
    /// unchanged.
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
        match self.recursors.answer_in_place(received, buffer, &self.settings.load()) {
            Some(length) => Action::Send(length),
            None => action,
        }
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
    /// Creates sources with only static zones and default settings. The catalog is empty and counts
    /// as loaded.
    fn from(zones: StaticZones) -> Self {
        let datacenter = "dc1".parse().expect("the datacenter name is valid");
        let node_name = "n1".parse().expect("the node name is valid");
        let mut options = Options::new(datacenter, node_name);
        options.static_zones = zones.origins().to_vec();
        let settings = Settings::new(options).expect("the defaults are valid");
        let max_forwarded = SlowPathConfig::default().max_forwarded;
        let (_, catalog) = store::open_server();
        Self {
            zones,
            recursors: Recursors::new(max_forwarded, &Metrics::new(), &Tasks::new()),
            primary: Primary::new(catalog, &Metrics::new()),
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
    /// Limits how many queries are being answered at the same time. Unlike the permits above, one
    /// of these is not held while a query waits for other servers.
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

    /// Queues the message in `buffer` for `action`, and returns `None`.
    ///
    /// If the slow path is full, writes SERVFAIL to `buffer` and returns its length, and the caller
    /// must send it. Before the initial state is loaded it returns `None` instead, so that the
    /// client gets no reply and retries.
    pub(crate) fn submit(
        &self,
        action: Action,
        received: &ReceivedQuery,
        buffer: &mut [u8],
        reply_to: impl FnOnce() -> ReplyTarget,
    ) -> Option<usize> {
        if let Some(permit) = self.pool.try_acquire(action) {
            let job = Job {
                action,
                message: action.message(received, buffer).to_vec(),
                received: *received,
                started: clock::now(),
                permit: Some(permit),
            };
            // The channel has capacity for every permit, so sending fails only during shutdown.
            if self.jobs.try_send((job, reply_to())).is_ok() {
                return None;
            }
        }

        self.pool.metrics.engine.slow_path_rejected.inc();
        // A resolver would cache the SERVFAIL, whereas a retry may find the state loaded.
        if action == Action::SlowPath && !self.sources().freshness.is_loaded() {
            return None;
        }
        Some(write_servfail(buffer, received.length, action, EdeCode::NoReachableAuthority))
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
                Ok((action, message)) => {
                    job.action = action;
                    job.message = message;
                }
                Err(error) => {
                    self.count_error(error);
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

        // A TCP connection streams its zone transfers itself, so a transfer that gets here was
        // requested over UDP. Only the transfer's first message is sent, because the answer is a
        // single datagram.
        if job.action == Action::Transfer {
            let mut messages = self.sources.transfer(&job.message, &job.received).await;
            let answer = messages.recv().await.unwrap_or_else(|| servfail(&job, EdeCode::Other));
            return self.send(&job, answer, reply_to);
        }

        let completed = self.complete(&job).await;
        let answer = completed.unwrap_or_else(|| servfail(&job, EdeCode::NoReachableAuthority));
        self.send(&job, answer, reply_to);
    }

    /// Forwards the query of `job`, or follows the alias in its answer. Returns `None` if the job
    /// has no permit, a message is malformed, or the agent is stopping.
    async fn complete(&self, job: &Job) -> Option<Vec<u8>> {
        // Without a permit the action is skipped, and the client gets SERVFAIL.
        job.permit.as_ref()?;

        let completion =
            self.sources.complete(&*self.memory, job.action, &job.message, &job.received);
        // A recursor can take seconds, which must not delay shutdown.
        self.stopping.run_until_cancelled(completion).await?
    }

    fn count_error(&self, error: ResolveError) {
        let counter = match error {
            ResolveError::Timeout(_) => &self.metrics.engine.slow_path_timeouts,
            ResolveError::Busy(_) => &self.metrics.engine.slow_path_rejected,
            ResolveError::Failed(_) => return,
        };
        counter.inc();
    }

    fn send(&self, job: &Job, answer: Vec<u8>, reply_to: ReplyTarget) {
        match reply_to {
            // A closed connection needs no answer.
            ReplyTarget::Connection(sender) => drop(sender.send(answer)),
            ReplyTarget::Datagram(socket, local) => self.send_datagram(job, answer, &socket, local),
        }
    }

    /// Applies the rate limit to `answer`, sends it from `local`, and records it.
    fn send_datagram(
        &self,
        job: &Job,
        mut answer: Vec<u8>,
        socket: &DnsSocket,
        local: Option<LocalAddress>,
    ) {
        let shard = &self.metrics.slow;
        let client = job.received.source;
        if let Some(length) = self.limiter.limit(client.ip(), &mut answer) {
            answer.truncate(length);
            shard.rate_limited.add_atomic(1);
        }

        if socket.send(&answer, client, local).is_err() {
            shard.send_errors.add_atomic(1);
            return;
        }
        let latency = clock::now() - job.started;
        shard.record_answer(&answer, latency, ShardCounter::add_atomic);
        self.sources.tap.record(&answer, client, Transport::Udp, latency);
    }

    /// Answers from the static zones or from memory. Returns the next action with its message, or
    /// the reason for a SERVFAIL.
    async fn answer(&self, job: &Job) -> Result<(Action, Vec<u8>), ResolveError> {
        let sources = &self.sources;
        let zone_lookup = async {
            let _permit = self.acquire_concurrency().await?;
            let settings = sources.settings.load_full();
            Ok::<_, ResolveError>(sources.zones.answer(&job.message, &job.received, &settings))
        };
        let zone_deadline = job.started + self.deadline;
        let from_zones = tokio::time::timeout_at(zone_deadline, zone_lookup).await;
        // `None` means that the static zones have no answer for this name.
        if let Some(next) = from_zones.unwrap_or(Err(TIMED_OUT))? {
            return Ok(next);
        }

        // Reserve a tenth of the time, so that the query can still be answered from memory if the
        // upstream (the servers) times out.
        let upstream_deadline = job.started + self.deadline * 9 / 10;
        // Wait without a concurrency permit, so that static zones are answered in the meantime.
        sources.freshness.wait_until_loaded(upstream_deadline).await;
        // In a new cluster, also wait briefly for the agents to register their services.
        sources.freshness.wait_until_complete(upstream_deadline).await;

        let mut concurrency_permit = Some(self.acquire_concurrency().await?);
        let attempt = |results: &UpstreamResults| {
            let answer = self.memory.answer(&job.message, &job.received, results);
            // `attempt` runs again after each fetch. Release the permit after the first run: a
            // query that waits for the upstream must not hold up others.
            concurrency_permit = None;
            answer
        };
        let answer =
            sources.upstream.resolve(&sources.datacenters, upstream_deadline, attempt).await?;

        // The worker or TCP connection has already counted the query, so only the properties of the
        // answer are counted here.
        let shard = match job.received.transport {
            Transport::Udp => &self.metrics.slow,
            Transport::Tcp => &self.metrics.tcp,
        };
        shard.record_properties(answer.summary, ShardCounter::add_atomic);
        Ok((answer.action, answer.message))
    }

    async fn acquire_concurrency(&self) -> Result<SemaphorePermit<'_>, ResolveError> {
        let acquired = self.concurrency.acquire().await;
        acquired.map_err(|_| ResolveError::Failed(EdeCode::NoReachableAuthority))
    }
}

/// Builds a SERVFAIL with an extended error for the query of `job`.
fn servfail(job: &Job, code: EdeCode) -> Vec<u8> {
    let query = &job.message;
    let mut answer = query.clone();
    // Make space for the OPT record with the extended error, which may be longer than the query's.
    answer.resize(query.len() + ERROR_OPT_BYTES, 0);
    let length = write_servfail(&mut answer, query.len(), job.action, code);
    answer.truncate(length);
    answer
}
