//! Keeps the kernel's table filled with the current answers to the frequent questions.

use std::fmt;
use std::sync::Arc;
use std::time::Duration;

use aya::maps::{self, MapData, PerCpuArray};
use nix::time::ClockId;
use parking_lot::Mutex;
use prometheus_client::metrics::counter::Counter;
use prometheus_client::metrics::gauge::Gauge;

use herald_dns::answer::precompute::Dependencies;
use herald_dns::{Handle, Responder, Sources};
use herald_runtime::metrics::{Metrics, metrics, set_count};
use herald_runtime::task::Tasks;
use herald_store::catalog::index::AnswerCopies;

use crate::StartError;
use crate::dependencies::DependencyIndex;
use crate::frequent::FrequentQuestions;
use crate::layout::{Answers, Listener, ORDERS, QUERY_TYPES, Query, Question, listeners};
use crate::maps::{Program, host_addresses};

/// The interval at which the answers are recomputed, with their records in new orders.
const REFRESH_INTERVAL: Duration = Duration::from_millis(250);
/// How long the kernel uses an answer that is not renewed.
const LIFETIME: Duration = Duration::from_millis(900);
/// The flag of a map update that adds the key or replaces its value.
const BPF_ANY: u64 = 0;

metrics! {
    struct KernelMetrics {
        answers: Counter = "dns_kernel_answers", "Queries that the kernel has answered; dns_queries includes them";
        questions: Gauge = "dns_kernel_questions", "Questions that the kernel can answer";
    }
}

/// The kernel's table of answers.
///
/// The lock is held from computing an answer until it is stored, and during every change of the
/// data that answers are computed from. So an outdated answer is never stored.
struct Table(Mutex<Entries>);

struct Entries {
    answers: maps::HashMap<MapData, Question, Answers>,
    dependencies: DependencyIndex,
}

/// The state of the thread that renews the table. Its maps are described at [`Program`].
struct Refresher {
    table: Arc<Table>,
    responder: Responder,
    /// Holds a query, which the responder overwrites with the answer.
    buffer: Vec<u8>,
    dns: Handle,
    demand: maps::HashMap<MapData, Question, u32>,
    listeners: maps::HashMap<MapData, Listener, u32>,
    answered: PerCpuArray<MapData, u64>,
    /// The totals of `answered` that have already been added to the metrics, by query type.
    counted: [u64; QUERY_TYPES.len()],
    frequent: FrequentQuestions,
    metrics: KernelMetrics,
}

/// Attaches the program to `interfaces`, and starts the thread that fills its table.
pub(crate) fn start(
    interfaces: &[String],
    dns: &Handle,
    sources: Sources,
    metrics: &Metrics,
    tasks: &Tasks,
) -> Result<(), StartError> {
    let program = Program::attach(interfaces)?;
    let entries = Entries { answers: program.answers, dependencies: DependencyIndex::default() };
    let table = Arc::new(Table(Mutex::new(entries)));
    // Register the table with the catalog and with its freshness, so that a change of either
    // removes the outdated answers.
    for copies in [&sources.catalog.dns().copies, &sources.freshness.copies] {
        copies.get_or_init(|| Arc::<Table>::clone(&table));
    }
    let mut refresher = Refresher {
        table,
        // Answers that omit instances are logged when a socket sends them, not when they are
        // computed here.
        responder: Responder::new(Sources { partial_answer_log: None, ..sources }),
        buffer: vec![0; u16::MAX.into()],
        dns: dns.clone(),
        demand: program.demand,
        listeners: program.listeners,
        answered: program.answered,
        counted: [0; _],
        frequent: FrequentQuestions::default(),
        metrics: KernelMetrics::new(metrics),
    };
    let attached = program.attached;
    let stopping = tasks.stopping();
    tasks.spawn_thread("dns-kernel", move || {
        // A change that began before the table was registered above does not invalidate it, and
        // must end before the first answer is computed. It has an interval for that: the first
        // refresh computes no answer, because the program counts no query until that refresh has
        // set the listeners.
        while !stopping.is_cancelled() {
            refresher.refresh();
            std::thread::sleep(REFRESH_INTERVAL);
        }
        // This detaches the program.
        drop(attached);
    })?;
    Ok(())
}

