//! Simulates successive server failures. After each, applies the leader's membership changes until
//! it proposes no more.

use proptest::prelude::*;

use super::*;

/// A cluster, and which of its machines are running.
struct Cluster {
    autopilot: Autopilot,
    servers: Vec<Server>,
    /// Every machine ever started, and whether it is running.
    machines: BTreeMap<u8, bool>,
}

impl Cluster {
    fn new(count: u8) -> Self {
        Self {
            autopilot: Autopilot::default(),
            servers: voters(1..=count),
            machines: (1..=count).map(|number| (number, true)).collect(),
        }
    }

    fn is_running(&self, server: &Server) -> bool {
        let mut running = self.machines.iter().filter(|(_, is_up)| **is_up);
        running.any(|(number, _)| id(*number) == server.id)
    }

    fn voter_count(&self) -> usize {
        self.servers.iter().filter(|server| server.voter).count()
    }

    fn running_voter_count(&self) -> usize {
        self.servers.iter().filter(|server| server.voter && self.is_running(server)).count()
    }

    fn has_majority(&self) -> bool {
        self.running_voter_count() > self.voter_count() / 2
    }

    /// Returns the leader's next membership change, assuming that no machine has started or stopped
    /// for a long time.
    fn next_change(&self) -> Option<MembershipChange> {
        let leader = self.servers.iter().find(|server| server.voter && self.is_running(server))?;
        let local = LocalServer {
            id: leader.id,
            peer: leader.peer.clone(),
            autopilot: self.autopilot.clone(),
            ..local_server(1, 0)
        };

        let mut scenario = Scenario { servers: self.servers.clone(), ..Scenario::default() };
        for (number, is_up) in &self.machines {
            let status = if *is_up { MemberStatus::Alive } else { MemberStatus::Failed };
            scenario.members.push(with_status(server(*number, 0), status));
            // Every machine answers a probe as one without a log, so the leader may add it.
            scenario = scenario.responds_as(*number, peer(*number), ClusterRelation::NoCluster);
            scenario = if *is_up {
                scenario.caught_up(*number, LONG)
            } else {
                // This is long enough for a silent learner to be removed too.
                scenario.silent(*number, 2 * LONG)
            };
        }

        let Scenario { members, servers, observations, probe_results } = &scenario;
        let decision = plan(&local, members, servers, observations, probe_results).decision?;
        Some(decision.change)
    }

    /// Applies the leader's membership changes until it proposes no more or the majority is lost.
    fn settle(&mut self) {
        let mut steps = 0;
        while self.has_majority()
            && let Some(change) = self.next_change()
        {
            self.apply(change);
            assert!(self.has_majority(), "a change lost the majority");
            steps += 1;
            assert!(steps < 50, "the servers never settle");
        }
    }

    fn apply(&mut self, change: MembershipChange) {
        match change {
            MembershipChange::AddLearner(id, peer) => {
                self.servers.push(Server { id, peer, voter: false });
            }
            MembershipChange::Promote(ids) => {
                for server in &mut self.servers {
                    if ids.contains(&server.id) {
                        server.voter = true;
                    }
                }
            }
            MembershipChange::Remove(ids) => {
                for server in self.servers.iter().filter(|server| ids.contains(&server.id)) {
                    assert!(!self.is_running(server), "a running server was removed");
                }
                self.servers.retain(|server| !ids.contains(&server.id));
            }
            other => panic!("{other:?}"),
        }
    }

    /// Kills these machines simultaneously. Returns the number of voters once the cluster has
    /// settled.
    fn kill(&mut self, numbers: &[u8]) -> usize {
        for number in numbers {
            self.machines.insert(*number, false);
        }
        self.settle();
        self.voter_count()
    }

    /// Starts a new machine or restarts a killed one. Returns the number of voters once the cluster
    /// has settled.
    fn start(&mut self, number: u8) -> usize {
        self.machines.insert(number, true);
        self.settle();
        self.voter_count()
    }
}

