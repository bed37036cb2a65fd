//! Explains why each instance of a service is included in the answer or excluded from it.
//!
//! The catalog decides which instances are eligible for DNS answers, and builds a view of each of
//! them: the precomputed data that answers are made from. This module derives all other reasons
//! from the fields of those views.

use std::collections::HashMap;
use std::net::IpAddr;
use std::sync::Arc;

use herald_runtime::clock::Utc;
use herald_store::catalog::index::{
    Exclusion, Family, InstanceView, NamedPort, Target, eligibility,
};
use herald_store::catalog::{Catalog, CheckEntry, Instance, NodeEntry};
use herald_types::{NODE_MAINTENANCE, ServiceName, Status};

use super::routing::Routed;
use super::rule::NamedService;
use super::{CheckReport, InstanceReport, Instances, MAX_INSTANCES, dotted, truncate};
use crate::config::settings::Settings;
use crate::wire::encode::rtype;

/// Maximum number of checks listed for one instance.
const MAX_CHECKS: usize = 8;

/// The reason shown for an instance whose node the servers have marked as unreachable.
const UNREACHABLE_REASON: &str = "the servers cannot reach the agent of its node";

/// A question about the instances of a service.
pub(super) struct ServiceQuestion<'a> {
    pub(super) service: &'a NamedService,
    pub(super) routed: &'a Routed,
    pub(super) settings: &'a Settings,
    pub(super) qtype: u16,
    pub(super) type_name: String,
}

/// Returns the number of records that the answer would have if no limit applied.
pub(super) fn record_count(instances: &Instances) -> usize {
    // A name can have only one CNAME.
    if instances.aliases { instances.included.min(1) } else { instances.included }
}

/// Reports on all instances of the service, or returns `None` if it does not exist. Memory use is
/// limited to the listed instances and one entry per distinct record.
pub(super) fn report(catalog: &Catalog, question: &ServiceQuestion<'_>) -> Option<Instances> {
    let name: ServiceName = question.service.name.parse().ok()?;
    let service = catalog.service(&name)?;
    let candidates = || {
        let instances = service.instances();
        instances.filter_map(|instance| {
            let node = catalog.node(&instance.node)?;
            Some(Candidate { node, instance })
        })
    };
    let eligible = || candidates().filter_map(|candidate| question.eligible_view(candidate).ok());

    // One instance with an address rules out a CNAME for the whole service (RFC 2181 §10.1).
    let has_addresses = eligible().any(|view| view.family() != Family::Host);
    let has_reachable =
        eligible().any(|view| !view.unreachable && question.record(&view, has_addresses).is_ok());

    let mut inclusion =
        Inclusion { question, has_addresses, has_reachable, first_by_record: HashMap::new() };
    let mut instances = Instances {
        aliases: question.qtype != rtype::SRV && !has_addresses,
        ..Instances::default()
    };
    for candidate in candidates() {
        let result = inclusion.decide(candidate);
        instances.registered += 1;
        if result.is_ok() {
            instances.included += 1;
        }
        // Instances beyond the limit are still counted, just not listed.
        if instances.shown.len() < MAX_INSTANCES {
            instances.shown.push(candidate.report(result));
        }
    }
    Some(instances)
}

/// Why an instance is not in the answer.
#[derive(Debug, thiserror::Error)]
enum Excluded<'a> {
    #[error("hidden: the agent's DNS token may not read it")]
    Hidden,
    #[error("tag: no {missing}, it has no tags")]
    NoTags { missing: String },
    #[error("tag: no {missing} among {tags}")]
    MissingTag { missing: String, tags: String },
    #[error("{}", describe_exclusion(*.exclusion, .node, .instance))]
    Ineligible { exclusion: Exclusion, node: &'a NodeEntry, instance: &'a Instance },
    #[error("port: none is named {name}")]
    MissingPort { name: String },
    #[error("only_passing: warning: {}", describe_checks(.node, .instance, Status::Warning))]
    Warning { node: &'a NodeEntry, instance: &'a Instance },
    #[error("locality: {locality}, and there are enough nearer ones")]
    Distant { locality: String },
    #[error("unreachable: {UNREACHABLE_REASON}, so other instances are preferred")]
    Unreachable,
    #[error(transparent)]
    NoRecord(NoRecord),
    #[error("same record as {first}: {record}")]
    Duplicate { first: Candidate<'a>, record: Record },
}

/// Why an eligible instance has no record of the queried type.
#[derive(Debug, thiserror::Error)]
enum NoRecord {
    #[error("only SRV records have this name, {type_name} was queried")]
    OnlySrv { type_name: String },
    #[error("address is the host name {host}, and others have addresses (RFC 2181 section 10.1)")]
    HostAmongAddresses { host: String },
    #[error("address is IPv4 but AAAA was queried")]
    OnlyIpv4,
    #[error("address is IPv6 but A was queried")]
    OnlyIpv6,
    #[error("instances have no {type_name} records")]
    OtherType { type_name: String },
}

