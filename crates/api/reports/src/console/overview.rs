//! Summarizes a datacenter's health in one row: what is down, why, and since when.
//!
//! **Invariant**: the row's size is bounded, regardless of the catalog's size.

use std::cmp::Reverse;
use std::collections::BTreeMap;

use itertools::Itertools as _;

use herald_api::methods::failover::FailoverRecord;
use herald_api::methods::{can_read_service, health_scopes, read_whole_catalog};
use herald_api::{MethodError, Permission, Read, Resource, Row, Viewer};
use herald_gossip::tags;
use herald_store::{Scope, State};
use herald_types::excerpt::truncate_utf8;
use herald_types::{Datacenter, Member, MemberStatus, SERVERS_SERVICE, ServiceName, Status};
use herald_wire::{DatacenterRequest, Text, record};

use super::fault::Fault;
use super::health::{FaultsByService, ServiceHealth, count};
use super::history::{self, Change};
use super::quorum::Voter;
use super::visible::VisibleCatalog;

const MAX_CAUSES: usize = 20;
const MAX_UNHEALTHY_SERVICES: usize = 200;
/// Maximum number of services named in a [`Cause`] or in the headline.
const MAX_NAMED_SERVICES: usize = 3;
const MAX_RECENT_CHANGES: usize = 3;
/// Maximum bytes of check output in a recent change.
const MAX_RECENT_OUTPUT_BYTES: usize = 80;

// In `record!`, each field starts with its name on the wire. `=> omit_zero` leaves a field out of
// the JSON if it is zero or empty, and `=> time` writes Unix milliseconds as an RFC 3339 time in
// JSON.
record! {
    /// The health of a datacenter. A server computes it from the catalog, except for the first five
    /// fields, which the agent that receives the HTTP request fills in.
    Overview<'a> {
        "Headline" headline: String,
        "Status" status: Text<'a>,
        "Leader" leader: String,
        "Voters" voters: VoterCounts,
        "Servers" servers: Vec<Voter>,
        "Services" services: ServiceCounts,
        "Instances" instances: InstanceCounts,
        "Nodes" nodes: NodeCounts,
        // Whether only the servers themselves are registered.
        "Empty" is_empty: bool => omit_zero,
        "CauseCount" cause_count: u64,
        "Causes" causes: Vec<Cause<'a>>,
        // The services that are down or degraded, starting with the smallest fraction of instances
        // up.
        "Troubled" troubled: Vec<ServiceHealth<'a>>,
        // The services that other datacenters currently serve, because no local instance is up.
        "FailingOver" failing_over: Vec<FailoverRecord<'a>> => omit_zero,
        "Recent" recent: Vec<Change<'a>>,
        // Whether the token's rules could hide nodes or services. Those are neither listed nor counted.
        "Filtered" is_filtered: bool => omit_zero,
    }

    /// Counts the voting servers.
    VoterCounts {
        "Alive" alive: u64,
        "All" all: u64,
    }

    /// Counts services.
    ServiceCounts {
        "All" all: u64,
        "Down" down: u64,
        "Degraded" degraded: u64,
    }

    /// Counts instances. An instance is up unless it is critical, and troubled unless it is
    /// passing, so one with a warning counts as both.
    InstanceCounts {
        "All" all: u64,
        "Up" up: u64,
        "Troubled" troubled: u64,
        "Maintenance" maintenance: u64,
    }

    /// Counts nodes. A node is down if one of its own checks is critical.
    NodeCounts {
        "All" all: u64,
        "Down" down: u64,
    }

    /// A fault (the main reason for being unhealthy) that instances have in common. `Kind` is
    /// `node` if they are on the same unhealthy node, and `output` if their checks have the same
    /// output.
    Cause<'a> {
        "Kind" kind: Text<'a>,
        "Node" node: Text<'a> => omit_zero,
        "Text" text: Text<'a>,
        "Status" status: Text<'a>,
        "Maintenance" is_maintenance: bool [rpc_omit_zero] => omit_zero,
        "Instances" instances: u64,
        "Since" since: u64 => time,
        "Services" services: Vec<AffectedService<'a>>,
        // Number of affected services that are not listed.
        "More" more: u64,
    }

    /// A service, and how many of its instances have a fault.
    AffectedService<'a> {
        "Name" name: Text<'a>,
        "Instances" instances: u64,
    }
}

