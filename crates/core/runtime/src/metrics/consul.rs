//! Derives the metrics that Consul's documentation tells operators to watch from herald's own, so that
//! existing dashboards and alerts go on working (`telemetry.consul_metric_names`).
//!
//! The names have dots, which become `_` for Prometheus. Timers are in milliseconds, and Prometheus
//! gets them as summaries, whose quantiles cover at least the last 10 s.

use std::collections::{BTreeMap, HashMap};
use std::fmt::Write as _;
use std::time::{Duration, Instant};

use super::text::{Family, Kind, Sample};
use crate::clock;

/// How a metric follows from the samples of one of herald's, which are added up over their labels.
#[derive(Clone, Copy)]
enum Rule {
    Counter,
    Gauge,
    /// A gauge that only the leader exports.
    OnLeader,
    /// On the leader, 1 if the value is 0, and otherwise 0.
    IsZeroOnLeader,
    /// The seconds until the Unix time that is the value.
    SecondsUntil,
    /// A histogram in seconds.
    Timer,
}

/// A label and the value that it must have.
type Only = Option<(&'static str, &'static str)>;

const COMMITS: &str = "raft_commit_seconds";
const LAN: Only = Some(("pool", "lan"));

/// Consul's name without `consul.`, herald's without its prefix, which samples count, and how.
const METRICS: [(&str, &str, Only, Rule); 35] = [
    (
        "agent.tls.cert.expiry",
        "tls_certificate_expiry_timestamp_seconds",
        Some(("protocol", "rpc")),
        Rule::SecondsUntil,
    ),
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

/// The shortest time that they cover.
const WINDOW: Duration = Duration::from_secs(10);

/// Returns Consul's metrics, of those that this agent has a source for. `prefix` is that of herald's names.
pub(super) fn derive(families: &[Family], prefix: &str) -> Vec<Family> {
    let find = |name: &str| {
        let prefixed = format!("{prefix}_{name}");
        families.iter().find(|it| it.name == prefixed || it.name == name)
    };
    let is_leader =
        find("raft_is_leader").is_some_and(|it| it.samples.iter().any(|it| it.value > 0.0));
    let derive = |(name, source, only, rule): (&str, &str, Only, Rule)| {
        let is_selected = |sample: &&Sample| {
            only.is_none_or(|(label, value)| {
                sample.labels.iter().any(|it| it.0 == label && it.1 == value)
            })
        };
        let samples: Vec<_> = find(source)?.samples.iter().filter(is_selected).collect();
        let total = samples.iter().fold(0.0, |total, it| total + it.value);
        let single =
            |kind, value| (kind, vec![Sample { suffix: String::new(), labels: Vec::new(), value }]);
        let (kind, samples) = match rule {
            Rule::OnLeader | Rule::IsZeroOnLeader if !is_leader => return None,
            Rule::Counter => single(Kind::Counter, total),
            Rule::Gauge | Rule::OnLeader => single(Kind::Gauge, total),
            Rule::IsZeroOnLeader => single(Kind::Gauge, f64::from(u8::from(total == 0.0))),
            Rule::SecondsUntil => single(
                Kind::Gauge,
                samples.first()?.value - clock::since_epoch().as_secs_f64().floor(),
            ),
            Rule::Timer => (Kind::Histogram, in_milliseconds(&samples)),
        };
        Some(Family { name: format!("consul.{name}"), kind, samples })
    };
    METRICS.into_iter().filter_map(derive).collect()
}

/// Merges histograms in seconds, which have the same buckets, into one in milliseconds.
fn in_milliseconds(samples: &[&Sample]) -> Vec<Sample> {
    let total = |suffix: &str, scale: f64| {
        let value = samples
            .iter()
            .filter(|it| it.suffix == suffix)
            .fold(0.0, |total, it| total + it.value * scale);
        Sample { suffix: suffix.to_owned(), labels: Vec::new(), value }
    };
    // The bits of positive floats sort as the floats do.
    let mut buckets = BTreeMap::<u64, f64>::new();
    for (bound, count) in samples.iter().filter_map(|it| bucket(it)) {
        *buckets.entry((bound * 1_000.0).to_bits()).or_default() += count;
    }
    let buckets = buckets.into_iter().map(|(bound, value)| Sample {
        suffix: "_bucket".to_owned(),
        labels: vec![("le".to_owned(), f64::from_bits(bound).to_string())],
        value,
    });
    [total("_sum", 1_000.0), total("_count", 1.0)].into_iter().chain(buckets).collect()
}

/// Returns the upper bound of a bucket, and the number of values up to it.
fn bucket(sample: &Sample) -> Option<(f64, f64)> {
    let (_, bound) = sample.labels.iter().find(|(name, _)| name == "le")?;
    Some((bound.parse().ok()?, sample.value))
}

/// The buckets of each timer at the start of the last window and of the current one.
#[derive(Debug, Default)]
pub(super) struct Windows(HashMap<String, (Instant, [Vec<f64>; 2])>);

impl Windows {
    /// Appends `family` as Prometheus text. For `OpenMetrics`, a counter is untyped, because its name
    /// does not end in `_total`.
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
        for sample in family.samples.iter().filter(|it| it.suffix != "_bucket") {
            let _ = writeln!(out, "{name}{} {}", sample.suffix, sample.value);
        }
    }

    fn recent_buckets(&mut self, family: &Family) -> Vec<(f64, f64)> {
        let (now, buckets) = (clock::monotonic(), family.samples.iter().filter_map(bucket));
        let (started, [last, current]) =
            self.0.entry(family.name.clone()).or_insert((now, Default::default()));
        if now >= *started + WINDOW {
            (*started, *last) =
                (now, std::mem::replace(current, buckets.clone().map(|it| it.1).collect()));
        }
        let before = last.iter().chain(std::iter::repeat(&0.0));
        buckets.zip(before).map(|((bound, count), before)| (bound, count - before)).collect()
    }
}

/// Interpolates a quantile within its bucket. Without values it is NaN, as in Consul.
fn quantile(buckets: &[(f64, f64)], rank: f64) -> f64 {
    let wanted = buckets.last().map_or(0.0, |(_, count)| count * rank);
    let mut below = (0.0, 0.0);
    for &(bound, count) in buckets.iter().filter(|_| wanted > 0.0) {
        if count >= wanted {
            let width = if bound.is_finite() { bound - below.0 } else { 0.0 };
            return below.0 + width * (wanted - below.1) / (count - below.1);
        }
        below = (bound, count);
    }
    f64::NAN
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn quantiles_are_interpolated_within_their_bucket() {
        let buckets = [(1.0, 0.0), (3.0, 8.0), (9.0, 9.0), (f64::INFINITY, 10.0)];
        let found = QUANTILES.map(|rank| quantile(&buckets, rank).to_string());
        assert_eq!(found, ["2.25", "9", "9"]);
        assert!(quantile(&[(1.0, 0.0)], 0.5).is_nan());
    }
}
