//! The DNS views of nodes and instances. A view is an immutable copy of the data that answers are
//! built from.
//!
//! This module determines an instance's addresses, SRV target, weight and health. `subset` keeps
//! the views sorted, and `publish` decides when to rebuild them.

use std::cmp::Ordering;
use std::net::{IpAddr, Ipv4Addr, Ipv6Addr};
use std::sync::Arc;

use herald_msgpack::{ReadError, Reader, read_map};
use herald_types::{
    Address, Locality, NO_GOSSIP_KEY, Node, NodeName, Service, ServiceId, VERSION_KEY,
};

use super::rdata;

/// The view of a node for DNS.
#[derive(Debug)]
pub struct NodeView {
    /// The name as it was registered.
    pub name: NodeName,
    /// The name's labels in wire format, without the root; `None` where they cannot be encoded.
    pub labels: Option<Box<[u8]>>,
    /// The address for A records: the tagged address `lan_ipv4`, or else the node's address if that
    /// is IPv4.
    pub v4: Option<Ipv4Addr>,
    /// The address for AAAA records: the tagged address `lan_ipv6`, or else the node's address if
    /// that is IPv6.
    pub v6: Option<Ipv6Addr>,
    /// The address for ANY queries and for the additional records of SRV answers: `lan_ipv6`, or
    /// else `lan_ipv4`, or else the node's address.
    pub any: Option<IpAddr>,
    /// The node's address if that is a host name. It is in wire format, with the root label and in
    /// its registered case.
    pub host: Option<Box<[u8]>>,
    /// RDATA of one TXT record per metadata pair (RFC 1464 `key=value`), already split into
    /// character-strings. The key [`VERSION_KEY`] gets no record.
    pub txt: Box<[Box<[u8]>]>,
    /// Where the node is.
    pub locality: Option<Arc<Locality>>,
}

/// The target of an instance's SRV record.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Target {
    /// The instance has an IPv4 address of its own. The target is `<hex>.addr.<dc>.<domain>`.
    V4(Ipv4Addr),
    /// The instance has an IPv6 address of its own. The target is `<hex>.addr.<dc>.<domain>`.
    V6(Ipv6Addr),
    /// The instance has no address of its own. The target is `<node>.node.<dc>.<domain>`.
    Node,
    /// The address of the instance or of its node is this host name, in wire format with the root
    /// label.
    Host(Box<[u8]>),
}

/// The address records that an instance has. Instances are sorted in the order of these variants.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum Family {
    /// Only A.
    V4,
    /// A and AAAA (tagged addresses of both families).
    Both,
    /// Only AAAA.
    V6,
    /// None: the address is a host name.
    Host,
}

/// The DNS view of one instance that may appear in answers.
#[derive(Clone, Debug)]
pub struct InstanceView {
    /// Its node.
    pub node: Arc<NodeView>,
    /// The instance's ID.
    pub id: ServiceId,
    /// Its tags as they were registered.
    pub tags: Arc<[Arc<str>]>,
    /// The address for A records.
    pub v4: Option<Ipv4Addr>,
    /// The address for AAAA records.
    pub v6: Option<Ipv6Addr>,
    /// The SRV target.
    pub target: Target,
    /// The port for SRV records.
    pub port: u16,
    /// The SRV weight for the instance's current status.
    pub weight: u16,
    /// Whether any check of the instance or its node has a warning.
    pub warning: bool,
    /// Whether its node is marked unreachable: the servers cannot reach it, but gossip has not
    /// declared it dead.
    pub unreachable: bool,
    /// Its own locality, or else its node's.
    pub locality: Option<Arc<Locality>>,
}

/// Why a registered instance is excluded from answers.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Exclusion {
    /// A check is critical.
    Critical,
    /// It or its node is in maintenance.
    Maintenance,
    /// Its record cannot be encoded in a DNS message.
    Unencodable,
}

/// The view of an instance, or the reason why it is excluded from answers.
pub type Eligibility = Result<Arc<InstanceView>, Exclusion>;

/// The aspects of an instance's health that its view records.
#[derive(Clone, Copy, Debug)]
pub(super) struct Health {
    /// Whether any check of the instance or its node has a warning.
    pub(super) has_warning: bool,
    /// Whether its node is marked unreachable.
    pub(super) is_unreachable: bool,
}

