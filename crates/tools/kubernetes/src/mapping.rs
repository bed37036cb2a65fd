//! Turns a Service and its slices into instances.

use std::collections::BTreeMap;
use std::net::IpAddr;
use std::sync::Arc;

use herald_http_client::responses;
use herald_types::{Address, NameError, ServiceId, Status, source};

use crate::annotations::{self, DefaultPort, SOURCE, Settings, Template};
use crate::cluster::Objects;
use crate::objects::{Conditions, Endpoint, Key, Node, Port, Service, Slice};

/// The controller that makes slices from a Service's selector.
const SELECTOR_CONTROLLER: &str = "endpointslice-controller.k8s.io";
/// Maximum number of named ports of an instance. More would not fit into a full transaction.
const MAX_NAMED_PORTS: usize = 64;
/// The name of a port that an annotation gives by its number, as in consul-k8s.
const FIXED_PORT_NAME: &str = "default";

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

responses! {
    /// An entry of an instance's `Ports`.
    NamedPort { "Name" name: String, "Port" port: u16, "Default" is_default: bool, }
    /// Where an instance runs.
    Locality { "Region" region: String, "Zone" zone: String, }
}

/// The status and the output of a check. The best is the least.
pub(crate) type Health = (Status, std::borrow::Cow<'static, str>);

/// The instances of one Service, by their IDs.
pub(crate) type Instances = BTreeMap<String, Instance>;

/// The health of a load balancer whose Service has no endpoint.
pub(crate) const NO_ENDPOINT: Health =
    (Status::Critical, std::borrow::Cow::Borrowed("The Service has no endpoint"));

/// The health of a pod that is being deleted.
pub(crate) const TERMINATING: Health =
    (Status::Critical, std::borrow::Cow::Borrowed("The pod is terminating"));

fn health(conditions: &Conditions) -> Health {
    // With `publishNotReadyAddresses`, an endpoint is always ready, even while it terminates.
    if conditions.terminating {
        return TERMINATING;
    }
    let (status, output) = match (conditions.ready, conditions.serving) {
        (Some(false), _) => (Status::Critical, "The endpoint is not ready"),
        (_, Some(false)) => (Status::Warning, "The endpoint is published, but not serving"),
        _ => (Status::Passing, "The endpoint is ready"),
    };
    (status, output.into())
}

/// Returns the Service that an instance's ID belongs to.
pub(crate) fn key_of(id: &str) -> Key {
    let mut parts = id.split(':').map(str::to_owned);
    (parts.next().unwrap_or_default(), parts.next().unwrap_or_default())
}

/// Returns the instance that tells operators why `service` is not registered.
pub(crate) fn skipped(service: &Service, reason: &str) -> Instances {
    let (namespace, own_name) = service.metadata.key();
    let template = Template {
        name: source::SKIPPED_SERVICE.to_owned(),
        tags: vec![annotations::service_name(service).chars().take(63).collect()],
        meta: [(source::META_KEY.to_owned(), SOURCE.to_owned())].into(),
        weight: 1,
    };
    let health = (
        Status::Warning,
        format!("Service {namespace}/{own_name} is not registered: {reason}").into(),
    );
    [(
        format!("{namespace}:{own_name}:skipped"),
        Instance {
            template: template.into(),
            address: String::new(),
            port: 0,
            ports: Vec::new(),
            locality: None,
            health,
        },
    )]
    .into()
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
    let (namespace, name) = service.metadata.key();
    let mapper = Mapper { service, settings, objects };
    let mut instances = Instances::new();
    for instance in mapper.instances() {
        if Address::from_text(&instance.address).is_none() {
            continue;
        }
        let id = format!("{namespace}:{name}:{}:{}", instance.address, instance.port);
        id.parse::<ServiceId>()?;
        // While slices change, an address can be in two of them, or twice in one.
        if instances.get(&id).is_none_or(|known| instance.health < known.health) {
            instances.insert(id, instance);
        }
    }
    Ok(instances)
}

/// Returns whether the Service has slices that no controller updates any more.
pub(crate) fn has_abandoned_slices(service: &Service, objects: &Objects) -> bool {
    let mut slices =
        objects.slices.get(&service.metadata.key()).into_iter().flat_map(BTreeMap::values);
    service.spec.selector.is_empty()
        && slices.any(|it| it.metadata.labels.manager == SELECTOR_CONTROLLER)
}

/// What the instances of one Service are made from.
struct Mapper<'a> {
    service: &'a Service,
    settings: &'a Settings<'a>,
    objects: &'a Objects,
}

