//! DNS metrics, laid out so that no two workers write to the same cache line.
//!
//! The counters are grouped into shards ([`MetricsShard`]). Each worker is the only writer of its
//! own shard. TCP and the slow path (the tasks for queries that memory cannot answer) each have one
//! shard that several threads write. The shards are summed when the metrics are read.

use std::fmt;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;

use prometheus_client::encoding::{EncodeMetric, MetricEncoder, NoLabelSet};
use prometheus_client::metrics::MetricType;
use prometheus_client::metrics::counter::Counter;
use prometheus_client::metrics::gauge::Gauge;

use herald_runtime::metrics::{Metrics, metrics};

use super::socket::{self, DnsSocket};
use crate::handler::{QuerySummary, Transport};
use crate::wire::encode::{Rcode, rtype};
use crate::wire::flags;

/// Number of latency buckets. Bucket `n` counts latencies of up to 2^n µs, and the last bucket
/// counts all longer ones.
const BUCKETS: usize = 21;

/// Query types that are counted separately (RFC 1035 §3.2.2, RFC 3596 §2.1, RFC 2782). All others
/// share one counter.
const TYPES: [&str; 10] = ["A", "AAAA", "SRV", "TXT", "ANY", "PTR", "SOA", "NS", "CNAME", "other"];

/// The label of each `LocalityStep`, in the order of its variants, whose discriminants are the
/// indexes.
const STEPS: [&str; 4] = ["zone", "region", "all", "unknown"];

/// Number of header RCODEs (RFC 6895 §2.3). Extended RCODEs are counted under their low four bits.
const RCODES: usize = 16;

/// A counter with a cheap increment for a single writer.
#[derive(Debug, Default)]
pub(crate) struct ShardCounter(AtomicU64);

/// The counters of one writer. The struct is aligned so that no two shards share a cache line, or a
/// pair of lines that the processor prefetches together.
#[derive(Debug, Default)]
#[repr(align(128))]
pub(crate) struct MetricsShard {
    /// Messages received.
    pub(crate) received: ShardCounter,
    /// Queries shed (discarded under overload) because they had waited too long.
    pub(crate) shed: ShardCounter,
    /// Messages that were responses or too short, and queries left unanswered because of a bug.
    pub(crate) dropped: ShardCounter,
    /// Replies that the kernel failed to send.
    pub(crate) send_errors: ShardCounter,
    /// Queries passed to the slow path.
    pub(crate) slow: ShardCounter,
    /// Queries whose handler panicked. They also count as dropped.
    pub(crate) panics: ShardCounter,
    /// Batches received.
    pub(crate) batches: ShardCounter,
    /// Answers marked as stale.
    pub(crate) stale: ShardCounter,
    /// Answers that omit instances.
    pub(crate) partial: ShardCounter,
    /// Answers that failed over to another datacenter.
    pub(crate) failed_over: ShardCounter,
    /// Answers to which the guard (`dns-min-healthy`) has added critical instances.
    guarded: ShardCounter,
    /// Zone-aware answers, by `LocalityStep`.
    steps: [ShardCounter; STEPS.len()],
    /// Answers truncated by the rate limit.
    pub(crate) rate_limited: ShardCounter,
    /// Queries, by the index of their type in [`TYPES`].
    questions: [ShardCounter; TYPES.len()],
    /// Answers sent, by RCODE.
    answers: [ShardCounter; RCODES],
    latency_buckets: [ShardCounter; BUCKETS],
    /// The sum of all latencies.
    nanoseconds: ShardCounter,
}

metrics! {
    /// The metrics that are not on the hot path, and therefore need no shards.
    pub(crate) struct EngineMetrics {
        pub(crate) connections: Gauge = "dns_tcp_connections", "Open TCP connections";
        pub(crate) tcp_rejected: Counter
            = "dns_tcp_rejected", "TCP connections rejected because too many were open";
        pub(crate) failed_handshakes: Counter
            = "dns_tls_handshakes_failed", "DNS over TLS connections whose handshake failed or timed out";
        pub(crate) accept_errors: Counter
            = "dns_tcp_accept_errors", "Failed attempts to accept a TCP connection";
        pub(crate) slow_path_rejected: Counter
            = "dns_slow_path_rejected", "Queries rejected because the slow path's task pool was full";
        pub(crate) slow_path_timeouts: Counter
            = "dns_slow_path_timeouts", "Queries that timed out in the slow path's task pool";
    }
}

