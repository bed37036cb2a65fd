//! Observes the answers that DNS sends: for `herald dns tail`, the query log and dnstap, and to count
//! which clients call which services.
//!
//! An *outlet* is one destination of answers: a running `herald dns tail`, the query log or dnstap.
//! Its reading end is a [`Tail`]. A *worker* is a thread of the DNS server that answers over UDP.
//!
//! 1. After sending a batch, a worker offers each answer to its [`Producer`]. The producer copies
//!    the answers that an outlet wants into a `buffer`, and counts each client's questions there.
//! 2. A task swaps the buffers for empty ones. It formats the copies for each `outlet`, and adds the
//!    counts to the agent's [`callers`].
//! 3. Each outlet has a bounded queue, from which an HTTP response, the `query_log` or `dnstap` takes
//!    the formatted answers. The counts are reported to the leader, which adds them up.
//!
//! # Invariants
//!
//! - While nobody listens, a batch of queries costs one atomic load.
//! - A worker never waits, and does not allocate once its buffers exist. What does not fit is dropped
//!   and counted, so a reader that stalls costs no query and delays no other reader.
//! - Names are escaped wherever they leave this crate as text.

mod answer;
mod buffer;
pub mod callers;
mod config;
mod dnstap;
#[cfg(test)]
mod fixtures;
mod outlet;
mod producer;
mod query_log;
mod schedule;
mod shared;
mod tail;

use std::net::SocketAddr;
use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::Duration;

use prometheus_client::metrics::counter::Counter;

use herald_runtime::clock;
use herald_runtime::metrics::Metrics;
use herald_runtime::task::{Tasks, spawn_blocking};
use herald_store::Reader;
use herald_types::{NodeName, Transport};

pub use self::answer::{Filter, FilterError, Line, LossNotice, Sent};
use self::buffer::Shard;
pub use self::callers::Called;
use self::callers::{Callers, Leader, ReportError};
pub use self::config::Config;
use self::outlet::{Format, Outlet};
pub use self::producer::{Batch, Producer};
use self::schedule::Schedule;
use self::shared::Shared;
pub use self::tail::Tail;

/// How long an answer may wait in a buffer that is not filling up, while an outlet is open.
const OUTLET_INTERVAL: Duration = Duration::from_millis(100);

/// The `sample` of an outlet that writes every answer that it selects.
const NO_SAMPLING: u64 = 1;

/// The tap of one agent. Clones share it. The default has no metrics, and nothing empties its buffers.
#[derive(Clone, Debug, Default)]
pub struct Tap(Arc<Shared>);

impl Tap {
    /// Creates the tap for the answers from `catalog`, and starts the task that empties its buffers.
    pub fn new(catalog: Reader, metrics: &Metrics, tasks: &Tasks) -> Self {
        let counter = |name, help| metrics.register(name, help, Counter::default());
        let tap = Self(Arc::new(Shared {
            catalog: Some(catalog),
            dropped: counter(
                "dns_log_dropped",
                "Answers that the query log, dnstap or a tail lacks, because it was too slow",
            ),
            uncounted: counter(
                "dns_callers_dropped",
                "Queries whose caller was not counted, because too many different ones came at once",
            ),
            ..Shared::default()
        }));
        tasks.spawn_named("dns-tap", tap.clone().run());
        tap
    }

    /// Opens the configured outlets. After [`Self::set_counting`], it also reports the callers
    /// to `leader`. `classify` returns what the name of a question in wire format asks for, or
    /// `None` if the name is outside the catalog's domain.
    ///
    /// # Errors
    /// The query log cannot be opened.
    pub fn start(
        &self,
        config: &Config,
        node: NodeName,
        leader: impl Leader,
        classify: impl Fn(&[u8]) -> Option<Called> + Send + Sync + 'static,
        tasks: &Tasks,
    ) -> std::io::Result<()> {
        if let Some(path) = config.file.clone() {
            // Open the file now, so that a wrong path fails the start.
            if let Err(error) = query_log::open_log(&path) {
                let message = format!("dns_config.query_log.file {}: {error}", path.display());
                return Err(std::io::Error::other(message));
            }
            let tail = self.open(Filter::default(), Format::Json, config.sample);
            tasks.spawn_named("query-log", query_log::write_log(tail, path));
        }
        if let Some(socket) = config.socket.clone() {
            let identity = config.identity.clone().unwrap_or_else(|| node.to_string());
            let tail = self.open(Filter::default(), Format::Dnstap(identity), NO_SAMPLING);
            tasks.spawn_named("dnstap", dnstap::send(tail, socket));
        }
        let callers = Arc::new(Callers::new(config, node, Box::new(leader), Box::new(classify)));
        *self.0.callers.lock() = Some(Arc::clone(&callers));
        tasks.spawn_named("dns-callers", self.clone().report_periodically(callers));
        Ok(())
    }

