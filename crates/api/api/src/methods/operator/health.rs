//! The health of each server, as the leader sees it.

use std::collections::BTreeMap;
use std::time::Duration;

use parking_lot::Mutex;

use herald_acl::Access;
use herald_acl::object::Time;
use herald_raft::{Contact, ServerId};
use herald_runtime::clock;
use herald_store::cluster::Autopilot;
use herald_types::{MemberStatus, NodeId, RequestContext, duration};

use super::{GossipServers, LeaderCall, nanoseconds};
use crate::MethodError;
use crate::server::Server;
use crate::wire::record;

record! {
    /// The health of the servers. `FailureTolerance` is the number of voters that may still fail.
    /// `Removed` names the dead servers that are no longer in the Raft configuration, and `LeftOut`
    /// those that have stood down after a recovery.
    ClusterHealth {
        "Healthy" is_healthy: bool,
        "FailureTolerance" failure_tolerance: i64,
        "Servers" servers: Vec<ServerHealth>,
        "Removed" removed: Vec<String> => omit_zero,
        "LeftOut" left_out: Vec<String> => omit_zero,
    }

    /// The health of one server. `Lag` is the number of log entries by which it trails the leader,
    /// and `Problem` says why it is unhealthy. `Version` is the Consul version that it reports.
    ServerHealth {
        "ID" id: String,
        "Name" name: String,
        "Address" address: String,
        "SerfStatus" status: u8 => member_status,
        "Version" version: String,
        "Leader" is_leader: bool,
        "LastContact" last_contact: i64 => duration_or_zero,
        "LastTerm" last_term: u64,
        "LastIndex" last_index: u64,
        "Healthy" is_healthy: bool,
        "Voter" is_voter: bool,
        "StableSince" stable_since: Time,
        "Lag" lag: u64,
        "Problem" problem: String => omit_zero,
        "HeraldVersion" herald_version: String => omit_zero,
    }

    /// Returns the health of the servers.
    GetHealth {
        "Datacenter" datacenter: String,
    }
}

/// For each server, whether it was healthy in a term when last looked at, and since when.
type Stability = BTreeMap<ServerId, ((u64, bool), Time)>;

impl LeaderCall for GetHealth {
    const METHOD: &'static str = "Operator.ServerHealth";
    const ACCESS: Access = Access::Read;
    type Reply = ClusterHealth;

    async fn run(self, leader: &Server, _: &RequestContext) -> Result<ClusterHealth, MethodError> {
        Ok(leader.health())
    }
}

impl Server {
    /// Judges the health of all servers. Call this on the leader.
    pub(super) fn health(&self) -> ClusterHealth {
        let (status, contacts, gossip) =
            (self.raft.status(), self.raft.contacts(), self.gossip_servers());
        let (rules, ..) = self.autopilot();
        // The status is published at intervals, so a follower can appear to be ahead of it.
        let matched = contacts.values().filter_map(|it| it.matched);
        let last_index = matched.fold(status.last_log, Ord::max);
        let own_contact = Contact {
            responsive: true,
            since_response: Some(Duration::ZERO),
            matched: Some(last_index),
            cannot_call: false,
        };
        let stability = self.unreplicated_state::<Mutex<Stability>>();
        let mut stability = stability.lock();
        let previous = std::mem::take(&mut *stability);
        let judge = |server: &herald_raft::Server| {
            let (is_leader, member) = (server.id == self.raft.id(), gossip.find(server.id));
            let contact = if is_leader { Some(&own_contact) } else { contacts.get(&server.id) };
            let silence = contact.and_then(|it| it.since_response);
            let index = contact.and_then(|it| it.matched).unwrap_or_default();
            let member_status = member.map_or(MemberStatus::None, |it| it.status);
            let lag = last_index.0 - index.0;
            let overdue = silence.map(|it| it.saturating_sub(self.raft.heartbeat_interval()));
            let problem = if is_leader {
                None
            } else if contact.is_some_and(|contact| contact.cannot_call) {
                Some("it cannot call the leader".to_owned())
            } else {
                find_problem(&rules, member_status, overdue, lag)
            };
            let verdict = (status.term, problem.is_none());
            let unchanged = previous.get(&server.id).filter(|(old, _)| *old == verdict);
            let stable_since =
                unchanged.map_or_else(|| clock::timestamp().into(), |(_, since)| *since);
            stability.insert(server.id, (verdict, stable_since));
            ServerHealth {
                id: server.id.to_string(),
                name: server.peer.name.clone(),
                address: server.peer.address.to_string(),
                status: member_status as u8,
                version: member.map(|member| member.build.to_string()).unwrap_or_default(),
                herald_version: member
                    .and_then(|it| it.implementation.rsplit('/').next())
                    .unwrap_or_default()
                    .to_owned(),
                is_leader,
                last_contact: silence.map_or(0, nanoseconds),
                // A server acknowledges this leader only in its term.
                last_term: silence.map_or(0, |_| status.term),
                last_index: index.0,
                is_healthy: problem.is_none(),
                is_voter: server.voter,
                stable_since,
                lag,
                problem: problem.unwrap_or_default(),
            }
        };
        let mut servers: Vec<_> = status.servers.iter().map(judge).collect();
        servers.sort_by(|left, right| left.name.cmp(&right.name));
        ClusterHealth::new(servers, &gossip)
    }
}