impl Refresher {
    fn refresh(&mut self) {
        self.take_demand();
        let table = Arc::clone(&self.table);
        for question in self.frequent.questions() {
            // Lock for one question at a time, so that a write to the catalog waits only for
            // microseconds.
            let mut entries = table.0.lock();
            if self.store(&question, &mut entries).is_none() {
                entries.remove(&question);
                self.frequent.remove(&question);
            }
        }
        self.update_listeners();
        self.update_metrics();
    }

    /// Updates the frequent questions from the kernel's counts, and resets the counts.
    fn take_demand(&mut self) {
        self.frequent.end_interval();
        // Changing the map restarts an iteration, so read it first.
        let demand: Vec<_> = self.demand.iter().map_while(Result::ok).collect();
        for (question, count) in demand {
            let is_frequent = self.frequent.record(&question, count);
            if is_frequent {
                // Reset the count instead of removing it, so that the question keeps its entry even
                // if a flood of random names fills the map.
                drop(self.demand.insert(question, 0, BPF_ANY));
            } else {
                drop(self.demand.remove(&question));
            }
        }
    }

    /// Computes and stores the answers to `question`. Returns `None` if the question is left to the
    /// socket: it is no longer asked, its answer cannot be reused or is too long, or the table is
    /// full.
    fn store(&mut self, question: &Question, entries: &mut Entries) -> Option<()> {
        if !self.frequent.is_in_use(question) {
            return None;
        }
        let query = Query::new(question)?;
        // The program compares the expiry with this clock, which also advances while the machine is
        // suspended.
        let now = Duration::from(ClockId::CLOCK_BOOTTIME.now().ok()?);
        let mut answers = query.empty_answers(now + LIFETIME);
        let mut names = Dependencies::new();
        for order in 0..ORDERS {
            self.buffer[..query.message.len()].copy_from_slice(&query.message);
            let (length, used_names) =
                self.responder.precompute(&mut self.buffer, query.message.len(), LIFETIME)?;
            query.set_answer(&mut answers, order, &self.buffer[..length])?;
            names.extend(used_names);
        }
        names.sort_unstable();
        names.dedup();
        // This fails if the table is full.
        entries.answers.insert(question, answers, BPF_ANY).ok()?;
        entries.dependencies.set(question, names);
        Some(())
    }

    fn update_listeners(&mut self) {
        let wanted = listeners(self.dns.addresses(), host_addresses);
        let known: Vec<_> = self.listeners.keys().map_while(Result::ok).collect();
        for gone in known.iter().filter(|listener| !wanted.contains(listener)) {
            drop(self.listeners.remove(gone));
        }
        // If the map is full, the insertion fails and the socket answers the queries to that
        // address.
        for new in wanted.iter().filter(|listener| !known.contains(listener)) {
            drop(self.listeners.insert(new, 0, BPF_ANY));
        }
    }

    fn update_metrics(&mut self) {
        for (index, (per_cpu, query_type)) in self.answered.iter().zip(QUERY_TYPES).enumerate() {
            let total: u64 = match per_cpu {
                Ok(counts) => counts.iter().sum(),
                // Count nothing now. The next successful read catches up.
                Err(_) => self.counted[index],
            };
            let added = total - self.counted[index];
            self.counted[index] = total;
            self.dns.record_kernel_answers(query_type, added);
            self.metrics.answers.inc_by(added);
        }
        set_count(&self.metrics.questions, self.frequent.count());
    }
}

impl Entries {
    fn remove(&mut self, question: &Question) {
        // A question has dependencies exactly if the kernel has answers to it.
        if self.dependencies.remove(question)
            && let Err(error) = self.answers.remove(question)
        {
            tracing::error!(
                "cannot remove a DNS answer from the kernel, where it expires within a second: {error}"
            );
        }
    }
}

impl AnswerCopies for Table {
    fn invalidate(&self, names: Option<&[Box<[u8]>]>, change: Box<dyn FnOnce() + '_>) {
        let mut entries = self.0.lock();
        let outdated = entries.dependencies.dependents(names);
        for question in &outdated {
            entries.remove(question);
        }
        change();
    }
}

impl fmt::Debug for Table {
    fn fmt(&self, formatter: &mut fmt::Formatter<'_>) -> fmt::Result {
        formatter.write_str("Table { .. }")
    }
}
