//! The slow path: answers the queries that memory cannot, outside the worker threads.
//!
//! A worker passes on the query's bytes and where to send the answer. A bounded pool of tasks tries
//! the static zones first, and then this agent's memory, once the `upstream` has supplied what was
//! missing. This module enforces the limits and the deadline. Queries for the `recursors` and
//! unfinished `aliases` have their own capacity and deadlines, so that a dead recursor does not
//! delay other names.
//!
//! Until the initial state is loaded, queries for names wait here. Resolvers cache a SERVFAIL for 5
//! to 60 s, and stub resolvers that get one may not try their next server, whereas a second of
//! silence does no harm.
//!
//! **Invariant**: an accepted query gets a reply within its deadline, even if only SERVFAIL. A
//! rejected query gets SERVFAIL immediately, or no reply if the initial state is not loaded yet.

use std::sync::Arc;
use std::time::Duration;

use arc_swap::ArcSwap;
use futures_util::future::OptionFuture;
use tokio::sync::{OwnedSemaphorePermit, Semaphore, SemaphorePermit, mpsc, oneshot};
use tokio_util::sync::CancellationToken;

use herald_base::clock;
use herald_base::metrics::Metrics;
use herald_base::task::Tasks;
use herald_store as store;

use super::aliases::Follower;
use super::config::SlowLimits;
use super::counters::{Count, Counters};
use super::desk::Memory;
use super::socket::{Datagrams, Local};
use crate::config::options::Options;
use crate::config::settings::Settings;
use crate::handler::{ReceivedQuery, Reply, Transport};
use crate::recursors::Recursors;
use crate::static_zones::StaticZones;
use crate::transfer::Primary;
use crate::upstream::foreign::Datacenters;
use crate::upstream::freshness::Freshness;
use crate::upstream::{Upstream, UpstreamFacts, WAN_TIME};
use crate::wire::edns::Code;

/// A handle to the slow path. Clones share the same pool.
#[derive(Clone, Debug)]
pub(crate) struct Slow {
    jobs: mpsc::Sender<(Job, Return)>,
    rooms: Rooms,
    pub(crate) help: Arc<Help>,
    counters: Arc<Counters>,
}

/// Permits for the queries that are queued or in progress.
#[derive(Clone, Debug)]
struct Rooms {
    own: Arc<Semaphore>,
    recursors: Arc<Semaphore>,
}

impl Rooms {
    fn enter(&self, step: Reply) -> Option<OwnedSemaphorePermit> {
        let room = match step {
            Reply::Forward | Reply::Alias { .. } => &self.recursors,
            _ => &self.own,
        };
        Arc::clone(room).try_acquire_owned().ok()
    }
}

/// Where to send an answer.
#[derive(Debug)]
pub(crate) enum Return {
    /// Through the socket that received the query, from the address that it was sent to.
    Datagram(Arc<Datagrams>, Option<Local>),
    /// To the task that serves the TCP connection.
    Connection(oneshot::Sender<Vec<u8>>),
}

/// A query in the slow path.
#[derive(Debug)]
struct Job {
    step: Reply,
    /// The query, or the answer so far.
    message: Vec<u8>,
    received: ReceivedQuery,
    since: tokio::time::Instant,
    /// Held until the query is answered, which bounds the pool.
    place: Option<OwnedSemaphorePermit>,
}

/// The sources of the slow path's answers.
#[derive(Clone, Debug)]
pub struct Help {
    /// Zones loaded from files, which are tried first.
    pub zones: StaticZones,
    /// The recursors, for names outside all zones.
    pub recursors: Recursors,
    /// Answers secondary name servers.
    pub primary: Primary,
    /// The upstream, for data that is missing from memory.
    pub behind: Upstream,
    /// The remote datacenters, for their names.
    pub datacenters: Datacenters,
    /// The current settings, which limit the answers from static zones.
    pub settings: Arc<ArcSwap<Settings>>,
    /// Signals when the initial state is loaded.
    pub freshness: Arc<Freshness>,
}

impl Help {
    /// Performs a [`Reply::Forward`] or [`Reply::Alias`] step, and returns the complete answer.
    pub async fn complete(
        &self,
        memory: &dyn Memory,
        step: Reply,
        message: &[u8],
        received: &ReceivedQuery,
    ) -> Option<Vec<u8>> {
        let settings = self.settings.load_full();
        let follower = Follower {
            memory,
            freshness: &self.freshness,
            behind: &self.behind,
            datacenters: &self.datacenters,
            zones: &self.zones,
            recursors: &self.recursors,
            settings: &settings,
            received,
        };
        // Boxed, so that the tasks of other queries stay small.
        Box::pin(follower.complete(step, message)).await
    }

    /// Passes a secondary's request to the primary, and returns the stream of response messages.
    pub async fn transfer(
        &self,
        query: &[u8],
        received: &ReceivedQuery,
    ) -> mpsc::Receiver<Vec<u8>> {
        self.primary
            .answer(query, received, self.settings.load_full())
            .await
    }
}

