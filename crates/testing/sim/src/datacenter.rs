//! The agents' machines and the network between them, and the checks that look inside the servers.

use std::collections::BTreeSet;
use std::path::Path;
use std::time::Duration;

use rand::RngExt as _;
use rand::rngs::StdRng;

use herald_raft::{Role, ServerId, Status};
use herald_store::State;
use herald_types::Index;

use crate::agent::{AgentHost, Server};
use crate::checks::liveness::Undisturbed;
use crate::checks::replicas::Replicas;
use crate::checks::residents::{Presence, RESIDENT, RESIDENTS_KEY, Residents};
use crate::checks::resources;
use crate::machine::Machine;
use crate::network::{Network, endpoints};
use crate::plan::Event;
use crate::report::Violation;
use crate::settings::{DATA_DIR, JoinSecrets};
use crate::world::{PROGRAMS_IP, World, ip_of};

/// How often the servers' states are compared. A digest takes as long as writing a snapshot.
const DIGEST_INTERVAL: Duration = Duration::from_millis(500);
/// How often an operator looks for servers on which Raft has stopped.
const REPAIR_INTERVAL: Duration = Duration::from_secs(3);

/// The agents and their network.
pub(crate) struct Datacenter {
    pub(crate) hosts: Vec<AgentHost>,
    pub(crate) network: Network,
    /// The server that leads in the highest term.
    pub(crate) leader: Option<usize>,
    /// What a new agent of a closed cluster joins with.
    pub(crate) secrets: Option<JoinSecrets>,
    pub(crate) residents: Residents,
    /// Whether all servers have lost their logs, and none has restored the snapshot yet.
    pub(crate) awaits_restore: bool,
    pub(crate) undisturbed: Undisturbed,
    /// The index of each server's state when it was last checked.
    checked: Vec<Index>,
    term: u64,
    elections: u32,
    /// The log index of the latest restore that any server has applied.
    restored_at: u64,
    next_repairs: Duration,
    replicas: Replicas,
    next_digests: Duration,
    world: World,
}

impl Datacenter {
    /// Boots the machines. Also returns the machine for the programs.
    pub(crate) fn new(world: &World, random: &mut StdRng) -> (Self, Machine) {
        let ips: Vec<_> = (0..world.cluster.agents()).map(ip_of).collect();
        let (network, ids) = Network::new(PROGRAMS_IP, &ips, &world.cluster, random.random());
        let mut boot = |ip| Machine::new(ip, ids[&ip], random.random());

        let mut hosts = Vec::new();
        for (number, ip) in ips.into_iter().enumerate() {
            hosts.push(AgentHost::new(number, boot(ip), world.clone()));
        }
        let secrets = world.cluster.is_closed.then(|| hosts[0].init(None));
        let datacenter = Self {
            hosts,
            network,
            leader: None,
            residents: Residents::default(),
            awaits_restore: false,
            undisturbed: Undisturbed::new(&world.cluster),
            checked: vec![Index::ZERO; world.cluster.servers],
            term: 0,
            elections: 0,
            restored_at: 0,
            next_repairs: Duration::ZERO,
            secrets,
            replicas: Replicas::default(),
            next_digests: Duration::ZERO,
            world: world.clone(),
        };
        (datacenter, boot(PROGRAMS_IP))
    }

    /// Lets one tick pass for the network and every agent.
    pub(crate) fn tick(&mut self) {
        let world = &self.world;
        for host in &mut self.hosts {
            host.supervise(self.secrets.as_ref(), &mut self.network);
        }
        if world.now() >= self.next_repairs {
            self.next_repairs += REPAIR_INTERVAL;
            self.hosts.iter_mut().for_each(AgentHost::repair);
        }

        self.network.tick(world.now(), |packet| {
            world.trace(endpoints(packet));
            // TLS draws from the kernel's random numbers, and its signatures vary in length.
            if !world.cluster.is_closed {
                world.trace(packet.size());
            }
        });
        for host in &mut self.hosts {
            host.machine.tick(world.cluster.tick_ms);
        }
        self.observe_servers();
    }

    /// Returns whether all servers of the primary datacenter run, vote and have complete logs, and
    /// no other server votes. The cluster then survives the loss of one log.
    pub(crate) fn is_at_full_strength(&self) -> bool {
        let hosts = &self.hosts[..self.world.cluster.servers];
        let servers: Vec<_> = hosts.iter().filter_map(AgentHost::server).collect();
        let ids = servers.iter().map(|server| server.raft.id()).collect();
        let is_sound = |server: &Server| is_full_voter(&server.raft.status(), &ids);
        // During a recovery, two clusters may have the same servers.
        let is_one_cluster = servers
            .windows(2)
            .all(|pair| pair[0].raft.recovery_proofs() == pair[1].raft.recovery_proofs());
        servers.len() == hosts.len()
            && is_one_cluster
            && servers.iter().all(is_sound)
            && !hosts.iter().any(AgentHost::is_stopping)
    }

    /// Replaces a machine by an empty one with the same name and address.
    pub(crate) fn replace_machine(&mut self, agent: usize) {
        let host = &mut self.hosts[agent];
        host.kill();
        host.wipe(Path::new(DATA_DIR));
        self.residents.exempt(&host.name);
        self.world.state().agents[agent].replacements += 1;
    }

    /// Returns the highest term that has had a leader.
    pub(crate) fn term(&self) -> u64 {
        self.term
    }

    /// Returns whether the leader has a critical `serfHealth` for `agent`.
    pub(crate) fn is_failed_at_leader(&self, agent: usize) -> bool {
        let server = self.leader.and_then(|leader| self.hosts[leader].server());
        server.is_some_and(|server| has_failed(&server.state.state(), &self.hosts[agent].name))
    }

