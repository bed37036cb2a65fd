//! Both ends of a client agent's report of its problems.

use std::net::IpAddr;
use std::time::Duration;

use tokio::time::{sleep, timeout};

use herald_runtime::clock;
use herald_runtime::retry::Backoff;
use herald_store::State;
use herald_types::{NodeName, RequestContext};

use super::table::{REPORT_LIFETIME, Sender, Table};
use crate::method::{Enforcement, Write};
use crate::problem::{Problem, ProblemKind};
use crate::server::Server;
use crate::wire::{encode, record};
use crate::{Api, MethodError, Permission, Resource, TokenKind};

/// How often an agent repeats a report. One may be lost before the previous one expires.
const REPEAT_INTERVAL: Duration = Duration::from_secs(10);
/// Minimum time between two reports of an agent.
const MIN_INTERVAL: Duration = Duration::from_secs(1);
/// Maximum number of problems in a report. An agent's components find fewer.
const MAX_PROBLEMS: usize = 32;
/// Further problems of a kind are dropped, so that one agent cannot fill the list of all.
const MAX_PER_KIND: usize = 4;
/// The kinds that a client agent cannot have.
const SERVER_KINDS: [ProblemKind; 3] =
    [ProblemKind::Raft, ProblemKind::Replication, ProblemKind::Backup];

record! {
    /// Replaces the problems that the agent on `Node` has reported to this server.
    Report {
        "Node" node: String,
        "Problems" problems: Vec<Problem>,
    }
}

impl Write for Report {
    const METHOD: &'static str = "Problems.Report";
    // `run` authorizes the call.
    const ENFORCEMENT: Enforcement = Enforcement::None;
    const CHANGES_STATE: bool = false;

    type Request<'a> = Self;
    type Reply = ();

    fn new(request: Self) -> Result<Self, MethodError> {
        request.node.parse::<NodeName>().map_err(MethodError::invalid)?;
        if request.problems.len() > MAX_PROBLEMS {
            let text = format!("Invalid report: it has more than {MAX_PROBLEMS} problems");
            return Err(MethodError::Invalid(text));
        }
        // Rebuild each problem, so that a caller can choose neither its size nor its node, nor the
        // fix that operators are told to apply.
        let mut problems: Vec<Problem> = Vec::new();
        for sent in request.problems {
            // Skip the kinds of a later release, but keep the rest of the report.
            let Ok(kind) = sent.kind.parse::<ProblemKind>() else {
                continue;
            };
            let count = problems.iter().filter(|problem| problem.is(kind)).count();
            if count >= MAX_PER_KIND || SERVER_KINDS.contains(&kind) {
                continue;
            }
            let problem = kind.problem(&sent.text).with_services(sent.services);
            problems.push(Problem { node: request.node.clone(), ..problem });
        }
        Ok(Self { node: request.node, problems })
    }

    fn encode_request(&self) -> Vec<u8> {
        encode(self)
    }

    fn required_permissions<'a>(&'a self, _: &'a State) -> Vec<Permission<'a>> {
        Vec::new()
    }

    async fn run(self, server: &Server, context: &RequestContext) -> Result<(), MethodError> {
        let node: NodeName = self.node.parse().map_err(MethodError::invalid)?;
        // The problem may be the agent's token, so its address identifies it too.
        if !is_from_node(server, context, &node) {
            server.authorize(context, &[Resource::Node.write(&self.node)]).await?;
        }
        let sender = Sender { node, address: context.source };
        server.unreplicated_state::<Table>().store(sender, self.problems);
        Ok(())
    }
}

/// Returns whether a call comes straight from the address that the catalog has for `node`.
fn is_from_node(server: &Server, context: &RequestContext, node: &NodeName) -> bool {
    let catalog = server.reader.catalog();
    let Some(address) = catalog.node(node).and_then(|entry| entry.node.address.ip()) else {
        return false;
    };
    let is_address = |source: IpAddr| source.to_canonical() == address.to_canonical();
    !context.crossed_wan && context.source.is_some_and(is_address)
}

/// Reports the problems of a client agent, until the future is dropped.
pub(super) async fn keep_reporting(api: Api) {
    let mut changes = api.problems().subscribe();
    let mut backoff = Backoff::new(MIN_INTERVAL, REPEAT_INTERVAL);
    // Until then a server may have a report with problems, at first from this agent's previous run.
    let mut reported_until = clock::now() + REPORT_LIFETIME;
    loop {
        sleep(MIN_INTERVAL).await;
        changes.mark_unchanged();
        let problems = api.problems().list();
        let has_problems = !problems.is_empty();
        let is_sent = send(&api, problems).await;

        if has_problems {
            reported_until = clock::now() + REPORT_LIFETIME;
        } else if is_sent || clock::now() >= reported_until {
            // A healthy agent sends nothing more.
            drop(changes.changed().await);
            continue;
        }
        let delay = if is_sent {
            backoff.reset();
            // Many agents may have got the same problem at the same moment.
            REPEAT_INTERVAL.mul_f64(rand::random_range(0.75..1.25))
        } else {
            backoff.next_delay()
        };
        drop(timeout(delay.saturating_sub(MIN_INTERVAL), changes.changed()).await);
    }
}

/// Returns whether a server has accepted the report.
async fn send(api: &Api, problems: Vec<Problem>) -> bool {
    let context = api.own_context(TokenKind::Agent);
    if api.may_reach_consul(&context) {
        return false;
    }
    let report = Report { node: api.problems().node().to_owned(), problems };
    let result = api.write(&context, report).await;
    result.inspect_err(|error| tracing::debug!("cannot report problems: {error}")).is_ok()
}

#[cfg(test)]
mod tests {
    use super::*;

    fn validate(problems: Vec<Problem>) -> Result<Report, MethodError> {
        Report::new(Report { node: "c1".to_owned(), problems })
    }

    #[test]
    fn caller_chooses_neither_the_node_nor_the_fix() {
        let genuine = Problem { node: "c1".to_owned(), ..ProblemKind::Disk.problem("full") };
        let forged = Problem {
            node: "s1".to_owned(),
            is_leader: true,
            fix: "something else".to_owned(),
            ..genuine.clone()
        };
        let of_a_server = ProblemKind::Raft.problem("stuck");
        let unknown = Problem { kind: "later".to_owned(), ..Problem::default() };

        assert_eq!(validate(vec![unknown, of_a_server, forged]).unwrap().problems, [genuine]);
    }

    #[test]
    fn report_with_too_many_problems_is_rejected() {
        let problem = ProblemKind::Disk.problem("full");
        let largest = validate(vec![problem.clone(); MAX_PROBLEMS]).unwrap();
        assert_eq!(largest.problems.len(), MAX_PER_KIND);
        assert!(validate(vec![problem; MAX_PROBLEMS + 1]).is_err());
    }
}
