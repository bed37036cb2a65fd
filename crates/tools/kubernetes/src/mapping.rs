//! Turns a Service and its slices (`EndpointSlice` objects) into instances of the catalog.

use std::borrow::Cow;
use std::collections::BTreeMap;
use std::net::IpAddr;
use std::sync::Arc;

use serde::Deserialize;

use herald_http_client::response::or_default;
use herald_types::{Address, NameError, ServiceId, Status, source};

use crate::annotations::{self, MainPort, SOURCE, Settings, Template};
use crate::cluster::Objects;
use crate::objects::{Conditions, Endpoint, Ingress, Key, Node, Port, Service, Slice};

/// The controller that makes slices from a Service's selector.
const SELECTOR_CONTROLLER: &str = "endpointslice-controller.k8s.io";
/// Maximum number of named ports of an instance. With more, a transaction that is full of such
/// instances would be too large.
const MAX_NAMED_PORTS: usize = 64;
/// The name of a [`MainPort::Fixed`] port, as in consul-k8s.
const FIXED_PORT_NAME: &str = "default";
/// Maximum length of the tag, a service name, on the instance that [`skipped`] returns.
const MAX_MARKER_TAG_CHARS: usize = 63;

/// An instance with its check.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) struct Instance {
    pub(crate) template: Arc<Template>,
    pub(crate) address: String,
    pub(crate) port: u16,
    pub(crate) ports: Vec<NamedPort>,
    pub(crate) locality: Option<Locality>,
    pub(crate) health: Health,
}

/// An entry of an instance's `Ports`.
#[derive(Clone, Debug, Default, PartialEq, Eq, Deserialize)]
#[serde(default, rename_all = "PascalCase")]
pub(crate) struct NamedPort {
    #[serde(deserialize_with = "or_default")]
    pub(crate) name: String,
    #[serde(deserialize_with = "or_default")]
    pub(crate) port: u16,
    #[serde(rename = "Default", deserialize_with = "or_default")]
    pub(crate) is_default: bool,
}

/// Where an instance runs.
#[derive(Clone, Debug, Default, PartialEq, Eq, Deserialize)]
#[serde(default, rename_all = "PascalCase")]
pub(crate) struct Locality {
    #[serde(deserialize_with = "or_default")]
    pub(crate) region: String,
    #[serde(deserialize_with = "or_default")]
    pub(crate) zone: String,
}

/// The result of an instance's check. A better status compares as less, so the minimum is the best
/// health.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) struct Health {
    pub(crate) status: Status,
    pub(crate) output: Cow<'static, str>,
}

impl Health {
    pub(crate) const fn new(status: Status, output: &'static str) -> Self {
        Self { status, output: Cow::Borrowed(output) }
    }
}

/// The instances of one Service, by their IDs.
pub(crate) type Instances = BTreeMap<String, Instance>;

/// The health of a load balancer whose Service has no endpoint.
pub(crate) const NO_ENDPOINT: Health = Health::new(Status::Critical, "The Service has no endpoint");

/// The health of a pod that is being deleted.
pub(crate) const TERMINATING: Health = Health::new(Status::Critical, "The pod is terminating");

fn endpoint_health(conditions: &Conditions) -> Health {
    // Termination is tested first, because with `publishNotReadyAddresses` an endpoint is always
    // ready, even while it terminates. A condition that is missing does not count against the
    // endpoint.
    if conditions.terminating {
        TERMINATING
    } else if conditions.ready == Some(false) {
        Health::new(Status::Critical, "The endpoint is not ready")
    } else if conditions.serving == Some(false) {
        Health::new(Status::Warning, "The endpoint is published, but not serving")
    } else {
        Health::new(Status::Passing, "The endpoint is ready")
    }
}

/// Returns the Service that the instance `id` belongs to. An ID starts with `NAMESPACE:NAME:`.
pub(crate) fn key_of(id: &str) -> Key {
    let mut parts = id.split(':');
    let namespace = parts.next().unwrap_or_default();
    let name = parts.next().unwrap_or_default();
    Key::new(namespace, name)
}

/// Returns the *marker* of a Service that cannot be registered: a single instance without an
/// address, whose check tells operators the `reason`.
pub(crate) fn skipped(service: &Service, reason: &str) -> Instances {
    let key = service.metadata.key();
    let tag = annotations::service_name(service).chars().take(MAX_MARKER_TAG_CHARS).collect();
    let template = Template {
        name: source::SKIPPED_SERVICE.to_owned(),
        tags: vec![tag],
        meta: BTreeMap::from([(source::META_KEY.to_owned(), SOURCE.to_owned())]),
        weight: 1,
    };
    let output = format!("Service {key} is not registered: {reason}");
    let marker = Instance {
        template: Arc::new(template),
        address: String::new(),
        port: 0,
        ports: Vec::new(),
        locality: None,
        health: Health { status: Status::Warning, output: output.into() },
    };

    let id = format!("{}:{}:skipped", key.namespace, key.name);
    Instances::from([(id, marker)])
}

