//! Determines which rule a name falls under, and what the name refers to. A rule is one of the
//! forms of name that DNS answers, such as a service name or a reverse name.

use itertools::Itertools;

use herald_runtime::clock;
use herald_store::Reader;
use herald_store::catalog::Catalog;
use herald_store::catalog::state::AddressOwner;
use herald_types::NodeName;

use super::answers::UPSTREAM_TIMEOUT;
use super::routing::{self, Routed};
use super::{CLIENT_ADDRESS, Ttl, describe_ttl, truncate};
use crate::answer::instances::lookup::{self, NameMeaning, NoMatch};
use crate::answer::prepared;
use crate::answer::query_name::{
    DatacenterMatch, QueryName, QueryNameError, ServiceQuery, datacenter_label,
};
use crate::answer::records::reverse::{self, ReverseName};
use crate::answer::state::{Context, WorkerState};
use crate::config::settings::{Settings, Zone, ZoneMatch};
use crate::upstream::{PreparedQueryCall, Upstream};
use crate::wire::encode::{Rcode, rtype};
use crate::wire::name::{DottedName, Name};

/// The meaning reported for a name that needs the catalog, while none is loaded.
const NOT_LOADED: &str = "not known: this agent has not loaded the catalog yet";

/// The rule that matched a name, with its details.
#[derive(Debug, Default)]
pub(super) struct Rule {
    pub(super) routed: Routed,
    /// The rule's short name, such as "service".
    pub(super) keyword: &'static str,
    /// What the name refers to, in words.
    pub(super) meaning: String,
    pub(super) service: Option<NamedService>,
    pub(super) node: Option<String>,
    /// The name of a prepared query that [`run_prepared_query`] has yet to execute.
    pub(super) query: Option<String>,
    pub(super) ttl: Option<Ttl>,
    pub(super) notes: Vec<String>,
}

/// The service that a name refers to, even if no instance has the name's tags.
#[derive(Debug)]
pub(super) struct NamedService {
    /// The name as registered.
    pub(super) name: String,
    /// The tags that an instance must all have, in lower case.
    pub(super) tags: Vec<String>,
    /// The port that an instance must have, in lower case.
    pub(super) port: Option<Box<[u8]>>,
    /// Whether the name has no `service` label, so that only SRV records exist.
    pub(super) implied: bool,
}

impl Rule {
    fn new(keyword: &'static str, meaning: impl Into<String>) -> Self {
        Self { keyword, meaning: meaning.into(), ..Self::default() }
    }

    fn with_node_ttl(mut self, settings: &Settings) -> Self {
        self.ttl = Some(describe_ttl(settings.node_ttl, "dns_config.node_ttl"));
        self
    }

    /// Sets the TTL of a negative answer, whose only record is the SOA.
    fn with_negative_ttl(mut self, settings: &Settings) -> Self {
        self.ttl = Some(super::negative_ttl(settings));
        self
    }
}

/// Finds the rule for `name`. `catalog` is `None` until this agent has loaded it.
pub(super) fn find(
    context: &Context<'_>,
    worker_state: &mut WorkerState,
    catalog: Option<&Catalog>,
    name: &Name,
) -> Rule {
    let settings = context.settings;
    match settings.match_zone(name) {
        ZoneMatch::External if settings.has_recursors() => {
            Rule::new("outside", "in none of herald's zones: the recursors answer it")
        }
        ZoneMatch::External => {
            let zones = settings.catalog_zones().map(dotted_name).join(" and ");
            let meaning = format!("not below {zones}, arpa. or a static zone");
            Rule::new("outside", meaning)
        }
        ZoneMatch::Static => {
            let zone_start = settings.static_zone_label(name).unwrap_or(0);
            let zone = dotted_name(name.suffix(zone_start));
            let meaning = format!("answered from the zone {zone} that was loaded from a file");
            Rule::new("static zone", meaning)
        }
        ZoneMatch::Reverse(zone)
            if settings.has_recursors() && reverse::is_for_recursors(name, zone, context.qtype) =>
        {
            Rule::new("reverse", "not a complete address: the recursors answer it")
        }
        ZoneMatch::Reverse(zone) => {
            reverse_name(settings, worker_state, catalog.is_some(), name, zone)
        }
        ZoneMatch::Catalog(zone) => catalog_name(context, worker_state, catalog, name, zone),
    }
}

