//! Determines which rule a name falls under, and what the name refers to.

use itertools::Itertools;

use herald_base::clock;
use herald_store::catalog::Catalog;
use herald_store::catalog::state::AddressOwner;
use herald_types::NodeName;

use super::answers::{ASK, ASKER};
use super::{Ttl, cut};
use crate::answer::instances::lookup::{self, Absence};
use crate::answer::prepared;
use crate::answer::records::reverse::{self, Reverse};
use crate::answer::subject::{Flaw, Place, Subject, datacenter_label};
use crate::answer::tools::{Context, Tools};
use crate::config::settings::{Home, Settings, Zone};
use crate::upstream::{QueryCall, Upstream};
use crate::wire::encode::rtype;
use crate::wire::name::{DottedName, Name};

/// The meaning reported for a name that needs the catalog, while none is loaded.
const NOT_LOADED: &str = "not known: this agent has not loaded the catalog yet";

/// The rule that matched a name, with its details.
#[derive(Debug, Default)]
pub(super) struct Rule {
    pub(super) word: &'static str,
    pub(super) meaning: String,
    pub(super) service: Option<NamedService>,
    pub(super) node: Option<String>,
    /// The name of a prepared query, which [`run_query`] has yet to explain.
    pub(super) query: Option<String>,
    pub(super) ttl: Option<Ttl>,
    pub(super) notes: Vec<String>,
}

/// The service that a name refers to or would refer to.
#[derive(Debug)]
pub(super) struct NamedService {
    /// The name as registered, if the service is registered.
    pub(super) name: String,
    /// The tags that an instance must all have, in lower case.
    pub(super) tags: Vec<String>,
    /// The keyword was omitted, so only SRV records exist.
    pub(super) implied: bool,
}

impl Rule {
    fn new(word: &'static str, meaning: impl Into<String>) -> Self {
        Self {
            word,
            meaning: meaning.into(),
            ..Self::default()
        }
    }

    fn with_node_ttl(mut self, settings: &Settings) -> Self {
        self.ttl = Some(Ttl {
            seconds: settings.node_ttl,
            source: "dns_config.node_ttl".to_owned(),
        });
        self
    }

    /// Sets the TTL of a negative answer, whose only record is the SOA.
    fn with_negative_ttl(mut self, settings: &Settings) -> Self {
        self.ttl = Some(super::negative_ttl(settings));
        self
    }
}

/// Finds the rule for `name`. `state` is `None` while nothing is loaded.
pub(super) fn find(
    context: &Context<'_>,
    tools: &mut Tools,
    state: Option<&Catalog>,
    name: &Name,
) -> Rule {
    let settings = context.settings;
    match settings.home(name) {
        Home::Outside if settings.has_recursors() => Rule::new(
            "outside",
            "in none of herald's zones: the recursors answer it",
        ),
        Home::Outside => {
            let zones = settings.catalog_zones().map(text).join(" and ");
            let meaning = format!("below neither {zones} nor arpa. nor a zone from a file");
            Rule::new("outside", meaning)
        }
        Home::Slow => {
            let label = settings.slow_zone_label(name).unwrap_or(0);
            let zone = text(name.suffix(label));
            let meaning = format!("answered from the zone {zone} that was loaded from a file");
            Rule::new("static zone", meaning)
        }
        Home::Reverse(zone)
            if settings.has_recursors() && reverse::is_for_recursors(name, zone, context.qtype) =>
        {
            Rule::new("reverse", "no whole address: the recursors answer it")
        }
        Home::Reverse(zone) => reverse_name(settings, tools, state.is_some(), name, zone),
        Home::Catalog(zone) => below_zone(context, tools, state, name, zone),
    }
}

