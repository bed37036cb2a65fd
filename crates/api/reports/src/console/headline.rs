//! Words the first line of the overview, which names only the most severe problem.

use itertools::Itertools as _;

use herald_api::methods::problems::ProblemList;
use herald_types::Status;

use super::health::count;
use super::overview::{MAX_NAMED_SERVICES, Overview, ServiceCounts};

impl Overview<'_> {
    /// Returns the headline if Raft does not work.
    pub(super) fn raft_outage(&self) -> Option<String> {
        let stopped = self.servers.iter().filter(|server| server.raft_stopped);
        let names = stopped.map(|server| &server.name).join(", ");
        if !names.is_empty() {
            return Some(format!(
                "Raft has stopped on {names}: read the log there, then restart the agent"
            ));
        }
        self.leader.is_empty().then(|| "No leader: writes fail, DNS still works".to_owned())
    }

    /// Returns a headline that leads with the cause, if a single node explains all services that are
    /// down or, if there are none, all that are degraded.
    fn node_headline(&self) -> Option<String> {
        let ServiceCounts { down, degraded, .. } = self.services;
        let reason = &self.troubled.first()?.output;
        let cause = self.causes.iter().find(|cause| cause.text == *reason)?;
        let is_only_cause = cause.instances == self.instances.troubled;
        let down_with_node = self.troubled.iter().filter(|service| {
            service.up == 0 && service.output == *reason && service.count == service.all
        });
        let explains_all = is_only_cause || (down > 0 && count(down_with_node) == down);
        if cause.node.is_empty() || cause.instances < 2 || !explains_all {
            return None;
        }
        if down == 0 {
            return Some(format!("{reason}, so {} degraded", count_with_verb(degraded, "service")));
        }
        Some(format!("{reason}, so {} down{}", self.down_services(), self.failover_clause()))
    }

    /// Returns the datacenter's status and the headline, provided that Raft works.
    pub(super) fn summarize(&self) -> (Status, String) {
        let lost_voters = self.voters.all - self.voters.alive;
        let warning = |number: u64, noun: &str, problem: &str| {
            let subject = count_with_verb(number, noun);
            let headline = format!("No service is down, but {subject} {problem}");
            (Status::Warning, headline)
        };

        if self.services.down > 0 {
            let effect = || format!("{} down{}", self.down_services(), self.failover_clause());
            (Status::Critical, self.node_headline().unwrap_or_else(effect))
        } else if lost_voters > 0 {
            warning(lost_voters, "server", "not alive")
        } else if let Some(problems) = &self.problems
            && problems.count() > 0
        {
            (Status::Warning, problems_headline(problems))
        } else if let Some(headline) = self.node_headline() {
            (Status::Warning, headline)
        } else if self.services.degraded > 0 {
            warning(self.services.degraded, "service", "degraded")
        } else if self.cause_count > 0 {
            // No instance has a fault at this point, so each cause is an unhealthy node.
            warning(self.cause_count, "node", "unhealthy")
        } else if self.problems.is_some() {
            (Status::Warning, "No service is down, but a server does not respond".to_owned())
        } else if self.is_empty {
            (Status::Passing, "Nothing is registered yet".to_owned())
        } else if self.services.all == 0 {
            (Status::Passing, "No service is visible".to_owned())
        } else if self.services.all == 1 {
            (Status::Passing, "1 service is healthy".to_owned())
        } else {
            (Status::Passing, format!("All {} services are healthy", self.services.all))
        }
    }

    /// Returns the part of the headline that follows the word "down", such as
    /// ` here; dc2 answers for web`. It is empty if no service has failed over.
    fn failover_clause(&self) -> String {
        let clauses = self
            .failing_over
            .iter()
            .filter(|record| !record.answered_by.is_empty())
            .take(MAX_NAMED_SERVICES)
            .map(|record| format!("{} answers for {}", record.answered_by, record.name))
            .join(", ");
        if clauses.is_empty() {
            return String::new();
        }
        format!(" here; {clauses}")
    }

    /// Names the services that are down, followed by the verb: `a, b and 2 more are`.
    fn down_services(&self) -> String {
        let mut names: Vec<_> = self
            .troubled
            .iter()
            .filter(|service| service.up == 0)
            .take(MAX_NAMED_SERVICES)
            .map(|service| service.name.to_string())
            .collect();
        let more = self.services.down.saturating_sub(count(&names));
        if more > 0 {
            names.push(format!("{more} more"));
        }

        let last = names.pop().unwrap_or_default();
        if names.is_empty() {
            return format!("{last} is");
        }
        format!("{} and {last} are", names.join(", "))
    }
}

fn problems_headline(problems: &ProblemList) -> String {
    match &problems.listed[..] {
        [only] if problems.omitted == 0 => format!("{} reports a problem", only.node),
        _ => format!("The agents report {} problems", problems.count()),
    }
}

/// Formats a count with its noun and verb: `1 node is` or `2 nodes are`.
fn count_with_verb(count: u64, noun: &str) -> String {
    match count {
        1 => format!("1 {noun} is"),
        _ => format!("{count} {noun}s are"),
    }
}