/// Finds the rule for a name below `domain` or `alt_domain`.
fn catalog_name(
    context: &Context<'_>,
    worker_state: &mut WorkerState,
    catalog: Option<&Catalog>,
    name: &Name,
    zone: &Zone,
) -> Rule {
    let settings = context.settings;
    let zone_start = name.label_count() - zone.label_count;
    let datacenter = datacenter_label(name, zone_start);
    let is_known_datacenter = worker_state.datacenters.contains(datacenter);
    let query_name = match QueryName::parse(name, zone_start, settings) {
        (_, DatacenterMatch::Remote) if !is_known_datacenter => QueryName::Missing,
        // If the remote datacenter had answered, the caller would have passed that datacenter's
        // settings, and the name would have been parsed as local.
        (query_name, DatacenterMatch::Remote) if query_name.needs_catalog() => {
            let meaning = "that datacenter cannot be queried, and NXDOMAIN might be wrong";
            return Rule::new("unreachable datacenter", meaning);
        }
        (query_name, _) => query_name,
    };

    match (query_name, catalog) {
        (QueryName::Apex, _) => {
            let rule = Rule::new("apex", "the zone itself: SOA and NS, nothing else");
            match context.qtype {
                rtype::NS => rule.with_node_ttl(settings),
                _ => rule.with_negative_ttl(settings),
            }
        }
        (QueryName::NameServer, Some(_)) => {
            let meaning = "the addresses of up to three servers, which the SOA names";
            Rule::new("name server", meaning).with_node_ttl(settings)
        }
        (QueryName::EmptyNonTerminal, _) => {
            let meaning = "no records, but names below it have some (RFC 8020)";
            Rule::new("empty non-terminal", meaning).with_negative_ttl(settings)
        }
        (QueryName::Missing, _) => {
            let error = QueryNameError::diagnose(name, zone_start, settings);
            let keyword = match error {
                QueryNameError::UnknownDatacenter => "unknown datacenter",
                _ => "no form",
            };
            Rule::new(keyword, describe_error(error, settings)).with_negative_ttl(settings)
        }
        (QueryName::Address(ip), _) => {
            let meaning = format!("the address {ip}, which is the name itself");
            Rule::new("addr", meaning).with_node_ttl(settings)
        }
        (QueryName::Node { labels }, Some(catalog)) => {
            node_name(settings, worker_state, catalog, name.wire(0, labels))
        }
        (QueryName::Service(query), Some(catalog)) => {
            service_name(context, worker_state, catalog, name, query)
        }
        // If there is a `query`, `run_prepared_query` replaces this meaning.
        (QueryName::PreparedQuery { labels }, Some(_)) => Rule {
            query: prepared::prepared_query_name(name, labels),
            ..Rule::new("prepared query", "no prepared query can have this name")
                .with_negative_ttl(settings)
        },
        (QueryName::PreparedQuery { .. }, None) => Rule::new("prepared query", NOT_LOADED),
        (QueryName::NameServer, None) => Rule::new("name server", NOT_LOADED),
        (QueryName::Node { .. }, None) => Rule::new("node", NOT_LOADED),
        (QueryName::Service { .. }, None) => Rule::new("service", NOT_LOADED),
    }
}

/// Completes the rule for a prepared query name by executing the query.
pub(super) async fn run_prepared_query(
    rule: &mut Rule,
    settings: &Settings,
    catalog: &Reader,
    upstream: &Upstream,
) {
    let Some(name) = rule.query.take() else {
        return;
    };

    let fresh = false;
    let call = PreparedQueryCall::new(name.clone(), CLIENT_ADDRESS.ip(), settings, fresh);
    let deadline = clock::now() + UPSTREAM_TIMEOUT;
    rule.meaning = match upstream.execute_prepared(&call, deadline).await {
        Err(_) => format!("no server could execute the prepared query {name:?}"),
        Ok(None) => format!("no prepared query or template has the name {name:?}"),
        Ok(Some(selected)) => {
            let service = selected.service.as_ref().map_or("", |name| name.as_str());
            let ttl = prepared::ttl(settings, catalog, &selected);
            rule.ttl = Some(match selected.ttl {
                Some(_) => describe_ttl(ttl, "DNS.TTL of the query"),
                None => service_ttl(settings, service.to_ascii_lowercase().as_bytes(), ttl),
            });
            let note = format!("/v1/query/{name}/explain shows the conditions of the query");
            rule.notes.push(note);
            let instances = describe_instances(service, &[]);
            let count = selected.views.len();
            format!("{instances} that the query {name:?} selects: {count}")
        }
    };
}

