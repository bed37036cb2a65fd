//! Who calls whom. A *caller* is a client that queries DNS for a name; each agent counts its
//! callers and reports them to the leader. This module has the leader's table, and the RPC methods
//! that write and read it. The table is not replicated. An agent that meets a new leader reports
//! everything again.

mod clients;
mod graph;

use std::cmp::Reverse;
use std::collections::BTreeMap;
use std::net::IpAddr;

use itertools::Itertools as _;
use quick_cache::unsync::Cache;
use tokio::sync::Mutex;

use herald_api::{Api, MethodError, Permission, Permissions, Resource, Server, TokenKind, Write};
use herald_runtime::clock;
use herald_runtime::task::spawn_blocking;
use herald_store::State;
use herald_store::catalog::state::Catalog;
use herald_types::{NodeName, RequestContext, is_localhost};
use herald_wire::callers::{MAX_REPORT_ROWS, Report, Reported, Table};
use herald_wire::{decode, encode, record};

use self::clients::{QueryCount, SumKey, identify, owner_of};
pub use self::graph::Edge;

/// Maximum number of agents in the leader's table.
const MAX_AGENTS: usize = 16_384;
/// Maximum number of callers in the leader's table.
const MAX_CALLERS: usize = 131_072;
/// Maximum number of callers in a response.
const MAX_LISTED: usize = 1_000;
/// Maximum number of edges in a response.
const MAX_EDGES: usize = 10_000;

/// Maximum time for which an agent counts as reporting after its last report.
const MAX_LIFETIME_MILLIS: u64 = 3_600_000;
/// Maximum size of a reported name. A DNS name has up to 255 bytes, and escaping may turn each into
/// four.
const MAX_NAME_BYTES: usize = 1_024;

/// Maximum number of services that are named for one caller.
const MAX_SERVICES: usize = 8;

record! {
    /// Asks for the callers of a service or of all services, or for those of names that do not exist.
    List {
        "Service" service: String,
        "Missing" is_missing: bool,
        // Asks for `Edges` instead of `Callers`.
        "Graph" is_graph: bool [rpc_omit_zero],
    }

    /// The callers that the agents have counted, the most recent first.
    CallerList: Deserialize {
        "Callers" callers: Vec<Caller>,
        "Edges" edges: Vec<Edge> [rpc_omit_zero] => omit_zero,
        // How many more there are.
        "Omitted" omitted: u64,
        // Whether callers may be missing, because a table was full.
        "Incomplete" is_incomplete: bool,
        // The agents that are reporting, and when the last of them began to count.
        "Agents" agents: u64,
        "Since" since: u64 => time,
    }

    /// One client's queries for one name, at all agents. The node and the services are those that have its
    /// address.
    Caller: Deserialize {
        "Name" name: String,
        "Client" client: String,
        "Node" node: String,
        "Services" services: Vec<String>,
        // How many more services there are.
        "OmittedServices" omitted_services: u64 [rpc_omit_zero] => omit_zero,
        "Queries" queries: u64,
        "LastSeen" last_seen: u64 => time,
    }
}

/// What the agents have reported to this server.
#[derive(Debug)]
struct Totals {
    /// Tells agents whether this is the table that has their earlier reports. Never 0.
    id: u64,
    agents: Cache<NodeName, Reporter>,
    callers: Table<CallerKey, QueryCount>,
}

/// Identifies one client's queries for one name, at one agent.
#[derive(Debug, PartialEq, Eq, Hash)]
struct CallerKey {
    name: String,
    client: IpAddr,
    agent: NodeName,
}

/// An agent that reports its callers. Times are milliseconds since the Unix epoch.
#[derive(Debug)]
struct Reporter {
    /// When the agent began to count.
    since: u64,
    /// When the agent no longer counts as reporting, unless it reports again.
    expires: u64,
    /// Whether the agent may have missed callers, for example because its own table was full.
    is_incomplete: bool,
}

impl Default for Totals {
    fn default() -> Self {
        Self {
            id: rand::random_range(1..1 << 62),
            agents: Cache::new(MAX_AGENTS),
            callers: Table::new(MAX_CALLERS),
        }
    }
}