/// All metrics of one DNS engine: its UDP workers, TCP server and slow path.
#[derive(Debug)]
pub(crate) struct DnsMetrics {
    workers: Vec<MetricsShard>,
    /// Datagrams answered by the slow path.
    pub(crate) slow: MetricsShard,
    /// Datagrams answered in the kernel.
    pub(crate) kernel: MetricsShard,
    /// Queries over TCP, including those that the slow path answers.
    pub(crate) tcp: MetricsShard,
    pub(crate) engine: EngineMetrics,
    sockets: Vec<Arc<DnsSocket>>,
}

/// Totals of all datagrams so far, by outcome. `received` is the sum of `answered`, `shed`,
/// `dropped`, `refused` and the queries still in the slow path. The number of datagrams that
/// reached the sockets is `received` + `kernel_dropped`.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct DatagramTotals {
    /// Datagrams read.
    pub received: u64,
    /// Answers sent.
    pub answered: u64,
    /// Those answers whose RCODE is neither NOERROR nor NXDOMAIN.
    pub errors: u64,
    /// Queries that were shed (discarded under overload) because they had waited too long.
    pub shed: u64,
    /// Datagrams that were not queries, or were left unanswered because of a bug.
    pub dropped: u64,
    /// Answers that the kernel failed to send.
    pub refused: u64,
    /// Datagrams that the kernel dropped before this process could read them.
    pub kernel_dropped: u64,
    /// System calls that received datagrams.
    pub batches: u64,
}

impl ShardCounter {
    /// Adds without a locked instruction. Only the counter's single writer may call this.
    pub(crate) fn add(&self, amount: u64) {
        let value = self.0.load(Ordering::Relaxed);
        self.0.store(value.wrapping_add(amount), Ordering::Relaxed);
    }

    /// Adds atomically, for counters that several threads write.
    pub(crate) fn add_atomic(&self, amount: u64) {
        self.0.fetch_add(amount, Ordering::Relaxed);
    }

    pub(crate) fn get(&self) -> u64 {
        self.0.load(Ordering::Relaxed)
    }
}

impl MetricsShard {
    /// Records the query type and the properties of the answer, such as whether it was stale. `add`
    /// is [`ShardCounter::add`] on a worker's shard, else [`ShardCounter::add_atomic`].
    pub(crate) fn record_query(&self, summary: QuerySummary, add: impl Fn(&ShardCounter, u64)) {
        if let Some(qtype) = summary.qtype
            && let Some(counter) = self.questions.get(type_index(qtype))
        {
            add(counter, 1);
        }
        self.record_properties(summary, add);
    }

    /// Records the part of `summary` that describes the answer.
    pub(crate) fn record_properties(
        &self,
        summary: QuerySummary,
        add: impl Fn(&ShardCounter, u64),
    ) {
        if summary.stale {
            add(&self.stale, 1);
        }
        if summary.guarded {
            add(&self.guarded, 1);
        }
        if let Some(step) = summary.step {
            add(&self.steps[step as usize], 1);
        }
        if summary.partial {
            add(&self.partial, 1);
        }
        if summary.failed_over {
            add(&self.failed_over, 1);
        }
    }

    /// Records an answer's RCODE and latency. `add` is as for [`MetricsShard::record_query`].
    pub(crate) fn record_answer(
        &self,
        message: &[u8],
        latency: Duration,
        add: impl Fn(&ShardCounter, u64),
    ) {
        let nanoseconds = u64::try_from(latency.as_nanos()).unwrap_or(u64::MAX);
        if let Some(counter) = self.answers.get(rcode(message)) {
            add(counter, 1);
        }
        if let Some(counter) = self.latency_buckets.get(bucket(nanoseconds)) {
            add(counter, 1);
        }
        add(&self.nanoseconds, nanoseconds);
    }

    /// Records `count` queries of type `qtype` that the kernel has answered with NOERROR. Their
    /// latency is unknown, so none is recorded.
    pub(crate) fn record_answered(&self, qtype: u16, count: u64) {
        self.received.add_atomic(count);
        self.questions[type_index(qtype)].add_atomic(count);
        self.answers[Rcode::NoError as usize].add_atomic(count);
    }

