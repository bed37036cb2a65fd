//! Builds the records of the transferred zone from nodes and instances. A setting caps the number
//! of records per name and type; this is called the record limit below.
//!
//! **Invariant**: the records depend only on the replicated state, and not on the order of
//! instances.
//!
//! **Invariant**: a name has either one CNAME and nothing else, or no CNAME. BIND and Knot reject
//! other zones.

use std::collections::{BTreeMap, BTreeSet};
use std::net::IpAddr;
use std::sync::Arc;

use data_encoding::HEXLOWER;
use itertools::Itertools as _;

use herald_store::catalog::index::{InstanceView, NodeView, Target};
use herald_store::zone::{Serial, Settings};
use herald_types::{Datacenter, ServiceName};

use crate::answer::records::zone::{self, SERVER_SERVICE};
use crate::config::ttls::ServiceTtls;
use crate::wire::encode::rtype;
use crate::wire::name::{MAX_LABEL_BYTES, MAX_NAME_BYTES};

/// The priority of every SRV record.
const PRIORITY: u16 = 1;

/// One record of class IN. Its names are in lower case.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(super) struct Record {
    /// The labels before the zone, in wire format.
    pub(super) owner: Arc<[u8]>,
    pub(super) rtype: u16,
    pub(super) ttl: u32,
    pub(super) rdata: Arc<[u8]>,
}

/// The records that one service contributes to the zone.
#[derive(Debug, Default)]
pub(super) struct ServiceRecords {
    /// Its records, sorted.
    pub(super) records: Vec<Record>,
    /// The addresses whose `<hex>.addr` names (the address in hexadecimal) are targets of its SRV
    /// records.
    pub(super) targets: BTreeSet<IpAddr>,
    /// Number of instances that the record limit omits from the SRV records of its untagged name.
    pub(super) omitted: usize,
}

/// A record type and its RDATA, which several names can share.
#[derive(Clone, PartialEq, Eq, PartialOrd, Ord)]
struct Data {
    rtype: u16,
    rdata: Arc<[u8]>,
}

/// The names of a service, or of one of its tags.
struct ServiceNames {
    /// The names that have address and SRV records, with and without the datacenter label.
    plain: [String; 2],
    /// The RFC 2782 names, which have only SRV records.
    srv_only: Vec<String>,
}

/// What is left of a list after the record limit has been applied.
struct Limited<T> {
    kept: Vec<T>,
    omitted: usize,
}

/// The zone's name and settings, from which all records are built.
#[derive(Debug)]
pub(super) struct Origin {
    /// The zone in wire format, with the root.
    zone: Box<[u8]>,
    datacenter: Datacenter,
    pub(super) settings: Arc<Settings>,
    ttls: ServiceTtls,
}

impl Origin {
    pub(super) fn new(zone: &[u8], datacenter: &Datacenter, settings: &Arc<Settings>) -> Self {
        Self {
            zone: zone.into(),
            datacenter: datacenter.clone(),
            settings: Arc::clone(settings),
            ttls: ServiceTtls::new(settings),
        }
    }

    pub(super) fn soa(&self, serial: Serial) -> Record {
        // `ns.<zone>` and `hostmaster.<zone>` in wire format, where a label begins with its length.
        let names = [b"\x02ns", &*self.zone, b"\x0ahostmaster", &*self.zone].concat();
        let timers = self.settings.timers();
        let rdata = [&names[..], &serial.0.to_be_bytes()[..], timers.as_flattened()].concat();
        at_apex(rtype::SOA, rdata.into(), self.settings.negative_ttl)
    }

    /// Builds the zone's only NS record. It names the same host as the SOA record's MNAME field.
    /// Secondaries never notify that host, so none of them sends a NOTIFY to herald.
    pub(super) fn name_server(&self) -> Record {
        let rdata = [b"\x02ns", &*self.zone].concat();
        at_apex(rtype::NS, rdata.into(), self.settings.node_ttl)
    }

    /// Builds the record of `<hex>.addr.<datacenter>`.
    pub(super) fn address(&self, ip: IpAddr) -> Vec<Record> {
        let name = [self.address_name(ip)];
        self.records(name, &[address(ip)], self.settings.node_ttl)
    }