    /// Starts or stops the counting of callers. The counts so far remain.
    pub fn set_counting(&self, is_counting: bool) {
        if self.0.is_counting.swap(is_counting, Ordering::Relaxed) == is_counting {
            return;
        }
        if let Some(callers) = &*self.0.callers.lock() {
            callers.set_counting(is_counting);
        }
        // The outlets stay as they are, but `change_outlets` also recomputes `is_active`.
        self.0.change_outlets(|_| {});
    }

    /// Reports this agent's callers to the leader now, if it counts them.
    ///
    /// # Errors
    /// [`Leader::submit`] failed.
    pub async fn report_callers(&self) -> Result<(), ReportError> {
        let Some(callers) = self.0.callers.lock().clone() else {
            return Ok(());
        };
        self.drain().await;
        callers.report(self.0.uncounted.get() > 0).await
    }

    async fn report_periodically(self, callers: Arc<Callers>) {
        // Agents that have started together must not report together.
        let mut schedule = Schedule::new(callers.report_interval, rand::random());
        loop {
            tokio::time::sleep(callers.report_interval).await;
            if self.0.has_records() {
                self.drain().await;
            }
            // Whatever makes a report fail, such as a lost leader, is logged where it is detected.
            if schedule.tick(callers.agent_count(), callers.has_news().await)
                && let Err(error) = callers.report(self.0.uncounted.get() > 0).await
            {
                tracing::debug!("cannot report the callers of services, will retry: {error}");
                schedule = Schedule::new(callers.report_interval, rand::random());
            }
        }
    }

    /// Returns whether anything must see each answer.
    #[inline]
    pub fn is_active(&self) -> bool {
        self.0.is_active()
    }

    /// Returns the producer for a thread that must never wait.
    pub fn producer(&self) -> Producer {
        let shard = Arc::<Shard>::default();
        self.0.shards.lock().push(Arc::clone(&shard));
        Producer::new(Arc::clone(&self.0), shard)
    }

    /// Records an answer that an async task has just sent to `client`. Unlike a [`Producer`], this
    /// may wait for a lock.
    #[inline]
    pub fn record(
        &self,
        answer: &[u8],
        client: SocketAddr,
        transport: Transport,
        latency: Duration,
    ) {
        if self.is_active() {
            let now = clock::since_epoch();
            let arrived = now.saturating_sub(latency);
            let mut buffer = self.0.common.0[0].lock();
            let sent = Sent { message: answer, client: &client, arrived };
            self.0.record(&mut buffer, sent, transport, now);
        }
    }

    /// Returns a stream of the answers that `filter` selects, as lines of JSON.
    pub fn tail(&self, filter: Filter) -> Tail {
        self.open(filter, Format::Json, NO_SAMPLING)
    }

    fn open(&self, filter: Filter, format: Format, sample: u64) -> Tail {
        let (outlet, queue) = Outlet::new(filter, format, sample);
        self.0.change_outlets(|outlets| outlets.push(Arc::new(outlet)));
        Tail::new(Arc::clone(&self.0), queue)
    }

    /// Drains the buffers at an interval, and whenever one is filling up.
    async fn run(self) {
        loop {
            // Counts can wait for the next report, so without an outlet only `wake` ends the sleep.
            let interval =
                if self.0.outlets.load().is_empty() { Duration::MAX } else { OUTLET_INTERVAL };
            drop(tokio::time::timeout(interval, self.0.wake.notified()).await);
            self.drain().await;
        }
    }

    /// Passes everything that has been recorded to the outlets and the callers.
    async fn drain(&self) {
        let shared = Arc::clone(&self.0);
        // This fails only while the agent is stopping.
        drop(spawn_blocking(move || shared.drain()).await);
    }
}

#[cfg(test)]
mod tests {
    use herald_store::catalog::index::AnswerCopies;
    use herald_store::open_server;
    use parking_lot::Mutex;