    fn errors(&self) -> u64 {
        let regular = [Rcode::NoError as usize, Rcode::NxDomain as usize];
        let errors = self.answers.iter().enumerate().filter(|(rcode, _)| !regular.contains(rcode));
        errors.map(|(_, counter)| counter.get()).sum()
    }

    fn answered(&self) -> u64 {
        self.answers.iter().map(ShardCounter::get).sum()
    }
}

/// Returns the index of a query type in [`TYPES`].
fn type_index(qtype: u16) -> usize {
    match qtype {
        rtype::A => 0,
        rtype::AAAA => 1,
        rtype::SRV => 2,
        rtype::TXT => 3,
        rtype::ANY => 4,
        rtype::PTR => 5,
        rtype::SOA => 6,
        rtype::NS => 7,
        rtype::CNAME => 8,
        _ => 9,
    }
}

fn rcode(message: &[u8]) -> usize {
    message.get(flags::LOW_BYTE).map_or(0, |byte| usize::from(byte & flags::RCODE_MASK))
}

/// Returns the index of the latency bucket for a duration.
fn bucket(nanoseconds: u64) -> usize {
    let micros = nanoseconds.div_ceil(1_000);
    // The index is log2 of `micros`, rounded up. Subtracting 1 keeps exactly 2^n µs in bucket `n`,
    // whose upper bound is inclusive.
    let bits = u64::BITS - micros.saturating_sub(1).leading_zeros();
    usize::try_from(bits).unwrap_or(BUCKETS).min(BUCKETS - 1)
}

impl DnsMetrics {
    /// Creates the counters for `workers` workers that read `sockets`, and registers them with
    /// `metrics`.
    pub(crate) fn new(
        workers: usize,
        sockets: Vec<Arc<DnsSocket>>,
        metrics: &Metrics,
    ) -> Arc<Self> {
        let dns_metrics = Arc::new(Self {
            workers: (0..workers).map(|_| MetricsShard::default()).collect(),
            slow: MetricsShard::default(),
            kernel: MetricsShard::default(),
            tcp: MetricsShard::default(),
            engine: EngineMetrics::new(metrics),
            sockets,
        });
        dns_metrics.register_sums(metrics);
        dns_metrics
    }

    fn register_sums(self: &Arc<Self>, metrics: &Metrics) {
        let register = |name, help, kind| {
            let counters = Arc::clone(self);
            metrics.register(name, help, SumMetric { counters, kind });
        };
        let register_sum = |name, help, pick: fn(&MetricsShard) -> &ShardCounter| {
            register(name, help, MetricKind::Sum(pick));
        };

        register_sum("dns_queries", "Messages received", |shard| &shard.received);
        register("dns_questions", "Questions, by type", MetricKind::Questions);
        register("dns_answers", "Answers sent, by RCODE", MetricKind::Answers);
        let help = "Answers that may be older than the leader's state";
        register_sum("dns_stale_answers", help, |shard| &shard.stale);
        let help = "Answers that omit some instances of a service because of a limit";
        register_sum("dns_partial_answers", help, |shard| &shard.partial);
        let help = "Answers that failed over to a datacenter in a service's dns-failover metadata";
        register_sum("dns_failover_answers", help, |shard| &shard.failed_over);
        let help = "Answers to which the guard (dns-min-healthy) has added critical instances";
        register_sum("dns_guarded_answers", help, |shard| &shard.guarded);
        let help = "Zone-aware answers, by whether they have the client's zone, its region or all instances, or its locality is unknown";
        register("dns_locality_answers", help, MetricKind::Steps);
        let help = "Answers truncated because the client's network exceeded dns_config.rate_limit";
        register_sum("dns_rate_limited", help, |shard| &shard.rate_limited);
        let help = "Queries dropped during overload because they had waited too long";
        register_sum("dns_shed", help, |shard| &shard.shed);
        let help = "Messages dropped because they are not queries";
        register_sum("dns_dropped", help, |shard| &shard.dropped);
        let help = "Answers that the kernel failed to send";
        register_sum("dns_send_errors", help, |shard| &shard.send_errors);
        let help = "Queries handed to the slow path, a task pool for answers not held in memory";
        register_sum("dns_slow_path_queries", help, |shard| &shard.slow);
        let help = "Queries dropped because answering them panicked, which indicates a bug";
        register_sum("dns_panics", help, |shard| &shard.panics);
        let help = "Datagrams that the kernel dropped before the agent could read them";
        register("dns_kernel_drops", help, MetricKind::KernelDrops);
        let help = "Time from receiving a query to sending its answer";
        register("dns_query_seconds", help, MetricKind::Latency);
    }