    /// Builds the records of `<node>.node`, with and without the datacenter.
    pub(super) fn node(&self, node: &NodeView) -> Vec<Record> {
        if !is_literal(node.name.as_str()) {
            return Vec::new();
        }
        let mut data: Vec<_> = zone::addresses(node).map(address).collect();
        // A CNAME is allowed only if the name has no addresses.
        if data.is_empty() {
            data.extend(node.host.as_deref().map(alias));
        }
        let names = self.with_datacenter(format!("{}.node", node.name));
        self.records(names, &data, self.settings.node_ttl)
    }

    /// Builds the records of all names of a service: untagged, by tag, and in RFC 2782 form.
    /// `stated_ttl` is the TTL that the instances state in the meta key `dns-ttl`, if any.
    pub(super) fn service(
        &self,
        name: &ServiceName,
        instances: &[Arc<InstanceView>],
        stated_ttl: Option<u32>,
    ) -> ServiceRecords {
        let name = name.as_str().to_ascii_lowercase();
        let mut built = ServiceRecords::default();
        // In a query a dot separates tags, so a service with a dot in its name cannot be queried.
        if !is_literal(&name) || name.contains('.') {
            return built;
        }

        let ttl = self.ttls.resolve(name.as_bytes(), stated_ttl);
        let own_names =
            self.with_datacenter(format!("{name}.service")).map(|dotted| self.full_name(&dotted));
        let endpoints: Vec<_> =
            instances.iter().map(|view| self.endpoint(view, &own_names)).collect();

        for (tag, group) in by_tag(&name, &endpoints) {
            let srv = self.srv(&group, &mut built.targets);
            let addresses = self.addresses(&group);
            let is_alias = addresses.iter().any(|data| data.rtype == rtype::CNAME);
            let ServiceNames { plain, srv_only } = self.names(&name, tag.as_deref());

            // A name with a CNAME may have no other records, so in that case only the RFC 2782
            // names get the SRV records.
            let srv_unless_alias: &[Data] = if is_alias { &[] } else { &srv.kept };
            let data = [addresses.as_slice(), srv_unless_alias].concat();
            built.records.extend(self.records(plain, &data, ttl));
            built.records.extend(self.records(srv_only, &srv.kept, ttl));
            if tag.is_none() {
                built.omitted = srv.omitted;
            }
            // `ns.<zone>`, the target of the NS record, resolves to the servers. It must not be an
            // alias (RFC 2181 §10.3).
            if tag.is_none() && name.as_bytes() == SERVER_SERVICE && !is_alias {
                let records = self.records(["ns".to_owned()], &addresses, self.settings.node_ttl);
                built.records.extend(records);
            }
        }

        // Incremental transfers compare old and new records in `Difference::add`, which needs
        // sorted lists.
        built.records.sort_unstable();
        built
    }

    /// Lists the names of a service or of one of its tags.
    fn names(&self, service: &str, tag: Option<&str>) -> ServiceNames {
        let mut srv_only = Vec::new();
        let plain = match tag {
            Some(tag) => format!("{tag}.{service}.service"),
            None => format!("{service}.service"),
        };
        if tag.is_none() {
            // Database drivers prepend their own labels to the name, such as `_mongodb._tcp`.
            srv_only.push(format!("*._tcp.{plain}"));
        }
        // `_<service>._tcp` stands for all instances, so the tag `tcp` gets no RFC 2782 name of its
        // own. Nor does a tag with a dot, which does not fit in one label.
        if tag.is_none_or(|tag| tag != "tcp" && !tag.contains('.')) {
            let short = format!("_{service}._{}", tag.unwrap_or("tcp"));
            srv_only.extend([format!("{short}.service"), short]);
        }
        ServiceNames {
            plain: self.with_datacenter(plain),
            srv_only: srv_only.into_iter().flat_map(|name| self.with_datacenter(name)).collect(),
        }
    }

    /// Returns the name with and without the datacenter label. One DNAME record could map one form
    /// to the other, but PowerDNS does not follow DNAME records.
    fn with_datacenter(&self, name: String) -> [String; 2] {
        [format!("{name}.{}", self.datacenter), name]
    }