/// Returns the instances of a Service.
///
/// # Errors
/// The ID of an instance would be too long.
pub(crate) fn instances(
    service: &Service,
    settings: &Settings<'_>,
    objects: &Objects,
) -> Result<Instances, NameError> {
    let Key { namespace, name } = service.metadata.key();
    let mapper = Mapper { service, settings, objects };
    let mut instances = Instances::new();
    for instance in mapper.instances() {
        // Skip an instance whose address is empty.
        if Address::from_text(&instance.address).is_none() {
            continue;
        }
        let id = format!("{namespace}:{name}:{}:{}", instance.address, instance.port);
        id.parse::<ServiceId>()?;

        // While slices change, an address can be in two of them, or twice in one. The best health wins.
        if instances.get(&id).is_none_or(|known| instance.health < known.health) {
            instances.insert(id, instance);
        }
    }
    Ok(instances)
}

/// Returns whether the Service has slices that no controller updates any more.
pub(crate) fn has_abandoned_slices(service: &Service, objects: &Objects) -> bool {
    let Some(slices) = objects.slices.get(&service.metadata.key()) else {
        return false;
    };
    slices.values().any(|slice| is_abandoned(service, slice))
}

/// Returns whether `slice` was made from a selector that `service` no longer has. Kubernetes keeps
/// such a slice but stops updating it, so deleted pods stay ready in it.
fn is_abandoned(service: &Service, slice: &Slice) -> bool {
    service.spec.selector.is_empty() && slice.metadata.labels.manager == SELECTOR_CONTROLLER
}

/// What the instances of one Service are made from.
struct Mapper<'a> {
    service: &'a Service,
    settings: &'a Settings<'a>,
    objects: &'a Objects,
}

