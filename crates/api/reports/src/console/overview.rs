//! Summarizes a datacenter's health in one row: what is down, why, and since when.
//!
//! **Invariant**: the row's size is bounded, regardless of the catalog's size.

use std::cmp::Reverse;
use std::collections::BTreeMap;

use itertools::Itertools as _;

use herald_api::methods::failover::FailoverRecord;
use herald_api::methods::problems::ProblemList;
use herald_api::methods::{can_read_service, health_scopes, read_whole_catalog};
use herald_api::{MethodError, Permission, Read, Resource, Row, Viewer};
use herald_gossip::tags;
use herald_store::{Scope, State};
use herald_types::excerpt::ellipsize;
use herald_types::{
    Datacenter, Member, MemberStatus, NodeName, SERVERS_SERVICE, ServiceName, Status,
};
use herald_wire::{DatacenterRequest, Text, record};

use super::fault::{Fault, gist};
use super::health::{FaultsByService, ServiceHealth, count};
use super::history::{self, Change};
use super::quorum::Voter;
use super::visible::VisibleCatalog;

const MAX_CAUSES: usize = 20;
const MAX_FAILING_OVER: usize = 20;
const MAX_UNHEALTHY_SERVICES: usize = 200;
/// Maximum number of services named in a [`Cause`] or in the headline.
pub(super) const MAX_NAMED_SERVICES: usize = 3;
const MAX_RECENT_CHANGES: usize = 3;
/// Maximum bytes of check output in a recent change.
const MAX_RECENT_OUTPUT_BYTES: usize = 120;

// In `record!`, each field starts with its name on the wire. `=> omit_zero` leaves a field out of
// the JSON if it is zero or empty, and `=> time` writes Unix milliseconds as an RFC 3339 time in
// JSON.
record! {
    /// The health of a datacenter. A server computes it from the catalog, except for the first six
    /// fields, which the agent that receives the HTTP request fills in.
    Overview<'a>: Deserialize {
        "Headline" headline: String,
        "Status" status: Text<'a>,
        "Leader" leader: String,
        "Voters" voters: VoterCounts,
        "Servers" servers: Vec<Voter>,
        // What the agents report about themselves. It is missing if that is nothing.
        "Problems" problems: Option<ProblemList> [rpc_omit_zero] => omit_zero,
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
    VoterCounts: Deserialize {
        "Alive" alive: u64,
        "All" all: u64,
    }

    /// Counts services.
    ServiceCounts: Deserialize {
        "All" all: u64,
        "Down" down: u64,
        "Degraded" degraded: u64,
    }

    /// Counts instances. An instance is up unless it is critical, and troubled unless it is
    /// passing, so one with a warning counts as both.
    InstanceCounts: Deserialize {
        "All" all: u64,
        "Up" up: u64,
        "Troubled" troubled: u64,
        "Maintenance" maintenance: u64,
    }

    /// Counts nodes. A node is down if one of its own checks is critical.
    NodeCounts: Deserialize {
        "All" all: u64,
        "Down" down: u64,
    }

    /// A fault (the main reason for being unhealthy) that instances have in common. `Kind` is
    /// `node` if they are on the same unhealthy node, and `output` if their checks have the same
    /// output.
    Cause<'a>: Deserialize {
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
    AffectedService<'a>: Deserialize {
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

/// Returns the overview without the servers, for which the caller needs no `operator:read`.
#[derive(Debug)]
pub struct GetCatalogOverview;

impl Read for GetCatalogOverview {
    const METHOD: &'static str = "Internal.CatalogHealth";
    const FIELD: &'static str = "Overview";
    const LIST: bool = false;
    type Request<'a> = DatacenterRequest<'a>;
    type Row<'a> = Overview<'a>;

    fn new(_: &DatacenterRequest<'_>) -> Result<Self, MethodError> {
        Ok(Self)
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
        let overview = Overview::new(state, viewer);
        let (status, headline) = overview.summarize();
        std::iter::once(Overview { headline, status: status.as_str().into(), ..overview })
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
        let is_empty = !is_filtered
            && catalog.services().all(|service| service.name.as_str() == SERVERS_SERVICE);

        let node_faults: Vec<_> = catalog.nodes().filter_map(Fault::for_node).collect();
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
        let failing_over = services_failing_over(state, viewer, &unhealthy);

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
            is_empty,
            // Count before truncating, so that clients know how many causes are not listed.
            cause_count: count(&causes),
            causes: causes.into_iter().take(MAX_CAUSES).collect(),
            troubled: unhealthy.into_iter().take(MAX_UNHEALTHY_SERVICES).collect(),
            failing_over,
            recent: recent_changes(state, viewer),
            is_filtered,
            ..Self::default()
        }
    }

    /// Describes a datacenter whose servers have not bootstrapped yet, based on the gossip
    /// `members`.
    pub fn before_bootstrap(datacenter: &Datacenter, members: &[Member]) -> Self {
        let servers: Vec<_> = members
            .iter()
            .filter_map(tags::Server::from_member)
            .filter(|server| {
                server.datacenter == *datacenter && server.status == MemberStatus::Alive
            })
            .collect();
        let present = count(&servers);
        // Servers may disagree on `bootstrap_expect`; report the largest value.
        let expected = servers.iter().map(|server| u64::from(server.expect)).max().unwrap_or(0);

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
        self.leader = leader.map(|server| server.name.clone()).unwrap_or_default();
        self.voters = VoterCounts {
            alive: count(servers.iter().filter(|server| server.is_alive)),
            all: count(&servers),
        };
        self.servers = servers;
        if self.leader.is_empty() && !self.is_filtered {
            // Without a leader, failures are not written to the catalog, so use gossip's count.
            // That count includes hidden nodes, so it is only for a caller who may read all.
            self.nodes.down = self.nodes.down.max(failed).min(self.nodes.all);
        }

        let (status, headline) = match self.raft_outage() {
            Some(headline) => (Status::Critical, headline),
            None => self.summarize(),
        };
        self.status = status.as_str().into();
        self.headline = headline;
        if self.is_filtered {
            self.headline.push_str(" (this token may not read all services and nodes)");
        }
        self
    }
}