fn below_zone(
    context: &Context<'_>,
    tools: &mut Tools,
    state: Option<&Catalog>,
    name: &Name,
    zone: &Zone,
) -> Rule {
    let settings = context.settings;
    let zone_label = name.labels() - zone.labels;
    let subject = match Subject::of(name, zone_label, settings) {
        (_, Place::Elsewhere) if !tools.datacenters.knows(datacenter_label(name, zone_label)) => {
            Subject::Missing
        }
        (
            Subject::Node { .. } | Subject::Service { .. } | Subject::Query { .. },
            Place::Elsewhere,
        ) => {
            let meaning = "that datacenter cannot be queried, and NXDOMAIN might be wrong";
            return Rule::new("unreachable datacenter", meaning);
        }
        (subject, _) => subject,
    };
    match (subject, state) {
        (Subject::Apex, _) => {
            let rule = Rule::new("apex", "the zone itself: SOA and NS, nothing else");
            match context.qtype {
                rtype::NS => rule.with_node_ttl(settings),
                _ => rule.with_negative_ttl(settings),
            }
        }
        (Subject::NameServer, Some(_)) => Rule::new(
            "name server",
            "the addresses of up to three servers, which the SOA names",
        )
        .with_node_ttl(settings),
        (Subject::Empty, _) => Rule::new(
            "empty non-terminal",
            "no records, but names below it have some (RFC 8020)",
        )
        .with_negative_ttl(settings),
        (Subject::Missing, _) => {
            let flaw = Flaw::of(name, zone_label, settings);
            let word = match flaw {
                Flaw::Datacenter => "unknown datacenter",
                _ => "no form",
            };
            Rule::new(word, complaint(flaw, settings)).with_negative_ttl(settings)
        }
        (Subject::Address(ip), _) => {
            let meaning = format!("the address {ip}, which is the name itself");
            Rule::new("addr", meaning).with_node_ttl(settings)
        }
        (Subject::Node { labels }, Some(state)) => {
            node_name(settings, tools, state, name.wire(0, labels))
        }
        (Subject::Service { labels, implied }, Some(state)) => {
            service_name(context, tools, state, name, labels, implied)
        }
        (Subject::Query { labels }, Some(_)) => Rule {
            query: prepared::query_name(name, labels),
            ..Rule::new("prepared query", "no prepared query can have this name")
                .with_negative_ttl(settings)
        },
        (Subject::Query { .. }, None) => Rule::new("prepared query", NOT_LOADED),
        (Subject::NameServer, None) => Rule::new("name server", NOT_LOADED),
        (Subject::Node { .. }, None) => Rule::new("node", NOT_LOADED),
        (Subject::Service { .. }, None) => Rule::new("service", NOT_LOADED),
    }
}

/// Completes the rule for a prepared query name by executing the query.
pub(super) async fn run_query(rule: &mut Rule, settings: &Settings, behind: &Upstream) {
    let Some(name) = rule.query.take() else {
        return;
    };
    let call = QueryCall::new(name.clone(), ASKER.ip(), settings, false);
    rule.meaning = match behind.run(&call, clock::now() + ASK).await {
        Err(_) => format!("no server runs the prepared query {name:?}"),
        Ok(None) => format!("no prepared query or template has the name {name:?}"),
        Ok(Some(selected)) => {
            let service = selected.service.as_ref().map_or("", |name| name.as_str());
            rule.ttl = Some(match selected.ttl {
                Some(_) => Ttl {
                    seconds: prepared::ttl(settings, &selected),
                    source: "DNS.TTL of the query".to_owned(),
                },
                None => service_ttl(settings, service.to_ascii_lowercase().as_bytes()),
            });
            rule.notes.push(format!(
                "/v1/query/{name}/explain shows the conditions of the query"
            ));
            let count = selected.views.len();
            format!(
                "{} that the query {name:?} selects: {count}",
                instances_of(service, &[])
            )
        }
    };
}

fn complaint(flaw: Flaw, settings: &Settings) -> String {
    let here = &settings.datacenter;
    match flaw {
        Flaw::Datacenter => {
            format!("the label before the zone is not a known datacenter; this one is {here}")
        }
        Flaw::NoKeyword => {
            "the name has none of the labels service, node, query and addr, and is not a datacenter"
                .to_owned()
        }
        Flaw::Unbuilt => "names with connect, ingress or virtual do not exist here".to_owned(),
        Flaw::Address => {
            "before addr, 8 or 32 hexadecimal digits are needed and nothing else".to_owned()
        }
        Flaw::Doubled => {
            "the zone appears twice in the name, as happens with a search list".to_owned()
        }
    }
}