/// Decides for one instance after another whether the answer includes it.
struct Inclusion<'a> {
    question: &'a ServiceQuestion<'a>,
    /// Whether any eligible instance has an IP address.
    has_addresses: bool,
    /// Whether any instance on a reachable node has a record.
    has_reachable: bool,
    /// The first instance that produced each record.
    first_by_record: HashMap<Record, Candidate<'a>>,
}

impl<'a> Inclusion<'a> {
    /// Describes the record of `candidate`, or else the reason why it is excluded.
    fn decide(&mut self, candidate: Candidate<'a>) -> Result<String, Excluded<'a>> {
        let view = self.question.eligible_view(candidate)?;
        if view.unreachable && self.has_reachable {
            return Err(Excluded::Unreachable);
        }
        let record = self.question.record(&view, self.has_addresses).map_err(Excluded::NoRecord)?;
        // Answers contain each record once, so only its first instance counts as included.
        if let Some(first) = self.first_by_record.get(&record) {
            return Err(Excluded::Duplicate { first: *first, record });
        }

        let description = candidate.describe_included(&view, &record);
        self.first_by_record.insert(record, candidate);
        Ok(description)
    }
}

/// An instance on its node.
#[derive(Clone, Copy, Debug, derive_more::Display)]
#[display("{} on {}", instance.service.id, instance.node)]
struct Candidate<'a> {
    node: &'a NodeEntry,
    instance: &'a Instance,
}

impl Candidate<'_> {
    /// Describes the record of an included instance. Adds any checks with a warning, and a note if
    /// its node is unreachable.
    fn describe_included(self, view: &InstanceView, record: &Record) -> String {
        let mut parts = vec![match record {
            Record::Service { .. } => format!("{record} weight {}", view.weight),
            Record::Address(_) | Record::Alias(_) => record.to_string(),
        }];
        // An instance that is included although it is not eligible was added by the guard
        // (`dns-min-healthy`).
        if eligibility(self.node, self.instance).is_err() {
            let checks = describe_checks(self.node, self.instance, Status::Critical);
            parts.push(format!("guard: kept although critical: {checks}"));
        }
        if view.warning {
            let warnings = describe_checks(self.node, self.instance, Status::Warning);
            parts.push(format!("warning: {warnings}"));
        }
        if view.unreachable {
            parts.push(format!(
                "unreachable: {UNREACHABLE_REASON}, but no other instance is available"
            ));
        }
        if let Some(source) = self.instance.service.meta.get(herald_types::source::META_KEY) {
            parts.push(format!("from {source}"));
        }
        parts.join(", ")
    }

    /// Builds the report. `result` describes the instance's record, or the reason why it is
    /// excluded.
    fn report(self, result: Result<String, Excluded<'_>>) -> InstanceReport {
        let service = &self.instance.service;
        let address =
            if service.address.is_none() { &self.node.node.address } else { &service.address };
        let worst = self.node.worst_check_of(self.instance);
        let check = worst.map(|entry| CheckReport {
            id: entry.check.id.to_string(),
            output: truncate(entry.check.reason().to_owned()),
            since: Utc::from_timestamp(entry.since).map(|time| time.to_string()),
        });
        InstanceReport {
            check,
            node: self.node.node.name.to_string(),
            id: service.id.to_string(),
            address: truncate(address.to_string()),
            port: service.port,
            included: result.is_ok(),
            reason: truncate(result.unwrap_or_else(|reason| reason.to_string())),
        }
    }
}

/// The identity of a record, used to detect duplicates.
#[derive(Clone, Debug, PartialEq, Eq, Hash, derive_more::Display)]
enum Record {
    Address(IpAddr),
    /// A CNAME to this host name, in lower case.
    #[display("CNAME {_0}")]
    Alias(String),
    /// An SRV record. The weight is not part of its identity: of two instances with the same target
    /// and port, either may be selected.
    #[display("{target} port {port}")]
    Service {
        /// In lower case.
        target: String,
        port: u16,
    },
}