impl NodeView {
    pub(super) fn new(node: &Node) -> Self {
        let tagged = |label| node.tagged_addresses.get(label);
        let addresses = Addresses::new(&node.address, tagged("lan_ipv4"), tagged("lan_ipv6"));
        // Every agent puts its version into its node's metadata. Skip it, because a TXT record for
        // it would enlarge nearly every answer.
        let meta = node.meta.iter().filter(|(key, _)| ![VERSION_KEY, NO_GOSSIP_KEY].contains(key));
        let txt = meta.filter_map(|(key, value)| rdata::txt(key, value));
        let registered_locality = node.locality.as_deref().cloned();
        let locality = registered_locality.or_else(|| Locality::from_meta(&node.meta));
        Self {
            labels: rdata::labels(node.name.as_str()),
            name: node.name.clone(),
            v4: addresses.v4,
            v6: addresses.v6,
            any: addresses.any,
            host: node.address.valid_host().and_then(rdata::host),
            txt: txt.collect(),
            locality: locality.map(Arc::new),
        }
    }

    /// Returns the node's address if that is a host name and the node has no IP address. In DNS,
    /// the node's name is then an alias (CNAME) of this host name.
    ///
    /// SRV records point directly at the host name, since their target must not be an alias
    /// (RFC 2782).
    pub fn alias(&self) -> Option<&[u8]> {
        if self.any.is_some() {
            return None;
        }
        self.host.as_deref()
    }
}

impl InstanceView {
    /// Builds the view of an instance that a prepared query selected.
    ///
    /// `has_warning` only affects the weight, because the query has already filtered by health and
    /// reachability.
    ///
    /// # Errors
    /// [`Exclusion::Unencodable`].
    pub fn for_prepared_query(node: &Node, service: &Service, has_warning: bool) -> Eligibility {
        let node_view = Arc::new(NodeView::new(node));
        let health = Health { has_warning, is_unreachable: false };
        let mut view = instance_view(&node_view, service, health)?;
        // Clear the warning, which was only needed to choose the weight. The view was just created,
        // so it is not shared and `get_mut` succeeds.
        if let Some(view) = Arc::get_mut(&mut view) {
            view.warning = false;
        }
        Ok(view)
    }

    /// Returns which address records the instance has.
    pub fn family(&self) -> Family {
        match (self.v4, self.v6) {
            (Some(_), None) => Family::V4,
            (Some(_), Some(_)) => Family::Both,
            (None, Some(_)) => Family::V6,
            (None, None) => Family::Host,
        }
    }

    /// Returns the address for ANY and for SRV glue, or `None` for a host name.
    pub fn any(&self) -> Option<IpAddr> {
        match &self.target {
            Target::V4(ip) => Some(IpAddr::V4(*ip)),
            Target::V6(ip) => Some(IpAddr::V6(*ip)),
            Target::Node => self.node.any,
            Target::Host(_) => self.v4.map(IpAddr::V4).or(self.v6.map(IpAddr::V6)),
        }
    }

    /// Returns whether `ip` is the address of one of its records.
    pub fn has_address(&self, ip: IpAddr) -> bool {
        match ip {
            IpAddr::V4(ip) => self.v4 == Some(ip),
            IpAddr::V6(ip) => self.v6 == Some(ip),
        }
    }

    /// Returns the address if it is a host name, in wire format with the root.
    pub fn host(&self) -> Option<&[u8]> {
        match &self.target {
            Target::Host(host) => Some(host),
            Target::Node => self.node.host.as_deref(),
            Target::V4(_) | Target::V6(_) => None,
        }
    }

    /// Compares by address within one family.
    pub(super) fn compare_address(&self, other: &Self) -> Ordering {
        let by_ip = (self.v4, self.v6).cmp(&(other.v4, other.v6));
        // Host names compare case-insensitively, as in DNS.
        by_ip.then_with(|| match self.family() {
            Family::Host => lowercase_bytes(self.host()).cmp(lowercase_bytes(other.host())),
            Family::V4 | Family::Both | Family::V6 => Ordering::Equal,
        })
    }

    /// Like [`Self::compare_address`], but compares dual-stack instances by IPv4 address only.
    /// Members of a family that compare equal produce an equal record.
    pub(super) fn compare_record(&self, other: &Self) -> Ordering {
        match self.family() {
            Family::Both => self.v4.cmp(&other.v4),
            Family::V4 | Family::V6 | Family::Host => self.compare_address(other),
        }
    }

    /// Compares by family, warning state, address, port, node and ID. This is the order in which
    /// the instances of a service are kept.
    pub(super) fn compare(&self, other: &Self) -> Ordering {
        (self.family(), self.warning)
            .cmp(&(other.family(), other.warning))
            .then_with(|| self.compare_address(other))
            .then_with(|| self.port.cmp(&other.port))
            .then_with(|| self.node.name.cmp(&other.node.name))
            .then_with(|| self.id.cmp(&other.id))
    }

    /// Returns whether the views are identical, so that replacing one with the other changes
    /// nothing.
    pub(super) fn is_same(&self, other: &Self) -> bool {
        Arc::ptr_eq(&self.node, &other.node)
            && self.id.same_spelling(&other.id)
            && self.tags == other.tags
            && self.locality == other.locality
            && self.v4 == other.v4
            && self.v6 == other.v6
            && self.target == other.target
            && self.port == other.port
            && self.weight == other.weight
            && self.warning == other.warning
            && self.unreachable == other.unreachable
    }
}