/// Returns the datacenter's overview.
#[derive(Debug)]
pub struct GetOverview;

impl Read for GetOverview {
    const METHOD: &'static str = "Internal.Overview";
    const FIELD: &'static str = "Overview";
    const LIST: bool = false;
    type Request<'a> = DatacenterRequest<'a>;
    type Row<'a> = Overview<'a>;

    fn new(_: &DatacenterRequest<'_>) -> Result<Self, MethodError> {
        Ok(Self)
    }

    /// The response names the datacenter's servers.
    fn required_permissions(&self) -> Vec<Permission<'_>> {
        vec![Resource::Operator.read("")]
    }

    fn row_permissions(&self) -> Vec<Permission<'_>> {
        read_whole_catalog()
    }

    fn scopes(&self, _: &State) -> Vec<impl Into<Scope>> {
        health_scopes()
    }

    fn rows<'a>(
        &'a self,
        state: &'a State,
        _: &'a Datacenter,
        viewer: &'a Viewer,
    ) -> impl Iterator<Item = Self::Row<'a>> {
        std::iter::once(Overview::new(state, viewer))
    }

    fn needs_full_catalog_from_consul(&self) -> bool {
        true
    }
}

impl<'a> Overview<'a> {
    fn new(state: &'a State, viewer: &'a Viewer) -> Self {
        let catalog = VisibleCatalog::new(&state.catalog, viewer);
        let is_filtered =
            !read_whole_catalog().into_iter().all(|needed| viewer.would_allow(needed));
        let node_faults = catalog.nodes().filter_map(Fault::for_node);
        let node_faults: Vec<_> = node_faults.collect();
        let instance_faults = Fault::all(catalog);
        let faults = || instance_faults.iter().map(|(_, fault)| fault);
        let all: u64 = catalog.services().map(|service| catalog.instance_count(service)).sum();
        let instances = InstanceCounts {
            all,
            up: all - count(faults().filter(|fault| fault.is_critical())),
            troubled: count(faults()),
            maintenance: count(faults().filter(|fault| fault.is_maintenance)),
        };
        let causes = group_causes(&node_faults, &instance_faults);
        let unhealthy = unhealthy_services(catalog, &instance_faults.into_iter().into_group_map());
        let down = count(unhealthy.iter().filter(|service| service.up == 0));
        // A service fails over if it is not registered in this datacenter or has no instance up.
        // Services that are down sort first in `unhealthy`, so the search can stop early.
        let failing_over = state.failovers.enabled().filter(|(name, _)| {
            let service = name.parse().ok().and_then(|name| catalog.service(&name));
            let is_down = |it: &ServiceHealth<'_>| it.up == 0 && it.name.eq_ignore_ascii_case(name);
            service.is_none() || unhealthy.iter().take_while(|it| it.up == 0).any(is_down)
        });
        let failing_over = failing_over
            .filter(|(name, _)| can_read_service(viewer, name))
            .map(FailoverRecord::new)
            .take(MAX_CAUSES)
            .collect();
        let mut service_names = catalog.services().map(|it| it.name.as_str());
        let entries = state.history.newest_first();
        let recent = entries.filter(|entry| history::is_visible(entry, viewer)).map(|entry| {
            let change = Change::new(entry, viewer);
            let output = truncate_utf8(&change.output, MAX_RECENT_OUTPUT_BYTES).to_owned();
            Change { output: output.into(), ..change }
        });
        Self {
            services: ServiceCounts {
                all: count(catalog.services()),
                down,
                degraded: count(&unhealthy) - down,
            },
            instances,
            nodes: NodeCounts {
                all: count(catalog.nodes()),
                down: count(node_faults.iter().filter(|fault| fault.is_critical())),
            },
            is_empty: !is_filtered && service_names.all(|name| name == SERVERS_SERVICE),
            // Count before truncating, so that clients know how many causes are not listed.
            cause_count: count(&causes),
            causes: causes.into_iter().take(MAX_CAUSES).collect(),
            troubled: unhealthy.into_iter().take(MAX_UNHEALTHY_SERVICES).collect(),
            failing_over,
            recent: recent.take(MAX_RECENT_CHANGES).collect(),
            is_filtered,
            ..Self::default()
        }
    }