fn describe_error(error: QueryNameError, settings: &Settings) -> String {
    let local = &settings.datacenter;
    match error {
        QueryNameError::UnknownDatacenter => {
            format!("the label before the zone is not a known datacenter; this one is {local}")
        }
        QueryNameError::NoKeyword => {
            "the name has none of the labels service, node, query and addr, and is not a datacenter"
                .to_owned()
        }
        QueryNameError::Unsupported => {
            "names with connect, ingress or virtual do not exist here".to_owned()
        }
        QueryNameError::InvalidAddress => {
            "before addr, 8 or 32 hexadecimal digits are needed and nothing else".to_owned()
        }
        QueryNameError::RepeatedZone => {
            "the zone appears twice in the name, as happens with a search list".to_owned()
        }
    }
}

/// Finds the rule for a node name. `wire` holds the labels before `node`.
fn node_name(
    settings: &Settings,
    worker_state: &mut WorkerState,
    catalog: &Catalog,
    wire: &[u8],
) -> Rule {
    let mut dotted = DottedName::default();
    let joined = dotted.join(wire).map(lossy_string);
    let queried = joined.unwrap_or_default();
    let found = queried.parse::<NodeName>().ok().and_then(|name| catalog.node(&name));
    let Some(entry) = found else {
        // The error is the RCODE of the negative answer.
        let (keyword, meaning) = match worker_state.node_by_labels(wire) {
            Err(Rcode::NoError) => (
                "empty non-terminal",
                format!("no node is named {queried:?}, but names of nodes end in it (RFC 8020)"),
            ),
            _ => ("node", format!("no node is named {queried:?}")),
        };
        return Rule::new(keyword, meaning).with_negative_ttl(settings);
    };

    let node = &entry.node;
    let name = node.name.as_str();
    let meaning = format!("node {name:?}, whose health does not matter");
    let mut rule = Rule::new("node", meaning).with_node_ttl(settings);
    rule.node = Some(node.name.to_string());

    let tagged = ["lan_ipv4", "lan_ipv6"].into_iter().filter_map(|label| {
        let address = node.tagged_addresses.get(label)?;
        Some(format!("{label} {address}"))
    });
    let address = match &node.address {
        address if address.is_none() => "no address".to_owned(),
        address => format!("address {address}"),
    };
    let addresses = std::iter::once(address).chain(tagged).join(", ");
    rule.notes.push(truncate(format!("the node has {addresses}")));
    rule
}

/// Finds the rule for the service name `name`. `query` is the result of parsing that name.
fn service_name(
    context: &Context<'_>,
    worker_state: &mut WorkerState,
    catalog: &Catalog,
    name: &Name,
    query: ServiceQuery,
) -> Rule {
    let settings = context.settings;
    let ServiceQuery { labels, implied, .. } = query;
    match lookup::describe(context, worker_state, name, labels, query.port(name)) {
        Ok(matched) => matched_service(context, worker_state, name, query, matched),
        Err(NoMatch::EmptyNonTerminal) => {
            let meaning = "no instances, but longer names match some (RFC 8020)";
            Rule::new("empty non-terminal", meaning).with_negative_ttl(settings)
        }
        Err(NoMatch::Address(ip)) => {
            let meaning = format!("the address {ip}, as the target of an SRV record of a service");
            Rule::new("addr", meaning).with_node_ttl(settings)
        }
        Err(NoMatch::Missing | NoMatch::TooExpensive) => {
            missing_service(settings, catalog, name, labels, implied)
        }
    }
}

/// Explains a name that matches instances of a service.
fn matched_service(
    context: &Context<'_>,
    worker_state: &mut WorkerState,
    name: &Name,
    query: ServiceQuery,
    matched: NameMeaning,
) -> Rule {
    let ServiceQuery { labels, implied, .. } = query;
    let service = matched.service.as_str();
    let tags: Vec<String> = matched.tags.iter().map(|tag| lossy_string(tag)).collect();
    let keyword = match tags.as_slice() {
        _ if matched.is_rfc2782 => "RFC 2782",
        [] => "service",
        [_] => "tag",
        _ => "several tags",
    };
    let instances = describe_instances(service, &tags);
    let meaning = match &matched.port {
        Some(port) => format!("{instances} that have the port {:?}", lossy_string(port)),
        None => instances,
    };

    let mut rule = Rule::new(keyword, meaning);
    rule.ttl = Some(service_ttl(context.settings, &matched.service.folded(), matched.ttl));
    rule.routed =
        routing::find(context, worker_state, name, labels, query.port(name)).unwrap_or_default();

    if implied {
        let note = "without the word service in the name there are only SRV records";
        rule.notes.push(note.to_owned());
    }
    let queried = lossy_string(lookup::split_service_name(name, labels).service);
    // A `-` in a query also matches a `_` in the service name. Point that out if it happened.
    if queried.contains('-') && queried.replace('-', "_").eq_ignore_ascii_case(service) {
        rule.notes.push(format!("no service is named {queried:?}: - is read as _"));
    }

    rule.service =
        Some(NamedService { name: service.to_owned(), tags, port: matched.port, implied });
    rule
}