/// Lists the services that have a fault, starting with the smallest fraction of instances up.
fn unhealthy_services<'a>(
    catalog: VisibleCatalog<'a>,
    faults: &FaultsByService<'a>,
) -> Vec<ServiceHealth<'a>> {
    let mut rows = Vec::new();
    for (name, service_faults) in faults {
        if let Some(service) = catalog.service(name) {
            rows.push(ServiceHealth::new(catalog, service, service_faults));
        }
    }
    rows.sort_by(|left, right| {
        // Cross-multiply to compare the fractions without division.
        let by_fraction = (left.up * right.all).cmp(&(right.up * left.all));
        by_fraction.then_with(|| left.name.cmp(&right.name))
    });
    rows
}

/// Lists the services that have a failover policy, and that are not registered in this datacenter or
/// have no instance up. `unhealthy` is the result of [`unhealthy_services`].
fn services_failing_over<'a>(
    state: &'a State,
    viewer: &Viewer,
    unhealthy: &[ServiceHealth<'_>],
) -> Vec<FailoverRecord<'a>> {
    let catalog = VisibleCatalog::new(&state.catalog, viewer);
    let is_registered =
        |name: &str| name.parse::<ServiceName>().is_ok_and(|name| catalog.service(&name).is_some());
    let is_down = |name: &str| {
        // Services that are down sort first, so the search can stop early.
        let mut down = unhealthy.iter().take_while(|service| service.up == 0);
        down.any(|service| service.name.eq_ignore_ascii_case(name))
    };
    state
        .failovers
        .enabled()
        .filter(|(name, _)| !is_registered(name) || is_down(name))
        .filter(|(name, _)| can_read_service(viewer, name))
        .map(|(name, failover)| FailoverRecord::new(name, failover))
        .take(MAX_FAILING_OVER)
        .collect()
}

/// Returns the latest changes that the caller may read, with their output truncated.
fn recent_changes<'a>(state: &'a State, viewer: &Viewer) -> Vec<Change<'a>> {
    let visible = state.history.newest_first().filter(|entry| history::is_visible(entry, viewer));
    let mut changes = Vec::new();
    for entry in visible.take(MAX_RECENT_CHANGES) {
        let change = Change::new(entry, state, viewer);
        let output = ellipsize(&gist(&change.output), MAX_RECENT_OUTPUT_BYTES).into_owned();
        changes.push(Change { output: output.into(), summary: String::new(), ..change });
    }
    changes
}

/// Identical faults.
#[derive(Default)]
struct FaultGroup<'a, 'f> {
    faults: Vec<&'f Fault<'a>>,
    /// The service of each instance that has the fault.
    services: Vec<&'a ServiceName>,
}

/// Groups identical faults: critical ones first, then by number of instances.
fn group_causes<'a>(
    node_faults: &[Fault<'a>],
    instance_faults: &[(&'a ServiceName, Fault<'a>)],
) -> Vec<Cause<'a>> {
    let mut groups: BTreeMap<_, FaultGroup<'a, '_>> = BTreeMap::new();
    // A node's fault is a cause even if the node has no instances.
    for fault in node_faults {
        let group = groups.entry((fault.status, &fault.text, fault.node)).or_default();
        group.faults.push(fault);
    }
    for (service, fault) in instance_faults {
        let group = groups.entry((fault.status, &fault.text, fault.node)).or_default();
        group.faults.push(fault);
        group.services.push(*service);
    }

    // The sort is stable, so causes of equal rank stay ordered by text.
    groups
        .into_iter()
        .sorted_by_key(|((status, ..), group)| Reverse((*status, group.services.len())))
        .map(|((status, _, node), group)| Cause::from_group(status, node, &group))
        .collect()
}

impl<'a> Cause<'a> {
    /// Describes identical faults, which have this `status`. `node` is set if they are the fault of
    /// a node.
    fn from_group(status: Status, node: Option<&'a NodeName>, group: &FaultGroup<'a, '_>) -> Self {
        let instances_by_service = group.services.iter().copied().counts();
        let more = instances_by_service.len().saturating_sub(MAX_NAMED_SERVICES) as u64;
        // Name the services with the most affected instances, and break ties by name.
        let services = instances_by_service
            .into_iter()
            .k_smallest_by_key(MAX_NAMED_SERVICES, |&(name, instances)| (Reverse(instances), name))
            .map(|(name, instances)| AffectedService {
                name: name.as_str().into(),
                instances: instances as u64,
            })
            .collect();

        let kind = if node.is_some() { "node" } else { "output" };
        let since = group.faults.iter().filter_map(|fault| fault.since).min();
        Self {
            kind: kind.into(),
            node: node.map_or("", |name| name.as_str()).into(),
            text: Fault::common_text(group.faults.iter().copied()).into(),
            status: status.as_str().into(),
            is_maintenance: group.faults.iter().all(|fault| fault.is_maintenance),
            instances: group.services.len() as u64,
            since: since.unwrap_or_default().0,
            services,
            more,
        }
    }
}

impl Row for Overview<'_> {}