    /// Derives the addresses, host name and SRV data of the instance `view`. `own_names` are the
    /// service's untagged names, with and without the datacenter, in wire format.
    fn endpoint<'a>(
        &self,
        view: &'a InstanceView,
        own_names: &[Option<Vec<u8>>; 2],
    ) -> Endpoint<'a> {
        let is_service_name =
            |host: &[u8]| own_names.iter().flatten().any(|name| name.eq_ignore_ascii_case(host));
        let node = &view.node;

        let mut endpoint = Endpoint {
            view,
            ips: [view.v4.map(IpAddr::V4), view.v6.map(IpAddr::V6)],
            host: view.host(),
            srv: None,
            target_address: None,
        };
        let target = match &view.target {
            Target::V4(_) | Target::V6(_) => {
                endpoint.target_address = view.any();
                view.any().and_then(|ip| self.full_name(&self.address_name(ip)))
            }
            // An instance whose host name is the service's own name resolves to its node.
            Target::Host(host) if is_service_name(host) => {
                endpoint.ips = [node.v4.map(IpAddr::V4), node.v6.map(IpAddr::V6)];
                endpoint.host = node.host.as_deref();
                let alias = node.alias().map(<[u8]>::to_ascii_lowercase);
                alias.or_else(|| self.node_name(node))
            }
            Target::Host(host) => Some(host.to_ascii_lowercase()),
            Target::Node => self.node_name(node),
        };

        let numbers = [PRIORITY, view.weight, view.port].map(u16::to_be_bytes);
        endpoint.srv = target.map(|name| [numbers.as_flattened(), &name].concat().into());
        endpoint
    }

    /// Encodes `<node>.node.<datacenter>.<zone>`, if the zone can have that name.
    fn node_name(&self, node: &NodeView) -> Option<Vec<u8>> {
        if !is_literal(node.name.as_str()) {
            return None;
        }
        self.full_name(&format!("{}.node.{}", node.name, self.datacenter))
    }

    /// Selects the SRV records of a group of instances, and adds the addresses that they target to
    /// `targets`.
    fn srv(&self, group: &[&Endpoint<'_>], targets: &mut BTreeSet<IpAddr>) -> Limited<Data> {
        let candidates = reachable_first(group, |endpoint| {
            Some((endpoint.srv.clone()?, endpoint.target_address))
        });
        let chosen = self.limit(candidates, |(rdata, _)| rdata);

        let mut kept = Vec::with_capacity(chosen.kept.len());
        for (rdata, target_address) in chosen.kept {
            targets.extend(target_address);
            kept.push(Data { rtype: rtype::SRV, rdata });
        }
        Limited { kept, omitted: chosen.omitted }
    }

    /// Selects a group's A and AAAA records, or its CNAME if it has only host names.
    fn addresses(&self, group: &[&Endpoint<'_>]) -> Vec<Data> {
        // The closure never returns `None`, so unreachable instances count only if there is no
        // reachable one.
        let has_ip = reachable_first(group, |endpoint| Some(endpoint.ips != [None, None]));
        if !has_ip.contains(&true) {
            // The hosts are sorted, so every server picks the same one.
            let hosts = reachable_first(group, |endpoint| endpoint.host.map(alias));
            return hosts.into_iter().take(1).collect();
        }

        // The record limit applies per type, so each family is limited separately. The index 0 in
        // `ips` is IPv4, and 1 is IPv6.
        let mut chosen = Vec::new();
        for family in [0, 1] {
            let all = reachable_first(group, |endpoint| endpoint.ips[family].map(address));
            chosen.extend(self.limit(all, |data| &data.rdata).kept);
        }
        chosen
    }

    /// Applies the record limit.
    ///
    /// Items are chosen by a hash of their RDATA. That spreads the selection across networks, and
    /// adding or removing one instance replaces at most one record.
    fn limit<T>(&self, mut all: Vec<T>, rdata: impl Fn(&T) -> &[u8]) -> Limited<T> {
        let omitted = all.len().saturating_sub(self.settings.max_records.into());
        if omitted > 0 {
            all.sort_by_key(|record| crc32c::crc32c(rdata(record)));
            all.truncate(all.len() - omitted);
        }
        Limited { kept: all, omitted }
    }

    /// Builds a record for each combination of `names` and `data`, skipping names that cannot be
    /// encoded.
    fn records(
        &self,
        names: impl IntoIterator<Item = String>,
        data: &[Data],
        ttl: u32,
    ) -> Vec<Record> {
        let mut records = Vec::new();
        for name in names {
            let Some(labels) = self.labels(&name) else { continue };
            let owner = Arc::<[u8]>::from(labels);
            records.extend(data.iter().map(|data| Record {
                owner: Arc::clone(&owner),
                rtype: data.rtype,
                ttl,
                rdata: Arc::clone(&data.rdata),
            }));
        }
        records
    }

    fn address_name(&self, ip: IpAddr) -> String {
        let hex = HEXLOWER.encode(&address(ip).rdata);
        format!("{hex}.addr.{}", self.datacenter)
    }

    /// Encodes a name below the zone, with the zone appended.
    fn full_name(&self, dotted: &str) -> Option<Vec<u8>> {
        Some([&self.labels(dotted)?, &*self.zone].concat())
    }

    /// Encodes a name below the zone, without the zone. Returns `None` if a label is empty or too
    /// long, or if the name would be too long with the zone.
    fn labels(&self, dotted: &str) -> Option<Vec<u8>> {
        let mut wire = Vec::with_capacity(dotted.len() + 1);
        for label in dotted.split('.') {
            if !(1..=MAX_LABEL_BYTES).contains(&label.len()) {
                return None;
            }
            wire.push(u8::try_from(label.len()).ok()?);
            wire.extend(label.bytes().map(|byte| byte.to_ascii_lowercase()));
        }
        (wire.len() + self.zone.len() <= MAX_NAME_BYTES).then_some(wire)
    }
}

/// The data that one instance contributes to its service's names.
struct Endpoint<'a> {
    view: &'a InstanceView,
    /// The IPv4 and the IPv6 address.
    ips: [Option<IpAddr>; 2],
    host: Option<&'a [u8]>,
    /// RDATA of its SRV record.
    srv: Option<Arc<[u8]>>,
    /// The address whose `<hex>.addr` name is the target of the SRV record.
    target_address: Option<IpAddr>,
}