    /// Describes a datacenter whose servers have not bootstrapped yet, based on the gossip
    /// `members`.
    pub fn before_bootstrap(datacenter: &Datacenter, members: &[Member]) -> Self {
        let servers = members.iter().filter_map(tags::Server::from_member);
        let servers =
            servers.filter(|it| it.datacenter == *datacenter && it.status == MemberStatus::Alive);
        let expected_counts = servers.map(|server| u64::from(server.expect)).collect_vec();
        // Servers may disagree on `bootstrap_expect`; report the largest value.
        let (present, expected) =
            (count(&expected_counts), expected_counts.iter().copied().max().unwrap_or(0));
        let headline = if present < expected {
            format!("No cluster yet: waiting for {expected} servers, {present} here")
        } else {
            "No cluster yet: see the server's log for what it is waiting for".to_owned()
        };
        Self { headline, status: Status::Critical.as_str().into(), ..Self::default() }
    }

    /// Adds the servers and the one-line headline. `failed` is the number of the datacenter's
    /// members that gossip reports as failed.
    #[must_use]
    pub fn with_voters(mut self, servers: Vec<Voter>, failed: u64) -> Self {
        let leader = servers.iter().find(|server| server.is_leader);
        self.leader = leader.map(|it| it.name.clone()).unwrap_or_default();
        self.voters = VoterCounts {
            alive: count(servers.iter().filter(|server| server.is_alive)),
            all: count(&servers),
        };
        self.servers = servers;
        if self.leader.is_empty() && !self.is_filtered {
            // Without a leader, failures are not written to the catalog, so use gossip's count. That
            // includes hidden nodes.
            self.nodes.down = self.nodes.down.max(failed).min(self.nodes.all);
        }
        let (status, mut headline) = self.summarize();
        if self.is_filtered {
            headline.push_str(" (this token may not read all services and nodes)");
        }
        (self.status, self.headline) = (status.as_str().into(), headline);
        self
    }

    /// Returns the datacenter's status and the headline.
    fn summarize(&self) -> (Status, String) {
        let (all, degraded) = (self.services.all, self.services.degraded);
        let lost_voters = self.voters.all - self.voters.alive;
        let critical = |headline: String| (Status::Critical, headline);
        let warning = |number: u64, noun: &str, problem: &str| {
            let subject = count_with_verb(number, noun);
            let headline = format!("No service is down, but {subject} {problem}");
            (Status::Warning, headline)
        };
        let stopped_servers = self.servers.iter().filter(|server| server.raft_stopped);
        let stopped_servers = stopped_servers.map(|server| &server.name).join(", ");
        // The headline names only the most severe problem.
        if !stopped_servers.is_empty() {
            let advice = "read the log there, then restart the agent";
            critical(format!("Raft has stopped on {stopped_servers}: {advice}"))
        } else if self.leader.is_empty() {
            critical("No leader: writes fail, DNS still works".to_owned())
        } else if self.services.down > 0 {
            let (down, failover) = (self.down_services(), self.failover_clause());
            critical(format!("{down} down{failover}"))
        } else if lost_voters > 0 {
            warning(lost_voters, "server", "not alive")
        } else if degraded > 0 {
            warning(degraded, "service", "degraded")
        } else if self.cause_count > 0 {
            // No instance has a fault at this point, so each cause is an unhealthy node.
            warning(self.cause_count, "node", "unhealthy")
        } else if self.is_empty {
            (Status::Passing, "Nothing is registered yet".to_owned())
        } else {
            (Status::Passing, format!("All {all} services are healthy"))
        }
    }

