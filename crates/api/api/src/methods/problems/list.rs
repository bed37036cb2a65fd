//! Gathers the problems of a datacenter's agents from all its servers.

use std::time::Duration;

use futures_util::future::join_all;
use tokio::time::timeout;

use herald_store::State;
use herald_types::{Consistency, RequestContext};

use super::table::Table;
use crate::method::Write;
use crate::problem::{Problem, Problems};
use crate::server::Server;
use crate::wire::{decode, encode, record};
use crate::{Api, MethodError, Permission, Permissions, Resource};

/// Maximum number of listed problems of each kind, so that a problem of all agents hides no other.
const MAX_LISTED_PER_KIND: usize = 10;
/// Maximum size of a DNS name (RFC 1035 §2.3.4).
const MAX_NAME_BYTES: usize = 255;
/// How long a server waits for the others.
const PEER_TIMEOUT: Duration = Duration::from_secs(1);

record! {
    /// Asks for the problems that the caller may read.
    List {
        // If set, selects the problems that affect a service whose name is a label of this one.
        "DNSName" dns_name: String,
        // Whether to leave out what other servers know.
        "Local" is_local: bool,
    }

    /// Up to ten problems of each kind, sorted by kind and node, and the number of the others. The list
    /// is `Incomplete` if a live server has not responded.
    ProblemList: Deserialize {
        "Listed" listed: Vec<Problem>,
        "Omitted" omitted: u64,
        "Incomplete" is_incomplete: bool => omit_zero,
    }
}

impl Api {
    /// Returns this agent's own problems.
    pub fn problems(&self) -> &Problems {
        &self.config.problems
    }

    /// Lists the problems in the caller's datacenter, as far as the caller may read them. A
    /// `dns_name` selects those that keep its service out of the catalog.
    ///
    /// This needs no leader. It waits at most two seconds for the servers. If they run Consul, only
    /// this agent's own problems are listed.
    pub async fn list_problems(
        &self,
        caller: &RequestContext,
        dns_name: Option<&str>,
    ) -> ProblemList {
        let context = RequestContext {
            datacenter: caller.datacenter.clone(),
            consistency: Consistency::Stale,
            ..RequestContext::with_token(caller.token.clone())
        };
        let request = List { dns_name: dns_name.unwrap_or_default().to_owned(), is_local: false };

        let mut list = ProblemList::default();
        if !self.may_reach_consul(&context) {
            match timeout(2 * PEER_TIMEOUT, self.write(&context, request.clone())).await {
                Ok(gathered) => list.merge(gathered),
                Err(_) => list.is_incomplete = true,
            }
        }

        // This agent may have been unable to report its own.
        let own = self.problems().list();
        if !own.is_empty()
            && !self.is_remote(&context)
            && let Ok(permissions) = self.authorize(&context, &[]).await
        {
            // The problems that do not fit have most likely been counted already.
            let omitted = list.omitted;
            for problem in own.iter().filter(|problem| request.selects(problem, &permissions)) {
                list.add(problem);
            }
            list.omitted = omitted;
        }
        list
    }
}

impl ProblemList {
    /// Returns the number of problems, including those that are not listed.
    pub fn count(&self) -> u64 {
        self.omitted.saturating_add(self.listed.len() as u64)
    }

    /// Returns whether it is certain that no agent reports a problem.
    pub fn is_clear(&self) -> bool {
        self.count() == 0 && !self.is_incomplete
    }

    /// Adds the reply of a server.
    fn merge(&mut self, reply: Result<Self, MethodError>) {
        match reply {
            Ok(other) => {
                self.omitted += other.omitted;
                self.is_incomplete |= other.is_incomplete;
                for problem in &other.listed {
                    self.add(problem);
                }
            }
            // Such a server accepts no reports either.
            Err(error) if error.is_unknown_method() => {}
            Err(_) => self.is_incomplete = true,
        }
    }

    /// Adds a problem, unless it is listed. Two servers have it after its agent has moved.
    fn add(&mut self, problem: &Problem) {
        let Err(position) = self.listed.binary_search_by_key(&sort_key(problem), sort_key) else {
            return;
        };
        let kind_start = self.listed.partition_point(|other| other.kind < problem.kind);
        let kind_end = self.listed.partition_point(|other| other.kind <= problem.kind);
        if kind_end - kind_start >= MAX_LISTED_PER_KIND {
            self.omitted += 1;
            if position == kind_end {
                return;
            }
            self.listed.remove(kind_end - 1);
        }
        self.listed.insert(position, problem.clone());
    }
}

fn sort_key(problem: &Problem) -> [&str; 3] {
    [&problem.kind, &problem.node, &problem.text]
}

/// Returns whether the caller may read why entries are refused. The error may name any service or node.
fn may_read_entries(permissions: &Permissions) -> bool {
    permissions.would_allow(Resource::Service.read_all())
        && permissions.would_allow(Resource::Node.read_all())
}

