//! Gossip metrics, labelled by `pool`.

use prometheus_client::metrics::counter::Counter;
use prometheus_client::metrics::gauge::Gauge;
use strum::VariantNames;

use herald_runtime::metrics::{Metrics, metrics, set_count};
use herald_types::{Member, MemberStatus};

use super::config::Scope;
use crate::swim::FailureCounts;
use crate::wire::{Message, MessageType};

/// Why the pool dropped a packet or message. The reasons for which decoding drops a packet are in
/// `DropReason`.
#[derive(Clone, Copy, Debug, PartialEq, Eq, strum::IntoStaticStr)]
#[strum(serialize_all = "snake_case")]
pub(super) enum PoolDropReason {
    /// The sender is outside the allowed networks.
    Network,
    /// The queue of received messages that wait to be handled is full.
    Queue,
    /// The receive call failed, or reported that an earlier packet was not delivered.
    Receive,
    /// The send call failed.
    Send,
}

/// The outcome of an inbound stream.
#[derive(Clone, Copy, Debug, PartialEq, Eq, strum::IntoStaticStr)]
#[strum(serialize_all = "snake_case")]
pub(super) enum StreamOutcome {
    /// The exchange completed.
    Served,
    /// The stream did not carry a valid message.
    Unreadable,
    /// The stream timed out.
    TimedOut,
    /// The network failed or the peer closed the stream.
    Failed,
    /// The limit on concurrent streams was reached.
    TooMany,
    /// The peer is outside the allowed networks.
    Network,
}

metrics! {
    /// The metric families, registered once for all pools of an agent.
    struct Families {
        packets_in: Counter[pool] = "gossip_packets_received", "Gossip packets received";
        packets_out: Counter[pool] = "gossip_packets_sent", "Gossip packets sent";
        bytes_in: Counter[pool] = "gossip_received_bytes", "Total size of gossip packets received";
        bytes_out: Counter[pool] = "gossip_sent_bytes", "Total size of gossip packets sent";
        messages: Counter[pool, type] = "gossip_messages", "Gossip messages received, by type";
        dropped: Counter[pool, reason] = "gossip_dropped", "Packets or messages dropped, by reason";
        streams: Counter[pool, end] = "gossip_streams", "Inbound gossip TCP streams, by outcome";
        rejected: Counter[pool] = "gossip_rejected", "Times a node was not admitted to the pool";
        probes_failed: Counter[pool] = "gossip_probes_failed", "Probes of members that got no ack";
        suspicions: Counter[pool] = "gossip_suspicions", "Times a member was suspected of failure";
        coordinate_resets: Counter[pool] = "gossip_coordinate_resets",
            "Times this node's network coordinate became invalid and was reset";
        members: Gauge[pool, status] = "gossip_members", "Members of the pool, by status";
        clocks: Gauge[pool, clock] = "gossip_clock", "Current time of each Lamport clock";
        queues: Gauge[pool, queue] = "gossip_queue_length", "Messages waiting in each gossip queue";
        health_score: Gauge[pool] = "gossip_health_score",
            "This node's estimate of its own gossip health, from 0 (healthy) to 7 (degraded)";
    }
}

/// The metrics of one pool.
#[derive(Debug)]
pub(super) struct GossipMetrics {
    pool: &'static str,
    families: Families,
    // The following counters are cached from `families`, to avoid a label lookup for every packet.
    packets_in: Counter,
    packets_out: Counter,
    bytes_in: Counter,
    bytes_out: Counter,
    /// One counter for each variant of `Message`, in the order of their declaration. A
    /// `MessageType` has the same order, so it serves as the index.
    messages: [Counter; Message::VARIANTS.len()],
}

impl GossipMetrics {
    /// Creates the metrics of the LAN or WAN pool, as `scope` selects.
    pub(super) fn new(scope: Scope, metrics: &Metrics) -> Self {
        let families = metrics.get_or_register(Families::new);
        let pool = scope.as_str();
        let counter_for = |index: usize| families.messages.with([pool, Message::VARIANTS[index]]);
        Self {
            pool,
            packets_in: families.packets_in.with([pool]).clone(),
            packets_out: families.packets_out.with([pool]).clone(),
            bytes_in: families.bytes_in.with([pool]).clone(),
            bytes_out: families.bytes_out.with([pool]).clone(),
            messages: std::array::from_fn(|index| counter_for(index).clone()),
            families: families.clone(),
        }
    }

