//! SWIM timing and limits.
//!
//! One declaration covers both pools. For example,
//! `gossip_lan.gossip_nodes|gossip_wan.gossip_nodes` gives the setting's key for the LAN pool and
//! for the WAN pool. `Gossip*GossipNodes` is its name in `/v1/agent/self`, where `*` is replaced
//! with `LAN` or `WAN`.

use std::ops::RangeInclusive;
use std::time::Duration;

use herald_document::keys;

keys! {
    /// Timing and limits of a pool.
    #[derive(Clone, Debug, PartialEq)]
    pub struct SwimConfig {
        /// Timeout for all I/O on one stream. LAN 10 s, WAN 30 s.
        stream_timeout: Duration = Duration::from_secs(10),
        /// Number of nodes asked to send an indirect ping.
        indirect_checks: usize = 3,
        /// Scales how many times the agent sends each broadcast. This value is multiplied by the
        /// number of decimal digits in the number of members.
        retransmit_multiplier: u32 = 4
            => integer("gossip_lan.retransmit_mult|gossip_wan.retransmit_mult", 1..=100)
                .shown("Gossip*RetransmitMult"),
        /// Scales how many probe intervals pass before a suspect member is declared dead. In a pool
        /// of more than ten members, this value is multiplied by the base-10 logarithm of the
        /// number of members.
        suspicion_multiplier: u32 = 4
            => integer("gossip_lan.suspicion_mult|gossip_wan.suspicion_mult", 1..=100)
                .shown("Gossip*SuspicionMult"),
        /// Factor by which the suspicion timeout is longer while no other node confirms it.
        suspicion_max_multiplier: u32 = 6,
        /// Interval between push/pulls; zero disables them. LAN 30 s, WAN 60 s.
        push_pull_interval: Duration = Duration::from_secs(30),
        /// Interval between probes of other members.
        probe_interval: Duration = Duration::from_secs(1)
            => duration_within("gossip_lan.probe_interval|gossip_wan.probe_interval", INTERVAL_RANGE)
                .shown_as("Gossip*ProbeInterval", as_go_duration),
        /// How long the agent waits for the ack of a probe before it asks other members to ping the
        /// target.
        probe_timeout: Duration = Duration::from_millis(500)
            => duration_within("gossip_lan.probe_timeout|gossip_wan.probe_timeout", INTERVAL_RANGE)
                .shown_as("Gossip*ProbeTimeout", as_go_duration),
        /// Interval between gossip rounds.
        gossip_interval: Duration = Duration::from_millis(200)
            => duration_within("gossip_lan.gossip_interval|gossip_wan.gossip_interval", INTERVAL_RANGE)
                .shown_as("Gossip*GossipInterval", as_go_duration),
        /// Number of members that each gossip round is sent to.
        gossip_nodes: usize = 3
            => integer("gossip_lan.gossip_nodes|gossip_wan.gossip_nodes", 1..=1_000)
                .shown("Gossip*GossipNodes"),
        /// How long a dead node still receives gossip. LAN 30 s, WAN 60 s.
        gossip_to_the_dead: Duration = Duration::from_secs(30),
        /// Maximum size of a packet in bytes. The pool subtracts the overhead of label and
        /// encryption from this value before it starts the protocol.
        max_packet_bytes: usize = 1_400,
        /// Maximum number of known nodes, including dead ones.
        max_nodes: usize = 65_536,
    }
}

/// The valid range of the probe and gossip timers.
const INTERVAL_RANGE: RangeInclusive<Duration> =
    Duration::from_millis(10)..=Duration::from_secs(3_600);

/// The largest pool whose push/pull interval is not scaled.
const MAX_UNSCALED_NODES: usize = 32;

impl SwimConfig {
    /// Returns the timing for a LAN pool, which is the default.
    pub fn lan() -> Self {
        Self::default()
    }

    /// Returns the timing for a WAN pool.
    pub fn wan() -> Self {
        Self {
            stream_timeout: Duration::from_secs(30),
            suspicion_multiplier: 6,
            push_pull_interval: Duration::from_secs(60),
            probe_interval: Duration::from_secs(5),
            probe_timeout: Duration::from_secs(3),
            gossip_interval: Duration::from_millis(500),
            gossip_to_the_dead: Duration::from_secs(60),
            ..Self::lan()
        }
    }

    /// Returns how many times a broadcast is sent in a pool of `nodes`, including known dead ones.
    pub fn retransmit_limit(&self, nodes: usize) -> u32 {
        // This is memberlist's `ceil(log10(nodes + 1))`, in integer arithmetic.
        let digits = nodes.max(1).ilog10() + 1;
        self.retransmit_multiplier.saturating_mul(digits)
    }

    /// Returns the push/pull interval for a pool of `nodes`, or `None` if push/pulls are disabled.
    /// Their cost is linear in the pool size, so larger pools wait longer.
    pub fn scaled_push_pull_interval(&self, nodes: usize) -> Option<Duration> {
        if self.push_pull_interval.is_zero() {
            return None;
        }
        if nodes <= MAX_UNSCALED_NODES {
            return Some(self.push_pull_interval);
        }

        // The factor grows by one each time the pool doubles beyond the unscaled size.
        let log2_rounded_up = (nodes - 1).ilog2() + 1;
        let doublings = log2_rounded_up - MAX_UNSCALED_NODES.ilog2();
        Some(self.push_pull_interval.saturating_mul(1 + doublings))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn retransmit_limit_scales_with_log_of_pool_size() {
        let config = SwimConfig::lan();
        for (nodes, transmits) in [(0, 4), (1, 4), (9, 4), (10, 8), (99, 8), (100, 12), (999, 12)] {
            assert_eq!(config.retransmit_limit(nodes), transmits, "{nodes} nodes");
        }
    }

    #[test]
    fn push_pulls_become_rarer_beyond_32_nodes() {
        let config = SwimConfig::lan();
        for (nodes, seconds) in [(1, 30), (32, 30), (33, 60), (64, 60), (65, 90), (1_024, 180)] {
            let interval = config.scaled_push_pull_interval(nodes);
            assert_eq!(interval, Some(Duration::from_secs(seconds)), "{nodes} nodes");
        }

        let disabled = SwimConfig { push_pull_interval: Duration::ZERO, ..config };
        assert_eq!(disabled.scaled_push_pull_interval(100), None);
    }
}