fn lowercase_bytes(host: Option<&[u8]>) -> impl Iterator<Item = u8> {
    host.unwrap_or_default().iter().map(u8::to_ascii_lowercase)
}

/// The addresses of a node or service for each query type.
struct Addresses {
    v4: Option<Ipv4Addr>,
    v6: Option<Ipv6Addr>,
    any: Option<IpAddr>,
}

impl Addresses {
    fn new(address: &Address, lan_v4: Option<&Address>, lan_v6: Option<&Address>) -> Self {
        let lan_v4 = lan_v4.and_then(v4_of);
        let lan_v6 = lan_v6.and_then(v6_of);
        let tagged = lan_v6.map(IpAddr::V6).or(lan_v4.map(IpAddr::V4));
        Self {
            v4: lan_v4.or_else(|| v4_of(address)),
            v6: lan_v6.or_else(|| v6_of(address)),
            any: tagged.or_else(|| address.ip()),
        }
    }
}

fn v4_of(address: &Address) -> Option<Ipv4Addr> {
    match address.ip() {
        Some(IpAddr::V4(ip)) => Some(ip),
        Some(IpAddr::V6(_)) | None => None,
    }
}

fn v6_of(address: &Address) -> Option<Ipv6Addr> {
    match address.ip() {
        Some(IpAddr::V6(ip)) => Some(ip),
        Some(IpAddr::V4(_)) | None => None,
    }
}

/// Returns the `Locality` of a registration. The locality is among the passthrough fields (encoded
/// fields that the catalog stores as they are), so that servers of earlier releases store it too.
fn own_locality(service: &Service) -> Option<Locality> {
    fn read_locality(reader: &mut Reader<'_>) -> Result<Option<Locality>, ReadError> {
        read_map!(reader {
            b"Region" => region = reader.string()?,
            b"Zone" => zone = reader.string()?,
        });
        Ok(Locality::new(region, zone))
    }

    fn read_fields(reader: &mut Reader<'_>) -> Result<Option<Locality>, ReadError> {
        read_map!(reader {
            b"Locality" => locality = read_locality(reader)?,
        });
        Ok(locality)
    }

    let passthrough = service.passthrough.as_ref()?;
    read_fields(&mut Reader::new(passthrough.as_bytes())).unwrap_or_default()
}

/// Builds the view of an instance as if it had no critical check. The only possible exclusion is
/// [`Exclusion::Unencodable`].
pub(super) fn instance_view(
    node: &Arc<NodeView>,
    service: &Service,
    health: Health,
) -> Eligibility {
    let tagged = |label| Some(&service.tagged_addresses.as_ref()?.get(label)?.address);
    let addresses = Addresses::new(&service.address, tagged("lan_ipv4"), tagged("lan_ipv6"));
    let target = srv_target(node, service, addresses.any)?;

    // Only a service without an address inherits the node's; one with a host name does not.
    let Addresses { mut v4, mut v6, .. } = addresses;
    if service.address.is_none() {
        v4 = v4.or(node.v4);
        v6 = v6.or(node.v6);
    }

    let view = InstanceView {
        id: service.id.clone(),
        tags: Arc::clone(&service.tags),
        v4,
        v6,
        target,
        port: service.port,
        weight: if health.has_warning { service.weights.warning } else { service.weights.passing },
        warning: health.has_warning,
        unreachable: health.is_unreachable,
        node: Arc::clone(node),
        locality: own_locality(service).map(Arc::new).or_else(|| node.locality.clone()),
    };

    // Exclude only this instance, so that one bad name does not fail the whole answer.
    let without_labels = view.target == Target::Node && node.labels.is_none();
    let without_address = view.family() == Family::Host && view.host().is_none();
    if without_labels || without_address {
        return Err(Exclusion::Unencodable);
    }
    Ok(Arc::new(view))
}

/// Chooses the SRV target of an instance. `own_ip` is the instance's own IP address, if it has one.
fn srv_target(
    node: &NodeView,
    service: &Service,
    own_ip: Option<IpAddr>,
) -> Result<Target, Exclusion> {
    match own_ip {
        Some(IpAddr::V4(ip)) => Ok(Target::V4(ip)),
        Some(IpAddr::V6(ip)) => Ok(Target::V6(ip)),
        None if service.address.host().is_some() => {
            let encoded = service.address.valid_host().and_then(rdata::host);
            encoded.map(Target::Host).ok_or(Exclusion::Unencodable)
        }
        // An SRV target must not be an alias (RFC 2782), so point directly at the node's host name.
        None => match node.alias() {
            Some(host) => Ok(Target::Host(host.into())),
            None => Ok(Target::Node),
        },
    }
}
