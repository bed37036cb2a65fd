//! Who calls whom: the leader's table of all agents' callers, and the RPC methods that write and read
//! it. The table is not replicated. An agent that meets a new leader reports everything again.

use std::cmp::Reverse;
use std::collections::{BTreeMap, BTreeSet};
use std::net::IpAddr;

use quick_cache::unsync::Cache;
use tokio::sync::Mutex;

use herald_api::{Api, MethodError, Permission, Permissions, Resource, Server, TokenKind, Write};
use herald_runtime::clock;
use herald_store::State;
use herald_store::catalog::state::{AddressOwner, Catalog};
use herald_types::{NodeName, RequestContext, ServiceName, is_localhost};
use herald_wire::callers::{MAX_REPORT_ROWS, Report, Reported, Table};
use herald_wire::{decode, encode, record};

/// Maximum number of agents, callers and listed callers on the leader.
const MAX_AGENTS: usize = 16_384;
const MAX_CALLERS: usize = 131_072;
const MAX_LISTED: usize = 1_000;

const MAX_LIFETIME_MILLIS: u64 = 3_600_000;
/// Maximum size of a name, each byte of which may be escaped as four.
const MAX_NAME_BYTES: usize = 1_024;

/// Maximum number of services that are named for one caller.
const MAX_SERVICES: usize = 8;

record! {
    /// Asks for the callers of a service or of all services, or for those of names that do not exist.
    List {
        "Service" service: String,
        "Missing" is_missing: bool,
    }

    /// The callers that the agents have counted, the most recent first.
    CallerList {
        "Callers" callers: Vec<Caller>,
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
    Caller {
        "Name" name: String,
        "Client" client: String,
        "Node" node: String,
        "Services" services: Vec<String>,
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
    /// The queries and the time of the last one, by name, client and agent.
    callers: Table<(String, IpAddr, NodeName), (u64, u64)>,
}

/// An agent that counts. Times are milliseconds since the Unix epoch.
#[derive(Debug)]
struct Reporter {
    since: u64,
    expires: u64,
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

/// Sends this agent's `report` to the leader, with the agent's token. Returns the ID of the leader's
/// table, which is never 0.
///
/// # Errors
/// There is no leader, it does not know the method, or the agent's token may not write its node.
pub async fn submit(api: &Api, report: Report) -> Result<u64, MethodError> {
    let context = api.own_context(TokenKind::Agent);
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
        let is_valid = |it: &Reported| {
            it.name.len() <= MAX_NAME_BYTES
                && it.name.bytes().all(|it| it.is_ascii() && !it.is_ascii_control())
        };
        let is_valid = report.rows.len() <= MAX_REPORT_ROWS && report.rows.iter().all(is_valid);
        is_valid.then_some(Self(report)).ok_or_else(|| {
            MethodError::Invalid(
                "Invalid report: too many rows, or a name that is not escaped".to_owned(),
            )
        })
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
            .map_err(|it| MethodError::Invalid(format!("Invalid report: {it}")))?;
        let totals = server.unreplicated_state::<Mutex<Totals>>();
        let (mut totals, now) = (totals.lock().await, clock::timestamp().0);
        let expires = now + report.lifetime.min(MAX_LIFETIME_MILLIS);
        totals.agents.insert(
            node.clone(),
            Reporter { since: report.since.min(now), expires, is_incomplete: report.is_incomplete },
        );
        for row in report.rows {
            if let Ok(client) = row.client.parse() {
                totals.callers.part(row.is_missing).insert(
                    (row.name, client, node.clone()),
                    (row.queries, row.last_seen.min(now)),
                );
            }
        }
        Ok(totals.id)
    }
}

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
        let (permissions, catalog) =
            (server.authorize(context, &[]).await?, server.reader.catalog());
        // Lists take turns, so that many of them cannot occupy many threads.
        let mut totals = server.unreplicated_state::<Mutex<Totals>>().lock_owned().await;
        let list =
            tokio::task::spawn_blocking(move || self.list(&mut totals, &catalog, &permissions));
        // This fails only while the server is stopping.
        Ok(list.await.unwrap_or_default())
    }
}