    use super::*;
    use crate::fixtures::{CLIENT, FOUND, response, take_chunks, take_names};

    /// Stands for the kernel's table, and records whether each invalidation was of all answers.
    #[derive(Debug, Default)]
    struct Invalidations(Mutex<Vec<bool>>);

    impl AnswerCopies for Invalidations {
        fn invalidate(&self, names: Option<&[Box<[u8]>]>, change: Box<dyn FnOnce() + '_>) {
            self.0.lock().push(names.is_none());
            change();
        }
    }

    fn record(tap: &Tap, name: &str) {
        tap.record(&response(FOUND, name), CLIENT, Transport::Tcp, Duration::from_micros(7));
    }

    #[test]
    fn tap_is_active_until_its_last_tail_is_dropped() {
        let tap = Tap::default();
        let producer = tap.producer();
        assert!(producer.batch().is_none());
        let first = tap.tail(Filter::default());
        let second = tap.tail(Filter::default());
        drop(first);
        assert!(producer.batch().is_some());
        drop(second);
        assert!(!tap.is_active());
    }

    #[test]
    fn counting_keeps_the_tap_active_without_a_tail() {
        let tap = Tap::default();
        tap.set_counting(true);
        drop(tap.tail(Filter::default()));
        assert!(tap.is_active());
    }

    #[test]
    fn opening_a_tail_removes_all_answers_from_the_kernel() {
        let (_writer, reader) = open_server();
        let invalidations = Arc::<Invalidations>::default();
        reader.dns().copies.get_or_init(|| Arc::<Invalidations>::clone(&invalidations));
        let tap = Tap(Arc::new(Shared { catalog: Some(reader), ..Shared::default() }));
        let _tail = tap.tail(Filter::default());
        assert_eq!(*invalidations.0.lock(), [true]);
        assert!(tap.is_active());
    }

    #[tokio::test]
    async fn each_tail_gets_its_selection_from_workers_and_tasks_once() {
        let tap = Tap::default();
        record(&tap, "before");
        let mut all = tap.tail(Filter::default());
        let mut web = tap.tail(Filter::parse("web", "", "").unwrap());
        let message = response(FOUND, "web");
        let sent = Sent { message: &message, client: &CLIENT, arrived: Duration::ZERO };
        tap.producer().batch().unwrap().record(sent, Duration::ZERO);
        record(&tap, "db");
        // The later drains must not deliver an answer again.
        for _ in 0..3 {
            tap.drain().await;
        }
        assert_eq!(take_names(&mut all), ["web", "db"]);
        assert_eq!(take_names(&mut web), ["web"]);
    }

    #[tokio::test]
    async fn answer_of_a_task_keeps_its_transport_and_latency() {
        let tap = Tap::default();
        let mut tail = tap.tail(Filter::default());
        record(&tap, "web");
        tap.drain().await;
        let line: Line = serde_json::from_slice(&take_chunks(&mut tail).concat()).unwrap();
        assert_eq!(line.transport, "tcp");
        assert_eq!(line.microseconds, 7);
    }

    #[tokio::test]
    async fn overflow_of_a_buffer_is_counted_and_reported_in_the_same_drain() {
        let tap = Tap::default();
        let mut tail = tap.tail(Filter::default());
        record(&tap, "web");
        // This answer is as large as a whole buffer, so it does not fit after the first.
        tap.record(&vec![0; 2 << 20], CLIENT, Transport::Tcp, Duration::ZERO);
        tap.drain().await;
        assert_eq!(take_names(&mut tail), ["web", r#"{"Lost":1}"#]);
        assert_eq!(tap.0.dropped.get(), 1);
    }

    #[tokio::test(start_paused = true)]
    async fn task_passes_an_answer_on_within_100_milliseconds() {
        let tasks = Tasks::new();
        let tap = Tap::new(open_server().1, &Metrics::new(), &tasks);
        let mut tail = tap.tail(Filter::default());
        // Opening the tail wakes the task, which may pass the first answer on early. Only the
        // interval passes the second answer on.
        for name in ["web", "db"] {
            record(&tap, name);
            let chunk = tokio::time::timeout(Duration::from_millis(110), tail.next()).await;
            assert_eq!(chunk.unwrap().answers, 1);
        }
    }
}
