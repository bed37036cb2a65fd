//! The health of each server, as the leader sees it.

use std::collections::BTreeMap;
use std::time::Duration;

use parking_lot::Mutex;

use herald_acl::Access;
use herald_acl::object::Time;
use herald_raft::{Contact, ServerId};
use herald_runtime::clock;
use herald_store::cluster::Autopilot;
use herald_types::{Index, MemberStatus, NodeId, RequestContext, duration};

use super::{GossipServers, LeaderCall, nanoseconds};
use crate::MethodError;
use crate::server::Server;
use crate::wire::record;

record! {
    /// The health of the servers. `FailureTolerance` is the number of voters that may still fail.
    /// `Removed` names the dead servers that are no longer in the Raft configuration, and `LeftOut`
    /// those that have stood down after a recovery.
    ClusterHealth: Deserialize {
        "Healthy" is_healthy: bool,
        "FailureTolerance" failure_tolerance: i64,
        "Servers" servers: Vec<ServerHealth>,
        "Removed" removed: Vec<String> => omit_zero,
        "LeftOut" left_out: Vec<String> => omit_zero,
    }

    /// The health of one server. `Lag` is the number of log entries by which it trails the leader,
    /// and `Problem` says why it is unhealthy. `Version` is the Consul version that it reports.
    ServerHealth: Deserialize {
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

/// The outcome of the last evaluation of a server's health.
struct Verdict {
    term: u64,
    is_healthy: bool,
    /// When `term` or `is_healthy` last changed.
    stable_since: Time,
}

/// What the leader knows about the servers at one moment.
struct LeaderView {
    leader_id: ServerId,
    term: u64,
    /// The index of the leader's last log entry.
    last_index: Index,
    heartbeat_interval: Duration,
    /// The contact with each server, including the leader itself.
    contacts: BTreeMap<ServerId, Contact>,
    gossip: GossipServers,
    /// The settings of autopilot, which have the thresholds of health.
    rules: Autopilot,
}

impl LeaderCall for GetHealth {
    const METHOD: &'static str = "Operator.ServerHealth";
    const ACCESS: Access = Access::Read;
    type Reply = ClusterHealth;

    async fn run(self, leader: &Server, _: &RequestContext) -> Result<ClusterHealth, MethodError> {
        Ok(leader.health())
    }
}

impl Server {
    /// Evaluates the health of all servers. Call this on the leader.
    pub(super) fn health(&self) -> ClusterHealth {
        let status = self.raft.status();
        let view = LeaderView::new(self, &status);

        let shared_verdicts = self.unreplicated_state::<Mutex<BTreeMap<ServerId, Verdict>>>();
        let mut verdicts = shared_verdicts.lock();
        // Rebuild the map, which drops the servers that have left the Raft configuration.
        let previous_verdicts = std::mem::take(&mut *verdicts);

        let term = status.term;
        let mut servers = Vec::new();
        for server in &status.servers {
            let health = view.evaluate(server);
            let is_healthy = health.is_healthy;
            let stable_since = match previous_verdicts.get(&server.id) {
                Some(old) if old.term == term && old.is_healthy == is_healthy => old.stable_since,
                _ => clock::timestamp().into(),
            };
            verdicts.insert(server.id, Verdict { term, is_healthy, stable_since });
            servers.push(ServerHealth { stable_since, ..health });
        }

        servers.sort_by(|left, right| left.name.cmp(&right.name));
        ClusterHealth::new(servers, &view.gossip)
    }
}

impl LeaderView {
    fn new(leader: &Server, status: &herald_raft::Status) -> Self {
        let mut contacts = leader.raft.contacts();
        // `status` is published at intervals, so a follower can have acknowledged an entry beyond
        // `status.last_log`. Take the highest index, so that no lag is negative.
        let matched_indexes = contacts.values().filter_map(|contact| contact.matched);
        let last_index = matched_indexes.max().unwrap_or_default().max(status.last_log);
        let own_contact = Contact {
            responsive: true,
            since_response: Some(Duration::ZERO),
            matched: Some(last_index),
            cannot_call: false,
        };
        contacts.insert(leader.raft.id(), own_contact);

        Self {
            leader_id: leader.raft.id(),
            term: status.term,
            last_index,
            heartbeat_interval: leader.raft.heartbeat_interval(),
            contacts,
            gossip: leader.gossip_servers(),
            rules: leader.autopilot().settings,
        }
    }

    /// Returns the health of one server. The caller sets `stable_since`.
    fn evaluate(&self, server: &herald_raft::Server) -> ServerHealth {
        let is_leader = server.id == self.leader_id;
        let member = self.gossip.find(server.id);
        let member_status = member.map_or(MemberStatus::None, |member| member.status);

        let contact = self.contacts.get(&server.id);
        let since_response = contact.and_then(|contact| contact.since_response);
        let matched_index = contact.and_then(|contact| contact.matched).unwrap_or_default();
        let lag = self.last_index.0 - matched_index.0;

        let problem = if is_leader {
            None
        } else if contact.is_some_and(|contact| contact.cannot_call) {
            Some("it cannot call the leader".to_owned())
        } else {
            // Even a healthy server is silent for one interval between two heartbeats.
            let overdue =
                since_response.map(|elapsed| elapsed.saturating_sub(self.heartbeat_interval));
            find_problem(&self.rules, member_status, overdue, lag)
        };

        // The implementation has the form `herald/0.2.0`.
        let herald_version = member.and_then(|member| member.implementation.rsplit('/').next());
        ServerHealth {
            id: server.id.to_string(),
            name: server.peer.name.clone(),
            address: server.peer.address.to_string(),
            status: member_status as u8,
            version: member.map(|member| member.build.to_string()).unwrap_or_default(),
            herald_version: herald_version.unwrap_or_default().to_owned(),
            is_leader,
            last_contact: since_response.map_or(0, nanoseconds),
            // A server that has responded to this leader is in the leader's term. The term of any
            // other server is unknown.
            last_term: if since_response.is_some() { self.term } else { 0 },
            last_index: matched_index.0,
            is_healthy: problem.is_none(),
            is_voter: server.voter,
            stable_since: Time::default(),
            lag,
            problem: problem.unwrap_or_default(),
        }
    }
}

impl ClusterHealth {
    fn new(servers: Vec<ServerHealth>, gossip: &GossipServers) -> Self {
        let voters = || servers.iter().filter(|server| server.is_voter);
        let quorum = voters().count() / 2 + 1;
        let healthy_voters = voters().filter(|voter| voter.is_healthy).count();
        let failure_tolerance = healthy_voters.saturating_sub(quorum);

        let is_in_raft = |id: NodeId| servers.iter().any(|server| server.id == id.to_string());
        let mut removed = Vec::new();
        let mut left_out = Vec::new();
        for member in &gossip.0 {
            if member.is_left_out {
                left_out.push(member.name.clone());
            } else if member.status == MemberStatus::Failed && !member.id.is_some_and(is_in_raft) {
                removed.push(member.name.clone());
            }
        }

        Self {
            is_healthy: servers.iter().all(|server| server.is_healthy),
            failure_tolerance: failure_tolerance.try_into().unwrap_or_default(),
            removed,
            left_out,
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
    let problem = match (status, overdue) {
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
    };
    Some(problem)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn problem_names_the_threshold_that_is_missed() {
        let problem = |overdue_millis, lag| {
            let overdue = Some(Duration::from_millis(overdue_millis));
            find_problem(&Autopilot::default(), MemberStatus::Alive, overdue, lag)
        };
        // By default, a server may be 200 ms overdue and 250 entries behind.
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