    /// Returns the shard of one worker.
    pub(crate) fn worker(&self, worker: usize) -> Option<&MetricsShard> {
        self.workers.get(worker)
    }

    /// Returns the datagram totals by outcome.
    pub(crate) fn totals(&self) -> DatagramTotals {
        let sum = |pick: fn(&MetricsShard) -> &ShardCounter| {
            self.workers.iter().map(pick).map(ShardCounter::get).sum()
        };
        let answered_by_workers: u64 = self.workers.iter().map(MetricsShard::answered).sum();
        let refused_for_workers: u64 = sum(|shard| &shard.send_errors);
        DatagramTotals {
            received: sum(|shard| &shard.received),
            answered: answered_by_workers + self.slow.answered(),
            errors: self.workers.iter().map(MetricsShard::errors).sum::<u64>() + self.slow.errors(),
            shed: sum(|shard| &shard.shed),
            dropped: sum(|shard| &shard.dropped),
            refused: refused_for_workers + self.slow.send_errors.get(),
            kernel_dropped: socket::kernel_drops(&self.sockets),
            batches: sum(|shard| &shard.batches),
        }
    }

    /// Sums the value that `pick` reads over all shards of `transport`.
    fn sum(&self, transport: Transport, pick: impl Fn(&MetricsShard) -> u64) -> u64 {
        match transport {
            Transport::Udp => self.workers.iter().chain([&self.slow, &self.kernel]).map(pick).sum(),
            Transport::Tcp => pick(&self.tcp),
        }
    }
}

/// Selects which of the engine's metrics to encode.
#[derive(Clone, Copy, Debug)]
enum MetricKind {
    /// One counter of each shard, summed by transport.
    Sum(fn(&MetricsShard) -> &ShardCounter),
    Questions,
    Steps,
    Answers,
    KernelDrops,
    Latency,
}

/// A metric that sums the shards when it is scraped.
#[derive(Clone, Debug)]
struct SumMetric {
    counters: Arc<DnsMetrics>,
    kind: MetricKind,
}

impl SumMetric {
    fn encode_sum(
        &self,
        mut encoder: MetricEncoder<'_>,
        pick: fn(&MetricsShard) -> &ShardCounter,
    ) -> fmt::Result {
        for transport in [Transport::Udp, Transport::Tcp] {
            let labels = [("transport", transport.to_string())];
            let value = self.counters.sum(transport, |shard| pick(shard).get());
            encoder.encode_family(&labels)?.encode_counter::<NoLabelSet, u64, u64>(&value, None)?;
        }
        Ok(())
    }

    /// Encodes one counter per label value, skipping those that are zero.
    fn encode_labeled<const N: usize>(
        &self,
        mut encoder: MetricEncoder<'_>,
        label: &str,
        names: impl Fn(usize) -> String,
        pick: fn(&MetricsShard) -> &[ShardCounter; N],
    ) -> fmt::Result {
        for transport in [Transport::Udp, Transport::Tcp] {
            for index in 0..N {
                let value = self.counters.sum(transport, |shard| pick(shard)[index].get());
                if value > 0 {
                    let labels = [("transport", transport.to_string()), (label, names(index))];
                    encoder
                        .encode_family(&labels)?
                        .encode_counter::<NoLabelSet, u64, u64>(&value, None)?;
                }
            }
        }
        Ok(())
    }

    #[expect(clippy::cast_precision_loss, reason = "only displayed as a metric")]
    fn encode_latency(&self, mut encoder: MetricEncoder<'_>) -> fmt::Result {
        for transport in [Transport::Udp, Transport::Tcp] {
            let labels = [("transport", transport.to_string())];
            let mut buckets: Vec<(f64, u64)> = Vec::with_capacity(BUCKETS);
            for index in 0..BUCKETS {
                // The encoder writes a bound of `f64::MAX` as `+Inf`.
                let is_last = index == BUCKETS - 1;
                let max_seconds = if is_last { f64::MAX } else { (1_u64 << index) as f64 / 1e6 };
                let count =
                    self.counters.sum(transport, |shard| shard.latency_buckets[index].get());
                buckets.push((max_seconds, count));
            }

            let nanoseconds = self.counters.sum(transport, |shard| shard.nanoseconds.get());
            let seconds = nanoseconds as f64 / 1e9;
            let count = buckets.iter().map(|(_, count)| count).sum();
            encoder
                .encode_family(&labels)?
                .encode_histogram::<NoLabelSet>(seconds, count, &buckets, None)?;
        }
        Ok(())
    }
}

