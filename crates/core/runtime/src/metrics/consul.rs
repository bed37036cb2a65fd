//! Exports metrics under Consul's names, so that existing dashboards and alerts go on working
//! (`telemetry.consul_metric_names`). These are the metrics that Consul's documentation tells
//! operators to watch. Each is derived from one of herald's own metrics, its *source*.
//!
//! Consul's names have dots, which become `_` for Prometheus. Timers are in milliseconds, and
//! Prometheus gets them as summaries, whose quantiles cover at least the last 10 s.

use std::collections::{BTreeMap, HashMap};
use std::fmt::Write as _;
use std::time::{Duration, Instant};

use super::text::{Family, Kind, Sample};
use crate::clock;

/// How one of Consul's metrics is computed from the samples of its source. Samples that differ only
/// in their labels are summed.
#[derive(Clone, Copy)]
enum Rule {
    Counter,
    Gauge,
    /// A gauge that only the leader exports.
    OnLeader,
    /// A gauge that only the leader exports. It is 1 if the source is 0, and otherwise 0.
    IsZeroOnLeader,
    /// The source is a Unix time, and the result is the number of seconds until then.
    SecondsUntil,
    /// The source is a histogram in seconds, and the result is one in milliseconds.
    Timer,
}

/// The label and value that a sample must have to be counted. With `None`, all samples count.
type LabelFilter = Option<(&'static str, &'static str)>;

const COMMITS: &str = "raft_commit_seconds";
const LAN: LabelFilter = Some(("pool", "lan"));

/// The derived metrics. The columns are Consul's name without `consul.`, herald's name without its
/// prefix, the filter for the samples, and the rule.
const METRICS: [(&str, &str, LabelFilter, Rule); 35] = [
    (
        "agent.tls.cert.expiry",
        "tls_certificate_expiry_timestamp_seconds",
        Some(("protocol", "rpc")),
        Rule::SecondsUntil,
    ),
    // The filter leaves out blocking queries, whose duration says nothing about performance.
    ("api.http", "http_request_seconds", Some(("waits", "No")), Rule::Timer),
    ("autopilot.failure_tolerance", "autopilot_failure_tolerance", None, Rule::OnLeader),
    ("autopilot.healthy", "autopilot_unhealthy_servers", None, Rule::IsZeroOnLeader),
    ("catalog.register", COMMITS, Some(("table", "catalog")), Rule::Timer),
    ("client.rpc", "rpc_client_calls", None, Rule::Counter),
    ("client.rpc.exceeded", "requests_rate_limited", None, Rule::Counter),
    ("client.rpc.failed", "rpc_client_calls_failed", None, Rule::Counter),
    ("dns.domain_query", "dns_query_seconds", None, Rule::Timer),
    ("dns.stale_queries", "dns_stale_answers", None, Rule::Counter),
    ("kvs.apply", COMMITS, Some(("table", "kv")), Rule::Timer),
    ("memberlist.health.score", "gossip_health_score", LAN, Rule::Gauge),
    ("memberlist.msg.suspect", "gossip_suspicions", LAN, Rule::Counter),
    ("raft.applied_index", "raft_applied_index", None, Rule::Gauge),
    ("raft.apply", "raft_commands_applied", None, Rule::Counter),
    ("raft.commitTime", COMMITS, None, Rule::Timer),
    ("raft.fsm.apply", "raft_apply_seconds", None, Rule::Timer),
    ("raft.last_index", "raft_last_log_index", None, Rule::Gauge),
    ("raft.leader.lastContact", "raft_quorum_contact_seconds", None, Rule::Timer),
    ("raft.snapshot.takeSnapshot", "raft_snapshot_seconds", None, Rule::Timer),
    ("raft.state.candidate", "raft_elections_started", None, Rule::Counter),
    ("raft.state.leader", "raft_elections_won", None, Rule::Counter),
    ("rpc.accept_conn", "rpc_connections_accepted", None, Rule::Counter),
    ("rpc.request", "rpc_calls", None, Rule::Counter),
    ("rpc.request_error", "rpc_calls_failed", None, Rule::Counter),
    ("runtime.alloc_bytes", "process_resident_memory_bytes", None, Rule::Gauge),
    ("runtime.sys_bytes", "process_resident_memory_bytes", None, Rule::Gauge),
    ("server.isLeader", "raft_is_leader", None, Rule::Gauge),
    ("session.apply", COMMITS, Some(("table", "session")), Rule::Timer),
    ("session_ttl.active", "sessions", None, Rule::OnLeader),
    ("state.kv_entries", "kv_entries", None, Rule::Gauge),
    ("state.nodes", "catalog_nodes", None, Rule::Gauge),
    ("state.service_instances", "catalog_instances", None, Rule::Gauge),
    ("state.services", "catalog_services", None, Rule::Gauge),
    ("txn.apply", COMMITS, Some(("table", "txn")), Rule::Timer),
];