/// Explains a name whose service does not exist, or has no instance with the tags.
fn missing_service(
    settings: &Settings,
    catalog: &Catalog,
    name: &Name,
    labels: usize,
    implied: bool,
) -> Rule {
    let parts = lookup::split_service_name(name, labels);
    let service = lossy_string(parts.service);
    let tags: Vec<String> = parts.tags().into_iter().map(lossy_string).collect();
    // The name failed to match, so distinguish an unknown service from unknown tags.
    let found = service.parse().ok().and_then(|name| catalog.service(&name));
    let Some(entry) = found else {
        let meaning = format!("no service named {service:?} is registered");
        return Rule::new("service", meaning).with_negative_ttl(settings);
    };

    let meaning = format!("{}: there are none", describe_instances(&service, &tags));
    let mut rule = Rule::new("tag", meaning).with_negative_ttl(settings);
    rule.service = Some(NamedService { name: entry.name.to_string(), tags, port: None, implied });
    rule
}

fn describe_instances(service: &str, tags: &[String]) -> String {
    match tags {
        [] => format!("instances of service {service:?}"),
        [tag] => format!("instances of service {service:?} with tag {tag:?}"),
        tags => format!("instances of service {service:?} with all of the tags {tags:?}"),
    }
}

/// Describes where the TTL `seconds` of a service comes from.
fn service_ttl(settings: &Settings, folded: &[u8], seconds: u32) -> Ttl {
    // A TTL that differs from the configured one can only come from the instances.
    if seconds != settings.service_ttls.get(folded) {
        return describe_ttl(
            seconds,
            "the shortest dns-ttl of its instances, up to dns_config.service_ttl_max",
        );
    }
    let Some(entry) = settings.service_ttls.entry(folded) else {
        return describe_ttl(0, "default, dns_config.service_ttl has no key for it");
    };
    let star = if entry.is_prefix { "*" } else { "" };
    let key = lossy_string(entry.key) + star;
    describe_ttl(entry.ttl, format!("dns_config.service_ttl[{key:?}]"))
}

/// Finds the rule for a name below `arpa.`.
fn reverse_name(
    settings: &Settings,
    worker_state: &mut WorkerState,
    is_loaded: bool,
    name: &Name,
    zone: &Zone,
) -> Rule {
    let rule = |meaning: String| Rule::new("reverse", meaning);
    if !is_loaded {
        return rule(NOT_LOADED.to_owned());
    }

    let negative = |meaning: &str| Rule::new("reverse", meaning).with_negative_ttl(settings);
    let ip = match reverse::parse(name) {
        _ if name.label_count() == zone.label_count => return negative("a reverse zone itself"),
        ReverseName::Address(ip) => ip.to_canonical(),
        ReverseName::Prefix => return negative("part of an address: longer names may exist"),
        ReverseName::Other => return negative("no address"),
    };

    match worker_state.owner_of(ip) {
        Some(AddressOwner::Node(node)) => {
            let mut rule = rule(format!("{ip}, the address of node {:?}", node.as_str()));
            rule.node = Some(node.to_string());
            rule.with_node_ttl(settings)
        }
        Some(AddressOwner::Service(service)) => {
            let service = service.as_str();
            let meaning = format!("{ip}, the address of an instance of service {service:?}");
            rule(meaning).with_node_ttl(settings)
        }
        None if settings.has_recursors() => {
            rule(format!("{ip}, which belongs to no node or instance: the recursors answer it"))
        }
        None => negative(&format!("{ip}, which belongs to no node or instance")),
    }
}

fn lossy_string(bytes: &[u8]) -> String {
    String::from_utf8_lossy(bytes).into_owned()
}

/// Converts a name in wire format to dotted form, with the final dot.
fn dotted_name(wire: &[u8]) -> String {
    let labels = crate::wire::name::labels(wire);
    labels.map(|label| lossy_string(label) + ".").collect()
}