impl From<StaticZones> for Help {
    /// Creates sources with only static zones, default settings and nothing to wait for.
    fn from(zones: StaticZones) -> Self {
        let name = "the datacenter and node names are valid";
        let mut options = Options::new("dc1".parse().expect(name), "n1".parse().expect(name));
        options.slow_zones = zones.origins().to_vec();
        let settings = Settings::new(options).expect("the defaults are valid");
        Self {
            zones,
            recursors: Recursors::new(
                SlowLimits::default().forwarded_max,
                &Metrics::new(),
                &Tasks::new(),
            ),
            primary: Primary::new(store::open_server().1, &Metrics::new()),
            behind: Upstream::Nobody,
            datacenters: Datacenters::default(),
            settings: Arc::new(ArcSwap::from_pointee(settings)),
            freshness: Arc::new(Freshness::fresh()),
        }
    }
}

/// The state shared by the pool's tasks.
struct Pool {
    help: Arc<Help>,
    memory: Arc<dyn Memory>,
    rooms: Rooms,
    working: Semaphore,
    deadline: Duration,
    stopping: CancellationToken,
    counters: Arc<Counters>,
}

impl Slow {
    /// Starts the pool.
    pub(crate) fn start(
        limits: &SlowLimits,
        help: Help,
        memory: Arc<dyn Memory>,
        counters: Arc<Counters>,
        tasks: &Tasks,
    ) -> Self {
        // Large enough for a job from every permit of both semaphores.
        let (jobs, received) = mpsc::channel(2 * limits.queries_max.max(1));
        let room = || Arc::new(Semaphore::new(limits.queries_max));
        let rooms = Rooms {
            own: room(),
            recursors: room(),
        };
        let help = Arc::new(help);
        let pool = Arc::new(Pool {
            help: Arc::clone(&help),
            memory,
            rooms: rooms.clone(),
            working: Semaphore::new(limits.concurrent_max),
            deadline: limits.deadline,
            stopping: tasks.stopping(),
            counters: Arc::clone(&counters),
        });
        tasks.spawn(dispatch(received, pool, tasks.clone()));
        Self {
            jobs,
            rooms,
            help,
            counters,
        }
    }

    /// Queues the message in `buffer` for its next `step` and returns 0. If the slow path is full,
    /// writes SERVFAIL to `buffer` and returns its length. Before the initial state is loaded it
    /// stays silent instead, so that the client retries.
    pub(crate) fn hand_over(
        &self,
        step: Reply,
        received: &ReceivedQuery,
        buffer: &mut [u8],
        to: impl FnOnce() -> Return,
    ) -> usize {
        let message = step.message(received, buffer);
        let job = self.rooms.enter(step).map(|place| Job {
            step,
            message: message.to_vec(),
            received: *received,
            since: clock::now(),
            place: Some(place),
        });
        if job.is_some_and(|job| self.jobs.try_send((job, to())).is_ok()) {
            return 0;
        }
        self.counters.slow_full.inc();
        match step {
            Reply::Slow if !self.help.freshness.is_loaded() => 0,
            _ => fail(buffer, received.length, step, Code::NoReachableAuthority),
        }
    }
}

async fn dispatch(mut jobs: mpsc::Receiver<(Job, Return)>, pool: Arc<Pool>, tasks: Tasks) {
    while let Some((job, to)) = jobs.recv().await {
        // The permit that each job holds bounds the number of tasks.
        tasks.spawn_draining(Arc::clone(&pool).work(job, to));
    }
}

impl Pool {
    async fn work(self: Arc<Self>, mut job: Job, to: Return) {
        if job.step == Reply::Slow {
            let deadline = job.since + self.deadline + WAN_TIME;
            let asked = tokio::time::timeout_at(deadline, self.ask(&job)).await;
            match asked.unwrap_or(Err(Code::NoReachableAuthority)) {
                Ok((step, message)) => (job.step, job.message) = (step, message),
                Err(unanswered) => {
                    self.counters.slow_late.inc();
                    return self.send(&job, failure(&job, unanswered), to);
                }
            }
            if let Reply::Send(_) = job.step {
                let answer = std::mem::take(&mut job.message);
                return self.send(&job, answer, to);
            }
            // The remaining step may wait for the recursors, so swap to one of their permits.
            job.place = self.rooms.enter(job.step);
        }
        if job.step == Reply::Transfer {
            let answer = self
                .help
                .transfer(&job.message, &job.received)
                .await
                .recv()
                .await;
            let answer = answer.unwrap_or_else(|| failure(&job, Code::Other));
            return self.send(&job, answer, to);
        }
        let completed = self
            .help
            .complete(&*self.memory, job.step, &job.message, &job.received);
        // Without a permit the step is skipped, and the client gets SERVFAIL.
        let completed = OptionFuture::from(job.place.as_ref().map(|_| completed));
        let answer = self.stopping.run_until_cancelled(completed).await;
        let answer = answer.flatten().flatten();
        let answer = answer.unwrap_or_else(|| failure(&job, Code::NoReachableAuthority));
        self.send(&job, answer, to);
    }