impl ServiceQuestion<'_> {
    /// Returns the view of an instance if it matches the name and is eligible, or else the reason
    /// why not.
    fn eligible_view<'c>(
        &self,
        candidate: Candidate<'c>,
    ) -> Result<Arc<InstanceView>, Excluded<'c>> {
        let Candidate { node, instance } = candidate;
        // The servers of a remote datacenter have applied the token already.
        if !self.settings.is_remote
            && self.settings.access.hides(&instance.service.name, &node.node.name)
        {
            return Err(Excluded::Hidden);
        }
        let is_missing = |tag: &&String| !instance.service.has_tag(tag);
        if let Some(missing) = self.service.tags.iter().find(is_missing).cloned() {
            let tags = instance.service.tags.join(", ");
            if tags.is_empty() {
                return Err(Excluded::NoTags { missing });
            }
            return Err(Excluded::MissingTag { missing, tags });
        }

        let added_by_guard = self
            .routed
            .added
            .iter()
            .find(|view| view.id == instance.service.id && view.node.name == instance.node);
        let mut view = match added_by_guard {
            Some(view) => Arc::clone(view),
            None => eligibility(node, instance).map_err(|exclusion| Excluded::Ineligible {
                exclusion,
                node,
                instance,
            })?,
        };

        if let Some(name) = &self.service.port {
            let ports = NamedPort::list(&instance.service);
            let Some(port) = ports.iter().find(|port| port.name == *name) else {
                return Err(Excluded::MissingPort { name: name.escape_ascii().to_string() });
            };
            Arc::make_mut(&mut view).port = port.number;
        }
        if view.warning && self.settings.only_passing {
            return Err(Excluded::Warning { node, instance });
        }
        let key = (instance.node.clone(), instance.service.id.clone());
        if self.routed.near.as_ref().is_some_and(|near| !near.contains(&key)) {
            let locality = view.locality.as_ref().map_or("unknown".to_owned(), ToString::to_string);
            return Err(Excluded::Distant { locality });
        }
        Ok(view)
    }

    /// Returns the record that an eligible instance produces for the query type, or the reason why
    /// it has none. `has_addresses` is whether any eligible instance has an IP address.
    fn record(&self, view: &InstanceView, has_addresses: bool) -> Result<Record, NoRecord> {
        if self.qtype == rtype::SRV {
            return Ok(service_record(view));
        }
        if self.service.implied {
            return Err(NoRecord::OnlySrv { type_name: self.type_name.clone() });
        }

        let ip = match self.qtype {
            rtype::A => view.v4.map(IpAddr::V4),
            rtype::AAAA => view.v6.map(IpAddr::V6),
            rtype::ANY => view.any(),
            _ => None,
        };
        if let Some(ip) = ip {
            return Ok(Record::Address(ip));
        }
        match (view.host(), view.v4, view.v6) {
            (Some(host), None, None) if !has_addresses => Ok(Record::Alias(dotted(host))),
            (Some(host), None, None) => Err(NoRecord::HostAmongAddresses { host: dotted(host) }),
            (_, Some(_), None) if self.qtype == rtype::AAAA => Err(NoRecord::OnlyIpv4),
            (_, None, Some(_)) if self.qtype == rtype::A => Err(NoRecord::OnlyIpv6),
            _ => Err(NoRecord::OtherType { type_name: self.type_name.clone() }),
        }
    }
}

fn service_record(view: &InstanceView) -> Record {
    let target = match &view.target {
        Target::V4(ip) => ip.to_string(),
        Target::V6(ip) => ip.to_string(),
        Target::Node => format!("node {}", view.node.name),
        Target::Host(host) => dotted(host),
    };
    Record::Service { target, port: view.port }
}

/// Describes why the catalog excludes an instance from answers.
fn describe_exclusion(exclusion: Exclusion, node: &NodeEntry, instance: &Instance) -> String {
    match exclusion {
        Exclusion::Maintenance => describe_maintenance(node, instance),
        Exclusion::Critical => {
            format!("critical: {}", describe_checks(node, instance, Status::Critical))
        }
        Exclusion::Unencodable => {
            format!("not encodable: {}", describe_unencodable(node, instance))
        }
    }
}

/// Lists the checks that have this status, node checks first.
fn describe_checks(node: &NodeEntry, instance: &Instance, status: Status) -> String {
    let has_status = |entry: &&Arc<CheckEntry>| entry.check.status == status;
    let text = |scope: &str, entry: &CheckEntry| {
        format!("{scope}check {} (as of index {})", entry.check.id, entry.modify_index)
    };
    let of_node = node.node_checks().filter(has_status);
    let of_instance = instance.checks.iter().filter(has_status);
    let mut descriptions =
        of_node.map(|entry| text("node ", entry)).chain(of_instance.map(|entry| text("", entry)));

    let mut named: Vec<String> = descriptions.by_ref().take(MAX_CHECKS).collect();
    let unnamed = descriptions.count();
    if unnamed > 0 {
        named.push(format!("and {unnamed} more"));
    }
    named.join(", ")
}

/// Describes whether the node or the instance is in maintenance, and why.
fn describe_maintenance(node: &NodeEntry, instance: &Instance) -> String {
    let maintenance = node
        .node_checks()
        .chain(&instance.checks)
        .map(|entry| &entry.check)
        .find(|check| check.is_maintenance() && check.status == Status::Critical);
    let Some(check) = maintenance else {
        return "in maintenance".to_owned();
    };
    let is_node_check = check.id.as_str() == NODE_MAINTENANCE;
    let prefix = if is_node_check { "node in" } else { "in" };
    match &*check.notes {
        "" => format!("{prefix} maintenance"),
        notes => format!("{prefix} maintenance: {notes}"),
    }
}

fn describe_unencodable(node: &NodeEntry, instance: &Instance) -> String {
    let instance_address = &instance.service.address;
    let node_address = &node.node.address;
    match (instance_address.host(), node_address.host()) {
        (Some(host), _) => format!("address {host:?} is not a valid host name"),
        (None, Some(host)) => format!("address {host:?} of the node is not a valid host name"),
        (None, None) if instance_address.is_none() && node_address.is_none() => {
            "there is no address".to_owned()
        }
        (None, None) => {
            format!("node name {:?} is not a valid domain name", node.node.name.as_str())
        }
    }
}