impl Mapper<'_> {
    /// Returns the instances. The same address and port may occur more than once.
    fn instances(&self) -> Vec<Instance> {
        let spec = &self.service.spec;
        // As in consul-k8s, external IPs replace the addresses of any type of Service.
        if !spec.external_ips.is_empty() {
            return self.at_service_port(spec.external_ips.iter().map(String::as_str));
        }
        match &*spec.kind {
            "ExternalName" => self.at_service_port([spec.external_name.trim_end_matches('.')]),
            "LoadBalancer" => {
                let ingresses = &self.service.status.balancer.ingress;
                self.at_service_port(ingresses.iter().map(ingress_address))
            }
            "NodePort" => self.at_nodes(),
            _ => self.at_endpoints(),
        }
    }

    /// Returns an instance for each of `addresses`, at the Service's own port. Each address reaches
    /// the Service as a whole, not a single endpoint.
    fn at_service_port<'t>(&self, addresses: impl IntoIterator<Item = &'t str>) -> Vec<Instance> {
        let health = if self.service.spec.kind == "ExternalName" {
            Health::new(Status::Passing, "An external name is not checked")
        } else {
            // Such an address works as well as the best endpoint behind it.
            self.endpoints()
                .map(|endpoint| endpoint_health(&endpoint.conditions))
                .min()
                .unwrap_or(NO_ENDPOINT)
        };
        let base = Instance { health, ..self.base(|port| port.number.0) };
        addresses
            .into_iter()
            .map(|address| Instance { address: address.to_owned(), ..base.clone() })
            .collect()
    }

    /// Returns an instance for each endpoint, at the node port of the node on which it runs.
    fn at_nodes(&self) -> Vec<Instance> {
        let base = self.base(|port| port.node_port.0);
        let mut instances = Vec::new();
        for endpoint in self.endpoints() {
            if let Some(node) = self.node(endpoint)
                && let Some(address) = node_address(node, endpoint)
            {
                instances.push(self.of_endpoint(&base, endpoint, address));
            }
        }
        instances
    }

    /// Returns an instance for each endpoint, at its own address.
    fn at_endpoints(&self) -> Vec<Instance> {
        let mut instances = Vec::new();
        for slice in self.slices() {
            // Each slice gets its own base, because a named target port may have different numbers
            // in different pods. The ports of a slice are in no particular order, so they are
            // matched by name.
            let mut base = self.base(|port| target_port(slice, port).unwrap_or(0));
            if matches!(self.settings.port, MainPort::None)
                && let Some(first) = slice.ports.first()
            {
                base.port = first.number.0;
            }

            for endpoint in &slice.endpoints {
                // All addresses of an endpoint belong to the same pod, so the first is enough.
                if let Some(address) = endpoint.addresses.first() {
                    instances.push(self.of_endpoint(&base, endpoint, address));
                }
            }
        }
        instances
    }

    /// Returns the Service's slices that are not abandoned and serve the default port.
    fn slices(&self) -> impl Iterator<Item = &Slice> {
        let by_name = self.objects.slices.get(&self.service.metadata.key());
        by_name
            .into_iter()
            .flat_map(BTreeMap::values)
            .filter(move |slice| !is_abandoned(self.service, slice) && self.has_default_port(slice))
    }

    fn has_default_port(&self, slice: &Slice) -> bool {
        match self.settings.port {
            MainPort::Declared(port) => target_port(slice, port).is_some(),
            MainPort::Fixed(_) | MainPort::None => true,
        }
    }

    fn endpoints(&self) -> impl Iterator<Item = &Endpoint> {
        self.slices().flat_map(|slice| &slice.endpoints)
    }

    fn node(&self, endpoint: &Endpoint) -> Option<&Node> {
        // Nodes have no namespace.
        self.objects.nodes.get(&Key::new("", &endpoint.node))
    }

    /// Returns an instance without an address, from which the Service's instances are copied.
    /// `number` maps a port of the Service to the number at which clients reach it, or to 0 if they
    /// cannot reach it.
    fn base(&self, number: impl Fn(&Port) -> u16) -> Instance {
        let (default_name, default_number) = match self.settings.port {
            MainPort::Declared(port) => (port_name(port), number(port)),
            MainPort::Fixed(fixed) => (FIXED_PORT_NAME, fixed),
            MainPort::None => ("", 0),
        };

        let mut ports = Vec::new();
        if default_number != 0 {
            ports.push(NamedPort {
                name: default_name.to_owned(),
                port: default_number,
                is_default: true,
            });
            let others = self.service.spec.ports.iter().map(|port| NamedPort {
                name: port_name(port).to_owned(),
                port: number(port),
                is_default: false,
            });
            ports.extend(others.filter(|named| named.port != 0 && named.name != default_name));
            ports.truncate(MAX_NAMED_PORTS);
        }

        Instance {
            template: Arc::clone(&self.settings.template),
            address: String::new(),
            port: default_number,
            ports,
            locality: None,
            health: NO_ENDPOINT,
        }
    }

    /// Returns `base` at `address`, with the health and the locality of `endpoint`.
    fn of_endpoint(&self, base: &Instance, endpoint: &Endpoint, address: &str) -> Instance {
        // A locality needs a region, because zones are compared only within a region. An endpoint
        // states just its zone, so the region comes from its node.
        let region = self.node(endpoint).map(|node| node.metadata.labels.region.clone());
        let locality = Locality { region: region.unwrap_or_default(), zone: endpoint.zone.clone() };
        let is_known = locality != Locality::default();
        Instance {
            address: address.to_owned(),
            locality: is_known.then_some(locality),
            health: endpoint_health(&endpoint.conditions),
            ..base.clone()
        }
    }
}

fn ingress_address(ingress: &Ingress) -> &str {
    if ingress.ip.is_empty() { &ingress.hostname } else { &ingress.ip }
}

/// Returns the name of a port. Only the sole port of a Service may lack one, and then gets the name
/// that consul-k8s gives it.
fn port_name(port: &Port) -> &str {
    if port.name.is_empty() { "port1" } else { &port.name }
}

/// Returns the number at which the endpoints of `slice` serve `port` of their Service.
fn target_port(slice: &Slice, port: &Port) -> Option<u16> {
    let target = slice.ports.iter().find(|target| target.name == port.name)?;
    Some(target.number.0)
}

/// Returns the node's internal address in the IP family of `endpoint`, since a node port is open
/// only in the families of its Service.
fn node_address<'n>(node: &'n Node, endpoint: &Endpoint) -> Option<&'n str> {
    let is_ipv6 = |address: &str| matches!(address.parse(), Ok(IpAddr::V6(_)));
    let needs_ipv6 = is_ipv6(endpoint.addresses.first()?.as_str());
    let found = node.status.addresses.iter().find(|entry| {
        entry.kind == "InternalIP" && is_ipv6(entry.address.as_str()) == needs_ipv6
    })?;
    Some(&found.address)
}

#[cfg(test)]
mod tests;