/// Groups the instances of a service by tag. The `None` group holds all of them.
fn by_tag<'a, 'v>(
    service: &str,
    endpoints: &'a [Endpoint<'v>],
) -> BTreeMap<Option<String>, Vec<&'a Endpoint<'v>>> {
    // If both the tag and the service start with `_`, the tag gets no name. `_a._b.service` means
    // the service `a` with the tag `b`, and not the service `_b` with the tag `_a`.
    let is_usable =
        |tag: &str| is_literal(tag) && !(tag.starts_with('_') && service.starts_with('_'));
    let mut groups = BTreeMap::<_, Vec<_>>::new();
    for endpoint in endpoints {
        for tag in endpoint.view.tags.iter().filter(|tag| is_usable(tag)) {
            groups.entry(Some(tag.to_ascii_lowercase())).or_default().push(endpoint);
        }
        groups.entry(None).or_default().push(endpoint);
    }
    groups
}

/// Applies `value` to each instance in `group`, and returns the distinct results, sorted. Instances
/// on nodes that the servers cannot reach are used only if `value` returns `None` for all other
/// instances.
fn reachable_first<'v, T: Ord>(
    group: &[&Endpoint<'v>],
    value: impl Fn(&Endpoint<'v>) -> Option<T>,
) -> Vec<T> {
    let distinct_values = |is_unreachable: bool| -> Vec<T> {
        group
            .iter()
            .filter(|endpoint| endpoint.view.unreachable == is_unreachable)
            .filter_map(|endpoint| value(endpoint))
            .sorted()
            .dedup()
            .collect()
    };
    let of_reachable = distinct_values(false);
    if of_reachable.is_empty() { distinct_values(true) } else { of_reachable }
}

/// Returns whether a node name, service name or tag can be part of a name in the zone. An empty
/// label cannot be encoded, and the label `*` would be a wildcard.
fn is_literal(name: &str) -> bool {
    name.split('.').all(|label| !matches!(label, "" | "*"))
}

fn address(ip: IpAddr) -> Data {
    match ip {
        IpAddr::V4(ip) => Data { rtype: rtype::A, rdata: ip.octets().into() },
        IpAddr::V6(ip) => Data { rtype: rtype::AAAA, rdata: ip.octets().into() },
    }
}

fn alias(host: &[u8]) -> Data {
    Data { rtype: rtype::CNAME, rdata: host.to_ascii_lowercase().into() }
}

fn at_apex(rtype: u16, rdata: Arc<[u8]>, ttl: u32) -> Record {
    Record { owner: Arc::default(), rtype, ttl, rdata }
}