    /// Begins or ends a recovery, which replaces the log. Terms and indexes may then go back.
    pub(crate) fn set_recovering(&mut self, is_recovering: bool) {
        self.term = 0;
        self.restored_at = 0;
        self.replicas = Replicas::default();
        let mut state = self.world.state();
        state.is_recovering = is_recovering;
        state.history += 1;
        if !is_recovering {
            state.recoveries += 1;
        }
    }

    /// Follows the leadership and restores, and checks the servers' states.
    fn observe_servers(&mut self) {
        let takes_digests = self.world.now() >= self.next_digests;
        if takes_digests {
            self.next_digests += DIGEST_INTERVAL;
        }

        for number in 0..self.world.cluster.servers {
            let Some(server) = self.hosts[number].server() else {
                continue;
            };
            let status = server.raft.status();
            if status.is_leader() && status.term > self.term {
                self.term = status.term;
                self.leader = Some(number);
                self.world.record_event(Event::Election(self.elections));
                self.elections += 1;
                self.world.count("a leader is elected");
                self.world
                    .note(&format!("{} leads in term {}", self.hosts[number].name, status.term));
            }

            let state = server.state.state();
            if state.applied() == self.checked[number] && !takes_digests {
                continue;
            }
            self.checked[number] = state.applied();
            let checked = self.check_residents(&state);
            self.world.check(checked);
            self.world.check(
                self.undisturbed.check(&self.world.cluster, |name| has_failed(&state, name)),
            );
            if !self.world.state().is_recovering {
                let checked = self.check_state(number, &state, takes_digests);
                self.world.check(checked);
            }
        }
    }

    fn check_residents(&mut self, state: &State) -> Result<(), Violation> {
        let has_residents = state.kv.entries.get(RESIDENTS_KEY).is_some();
        let has_been_rebuilt = self.world.state().has_been_rebuilt;
        if has_residents && self.awaits_restore {
            self.awaits_restore = false;
            // The first write of such a sync may have been applied together with the restore, so
            // that no state in between has shown it.
            for host in self.hosts.iter().filter(|host| host.is_syncing()) {
                self.residents.exempt(&host.name);
            }
        }
        for host in &self.hosts[..self.world.cluster.primary_agents()] {
            let node = state.catalog.node(&host.name.parse().expect("the name is valid"));
            if !has_residents {
                // Once an agent has begun to sync with new servers, a restore takes its services
                // from them. That sync brings those that are still missing.
                if has_been_rebuilt && node.is_some_and(|entry| entry.node.is_registered_by_agent())
                {
                    self.residents.exempt(&host.name);
                }
                continue;
            }
            let presence = match node {
                None => Presence::NoNode,
                Some(node)
                    if node
                        .instances()
                        .any(|instance| instance.service.id.as_str() == RESIDENT) =>
                {
                    Presence::NodeAndService
                }
                Some(_) => Presence::NodeOnly,
            };
            self.residents.observe(&host.name, presence)?;
        }
        Ok(())
    }

    fn check_state(
        &mut self,
        server: usize,
        state: &State,
        takes_digests: bool,
    ) -> Result<(), Violation> {
        let world = &self.world;
        let host = &self.hosts[server];
        let restored_at = state.cluster.restored_at().0;
        if restored_at > self.restored_at {
            self.restored_at = restored_at;
            world.state().history += 1;
            world.count("a snapshot is restored");
            world.note(&format!("a snapshot is restored at index {restored_at}"));
        }

        let index = state.applied().0;
        self.replicas.record_index(&host.name, host.starts(), index)?;
        if !self.replicas.needs_digest(&host.name, index) {
            return Ok(());
        }
        self.replicas.record_serial(&host.name, state.zone.version().map(|zone| zone.serial))?;
        // A full store still grants locks, so they are not counted.
        resources::check_kv_bytes(&world.cluster, state.kv.entries.bytes())?;
        // The first server to reach an index sets the digest, and the others are compared when
        // they reach the same index.
        if takes_digests || self.replicas.has_digest(index) {
            self.replicas.record_digest(&host.name, index, state.digest())?;
        }
        Ok(())
    }
}

/// Returns whether the `serfHealth` of the node `name` is critical.
fn has_failed(state: &State, name: &str) -> bool {
    let Some(entry) = state.catalog.node(&name.parse().expect("the name is valid")) else {
        return false;
    };
    entry.has_failed()
}

/// Returns whether a server has a complete log, by which exactly `voters` vote.
fn is_full_voter(status: &Status, voters: &BTreeSet<ServerId>) -> bool {
    let known = status.servers.iter().filter(|server| server.voter).map(|server| &server.id);
    known.eq(voters)
        && !status.joint_consensus
        && !status.log_incomplete
        && status.role != Role::Stopped
}

#[cfg(test)]
mod tests {
    use herald_raft::Peer;

    use super::*;

    #[test]
    fn replaced_server_does_not_count_while_its_old_id_votes() {
        let peer = Peer { name: "s".to_owned(), address: ([10, 0, 0, 1], 8300).into() };
        let voter = |id| herald_raft::Server { id: ServerId(id), peer: peer.clone(), voter: true };
        let status = Status { servers: [1, 2, 3].map(voter).into(), ..Status::default() };

        assert!(is_full_voter(&status, &[1, 2, 3].map(ServerId).into()));
        assert!(!is_full_voter(&status, &[1, 2, 4].map(ServerId).into()));
    }
}
