//! Metrics for server-to-server traffic.

use prometheus_client::metrics::counter::Counter;
use prometheus_client::metrics::gauge::Gauge;

use herald_base::metrics::{GaugeGuard, Metrics, figures};

use super::message::Purpose;

/// Why a connection was closed before any request was served.
#[derive(Clone, Copy, Debug, PartialEq, Eq, strum::IntoStaticStr)]
#[strum(serialize_all = "snake_case")]
pub(super) enum Refusal {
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

figures! {
    /// Metrics for connections and requests between servers.
    pub(super) struct Counts {
        pub(super) dials_failed: Counter = "raft_dials_failed",
            "Failed attempts to connect to servers";
        pub(super) violations: Counter = "raft_violations",
            "Connections with servers closed because of an invalid message";
        refused: Counter[reason] = "raft_hellos_refused",
            "Connections from servers closed before any request was served, by reason";
        open: Gauge[purpose] = "raft_connections",
            "Open connections with servers, both directions, by purpose";
        sent: Counter[kind] = "raft_requests_sent", "Requests to servers, by kind";
        octets_sent: Counter[kind] = "raft_requests_sent_octets",
            "Octets of requests to servers, by kind";
        received: Counter[kind] = "raft_requests_received", "Requests from servers, by kind";
        octets_received: Counter[kind] = "raft_requests_received_octets",
            "Octets of requests from servers, by kind";
    }
}

impl Counts {
    /// Returns the metrics from the registry, registering them on the first call.
    pub(super) fn of(metrics: &Metrics) -> Self {
        metrics.set(Self::new)
    }

    pub(super) fn refused(&self, refusal: Refusal) {
        self.refused.with([refusal.into()]).inc();
    }

    pub(super) fn sent(&self, kind: &'static str, octets: usize) {
        self.sent.with([kind]).inc();
        self.octets_sent.with([kind]).inc_by(octets as u64);
    }

    pub(super) fn received(&self, kind: &'static str, octets: usize) {
        self.received.with([kind]).inc();
        self.octets_received.with([kind]).inc_by(octets as u64);
    }

    /// Counts a connection as open until the returned guard is dropped.
    pub(super) fn open(&self, purpose: Purpose) -> GaugeGuard {
        GaugeGuard::new(&self.open.with([purpose.as_str()]))
    }

    #[cfg(test)]
    pub(super) fn refusals(&self, refusal: Refusal) -> u64 {
        self.refused.with([refusal.into()]).get()
    }
}