/// The quantiles that Consul reports.
const QUANTILES: [f64; 3] = [0.5, 0.9, 0.99];

/// The shortest time that the quantiles cover.
const WINDOW: Duration = Duration::from_secs(10);

const MILLISECONDS_PER_SECOND: f64 = 1_000.0;

/// Returns those of Consul's metrics whose source is among `families`. `prefix` is the prefix of
/// herald's names.
pub(super) fn derive(families: &[Family], prefix: &str) -> Vec<Family> {
    let is_leader = find_family(families, prefix, "raft_is_leader")
        .is_some_and(|family| family.samples.iter().any(|sample| sample.value > 0.0));

    let mut derived = Vec::new();
    for (consul_name, herald_name, filter, rule) in METRICS {
        if rule.is_leader_only() && !is_leader {
            continue;
        }
        let Some(source) = find_family(families, prefix, herald_name) else {
            continue;
        };
        let selected: Vec<&Sample> =
            source.samples.iter().filter(|sample| passes_filter(sample, filter)).collect();
        if let Some(samples) = rule.apply(&selected) {
            let name = format!("consul.{consul_name}");
            derived.push(Family { name, kind: rule.kind(), samples });
        }
    }
    derived
}

/// Finds the family `name`, with or without the prefix. Standard metrics, such as those of the
/// process, have no prefix.
fn find_family<'a>(families: &'a [Family], prefix: &str, name: &str) -> Option<&'a Family> {
    let prefixed = format!("{prefix}_{name}");
    families.iter().find(|family| family.name == prefixed || family.name == name)
}

fn passes_filter(sample: &Sample, filter: LabelFilter) -> bool {
    let Some((wanted_name, wanted_value)) = filter else {
        return true;
    };
    sample.labels.iter().any(|(name, value)| name == wanted_name && value == wanted_value)
}

impl Rule {
    fn is_leader_only(self) -> bool {
        matches!(self, Self::OnLeader | Self::IsZeroOnLeader)
    }

    /// Returns the type of the derived metric.
    fn kind(self) -> Kind {
        match self {
            Self::Counter => Kind::Counter,
            Self::Gauge | Self::OnLeader | Self::IsZeroOnLeader | Self::SecondsUntil => Kind::Gauge,
            Self::Timer => Kind::Histogram,
        }
    }

    /// Computes the samples of the derived metric. Returns `None` if it has no value.
    fn apply(self, samples: &[&Sample]) -> Option<Vec<Sample>> {
        // `Iterator::sum` would return -0 if there are no samples.
        let mut total = 0.0_f64;
        for sample in samples {
            total += sample.value;
        }

        let value = match self {
            Self::Counter | Self::Gauge | Self::OnLeader => total,
            Self::IsZeroOnLeader if total == 0.0 => 1.0,
            Self::IsZeroOnLeader => 0.0,
            Self::SecondsUntil => {
                let unix_time = samples.first()?.value;
                unix_time - clock::since_epoch().as_secs_f64().floor()
            }
            Self::Timer => return Some(in_milliseconds(samples)),
        };
        Some(vec![unlabelled_sample("", value)])
    }
}

fn unlabelled_sample(suffix: &str, value: f64) -> Sample {
    Sample { suffix: suffix.to_owned(), labels: Vec::new(), value }
}

/// Merges histograms in seconds, which have the same buckets, into one in milliseconds.
fn in_milliseconds(samples: &[&Sample]) -> Vec<Sample> {
    let mut sum = 0.0;
    let mut count = 0.0;
    // The key is the bit pattern of the upper bound. The bit patterns of positive floats have the
    // same order as the floats.
    let mut bucket_counts = BTreeMap::<u64, f64>::new();
    for sample in samples {
        match sample.suffix.as_str() {
            "_sum" => sum += sample.value * MILLISECONDS_PER_SECOND,
            "_count" => count += sample.value,
            _ => {}
        }
        if let Some(bucket) = Bucket::from_sample(sample) {
            let upper_bound = bucket.upper_bound * MILLISECONDS_PER_SECOND;
            *bucket_counts.entry(upper_bound.to_bits()).or_default() += bucket.count;
        }
    }

    let mut merged = vec![unlabelled_sample("_sum", sum), unlabelled_sample("_count", count)];
    for (bits, value) in bucket_counts {
        let labels = vec![("le".to_owned(), f64::from_bits(bits).to_string())];
        merged.push(Sample { suffix: "_bucket".to_owned(), labels, value });
    }
    merged
}