impl Totals {
    /// Stores a report of `agent`. Its counts are totals, which replace those of earlier reports.
    fn store(&mut self, agent: &NodeName, report: Report) {
        let now = clock::timestamp().0;
        let reporter = Reporter {
            since: report.since.min(now),
            expires: now + report.lifetime.min(MAX_LIFETIME_MILLIS),
            is_incomplete: report.is_incomplete,
        };
        self.agents.insert(agent.clone(), reporter);

        for row in report.rows {
            let Ok(client) = row.client.parse() else {
                continue;
            };
            let key = CallerKey { name: row.name, client, agent: agent.clone() };
            let count = QueryCount { queries: row.queries, last_seen: row.last_seen.min(now) };
            self.callers.part(row.is_missing).insert(key, count);
        }
    }
}

/// Sends this agent's `report` to the leader, with the agent's token. Returns the ID of the leader's
/// table, which is never 0.
///
/// # Errors
/// There is no leader, it does not know the method, or the agent's token may not write its node.
pub async fn submit(api: &Api, report: Report) -> Result<u64, MethodError> {
    let context = api.own_context(TokenKind::Agent);
    if api.may_reach_consul(&context) {
        // They would log each call as an error.
        return Err(MethodError::invalid("Consul's servers do not collect callers"));
    }
    api.write(&context, Submit(report)).await
}

/// Adds an agent's report to the leader's table.
#[derive(Debug)]
pub(crate) struct Submit(Report);

impl Write for Submit {
    const METHOD: &'static str = "Callers.Report";
    const CHANGES_STATE: bool = false;

    type Request<'a> = Report;
    type Reply = u64;

    fn new(report: Report) -> Result<Self, MethodError> {
        if report.rows.len() > MAX_REPORT_ROWS || !report.rows.iter().all(has_valid_name) {
            return Err(MethodError::invalid(
                "Invalid report: too many rows, or a name that is not escaped",
            ));
        }
        Ok(Self(report))
    }

    fn encode_request(&self) -> Vec<u8> {
        encode(&self.0)
    }

    fn required_permissions<'a>(&'a self, _: &'a State) -> Vec<Permission<'a>> {
        vec![Resource::Node.write(&self.0.node)]
    }

    async fn run(self, server: &Server, context: &RequestContext) -> Result<u64, MethodError> {
        let Self(report) = self;
        if let Some(reply) = server.call_leader(context, Self::METHOD, || encode(&report)).await? {
            return Ok(decode(&reply)?);
        }

        let node: NodeName = report
            .node
            .parse()
            .map_err(|error| MethodError::Invalid(format!("Invalid report: {error}")))?;
        let mut totals = server.unreplicated_state::<Mutex<Totals>>().lock_owned().await;
        totals.store(&node, report);
        Ok(totals.id)
    }
}

/// This changes nothing. It is a `Write` because it runs on the leader's in-memory table, whereas a
/// `Read` sees only the replicated state.
impl Write for List {
    const METHOD: &'static str = "Callers.List";
    const CHANGES_STATE: bool = false;

    type Request<'a> = Self;
    type Reply = CallerList;

    fn new(request: Self) -> Result<Self, MethodError> {
        Ok(request)
    }

    fn encode_request(&self) -> Vec<u8> {
        encode(self)
    }

    fn required_permissions<'a>(&'a self, _: &'a State) -> Vec<Permission<'a>> {
        // Any token may list. `list` leaves out what the token may not read.
        Vec::new()
    }

    async fn run(
        self,
        server: &Server,
        context: &RequestContext,
    ) -> Result<CallerList, MethodError> {
        if let Some(reply) = server.call_leader(context, Self::METHOD, || encode(&self)).await? {
            return Ok(decode(&reply)?);
        }

        let permissions = server.authorize(context, &[]).await?;
        let catalog = server.reader.catalog();
        // Lock before spawning, so that concurrent lists cannot occupy many threads.
        let mut totals = server.unreplicated_state::<Mutex<Totals>>().lock_owned().await;
        let list = spawn_blocking(move || self.list(&mut totals, &catalog, &permissions));
        // This fails only while the server is stopping.
        Ok(list.await.unwrap_or_default())
    }
}