impl Mapper<'_> {
    /// Returns each instance, perhaps more than once.
    fn instances(&self) -> Vec<Instance> {
        let spec = &self.service.spec;
        // As in consul-k8s, external IPs replace the addresses of any type of Service.
        if !spec.external_ips.is_empty() {
            return self.at_service_port(spec.external_ips.iter().map(String::as_str));
        }
        match &*spec.kind {
            "ExternalName" => self.at_service_port([spec.external_name.trim_end_matches('.')]),
            "LoadBalancer" => {
                let ingresses = self.service.status.balancer.ingress.iter();
                self.at_service_port(ingresses.map(|ingress| {
                    if ingress.ip.is_empty() { &*ingress.hostname } else { &*ingress.ip }
                }))
            }
            "NodePort" => self.at_nodes(),
            _ => self.at_endpoints(),
        }
    }

    /// Returns an instance for each of `addresses`, which stand for the whole Service.
    fn at_service_port<'t>(&self, addresses: impl IntoIterator<Item = &'t str>) -> Vec<Instance> {
        let best = if self.service.spec.kind == "ExternalName" {
            (Status::Passing, "An external name is not checked".into())
        } else {
            let endpoints = self.slices().flat_map(|slice| &slice.endpoints);
            let states = endpoints.map(|endpoint| health(&endpoint.conditions));
            states.min().unwrap_or(NO_ENDPOINT)
        };
        let base = self.base(|port| port.number.0);
        let instance = |address: &str| Instance {
            address: address.to_owned(),
            health: best.clone(),
            ..base.clone()
        };
        addresses.into_iter().map(instance).collect()
    }

    fn at_nodes(&self) -> Vec<Instance> {
        let base = self.base(|port| port.on_nodes.0);
        let endpoints = self.slices().flat_map(|slice| &slice.endpoints);
        let instances = endpoints.filter_map(|endpoint| {
            let address = node_address(self.node(endpoint)?, endpoint)?;
            Some(self.of_endpoint(&base, endpoint, address))
        });
        instances.collect()
    }

    fn at_endpoints(&self) -> Vec<Instance> {
        let mut instances = Vec::new();
        for slice in self.slices() {
            // A named target port differs between pods, and the ports of a slice are in no particular order.
            let mut base = self.base(|port| target_port(slice, port).unwrap_or(0));
            if let (DefaultPort::None, Some(first)) = (self.settings.port, slice.ports.first()) {
                base.port = first.number.0;
            }
            for endpoint in &slice.endpoints {
                // All addresses of an endpoint are the same pod.
                if let Some(address) = endpoint.addresses.first() {
                    instances.push(self.of_endpoint(&base, endpoint, address));
                }
            }
        }
        instances
    }

    /// Returns the slices that are current and have the default port.
    fn slices(&self) -> impl Iterator<Item = &Slice> {
        let slices = self.objects.slices.get(&self.service.metadata.key());
        // A Service that loses its selector keeps its slices, in which deleted pods stay ready.
        let has_selector = !self.service.spec.selector.is_empty();
        let default_port = self.settings.port;
        slices
            .into_iter()
            .flat_map(BTreeMap::values)
            .filter(move |slice| {
                has_selector || slice.metadata.labels.manager != SELECTOR_CONTROLLER
            })
            .filter(move |slice| match default_port {
                DefaultPort::Declared(port) => target_port(slice, port).is_some(),
                DefaultPort::Fixed(_) | DefaultPort::None => true,
            })
    }

    fn node(&self, endpoint: &Endpoint) -> Option<&Node> {
        self.objects.nodes.get(&(String::new(), endpoint.node.clone()))
    }

    /// Returns an instance without an address. `number` returns where clients reach a port of the
    /// Service, or 0 if they do not.
    fn base(&self, number: impl Fn(&Port) -> u16) -> Instance {
        let (default_name, default_number) = match self.settings.port {
            DefaultPort::Declared(port) => (port_name(port), number(port)),
            DefaultPort::Fixed(fixed) => (FIXED_PORT_NAME, fixed),
            DefaultPort::None => ("", 0),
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
        // Zones match only within a region, and an endpoint states just its zone.
        let region = self.node(endpoint).map(|node| node.metadata.labels.region.clone());
        let locality = Locality { region: region.unwrap_or_default(), zone: endpoint.zone.clone() };
        Instance {
            address: address.to_owned(),
            locality: (locality != Locality::default()).then_some(locality),
            health: health(&endpoint.conditions),
            ..base.clone()
        }
    }
}

/// Only the sole port of a Service may lack a name. It gets the one that consul-k8s gives it.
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
    let mut addresses = node.status.addresses.iter();
    let found = addresses.find(|entry| {
        entry.kind == "InternalIP" && is_ipv6(entry.address.as_str()) == needs_ipv6
    })?;
    Some(&found.address)
}

#[cfg(test)]
mod tests;
