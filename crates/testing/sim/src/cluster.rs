//! The agents of a run, and the settings that its seed has chosen for them and for the programs.

use std::collections::BTreeSet;
use std::fmt;
use std::ops::Range;

use rand::RngExt as _;
use rand::rngs::StdRng;
use rand::seq::IndexedRandom as _;

/// The datacenter that owns the tokens, and in which the programs keep their keys.
pub(crate) const PRIMARY: &str = "dc1";
const SECONDARY: &str = "dc2";

/// The agents and their settings. Agents are numbered from 0: the primary datacenter's servers, its
/// client agents, and then the server and the client agent of the secondary datacenter.
#[derive(Clone, Debug)]
pub struct Cluster {
    /// The number of servers in the primary datacenter.
    pub servers: usize,
    /// The number of client agents in the primary datacenter.
    pub clients: usize,
    /// Whether there is a second datacenter.
    pub has_secondary: bool,
    /// Whether ACLs are on, and deny by default.
    pub(crate) has_acls: bool,
    /// Whether agents need a join secret, and use TLS and encrypted gossip.
    pub(crate) is_closed: bool,
    /// The client agents that have `gossip = false`.
    pub(crate) without_gossip: BTreeSet<usize>,
    /// One of those, to whose packets no filter applies. It reaches both sides of a partition.
    pub(crate) unfiltered_agent: Option<usize>,
    /// The `performance.raft_multiplier` of each server in the primary datacenter.
    pub(crate) raft_multipliers: Vec<u8>,
    pub(crate) snapshot_threshold: u64,
    pub(crate) trailing_logs: u64,
    /// `autopilot.server_stabilization_time`.
    pub(crate) stabilization_time: &'static str,
    /// `limits.kv_max_bytes`. If it is set, a program tries to exceed it.
    pub(crate) kv_max_bytes: Option<u64>,
    /// The number of keys that the last agent watches. The others watch one.
    pub(crate) watched_keys: u64,
    /// The least latency of a link, in ms. No machine can affect another sooner, so each runs for
    /// this long at a time.
    pub(crate) tick_ms: u32,
    /// A healthy link delays a packet by up to this many ms more.
    pub(crate) jitter_ms: u64,
}

impl Cluster {
    pub(crate) fn draw(random: &mut StdRng) -> Self {
        let servers = pick(random, &[1, 3, 3, 3, 3, 3, 3, 5]);
        Self {
            servers,
            clients: pick(random, &[0, 0, 1, 1, 1, 2, 2, 2, 3, 5]),
            has_secondary: random.random_bool(0.15),
            has_acls: random.random_bool(0.5),
            is_closed: random.random_bool(0.25),
            without_gossip: BTreeSet::new(),
            unfiltered_agent: None,
            raft_multipliers: (0..servers).map(|_| pick(random, &[1, 5, 5, 10])).collect(),
            // Mostly small, so that snapshots are taken and sent all the time.
            snapshot_threshold: pick(random, &[16, 64, 256, 65_536]),
            trailing_logs: pick(random, &[1, 16, 128, 10_240]),
            stabilization_time: pick(random, &["1s", "10s"]),
            kv_max_bytes: random.random_bool(0.1).then_some(32 << 10),
            watched_keys: if random.random_bool(0.05) { 800 } else { 2 },
            tick_ms: pick(random, &[1, 2, 4, 4, 5]),
            jitter_ms: pick(random, &[0, 1, 5]),
        }
    }

    /// Turns gossip off for none, some or all of the client agents.
    pub(crate) fn draw_without_gossip(&mut self, random: &mut StdRng) {
        let probability = pick(random, &[0.0, 0.5, 0.5, 1.0]);
        for agent in 0..self.agents() {
            if !self.is_server(agent) && random.random_bool(probability) {
                self.without_gossip.insert(agent);
            }
        }
        // Most runs have a fault of the network, which would leave no agent undisturbed.
        if random.random_bool(0.5) {
            let first = self.primary_without_gossip().next();
            self.unfiltered_agent = first;
        }
    }

    /// Returns the agents without gossip in the primary datacenter.
    pub(crate) fn primary_without_gossip(&self) -> impl Iterator<Item = usize> {
        self.without_gossip.range(..self.primary_agents()).copied()
    }

    /// Returns the number of agents in all datacenters.
    pub(crate) fn agents(&self) -> usize {
        let secondary_agents = if self.has_secondary { 2 } else { 0 };
        self.primary_agents() + secondary_agents
    }

    pub(crate) fn primary_agents(&self) -> usize {
        self.servers + self.clients
    }

    pub(crate) fn datacenters(&self) -> &'static [&'static str] {
        if self.has_secondary { &[PRIMARY, SECONDARY] } else { &[PRIMARY] }
    }

    pub(crate) fn datacenter(&self, agent: usize) -> &'static str {
        if agent < self.primary_agents() { PRIMARY } else { SECONDARY }
    }

    /// Returns the servers in the datacenter of `agent`.
    pub(crate) fn servers_of(&self, agent: usize) -> Range<usize> {
        if self.datacenter(agent) == PRIMARY {
            return 0..self.servers;
        }
        self.primary_agents()..self.agents() - 1
    }

    pub(crate) fn is_server(&self, agent: usize) -> bool {
        self.servers_of(agent).contains(&agent)
    }

    /// Returns the node name of an agent: `s1`, `s2`, … and `c1`, `c2`, …, or `s9` and `c9` in the
    /// secondary datacenter.
    pub(crate) fn name(&self, agent: usize) -> String {
        let role = if self.is_server(agent) { 's' } else { 'c' };
        if self.datacenter(agent) != PRIMARY {
            return format!("{role}9");
        }
        let position = agent.checked_sub(self.servers).unwrap_or(agent);
        format!("{role}{}", position + 1)
    }
}

impl fmt::Display for Cluster {
    fn fmt(&self, formatter: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(formatter, "{} servers, {} client agents", self.servers, self.clients)?;
        for agent in &self.without_gossip {
            write!(formatter, ", {} without gossip", self.name(*agent))?;
            if self.unfiltered_agent == Some(*agent) {
                write!(formatter, " and with reliable links")?;
            }
        }
        if self.has_secondary {
            write!(formatter, ", a second datacenter")?;
        }
        if self.has_acls {
            write!(formatter, ", ACLs")?;
        }
        if self.is_closed {
            write!(formatter, ", closed")?;
        }
        write!(formatter, ", a snapshot every {} entries", self.snapshot_threshold)
    }
}

/// Picks one of `choices`, which must not be empty.
pub(crate) fn pick<T: Copy>(random: &mut impl rand::Rng, choices: &[T]) -> T {
    *choices.choose(random).expect("there is a choice")
}

#[cfg(test)]
impl Cluster {
    /// Returns three servers and a client agent, and a second datacenter.
    pub(crate) fn example() -> Self {
        let drawn = Self::draw(&mut rand::SeedableRng::seed_from_u64(0));
        Self { servers: 3, clients: 1, has_secondary: true, ..drawn }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn secondary_datacenter_comes_last() {
        let cluster = Cluster::example();
        let names: Vec<_> = (0..cluster.agents()).map(|agent| cluster.name(agent)).collect();
        assert_eq!(names, ["s1", "s2", "s3", "c1", "s9", "c9"]);
        assert_eq!(cluster.servers_of(3), 0..3);
        assert_eq!(cluster.servers_of(5), 4..5);
    }
}