impl List {
    /// Adds up the counts of the agents for which `permissions` include `agent:read`.
    fn list(
        &self,
        totals: &mut Totals,
        catalog: &Catalog,
        permissions: &Permissions,
    ) -> CallerList {
        if !totals.agents.iter().any(|(agent, _)| can_read_agent(permissions, agent)) {
            return CallerList::default();
        }

        let sums = self.sum_counts(&mut totals.callers, catalog, permissions);
        let rows = if self.is_graph {
            let mut edges = graph::edges(&sums, catalog, permissions);
            let omitted = edges.len().saturating_sub(MAX_EDGES) as u64;
            edges.truncate(MAX_EDGES);
            CallerList { edges, omitted, ..CallerList::default() }
        } else {
            most_recent(sums, catalog, permissions)
        };

        let now = clock::timestamp().0;
        let reporters: Vec<&Reporter> = totals
            .agents
            .iter()
            .filter(|(agent, reporter)| {
                let is_alive = catalog.node(agent).is_some_and(|node| !node.has_failed());
                can_read_agent(permissions, agent) && is_alive && now < reporter.expires
            })
            .map(|(_, reporter)| reporter)
            .collect();
        CallerList {
            is_incomplete: totals.callers.is_service_part_full()
                || reporters.iter().any(|reporter| reporter.is_incomplete),
            agents: reporters.len() as u64,
            since: reporters.iter().map(|reporter| reporter.since).max().unwrap_or(0),
            ..rows
        }
    }

    /// Adds up the counts of the requested names over all readable agents.
    fn sum_counts<'a>(
        &self,
        callers: &'a mut Table<CallerKey, QueryCount>,
        catalog: &Catalog,
        permissions: &Permissions,
    ) -> BTreeMap<SumKey<'a>, QueryCount> {
        // DNS also finds a service under its name with `-` in place of `_`.
        let service = self.service.to_ascii_lowercase();
        let spellings = [service.replace('_', "-"), service];

        let mut sums: BTreeMap<SumKey<'a>, QueryCount> = BTreeMap::new();
        for (key, count) in callers.part(self.is_missing).iter() {
            let is_requested = self.service.is_empty() || spellings.contains(&key.name);
            if !is_requested || !can_read_agent(permissions, &key.agent) {
                continue;
            }
            // A loopback address stands for a different client at each agent, unless it belongs to
            // a node or a service in the catalog. `127.0.0.1` and `::1` never identify such an
            // owner.
            let client = key.client;
            let is_local = client.is_loopback()
                && (is_localhost(client) || owner_of(catalog, client, permissions).is_none());
            let local_agent = is_local.then_some(&key.agent);

            let sum = sums.entry(SumKey { name: &key.name, client, local_agent }).or_default();
            sum.queries = sum.queries.saturating_add(count.queries);
            sum.last_seen = sum.last_seen.max(count.last_seen);
        }
        sums
    }
}

/// Lists the most recent callers.
fn most_recent(
    sums: BTreeMap<SumKey<'_>, QueryCount>,
    catalog: &Catalog,
    permissions: &Permissions,
) -> CallerList {
    let omitted = sums.len().saturating_sub(MAX_LISTED) as u64;
    let callers = sums
        .into_iter()
        .sorted_by_key(|(_, sum)| Reverse(sum.last_seen))
        .take(MAX_LISTED)
        .map(|(key, sum)| Caller::from_sum(&key, sum, catalog, permissions))
        .collect();
    CallerList { callers, omitted, ..CallerList::default() }
}

impl Caller {
    fn from_sum(
        key: &SumKey<'_>,
        sum: QueryCount,
        catalog: &Catalog,
        permissions: &Permissions,
    ) -> Self {
        let (node, services) = identify(catalog, key.client, key.local_agent, permissions);
        Self {
            name: key.name.to_owned(),
            client: key.client.to_string(),
            node: node.unwrap_or_default(),
            omitted_services: services.len().saturating_sub(MAX_SERVICES) as u64,
            services: services.into_iter().take(MAX_SERVICES).collect(),
            queries: sum.queries,
            last_seen: sum.last_seen,
        }
    }
}

/// Returns whether the name is within the size limit and consists of printable ASCII.
fn has_valid_name(row: &Reported) -> bool {
    row.name.len() <= MAX_NAME_BYTES
        && row.name.bytes().all(|byte| byte.is_ascii() && !byte.is_ascii_control())
}

fn can_read_agent(permissions: &Permissions, name: &NodeName) -> bool {
    permissions.allows(Resource::Agent.read(name.as_str()))
}
