//! Checks the live servers of the primary datacenter once the faults have ended.

use std::collections::BTreeSet;

use herald_raft::{Problem, ServerId, Status};
use herald_store::LATEST_KIND;

use crate::report::{Property, Violation};

/// What a server that has no permanent fault says of itself.
#[derive(Clone, Debug)]
pub(crate) struct LiveServer {
    pub(crate) name: String,
    pub(crate) id: ServerId,
    pub(crate) status: Status,
    pub(crate) problems: Vec<Problem>,
    /// The cluster's format.
    pub(crate) format: u16,
}

/// Checks that the servers follow one leader, vote, and have no problem. `impaired` is the name of
/// the agent with a permanent fault, which may or may not vote.
pub(crate) fn check(servers: &[LiveServer], impaired: Option<&str>) -> Result<(), Violation> {
    let leaders: BTreeSet<_> = servers.iter().map(|server| server.status.leader).collect();
    if leaders.len() != 1 || leaders.contains(&None) {
        return Err(Property::AgentsCanWrite.violated(format!("the leaders are {leaders:?}")));
    }

    let live: BTreeSet<_> = servers.iter().map(|server| server.id).collect();
    // The number of voters is kept odd, so one of an even number may be a spare.
    let spares = usize::from(live.len().is_multiple_of(2));
    for LiveServer { name, status, problems, format, .. } in servers {
        let members: Vec<_> =
            status.servers.iter().filter(|member| Some(&*member.peer.name) != impaired).collect();
        let learners = members.iter().filter(|member| !member.voter).count();
        let voters: BTreeSet<_> =
            members.iter().filter(|member| member.voter).map(|member| member.id).collect();
        if !voters.is_subset(&live)
            || voters.len() + spares < live.len()
            || learners > spares
            || status.joint_consensus
        {
            return Err(Property::LiveServersVote.violated(format!("{name} has {status:?}")));
        }

        if status.leader_lost || status.log_incomplete || status.applied < status.committed {
            return Err(
                Property::ServersAreHealthy.violated(format!("{name} is behind: {status:?}"))
            );
        }
        // The leader rightly reports a server that cannot call it.
        let is_expected = |problem: &Problem| match problem {
            Problem::CannotBeCalled(names) => Some(names.as_str()) == impaired,
            _ => false,
        };
        if let Some(problem) = problems.iter().find(|problem| !is_expected(problem)) {
            return Err(Property::ServersAreHealthy.violated(format!("{name} reports: {problem}")));
        }
        if *format != LATEST_KIND {
            return Err(
                Property::ServersAreHealthy.violated(format!("{name} has the format {format}"))
            );
        }
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use herald_raft::{Peer, Server};

    use super::*;

    fn healthy() -> [LiveServer; 3] {
        let members = [1, 2, 3].map(|number| Server {
            id: ServerId(number),
            peer: Peer { name: format!("s{number}"), address: ([10, 0, 0, 1], 8300).into() },
            voter: true,
        });
        let status =
            Status { leader: Some(ServerId(1)), servers: members.to_vec(), ..Status::default() };
        members.map(|member| LiveServer {
            name: member.peer.name,
            id: member.id,
            status: status.clone(),
            problems: Vec::new(),
            format: LATEST_KIND,
        })
    }

    fn violated_by(change: impl FnOnce(&mut LiveServer)) -> Property {
        let mut servers = healthy();
        change(&mut servers[1]);
        check(&servers, None).unwrap_err().property
    }

    #[test]
    fn only_the_impaired_server_may_vote_without_being_live() {
        check(&healthy(), None).unwrap();
        check(&healthy()[..2], Some("s3")).unwrap();
        assert!(check(&healthy()[..2], None).is_err());
    }

    #[test]
    fn one_unhealthy_server_is_a_violation() {
        assert_eq!(violated_by(|server| server.status.leader = None), Property::AgentsCanWrite);
        assert_eq!(violated_by(|server| server.id = ServerId(4)), Property::LiveServersVote);
        assert_eq!(
            violated_by(|server| server.status.servers[0].voter = false),
            Property::LiveServersVote
        );
        assert_eq!(
            violated_by(|server| server.status.log_incomplete = true),
            Property::ServersAreHealthy
        );
        assert_eq!(
            violated_by(|server| server.problems.push(Problem::Restoring)),
            Property::ServersAreHealthy
        );
        assert_eq!(violated_by(|server| server.format = 0), Property::ServersAreHealthy);
    }

    #[test]
    fn only_a_problem_that_names_the_impaired_server_is_allowed() {
        for (problem, is_allowed) in [
            (Problem::CannotBeCalled("s3".to_owned()), true),
            (Problem::CannotBeCalled("s2, s3".to_owned()), false),
            (Problem::Restoring, false),
        ] {
            let [mut leader, follower, _] = healthy();
            leader.problems.push(problem);
            assert_eq!(check(&[leader, follower], Some("s3")).is_ok(), is_allowed);
        }
    }
}
