//! Metrics for server-to-server traffic.

use prometheus_client::metrics::counter::Counter;
use prometheus_client::metrics::gauge::Gauge;

use herald_runtime::metrics::{GaugeGuard, Metrics, metrics};

use super::message::Purpose;

/// Why a connection was closed before any request was served.
#[derive(Clone, Copy, Debug, PartialEq, Eq, strum::IntoStaticStr)]
#[strum(serialize_all = "snake_case")]
pub(super) enum RejectReason {
    /// The peer sent nothing in time.
    Silent,
    /// The peer disconnected.
    Gone,
    /// The peer sent an invalid handshake.
    Garbage,
    /// A connection or memory limit was reached.
    Crowded,
    /// The peer speaks another protocol version.
    Version,
    /// The peer mistook this server for another.
    Target,
    /// The peer is in another cluster, or in none.
    Cluster,
}

metrics! {
    /// Metrics for connections and requests between servers.
    pub(super) struct NetworkMetrics {
        pub(super) dials_failed: Counter = "raft_dials_failed",
            "Failed attempts to connect to servers";
        pub(super) violations: Counter = "raft_protocol_violations",
            "Raft connections that were closed because of an invalid message";
        rejected: Counter[reason] = "raft_handshakes_rejected",
            "Inbound Raft connections that were closed before any request was served, by reason";
        open: Gauge[purpose] = "raft_connections",
            "Open Raft connections to and from other servers, by purpose";
        sent: Counter[kind] = "raft_requests_sent", "Requests to servers, by kind";
        bytes_sent: Counter[kind] = "raft_requests_sent_bytes",
            "Bytes of requests to servers, by kind";
        received: Counter[kind] = "raft_requests_received", "Requests from servers, by kind";
        bytes_received: Counter[kind] = "raft_requests_received_bytes",
            "Bytes of requests from servers, by kind";
    }
}

impl NetworkMetrics {
    /// Returns the metrics from the registry, registering them on the first call.
    pub(super) fn from_registry(metrics: &Metrics) -> Self {
        metrics.get_or_register(Self::new)
    }

    pub(super) fn record_rejected(&self, reason: RejectReason) {
        self.rejected.with([reason.into()]).inc();
    }

    pub(super) fn record_sent(&self, kind: &'static str, bytes: usize) {
        self.sent.with([kind]).inc();
        self.bytes_sent.with([kind]).inc_by(bytes as u64);
    }

    pub(super) fn record_received(&self, kind: &'static str, bytes: usize) {
        self.received.with([kind]).inc();
        self.bytes_received.with([kind]).inc_by(bytes as u64);
    }

    /// Counts a connection as open until the returned guard is dropped.
    pub(super) fn track_open(&self, purpose: Purpose) -> GaugeGuard {
        GaugeGuard::new(&self.open.with([purpose.as_str()]))
    }

    #[cfg(test)]
    pub(super) fn rejected_count(&self, reason: RejectReason) -> u64 {
        self.rejected.with([reason.into()]).get()
    }
}