impl ClusterHealth {
    fn new(servers: Vec<ServerHealth>, gossip: &GossipServers) -> Self {
        let voters = || servers.iter().filter(|it| it.is_voter);
        let healthy = voters().filter(|it| it.is_healthy).count();
        let spare = healthy.saturating_sub(voters().count() / 2 + 1);
        let failed = gossip
            .0
            .iter()
            .filter(|server| server.status == MemberStatus::Failed && !server.is_left_out);
        let left_out = gossip.0.iter().filter(|server| server.is_left_out);
        let is_peer = |id: NodeId| servers.iter().any(|it| it.id == id.to_string());
        let removed = failed.filter(|it| !it.id.is_some_and(is_peer));
        Self {
            is_healthy: servers.iter().all(|it| it.is_healthy),
            failure_tolerance: spare.try_into().unwrap_or_default(),
            removed: removed.map(|it| it.name.clone()).collect(),
            left_out: left_out.map(|server| server.name.clone()).collect(),
            servers,
        }
    }
}

/// Returns why a server is unhealthy, if it is. `overdue` is how late its response to a heartbeat is,
/// or `None` if it has never responded.
fn find_problem(
    rules: &Autopilot,
    status: MemberStatus,
    overdue: Option<Duration>,
    lag: u64,
) -> Option<String> {
    let threshold = rules.max_overdue();
    let max_lag = rules.max_lag();
    Some(match (status, overdue) {
        (MemberStatus::None, _) => "gossip does not know it".to_owned(),
        (MemberStatus::Failed, _) => "it has failed".to_owned(),
        (MemberStatus::Leaving | MemberStatus::Left, _) => "it has left".to_owned(),
        (_, None) => "it has not responded to this leader".to_owned(),
        (_, Some(overdue)) if overdue > threshold => {
            format!(
                "it has not responded within LastContactThreshold ({})",
                duration::format(threshold)
            )
        }
        _ if lag > max_lag => {
            format!("it is {lag} entries behind, more than MaxTrailingLogs ({max_lag})")
        }
        _ => return None,
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn problem_names_the_threshold_that_is_missed() {
        let problem = |millis, lag| {
            let overdue = Some(Duration::from_millis(millis));
            find_problem(&Autopilot::default(), MemberStatus::Alive, overdue, lag)
        };
        assert_eq!(problem(200, 250), None);
        assert!(problem(201, 0).unwrap().ends_with("LastContactThreshold (200ms)"));
        assert!(problem(0, 251).unwrap().ends_with("MaxTrailingLogs (250)"));
    }

    #[test]
    fn limits_of_zero_stand_for_the_defaults() {
        let rules = Autopilot {
            last_contact_threshold: Duration::ZERO,
            max_trailing_logs: 0,
            ..Autopilot::default()
        };
        let overdue = Some(Duration::from_millis(200));
        assert_eq!(find_problem(&rules, MemberStatus::Alive, overdue, 250), None);
        assert!(find_problem(&rules, MemberStatus::Alive, overdue, 251).is_some());
    }
}