fn may_read_others(permissions: &Permissions) -> bool {
    permissions.would_allow(Resource::Operator.read(""))
}

impl List {
    /// Returns whether to list the problem of a client agent.
    fn selects(&self, problem: &Problem, permissions: &Permissions) -> bool {
        permissions.would_allow(Resource::Node.read(&problem.node))
            && self.selects_on_visible_node(problem, permissions)
    }

    fn selects_on_visible_node(&self, problem: &Problem, permissions: &Permissions) -> bool {
        let is_readable = if problem.is_about_entries() {
            may_read_entries(permissions)
        } else {
            may_read_others(permissions)
        };
        let is_requested = self.dns_name.is_empty()
            || problem.services.iter().any(|service| has_label(&self.dns_name, service));
        is_readable && is_requested
    }

    /// Returns the replies of the other servers.
    async fn fetch_from_peers(
        self,
        server: &Server,
        context: &RequestContext,
    ) -> Vec<Result<ProblemList, MethodError>> {
        let Some(peers) = &server.peers else {
            return Vec::new();
        };
        let context = RequestContext {
            deadline: Some(PEER_TIMEOUT),
            consistency: Consistency::Stale,
            ..RequestContext::with_token(context.token.clone())
        };
        let request = encode(&Self { is_local: true, ..self });
        let call = |address| peers.read_at(address, &context, Self::METHOD, &request);
        let replies = join_all(peers.addresses().into_iter().map(call)).await;
        replies.into_iter().map(|reply| Ok(decode(&reply?)?)).collect()
    }
}

/// Returns whether `wanted` is a label of the DNS name `name`, ignoring case and the label's
/// leading underscores.
pub fn has_label(name: &str, wanted: &str) -> bool {
    name.split('.').any(|label| label.trim_start_matches('_').eq_ignore_ascii_case(wanted))
}

/// This changes nothing. It is a `Write` because a `Read` sees only the replicated state.
impl Write for List {
    const METHOD: &'static str = "Problems.List";
    const CHANGES_STATE: bool = false;

    type Request<'a> = Self;
    type Reply = ProblemList;

    fn new(request: Self) -> Result<Self, MethodError> {
        if request.dns_name.len() > MAX_NAME_BYTES {
            let text = format!("Invalid DNS name: it has more than {MAX_NAME_BYTES} bytes");
            return Err(MethodError::Invalid(text));
        }
        Ok(request)
    }

    fn encode_request(&self) -> Vec<u8> {
        encode(self)
    }

    fn required_permissions<'a>(&'a self, _: &'a State) -> Vec<Permission<'a>> {
        Vec::new()
    }

    async fn run(
        self,
        server: &Server,
        context: &RequestContext,
    ) -> Result<ProblemList, MethodError> {
        let permissions = server.authorize(context, &[]).await?;
        let mut list = ProblemList::default();
        // A stranger must not make all servers scan their tables.
        if !may_read_entries(&permissions) && !may_read_others(&permissions) {
            return Ok(list);
        }
        for problem in server.config.problems.list() {
            // `operator:read` shows the names of the servers, so they need no `node:read`.
            if self.selects_on_visible_node(&problem, &permissions) {
                list.add(&problem);
            }
        }
        server.unreplicated_state::<Table>().for_each(|problem| {
            if self.selects(problem, &permissions) {
                list.add(problem);
            }
        });

        if !self.is_local {
            for other in self.fetch_from_peers(server, context).await {
                list.merge(other);
            }
        }
        Ok(list)
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::problem::ProblemKind;

    fn problem(kind: ProblemKind, number: u32) -> Problem {
        Problem { node: format!("n{number:03}"), ..kind.problem("text") }
    }

    #[test]
    fn problem_of_all_agents_hides_no_other() {
        let mut list = ProblemList::default();
        list.add(&problem(ProblemKind::Raft, 500));
        for number in (0..50).rev().chain(50..100) {
            list.add(&problem(ProblemKind::DnsToken, number));
        }
        list.add(&problem(ProblemKind::Disk, 600));

        let mut expected = vec![problem(ProblemKind::Disk, 600)];
        expected.extend((0..10).map(|number| problem(ProblemKind::DnsToken, number)));
        expected.push(problem(ProblemKind::Raft, 500));
        assert_eq!(list, ProblemList { listed: expected, omitted: 90, is_incomplete: false });
    }

    #[test]
    fn problem_that_two_servers_have_counts_once() {
        let mut list = ProblemList::default();
        list.add(&problem(ProblemKind::Disk, 1));
        list.add(&problem(ProblemKind::Disk, 1));
        assert_eq!(list.count(), 1);
    }

    #[test]
    fn server_that_does_not_respond_makes_the_list_incomplete() {
        let mut list = ProblemList::default();
        list.merge(Err(MethodError::from_server("rpc: can't find service Problems.List")));
        assert!(list.is_clear());

        list.merge(Err(MethodError::NoServers));
        list.merge(Ok(ProblemList::default()));
        assert!(!list.is_clear());
    }
}
