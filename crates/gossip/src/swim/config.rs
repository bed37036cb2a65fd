//! The timing of a pool.

use std::ops::RangeInclusive;
use std::time::Duration;

use herald_base::document::keys;

keys! {
    /// Timing and limits of a pool.
    #[derive(Clone, Debug, PartialEq)]
    pub struct Config {
        /// Time for all I/O of a stream. LAN 10 s, WAN 30 s.
        stream_deadline: Duration = Duration::from_secs(10),
        /// Nodes that are asked to ping another.
        indirect_checks: usize = 3,
        /// Number of times that the agent sends a broadcast, for each digit of the number of
        /// members.
        retransmit_multiplier: u32 = 4
            => integer("gossip_lan.retransmit_mult|gossip_wan.retransmit_mult", 1..=100)
                .shown("Gossip*RetransmitMult"),
        /// Number of probe intervals until a suspect member counts as dead, for each digit of the
        /// number of members.
        suspicion_multiplier: u32 = 4
            => integer("gossip_lan.suspicion_mult|gossip_wan.suspicion_mult", 1..=100)
                .shown("Gossip*SuspicionMult"),
        /// How many times longer than that it takes where nobody confirms.
        suspicion_max_multiplier: u32 = 6,
        /// Time between two push/pulls; zero for none. LAN 30 s, WAN 60 s.
        push_pull_interval: Duration = Duration::from_secs(30),
        /// Time between two probes of other members.
        probe_interval: Duration = Duration::from_secs(1)
            => span("gossip_lan.probe_interval|gossip_wan.probe_interval", INTERVALS)
                .shown_as("Gossip*ProbeInterval", time),
        /// Time that the agent waits for the answer to a probe before it asks other members to try.
        probe_timeout: Duration = Duration::from_millis(500)
            => span("gossip_lan.probe_timeout|gossip_wan.probe_timeout", INTERVALS)
                .shown_as("Gossip*ProbeTimeout", time),
        /// Time between two rounds of gossip.
        gossip_interval: Duration = Duration::from_millis(200)
            => span("gossip_lan.gossip_interval|gossip_wan.gossip_interval", INTERVALS)
                .shown_as("Gossip*GossipInterval", time),
        /// Number of members that each round of gossip goes to.
        gossip_nodes: usize = 3
            => integer("gossip_lan.gossip_nodes|gossip_wan.gossip_nodes", 1..=1_000)
                .shown("Gossip*GossipNodes"),
        /// Time for which a dead node is still told of things. LAN 30 s, WAN 60 s.
        gossip_to_the_dead: Duration = Duration::from_secs(30),
        /// Octets of a packet before label and encryption, less their overhead.
        packet_octets_max: usize = 1_400,
        /// Nodes that are known at most, dead ones too.
        nodes_max: usize = 65_536,
    }
}

/// Shortest and longest time between two rounds of a pool.
const INTERVALS: RangeInclusive<Duration> = Duration::from_millis(10)..=Duration::from_secs(3_600);

impl Config {
    /// Gives the timing for one datacenter, which is the default.
    pub fn lan() -> Self {
        Self::default()
    }

    /// Between datacenters.
    pub fn wan() -> Self {
        Self {
            stream_deadline: Duration::from_secs(30),
            suspicion_multiplier: 6,
            push_pull_interval: Duration::from_secs(60),
            probe_interval: Duration::from_secs(5),
            probe_timeout: Duration::from_secs(3),
            gossip_interval: Duration::from_millis(500),
            gossip_to_the_dead: Duration::from_secs(60),
            ..Self::lan()
        }
    }

    /// Times that a broadcast is sent in a pool of `nodes`, dead ones that are known included.
    pub fn transmits_max(&self, nodes: usize) -> u32 {
        let count = nodes.saturating_add(1).max(2);
        let whole = count.ilog10();
        let digits = whole + u32::from(10_usize.checked_pow(whole) != Some(count));
        self.retransmit_multiplier.saturating_mul(digits)
    }

    /// Time between two push/pulls in a pool of `nodes`: each costs as much as there are nodes, so
    /// large pools take more time. `None` for never.
    pub fn push_pull_every(&self, nodes: usize) -> Option<Duration> {
        if self.push_pull_interval.is_zero() {
            return None;
        }
        // Grows by one whenever the pool has doubled beyond 32.
        let factor = match nodes {
            0..=32 => 1,
            _ => (nodes - 1).ilog2() + 1 - 5 + 1,
        };
        Some(self.push_pull_interval.saturating_mul(factor))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn broadcasts_are_sent_more_often_in_pools_with_more_digits() {
        let config = Config::lan();
        for (nodes, times) in [
            (0, 4),
            (1, 4),
            (9, 4),
            (10, 8),
            (99, 8),
            (100, 12),
            (999, 12),
        ] {
            assert_eq!(config.transmits_max(nodes), times, "{nodes} nodes");
        }
    }

    #[test]
    fn push_pulls_become_rarer_beyond_32_nodes() {
        let config = Config::lan();
        for (nodes, seconds) in [
            (1, 30),
            (32, 30),
            (33, 60),
            (64, 60),
            (65, 90),
            (1_024, 180),
        ] {
            let every = config.push_pull_every(nodes);
            assert_eq!(every, Some(Duration::from_secs(seconds)), "{nodes} nodes");
        }
        let never = Config {
            push_pull_interval: Duration::ZERO,
            ..config
        };
        assert_eq!(never.push_pull_every(100), None);
    }
}