/// One bucket of a cumulative histogram.
#[derive(Clone, Copy)]
struct Bucket {
    upper_bound: f64,
    /// Number of values up to `upper_bound`, including those of the lower buckets.
    count: f64,
}

impl Bucket {
    /// Returns `None` if the sample is not a bucket.
    fn from_sample(sample: &Sample) -> Option<Self> {
        let (_, upper_bound) = sample.labels.iter().find(|(name, _)| name == "le")?;
        Some(Self { upper_bound: upper_bound.parse().ok()?, count: sample.value })
    }
}

/// The time windows over which quantiles are computed, by the name of the timer. A histogram counts
/// all values since the start, so its recent values are found by subtracting earlier counts.
#[derive(Debug, Default)]
pub(super) struct Windows(HashMap<String, TimerWindows>);

/// The current and the previous time window of one timer.
#[derive(Debug)]
struct TimerWindows {
    /// When the current window started.
    started: Instant,
    /// The bucket counts at the start of the previous window. Empty means all zero.
    previous_counts: Vec<f64>,
    /// The bucket counts at the start of the current window. Empty means all zero.
    current_counts: Vec<f64>,
}

impl Windows {
    /// Appends `family` as Prometheus text. A histogram is written as a summary. A counter gets the
    /// type `unknown`, because `OpenMetrics` requires the suffix `_total` of counters, and Consul's
    /// names lack it.
    pub(super) fn write(&mut self, family: &Family, out: &mut String) {
        let name = family.name.replace('.', "_");
        let kind = match family.kind {
            Kind::Histogram => "summary",
            Kind::Gauge => "gauge",
            _ => "unknown",
        };

        // Writing to a string cannot fail.
        let _ = writeln!(out, "# TYPE {name} {kind}");
        if family.kind == Kind::Histogram {
            let recent = self.recent_buckets(family);
            for rank in QUANTILES {
                let _ = writeln!(out, "{name}{{quantile=\"{rank}\"}} {}", quantile(&recent, rank));
            }
        }
        for sample in family.samples.iter().filter(|sample| sample.suffix != "_bucket") {
            let _ = writeln!(out, "{name}{} {}", sample.suffix, sample.value);
        }
    }

    /// Returns the buckets of the values that were recorded since the start of the previous window.
    /// Starts a new window first if the current one is over.
    fn recent_buckets(&mut self, family: &Family) -> Vec<Bucket> {
        let now = clock::monotonic();
        let mut buckets: Vec<Bucket> =
            family.samples.iter().filter_map(Bucket::from_sample).collect();
        let timer = self.0.entry(family.name.clone()).or_insert(TimerWindows {
            started: now,
            previous_counts: Vec::new(),
            current_counts: Vec::new(),
        });

        if now >= timer.started + WINDOW {
            timer.started = now;
            timer.previous_counts = std::mem::take(&mut timer.current_counts);
            timer.current_counts = buckets.iter().map(|bucket| bucket.count).collect();
        }

        for (bucket, earlier_count) in buckets.iter_mut().zip(&timer.previous_counts) {
            bucket.count -= earlier_count;
        }
        buckets
    }
}

/// Estimates the quantile `rank` (0.5 for the median) by linear interpolation within the bucket
/// that contains it. Without values, the result is NaN, as in Consul.
fn quantile(buckets: &[Bucket], rank: f64) -> f64 {
    let total = buckets.last().map_or(0.0, |bucket| bucket.count);
    // The number of values that are at most the quantile.
    let target_count = total * rank;
    if target_count <= 0.0 {
        return f64::NAN;
    }

    let mut lower = Bucket { upper_bound: 0.0, count: 0.0 };
    for &bucket in buckets {
        if bucket.count >= target_count {
            // The last bucket has no upper bound, so its lower bound stands for all its values.
            let width = if bucket.upper_bound.is_finite() {
                bucket.upper_bound - lower.upper_bound
            } else {
                0.0
            };
            let offset = width * (target_count - lower.count) / (bucket.count - lower.count);
            return lower.upper_bound + offset;
        }
        lower = bucket;
    }
    f64::NAN
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn quantiles_are_interpolated_within_their_bucket() {
        let bucket = |upper_bound, count| Bucket { upper_bound, count };
        let buckets =
            [bucket(1.0, 0.0), bucket(3.0, 8.0), bucket(9.0, 9.0), bucket(f64::INFINITY, 10.0)];
        let found = QUANTILES.map(|rank| quantile(&buckets, rank).to_string());
        // The median is the fifth of the eight values from 1 to 3. The ninth value is the last that
        // is at most 9. The 99th percentile is in the last bucket, which has no upper bound.
        assert_eq!(found, ["2.25", "9", "9"]);
        assert!(quantile(&[bucket(1.0, 0.0)], 0.5).is_nan());
    }
}
