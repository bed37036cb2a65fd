//! The agents' machines and the network between them, and the checks that look inside the servers.

use std::time::Duration;

use rand::RngExt as _;
use rand::rngs::StdRng;

use herald_raft::Status;

use crate::agent::AgentHost;
use crate::checks::replicas::Replicas;
use crate::machine::Machine;
use crate::network::{Network, endpoints};
use crate::settings::JoinSecrets;
use crate::world::{PROGRAMS_IP, World, ip_of};

/// How often the servers' states are compared. A digest takes as long as writing a snapshot.
const DIGEST_INTERVAL: Duration = Duration::from_millis(500);

/// The agents and their network.
pub(crate) struct Datacenter {
    pub(crate) hosts: Vec<AgentHost>,
    pub(crate) network: Network,
    /// The server that leads in the highest term.
    pub(crate) leader: Option<usize>,
    term: u64,
    secrets: Option<JoinSecrets>,
    replicas: Replicas,
    next_digests: Duration,
    world: World,
}

impl Datacenter {
    /// Boots the machines. Also returns the machine for the programs.
    pub(crate) fn new(world: &World, random: &mut StdRng) -> (Self, Machine) {
        let ips: Vec<_> = (0..world.cluster.agents()).map(ip_of).collect();
        let latency_ms = world.cluster.max_latency_ms;
        let (network, ids) = Network::new(PROGRAMS_IP, &ips, latency_ms, random.random());
        let mut boot = |ip| Machine::new(ip, ids[&ip], random.random());

        let mut hosts = Vec::new();
        for (number, ip) in ips.into_iter().enumerate() {
            hosts.push(AgentHost::new(number, boot(ip), world.clone()));
        }
        let datacenter = Self {
            hosts,
            network,
            leader: None,
            term: 0,
            secrets: None,
            replicas: Replicas::default(),
            next_digests: Duration::ZERO,
            world: world.clone(),
        };
        (datacenter, boot(PROGRAMS_IP))
    }

    /// Lets one tick pass for the network and every agent.
    pub(crate) fn tick(&mut self) {
        let world = &self.world;
        if world.cluster.is_closed && self.secrets.is_none() {
            self.secrets = self.hosts[0].read_join_secrets();
        }
        for host in &mut self.hosts {
            host.supervise(self.secrets.as_ref(), &mut self.network);
        }

        self.network.tick(world.now(), |packet| {
            world.trace(endpoints(packet));
            // TLS draws from the kernel's random numbers, and its signatures vary in length.
            if !world.cluster.is_closed {
                world.trace(packet.size());
            }
        });
        for host in &mut self.hosts {
            host.machine.tick();
        }
        self.observe_servers();
    }

    /// Returns whether the cluster survives the loss of one server's log: all servers run and vote,
    /// and have complete logs.
    pub(crate) fn can_lose_a_log(&self) -> bool {
        let servers = self.world.cluster.servers;
        let is_complete = |status: &Status| {
            let voters = status.servers.iter().filter(|server| server.voter).count();
            voters == servers && !status.joint_consensus && !status.log_incomplete
        };
        let is_sound = |host: &AgentHost| {
            host.server().is_some_and(|server| is_complete(&server.raft.status()))
        };
        servers >= 3 && self.hosts[..servers].iter().all(is_sound)
    }

    /// Follows the leadership and restores, and checks the servers' states.
    fn observe_servers(&mut self) {
        let world = &self.world;
        let takes_digests = world.now() >= self.next_digests;
        if takes_digests {
            self.next_digests += DIGEST_INTERVAL;
        }

        for host in &self.hosts[..world.cluster.servers] {
            let Some(server) = host.server() else {
                continue;
            };
            let status = server.raft.status();
            if status.is_leader() && status.term > self.term {
                self.term = status.term;
                self.leader = Some(host.number);
                world.count("a leader is elected");
                world.note(&format!("{} leads in term {}", host.name, status.term));
            }

            let state = server.state.state();
            let restored_at = state.cluster.restored_at().0;
            if restored_at > world.history() {
                world.state().history = restored_at;
                world.count("a snapshot is restored");
                world.note(&format!("a snapshot is restored at index {restored_at}"));
            }

            let index = state.applied().0;
            world.check(self.replicas.record_index(&host.name, host.starts, index));
            // The first server to reach an index sets the digest, and the others are compared when
            // they reach the same index.
            if (takes_digests || self.replicas.has_digest(index))
                && self.replicas.needs_digest(&host.name, index)
            {
                world.check(self.replicas.record_digest(&host.name, index, state.digest()));
            }
        }
    }
}