    /// Returns the part of the headline that follows the word "down", such as
    /// ` here; dc2 answers for web`. It is empty if no service has failed over.
    fn failover_clause(&self) -> String {
        let records = self.failing_over.iter();
        let failed_over = records.filter(|it| !it.answered_by.is_empty());
        let mut clauses = failed_over
            .take(MAX_NAMED_SERVICES)
            .map(|it| format!("{} answers for {}", it.answered_by, it.name));
        match clauses.join(", ") {
            empty if empty.is_empty() => empty,
            clauses => format!(" here; {clauses}"),
        }
    }

    /// Names the services that are down, followed by the verb: `a, b and 2 more are`.
    fn down_services(&self) -> String {
        let down = self.troubled.iter().filter(|service| service.up == 0);
        let names = down.map(|it| it.name.to_string());
        let mut names: Vec<_> = names.take(MAX_NAMED_SERVICES).collect();
        match self.services.down.saturating_sub(count(&names)) {
            0 => {}
            more => names.push(format!("{more} more")),
        }
        let last = names.pop().unwrap_or_default();
        if names.is_empty() {
            return format!("{last} is");
        }
        format!("{} and {last} are", names.join(", "))
    }
}

/// Formats a count with its noun and verb: `1 node is` or `2 nodes are`.
fn count_with_verb(count: u64, noun: &str) -> String {
    match count {
        1 => format!("1 {noun} is"),
        _ => format!("{count} {noun}s are"),
    }
}

/// Lists the services that have a fault, starting with the smallest fraction of instances up.
fn unhealthy_services<'a>(
    catalog: VisibleCatalog<'a>,
    faults: &FaultsByService<'a>,
) -> Vec<ServiceHealth<'a>> {
    let rows = faults.iter();
    let rows =
        rows.filter_map(|(name, it)| Some(ServiceHealth::new(catalog, catalog.service(name)?, it)));
    let mut rows: Vec<_> = rows.collect();
    rows.sort_by(|left, right| {
        // Cross-multiply to compare the fractions without division.
        let by_fraction = (left.up * right.all).cmp(&(right.up * left.all));
        by_fraction.then_with(|| left.name.cmp(&right.name))
    });
    rows
}

/// Groups identical faults: critical ones first, then by number of instances.
fn group_causes<'a>(
    node_faults: &[Fault<'a>],
    instance_faults: &[(&'a ServiceName, Fault<'a>)],
) -> Vec<Cause<'a>> {
    // A node's fault is a cause even if the node has no instances.
    let of_nodes = node_faults.iter().map(|fault| (None, fault));
    let of_instances = instance_faults.iter().map(|(name, it)| (Some(*name), it));
    let mut groups: BTreeMap<_, Vec<_>> = BTreeMap::new();
    for (service, fault) in of_nodes.chain(of_instances) {
        let key = (Reverse(fault.status), &fault.text, fault.node);
        groups.entry(key).or_default().push((service, fault));
    }
    let causes = groups.into_iter().map(|((status, _, node), group)| {
        let services = group.iter().filter_map(|(service, _)| *service).counts();
        let instances: usize = services.values().sum();
        let more = services.len().saturating_sub(MAX_NAMED_SERVICES) as u64;
        // Name the services with the most affected instances, and break ties by name. Each item is
        // a service name and its number of instances.
        let named =
            services.into_iter().k_smallest_by_key(MAX_NAMED_SERVICES, |it| (Reverse(it.1), it.0));
        let named = named.map(|(name, instances)| AffectedService {
            name: name.as_str().into(),
            instances: instances as u64,
        });
        let since = group.iter().filter_map(|(_, fault)| fault.since).min();
        let cause = Cause {
            kind: node.map_or("output", |_| "node").into(),
            node: node.map_or("", |name| name.as_str()).into(),
            text: Fault::common_text(group.iter().map(|(_, fault)| *fault)).into(),
            is_maintenance: group.iter().all(|(_, fault)| fault.is_maintenance),
            status: status.0.as_str().into(),
            instances: instances as u64,
            since: since.unwrap_or_default().0,
            services: named.collect(),
            more,
        };
        ((status, Reverse(instances)), cause)
    });
    // The sort is stable, so causes of equal rank stay ordered by text.
    let causes = causes.sorted_by_key(|(rank, _)| *rank);
    causes.map(|(_, cause)| cause).collect()
}

impl Row for Overview<'_> {}