impl EncodeMetric for SumMetric {
    fn encode(&self, mut encoder: MetricEncoder<'_>) -> fmt::Result {
        match self.kind {
            MetricKind::Questions => {
                let name = |index: usize| TYPES[index].to_owned();
                self.encode_labeled(encoder, "type", name, |shard| &shard.questions)
            }
            MetricKind::Steps => {
                let name = |index: usize| STEPS[index].to_owned();
                self.encode_labeled(encoder, "step", name, |shard| &shard.steps)
            }
            MetricKind::Answers => {
                let name = |rcode: usize| rcode.to_string();
                self.encode_labeled(encoder, "rcode", name, |shard| &shard.answers)
            }
            MetricKind::Sum(pick) => self.encode_sum(encoder, pick),
            MetricKind::Latency => self.encode_latency(encoder),
            MetricKind::KernelDrops => {
                let drops = socket::kernel_drops(&self.counters.sockets);
                encoder.encode_counter::<NoLabelSet, u64, u64>(&drops, None)
            }
        }
    }

    fn metric_type(&self) -> MetricType {
        match self.kind {
            MetricKind::Latency => MetricType::Histogram,
            _ => MetricType::Counter,
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn rows_are_summed_by_transport_and_rcode() {
        let metrics = Metrics::new();
        let counters = DnsMetrics::new(2, Vec::new(), &metrics);
        // The start of a header: id 0, the QR flag, and RCODE 3.
        let nxdomain = [0, 0, 0x80, 3];
        for worker in 0..2 {
            let shard = counters.worker(worker).unwrap();
            shard.received.add(5);
            shard.record_answer(&nxdomain, Duration::from_micros(3), ShardCounter::add);
            shard.record_query(
                QuerySummary {
                    qtype: Some(rtype::SRV),
                    stale: true,
                    partial: true,
                    failed_over: true,
                    ..QuerySummary::default()
                },
                ShardCounter::add,
            );
            // 65,280 is a private-use type, so it counts as "other".
            shard.record_query(
                QuerySummary { qtype: Some(65_280), ..QuerySummary::default() },
                ShardCounter::add,
            );
            // A message without a question is not counted under any type.
            shard.record_query(QuerySummary::default(), ShardCounter::add);
        }
        counters.tcp.record_answer(&nxdomain, Duration::from_secs(9), ShardCounter::add_atomic);

        let text = metrics.to_openmetrics();
        for line in [
            "herald_dns_queries_total{transport=\"udp\"} 10",
            "herald_dns_questions_total{transport=\"udp\",type=\"SRV\"} 2",
            "herald_dns_questions_total{transport=\"udp\",type=\"other\"} 2",
            "herald_dns_stale_answers_total{transport=\"udp\"} 2",
            "herald_dns_partial_answers_total{transport=\"udp\"} 2",
            "herald_dns_answers_total{transport=\"udp\",rcode=\"3\"} 2",
            "herald_dns_answers_total{transport=\"tcp\",rcode=\"3\"} 1",
            // 3 µs falls into the bucket up to 4 µs, and 9 s into the last bucket.
            "herald_dns_query_seconds_bucket{le=\"0.000004\",transport=\"udp\"} 2",
            "herald_dns_query_seconds_bucket{le=\"+Inf\",transport=\"tcp\"} 1",
            "herald_dns_kernel_drops_total 0",
        ] {
            assert!(text.contains(line), "{line} is not in\n{text}");
        }
        assert_eq!(counters.totals().received, 10);
        assert_eq!(counters.totals().answered, 2);
    }

    #[test]
    fn bucket_holds_times_up_to_its_power_of_two() {
        // The argument is in nanoseconds. Buckets 0, 1 and 2 end at 1, 2 and 4 µs.
        assert_eq!(bucket(0), 0);
        assert_eq!(bucket(1_000), 0);
        assert_eq!(bucket(1_001), 1);
        assert_eq!(bucket(4_000), 2);
        assert_eq!(bucket(4_001), 3);
        assert_eq!(bucket(u64::MAX), BUCKETS - 1);
    }
}