impl List {
    /// Adds up the counts of those agents whose log the caller may read.
    fn list(
        &self,
        totals: &mut Totals,
        catalog: &Catalog,
        permissions: &Permissions,
    ) -> CallerList {
        let may_read = |agent: &NodeName| permissions.allows(Resource::Agent.read(agent.as_str()));
        if !totals.agents.iter().any(|(agent, _)| may_read(agent)) {
            return CallerList::default();
        }
        // DNS also finds a service under its name with `-` in place of `_`.
        let service = self.service.to_ascii_lowercase();
        let spellings = [service.replace('_', "-"), service];
        let mut sums = BTreeMap::<_, (u64, u64)>::new();
        for ((name, client, agent), (queries, last_seen)) in
            totals.callers.part(self.is_missing).iter()
        {
            if (self.service.is_empty() || spellings.contains(name)) && may_read(agent) {
                // A client on loopback is a different one at each agent, unless the catalog says whose it is.
                let is_local = client.is_loopback()
                    && (is_localhost(*client) || owner_of(catalog, *client, permissions).is_none());
                let sum = sums.entry((name, client, is_local.then_some(agent))).or_default();
                *sum = (sum.0.saturating_add(*queries), sum.1.max(*last_seen));
            }
        }
        let mut sums: Vec<_> = sums.into_iter().collect();
        sums.sort_by_key(|(_, (_, last_seen))| Reverse(*last_seen));
        let callers =
            sums.iter().take(MAX_LISTED).map(|((name, client, agent), (queries, last_seen))| {
                let (node, services) = identify(catalog, **client, *agent, permissions);
                Caller {
                    name: (*name).clone(),
                    client: client.to_string(),
                    node: node.unwrap_or_default(),
                    services: services.into_iter().take(MAX_SERVICES).collect(),
                    queries: *queries,
                    last_seen: *last_seen,
                }
            });
        let now = clock::timestamp().0;
        let agents =
            || totals.agents.iter().filter(|(agent, it)| may_read(agent) && now < it.expires);
        CallerList {
            callers: callers.collect(),
            omitted: sums.len().saturating_sub(MAX_LISTED) as u64,
            is_incomplete: totals.callers.is_full() || agents().any(|(_, it)| it.is_incomplete),
            agents: agents().count() as u64,
            since: agents().map(|(_, it)| it.since).max().unwrap_or(0),
        }
    }
}

fn can_read_node(permissions: &Permissions, name: &NodeName) -> bool {
    permissions.allows(Resource::Node.read(name.as_str()))
}

fn can_read_service(permissions: &Permissions, name: &ServiceName) -> bool {
    permissions.allows(Resource::Service.read(name.as_str()))
}

fn owner_of(catalog: &Catalog, ip: IpAddr, permissions: &Permissions) -> Option<AddressOwner> {
    catalog.visible_owner_of(
        ip,
        |name| can_read_node(permissions, name),
        |name| can_read_service(permissions, name),
    )
}

/// Returns the node of a client, and the services that may have sent its queries, as far as they are
/// readable with `permissions`. `agent` is set for a client on that agent's own machine.
fn identify(
    catalog: &Catalog,
    client: IpAddr,
    agent: Option<&NodeName>,
    permissions: &Permissions,
) -> (Option<String>, BTreeSet<String>) {
    let owner = match agent {
        Some(name) => can_read_node(permissions, name).then(|| AddressOwner::Node(name.clone())),
        None => owner_of(catalog, client, permissions),
    };
    match owner {
        Some(AddressOwner::Service(name)) => {
            let node = catalog
                .service(&name)
                .into_iter()
                .flat_map(|service| service.instances())
                .filter(|instance| instance.service.address.ip() == Some(client))
                .find(|instance| can_read_node(permissions, &instance.node))
                .map(|instance| instance.node.to_string());
            (node, [name.to_string()].into())
        }
        Some(AddressOwner::Node(name)) => {
            let services = catalog
                .node(&name)
                .into_iter()
                .flat_map(|node| node.instances())
                .filter(|instance| can_read_service(permissions, &instance.service.name))
                .map(|instance| instance.service.name.to_string());
            (Some(name.to_string()), services.collect())
        }
        None => (None, BTreeSet::new()),
    }
}