fn node_name(settings: &Settings, tools: &mut Tools, state: &Catalog, wire: &[u8]) -> Rule {
    let mut dotted = DottedName::default();
    let joined = dotted.join(wire).map(text_of);
    let asked = joined.unwrap_or_default();
    let found = asked.parse::<NodeName>().ok();
    let found = found.and_then(|name| state.node(&name));
    let Some(entry) = found else {
        let (word, meaning) = match tools.node_of_labels(wire) {
            Err(true) => (
                "empty non-terminal",
                format!("no node is named {asked:?}, but names of nodes end in it (RFC 8020)"),
            ),
            _ => ("node", format!("no node is named {asked:?}")),
        };
        return Rule::new(word, meaning).with_negative_ttl(settings);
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
    rule.notes.push(cut(format!("the node has {addresses}")));
    rule
}

fn service_name(
    context: &Context<'_>,
    tools: &mut Tools,
    state: &Catalog,
    name: &Name,
    labels: usize,
    implied: bool,
) -> Rule {
    let settings = context.settings;
    match lookup::describe(context, tools, name, labels) {
        Ok(denoted) => {
            let tags: Vec<String> = denoted.tags.iter().map(|tag| text_of(tag)).collect();
            let word = match (denoted.is_rfc2782, tags.as_slice()) {
                (true, _) => "RFC 2782",
                (false, []) => "service",
                (false, [_]) => "tag",
                (false, _) => "several tags",
            };
            let service = denoted.service.as_str();
            let meaning = instances_of(service, &tags);
            let mut rule = Rule::new(word, meaning);
            rule.ttl = Some(service_ttl(settings, &denoted.service.folded()));
            if implied {
                let note = "without the word service in the name there are only SRV records";
                rule.notes.push(note.to_owned());
            }
            let asked = text_of(lookup::parts(name, labels).0);
            if asked.contains('-') && asked.replace('-', "_").eq_ignore_ascii_case(service) {
                let note = format!("no service is named {asked:?}: - is read as _");
                rule.notes.push(note);
            }
            rule.service = Some(NamedService {
                name: service.to_owned(),
                tags,
                implied,
            });
            rule
        }
        Err(Absence::Empty) => Rule::new(
            "empty non-terminal",
            "no instances, but longer names match some (RFC 8020)",
        )
        .with_negative_ttl(settings),
        Err(Absence::Address(ip)) => {
            let meaning = format!("the address {ip}, as the target of an SRV record of a service");
            Rule::new("addr", meaning).with_node_ttl(settings)
        }
        Err(Absence::Missing | Absence::Costly) => {
            missing_service(settings, state, name, labels, implied)
        }
    }
}

/// Explains a name whose service does not exist, or has no instance with the tags.
fn missing_service(
    settings: &Settings,
    state: &Catalog,
    name: &Name,
    labels: usize,
    implied: bool,
) -> Rule {
    let (service, tags) = lookup::parts(name, labels);
    let service = text_of(service);
    let tags: Vec<String> = tags().into_iter().map(text_of).collect();
    let found = service.parse().ok().and_then(|name| state.service(&name));
    let Some(entry) = found else {
        let meaning = format!("no service named {service:?} is registered");
        return Rule::new("service", meaning).with_negative_ttl(settings);
    };
    let meaning = format!("{}: there are none", instances_of(&service, &tags));
    let mut rule = Rule::new("tag", meaning).with_negative_ttl(settings);
    rule.service = Some(NamedService {
        name: entry.name.to_string(),
        tags,
        implied,
    });
    rule
}

fn instances_of(service: &str, tags: &[String]) -> String {
    match tags {
        [] => format!("instances of service {service:?}"),
        [tag] => format!("instances of service {service:?} with tag {tag:?}"),
        tags => format!("instances of service {service:?} with all of the tags {tags:?}"),
    }
}

fn service_ttl(settings: &Settings, folded: &[u8]) -> Ttl {
    match settings.service_ttls.entry(folded) {
        Some(entry) => {
            let star = if entry.is_prefix { "*" } else { "" };
            let key = text_of(entry.key) + star;
            Ttl {
                seconds: entry.ttl,
                source: format!("dns_config.service_ttl[{key:?}]"),
            }
        }
        None => Ttl {
            seconds: settings.service_ttls.of(folded),
            source: "default, dns_config.service_ttl has no key for it".to_owned(),
        },
    }
}

fn reverse_name(
    settings: &Settings,
    tools: &mut Tools,
    is_loaded: bool,
    name: &Name,
    zone: &Zone,
) -> Rule {
    let rule = |meaning: String| Rule::new("reverse", meaning);
    if !is_loaded {
        return rule(NOT_LOADED.to_owned());
    }
    let denied = |meaning: &str| Rule::new("reverse", meaning).with_negative_ttl(settings);
    let ip = match reverse::read(name) {
        _ if name.labels() == zone.labels => return denied("a reverse zone itself"),
        Reverse::Address(ip) => ip.to_canonical(),
        Reverse::Part => return denied("part of an address: longer names may exist"),
        Reverse::Other => return denied("no address"),
    };
    match tools.owner_of(ip) {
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
        None if settings.has_recursors() => rule(format!(
            "{ip}, which no node and no instance has: the recursors answer it"
        )),
        None => denied(&format!("{ip}, which no node and no instance has")),
    }
}

fn text_of(octets: &[u8]) -> String {
    String::from_utf8_lossy(octets).into_owned()
}

/// Converts a name in wire format to dotted form, with the final dot.
fn text(wire: &[u8]) -> String {
    let labels = crate::wire::name::labels(wire);
    labels.fold(String::new(), |text, label| text + &text_of(label) + ".")
}