#[test]
fn dead_voters_are_removed_when_that_lowers_quorum() {
    type Kills = &'static [&'static [u8]];
    // Each row has the initial number of servers, the groups of servers that are killed together,
    // the number of voters after each group, and whether a majority remains at the end.
    let rows: [(u8, Kills, &[usize], bool); 9] = [
        (3, &[&[3]], &[3], true),
        (3, &[&[3], &[2]], &[3, 3], false),
        (4, &[&[4]], &[3], true),
        (5, &[&[5]], &[5], true),
        (5, &[&[5, 4]], &[3], true),
        (5, &[&[5], &[4], &[3]], &[5, 3, 3], true),
        (5, &[&[5], &[4], &[3], &[2]], &[5, 3, 3, 3], false),
        (7, &[&[7, 6, 5]], &[5], true),
        (7, &[&[7, 6, 5], &[4], &[3]], &[5, 3, 3], true),
    ];
    for (count, kills, expected, keeps_majority) in rows {
        let mut cluster = Cluster::new(count);
        let voters: Vec<_> = kills.iter().map(|numbers| cluster.kill(numbers)).collect();
        assert_eq!(voters, expected, "{count} servers, killed: {kills:?}");
        assert_eq!(cluster.has_majority(), keeps_majority, "{count} servers, killed: {kills:?}");
    }
}

#[test]
fn dead_voters_stay_if_configured() {
    let voters_after_two_failures = |min_quorum, cleanup_dead_servers| {
        let mut cluster = Cluster::new(5);
        cluster.autopilot.min_quorum = min_quorum;
        cluster.autopilot.cleanup_dead_servers = cleanup_dead_servers;
        cluster.kill(&[5, 4])
    };

    assert_eq!(voters_after_two_failures(3, true), 3);
    assert_eq!(voters_after_two_failures(5, true), 5);
    assert_eq!(voters_after_two_failures(3, false), 5);
}

#[test]
fn majority_survives_replacement_then_another_failure() {
    let mut cluster = Cluster::new(3);
    cluster.kill(&[3]);
    assert_eq!(cluster.start(4), 3, "the dead voter is removed once the new server is promoted");
    assert_eq!(cluster.voter_count(), 3);
    assert_eq!(cluster.running_voter_count(), 3);

    cluster.kill(&[2]);
    assert!(cluster.has_majority());

    cluster.start(5);
    cluster.kill(&[1]);
    assert!(cluster.has_majority());
}

#[test]
fn rolling_restart_keeps_all_voters_in_clusters_of_three_or_five() {
    for count in [3, 5] {
        let mut cluster = Cluster::new(count);
        for number in 1..=count {
            cluster.kill(&[number]);
            cluster.start(number);
            assert_eq!(cluster.servers, voters(1..=count));
        }
    }
}

proptest! {
    /// Machines are killed, restarted and added in any order, and the cluster settles after each
    /// event.
    #[test]
    fn autopilot_never_reduces_fault_tolerance(
        count in 1..=7_u8,
        events in prop::collection::vec((any::<bool>(), 1..=12_u8), 0..40),
    ) {
        let mut cluster = Cluster::new(count);
        for (starts, number) in events {
            if starts {
                cluster.start(number);
            } else if cluster.machines.contains_key(&number) {
                let before = cluster.voter_count();
                let after = cluster.kill(&[number]);
                prop_assert!(after >= before.min(3), "{before} voters became {after}");
            }
            if !cluster.has_majority() {
                return Ok(());
            }
            // At most one running server may be waiting for promotion; all others vote.
            let all = cluster.voter_count();
            let running = cluster.running_voter_count();
            let machines = cluster.machines.values().filter(|is_up| **is_up).count();
            prop_assert!(running + 1 >= machines, "{running} of {machines} vote");
            // No dead voter remains whose removal would lower the quorum.
            let dead = all - running;
            prop_assert!(dead <= 1, "{dead} of {all} voters are dead");
        }
    }
}