    /// Counts a received packet.
    pub(super) fn record_received(&self, bytes: usize) {
        self.packets_in.inc();
        self.bytes_in.inc_by(bytes as u64);
    }

    /// Counts a sent packet.
    pub(super) fn record_sent(&self, bytes: usize) {
        self.packets_out.inc();
        self.bytes_out.inc_by(bytes as u64);
    }

    /// Counts a received message.
    pub(super) fn record_message(&self, message: &Message<'_>) {
        self.messages[MessageType::from(message) as usize].inc();
    }

    /// Counts a dropped packet or message.
    pub(super) fn record_dropped(&self, reason: impl Into<&'static str>) {
        self.families.dropped.with([self.pool, reason.into()]).inc();
    }

    /// Counts a finished inbound stream.
    pub(super) fn record_stream(&self, outcome: StreamOutcome) {
        let labels = [self.pool, outcome.into()];
        self.families.streams.with(labels).inc();
    }

    /// Counts a node that the admission rules rejected.
    pub(super) fn record_rejected(&self) {
        self.families.rejected.with([self.pool]).inc();
    }

    /// Advances the counters to the running totals that the gossip protocol keeps.
    pub(super) fn sync_totals(&self, failures: FailureCounts, coordinate_resets: u64) {
        for (family, total) in [
            (&self.families.probes_failed, failures.probes_failed),
            (&self.families.suspicions, failures.suspicions),
            (&self.families.coordinate_resets, coordinate_resets),
        ] {
            let counter = family.with([self.pool]);
            counter.inc_by(total.saturating_sub(counter.get()));
        }
    }

    /// Sets the number of members in each status.
    pub(super) fn set_members(&self, members: &[Member]) {
        use MemberStatus::{Alive, Failed, Leaving, Left};
        for status in [Alive, Leaving, Left, Failed] {
            let count = members.iter().filter(|member| member.status == status).count();
            let labels = [self.pool, status.as_str()];
            set_count(&self.families.members.with(labels), count);
        }
    }

    /// Sets the time of each Lamport clock.
    pub(super) fn set_clocks(&self, times: impl IntoIterator<Item = (&'static str, u64)>) {
        for (clock, time) in times {
            set_count(&self.families.clocks.with([self.pool, clock]), time);
        }
    }

    /// Sets the length of each queue.
    pub(super) fn set_queue_lengths(
        &self,
        lengths: impl IntoIterator<Item = (&'static str, usize)>,
    ) {
        for (queue, length) in lengths {
            set_count(&self.families.queues.with([self.pool, queue]), length);
        }
    }

    /// Sets this node's estimate of its own gossip health (the local health score of SWIM's
    /// Lifeguard extensions).
    pub(super) fn set_health_score(&self, score: u32) {
        set_count(&self.families.health_score.with([self.pool]), score);
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn two_pools_share_the_families() {
        let metrics = Metrics::new();
        for scope in [Scope::Lan, Scope::Wan] {
            let pool_metrics = GossipMetrics::new(scope, &metrics);
            pool_metrics.record_received(10);
            pool_metrics.record_message(&Message::Nack { sequence: 1 });
            pool_metrics.record_dropped(crate::wire::DropReason::Key);
            pool_metrics.set_health_score(3);
            pool_metrics.set_clocks([("event", 7)]);
            pool_metrics.set_queue_lengths([("intent", 4)]);
            pool_metrics.record_stream(StreamOutcome::TimedOut);
        }

        let text = metrics.to_openmetrics();
        for line in [
            "herald_gossip_messages_total{pool=\"lan\",type=\"nack\"} 1",
            "herald_gossip_messages_total{pool=\"lan\",type=\"indirect_ping\"} 0",
            "herald_gossip_packets_received_total{pool=\"lan\"} 1",
            "herald_gossip_received_bytes_total{pool=\"wan\"} 10",
            "herald_gossip_dropped_total{pool=\"wan\",reason=\"key\"} 1",
            "herald_gossip_streams_total{pool=\"lan\",end=\"timed_out\"} 1",
            "herald_gossip_health_score{pool=\"lan\"} 3",
            "herald_gossip_clock{pool=\"wan\",clock=\"event\"} 7",
            "herald_gossip_queue_length{pool=\"wan\",queue=\"intent\"} 4",
        ] {
            assert_eq!(text.matches(line).count(), 1, "{line} in\n{text}");
        }
        assert_eq!(text.matches("# TYPE herald_gossip_dropped").count(), 1);
    }
}