    fn send(&self, job: &Job, answer: Vec<u8>, to: Return) {
        match to {
            // A closed connection needs no answer.
            Return::Connection(sender) => drop(sender.send(answer)),
            Return::Datagram(socket, local) => {
                let row = &self.counters.slow;
                match socket.send(&answer, job.received.source, local) {
                    Ok(_) => row.answer(&answer, clock::now() - job.since, Count::add_shared),
                    Err(_) => row.refused.add_shared(1),
                }
            }
        }
    }

    /// Answers from the static zones or from memory, and returns the next step with its message.
    async fn ask(&self, job: &Job) -> Result<(Reply, Vec<u8>), Code> {
        let from_zones = async {
            let (_working, settings) = (self.working().await?, self.help.settings.load_full());
            Ok(self
                .help
                .zones
                .answer(&job.message, &job.received, &settings))
        };
        let from_zones = tokio::time::timeout_at(job.since + self.deadline, from_zones).await;
        if let Some(next) = from_zones.map_err(|_| Code::NoReachableAuthority)?? {
            return Ok(next);
        }
        // Reserve a tenth of the time to answer from memory if the upstream times out.
        let limit = job.since + self.deadline * 9 / 10;
        self.help.freshness.loaded_by(limit).await;
        let mut working = Some(self.working().await?);
        let attempt = |known: &UpstreamFacts| {
            let answer = self.memory.answer(&job.message, &job.received, known);
            // Release the permit: a query that waits for the upstream must not hold up others.
            working = None;
            answer
        };
        let (step, message, asked) = self
            .help
            .behind
            .settle(&self.help.datacenters, limit, attempt)
            .await?;
        let row = match job.received.transport {
            Transport::Udp => &self.counters.slow,
            Transport::Tcp => &self.counters.tcp,
        };
        row.stale.add_shared(u64::from(asked.stale));
        row.failed_over.add_shared(u64::from(asked.failed_over));
        Ok((step, message))
    }

    async fn working(&self) -> Result<SemaphorePermit<'_>, Code> {
        let working = self.working.acquire().await;
        working.map_err(|_| Code::NoReachableAuthority)
    }
}

/// Builds a SERVFAIL with an extended error for the query of `job`.
fn failure(job: &Job, code: Code) -> Vec<u8> {
    let query = &job.message;
    let mut answer = query.clone();
    // Make space for the OPT record, which is longer than the shortest one in a query.
    answer.resize(query.len() + 32, 0);
    let octets = fail(&mut answer, query.len(), job.step, code);
    answer.truncate(octets);
    answer
}

/// Overwrites the query or unfinished answer in `buffer[..length]` with SERVFAIL and an extended
/// error, and returns the new length.
fn fail(buffer: &mut [u8], length: usize, step: Reply, code: Code) -> usize {
    let query = buffer.get(..length).unwrap_or_default();
    let question = question_end(query);
    let edns = match step {
        Reply::Alias { has_edns, .. } => has_edns,
        _ => question.is_some_and(|end| has_opt(query, end)),
    };
    let end = question.unwrap_or(12);
    let [_, _, flags, rcode, counts @ ..] = buffer else {
        return 0;
    };
    // The opcode and RD are echoed; QR is set (RFC 1035 §4.1.1). CD is echoed, RCODE is 2.
    *flags = (*flags & 0x79) | 0x80;
    let recursion_available = match step {
        Reply::Forward => 0x80,
        Reply::Alias { .. } => *rcode & 0x80,
        _ => 0,
    };
    *rcode = recursion_available | (*rcode & 0x10) | 2;
    let opt: [u8; 17] = {
        let [high, low] = (code as u16).to_be_bytes();
        // Root, type 41, 1,232 octets, no flags, one option of two octets (RFC 6891 §6.1.2,
        // RFC 8914 §2).
        [
            0, 0, 41, 0x04, 0xd0, 0, 0, 0, 0, 0, 6, 0, 15, 0, 2, high, low,
        ]
    };
    let questions = u8::from(question.is_some());
    let header = [0, questions, 0, 0, 0, 0, 0, u8::from(edns)];
    for (octet, value) in counts.iter_mut().zip(header) {
        *octet = value;
    }
    match buffer.get_mut(end..end + opt.len()) {
        Some(place) if edns => {
            place.copy_from_slice(&opt);
            end + opt.len()
        }
        _ => end,
    }
}

/// Returns the offset at which the single question ends, or `None` if the query is malformed.
fn question_end(query: &[u8]) -> Option<usize> {
    if query.get(4..6)? != [0, 1] {
        return None;
    }
    let mut at = 12;
    loop {
        match usize::from(*query.get(at)?) {
            0 => break,
            label @ 1..=63 => at += 1 + label,
            _ => return None,
        }
    }
    let end = at + 5;
    (end <= query.len()).then_some(end)
}

/// Returns whether the only record after the question is an OPT record.
fn has_opt(query: &[u8], question_end: usize) -> bool {
    let counts = query.get(6..12);
    let record = query.get(question_end..question_end + 3);
    counts == Some(&[0, 0, 0, 0, 0, 1]) && record == Some(&[0, 0, 41])
}
