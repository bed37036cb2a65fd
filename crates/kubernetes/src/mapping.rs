//! Turns a Service and its slices into instances.

use std::collections::BTreeMap;
use std::sync::Arc;

use herald_base::document::quote_truncated;
use herald_types::{Address, Meta, ServiceId, ServiceName, Status, Weights, source};

use crate::cluster::Objects;
use crate::objects::{Conditions, Endpoint, Key, PREFIX, Port, Service};

pub(crate) const SOURCE: &str = "kubernetes";
/// The controller that makes slices from a Service's selector.
const SELECTOR_CONTROLLER: &str = "endpointslice-controller.k8s.io";

/// What all instances of a Service have in common.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub(crate) struct Template {
    pub(crate) name: String,
    pub(crate) tags: Vec<String>,
    pub(crate) meta: BTreeMap<String, String>,
    pub(crate) weight: u16,
}

/// An instance with its check.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) struct Instance {
    pub(crate) template: Arc<Template>,
    pub(crate) address: String,
    pub(crate) port: u16,
    pub(crate) health: Health,
}

/// The status and the output of a check. The best is the least.
pub(crate) type Health = (Status, std::borrow::Cow<'static, str>);

/// The instances of one Service, by their IDs.
pub(crate) type Instances = BTreeMap<String, Instance>;

/// The health of a load balancer whose Service has no endpoint.
pub(crate) const NO_ENDPOINT: Health = (
    Status::Critical,
    std::borrow::Cow::Borrowed("The Service has no endpoint"),
);

/// The health of a pod that is being deleted.
pub(crate) const TERMINATING: Health = (
    Status::Critical,
    std::borrow::Cow::Borrowed("The pod is terminating"),
);

fn health(conditions: &Conditions) -> Health {
    // With `publishNotReadyAddresses`, an endpoint is always ready, even while it terminates.
    if conditions.terminating {
        return TERMINATING;
    }
    let (status, output) = match (conditions.ready, conditions.serving) {
        (Some(false), _) => (Status::Critical, "The endpoint is not ready"),
        (_, Some(false)) => (
            Status::Warning,
            "The endpoint is published, but not serving",
        ),
        _ => (Status::Passing, "The endpoint is ready"),
    };
    (status, output.into())
}

/// Returns the Service that an instance's ID belongs to.
pub(crate) fn key_of(id: &str) -> Key {
    let mut parts = id.split(':').map(str::to_owned);
    (
        parts.next().unwrap_or_default(),
        parts.next().unwrap_or_default(),
    )
}

fn name(service: &Service) -> String {
    let metadata = &service.metadata;
    // A dot between the two would be read as a tag.
    metadata.annotations.0.get("name").map_or_else(
        || format!("{}-{}", metadata.name, metadata.namespace),
        |it| it.trim().to_owned(),
    )
}

/// Returns the instance that tells operators why `service` is not registered.
pub(crate) fn skipped(service: &Service, reason: &str) -> Instances {
    let (namespace, own_name) = service.metadata.key();
    let template = Template {
        name: source::SKIPPED_SERVICE.to_owned(),
        tags: vec![name(service).chars().take(63).collect()],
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
            health,
        },
    )]
    .into()
}

/// Returns the instances of a Service, or `None` if it is not to be synced.
///
/// # Errors
/// An annotation is invalid.
pub(crate) fn instances(
    service: &Service,
    objects: &Objects,
    takes_all: bool,
) -> Result<Option<Instances>, String> {
    let is_synced = match service
        .metadata
        .annotations
        .0
        .get("sync")
        .map(|it| it.to_ascii_lowercase())
        .as_deref()
    {
        None => takes_all && service.metadata.namespace != "kube-system",
        Some("true") => true,
        Some("false") => false,
        Some(other) => {
            return Err(format!(
                "{PREFIX}sync is {}, not true or false",
                quote_truncated(other)
            ));
        }
    };
    if !is_synced {
        return Ok(None);
    }
    let (template, (namespace, name)) = (Arc::new(template(service)?), service.metadata.key());
    let mut instances = Instances::new();
    for (address, port, health) in targets(service, objects)? {
        let id = format!("{namespace}:{name}:{address}:{port}");
        id.parse::<ServiceId>().map_err(|it| it.to_string())?;
        let instance = Instance {
            template: Arc::clone(&template),
            address: address.to_owned(),
            port,
            health,
        };
        // While slices change, an address can be in two of them, or twice in one.
        if instances
            .get(&id)
            .is_none_or(|it| instance.health < it.health)
        {
            instances.insert(id, instance);
        }
    }
    Ok(Some(instances))
}

fn template(service: &Service) -> Result<Template, String> {
    let (annotations, name) = (&service.metadata.annotations.0, name(service));
    let parsed = name
        .parse::<ServiceName>()
        .and_then(|it| it.reject_reserved());
    parsed.map_err(|it| format!("{it}: set {PREFIX}name"))?;
    let weight = annotations.get("weight").map_or(Ok(1), |text| {
        let weights = text
            .parse()
            .ok()
            .and_then(|it| Weights::validated(it, 1).ok());
        weights.map(|it| it.passing).ok_or_else(|| {
            format!(
                "{PREFIX}weight is {}, not a number from 1 to 65535",
                quote_truncated(text)
            )
        })
    })?;
    let own = annotations
        .iter()
        .filter_map(|(key, value)| Some((key.strip_prefix("meta-")?, value.as_str())));
    let meta = own.chain([
        (source::META_KEY, SOURCE),
        ("external-k8s-ns", &service.metadata.namespace),
    ]);
    let meta: BTreeMap<_, _> = meta
        .map(|(key, value)| (key.to_owned(), value.to_owned()))
        .collect();
    Meta::from_pairs(meta.clone())
        .validate_for_service()
        .map_err(|it| format!("{PREFIX}meta: {it}"))?;
    let tags = ["k8s".to_owned()].into_iter().chain(source::split_tags(
        annotations.get("tags").map_or("", String::as_str),
    ));
    Ok(Template {
        name,
        tags: tags.collect(),
        meta,
        weight,
    })
}

/// Returns the Service's port that the annotation names, or its first. A number that is none of its ports is
/// returned as the second value, and is used as it is.
fn chosen_port(service: &Service) -> Result<(Option<&Port>, Option<u16>), String> {
    let ports = &service.spec.ports;
    let Some(text) = service.metadata.annotations.0.get("port") else {
        return Ok((ports.first(), None));
    };
    match (
        ports
            .iter()
            .find(|it| it.name == *text || it.number.0.to_string() == *text),
        text.parse(),
    ) {
        (Some(port), _) => Ok((Some(port), None)),
        (None, Ok(number)) => Ok((None, Some(number))),
        (None, Err(_)) => Err(format!(
            "{PREFIX}port is {}, but the Service has no such port",
            quote_truncated(text)
        )),
    }
}

/// Returns whether the Service has slices that no controller updates any more.
pub(crate) fn has_abandoned_slices(service: &Service, objects: &Objects) -> bool {
    let mut slices = objects
        .slices
        .get(&service.metadata.key())
        .into_iter()
        .flat_map(BTreeMap::values);
    service.spec.selector.is_empty()
        && slices.any(|it| it.metadata.labels.manager == SELECTOR_CONTROLLER)
}

/// Returns the Service's endpoints, each with its number for a result of [`chosen_port`].
fn endpoints<'a>(
    service: &'a Service,
    objects: &'a Objects,
    (chosen, fixed): (Option<&'a Port>, Option<u16>),
) -> impl Iterator<Item = (&'a Endpoint, u16)> {
    let slices = objects
        .slices
        .get(&service.metadata.key())
        .into_iter()
        .flat_map(BTreeMap::values);
    // A Service that loses its selector keeps its slices, in which deleted pods stay ready.
    let slices = slices.filter(|it| {
        !service.spec.selector.is_empty() || it.metadata.labels.manager != SELECTOR_CONTROLLER
    });
    // A named target port differs between pods, and the ports of a slice are in no particular order.
    let slices = slices.filter_map(move |slice| match chosen {
        Some(chosen) => Some((
            slice,
            slice
                .ports
                .iter()
                .find(|it| it.name == chosen.name)?
                .number
                .0,
        )),
        None => Some((
            slice,
            fixed
                .or(slice.ports.first().map(|it| it.number.0))
                .unwrap_or(0),
        )),
    });
    slices.flat_map(|(slice, port)| slice.endpoints.iter().map(move |it| (it, port)))
}

/// Returns the address, the port and the health of each instance, perhaps more than once.
fn targets<'a>(
    service: &'a Service,
    objects: &'a Objects,
) -> Result<Vec<(&'a str, u16, Health)>, String> {
    let ((chosen, fixed), spec) = (chosen_port(service)?, &service.spec);
    let endpoints = endpoints(service, objects, (chosen, fixed));
    let own_port = |number: fn(&Port) -> u16| fixed.or(chosen.map(number)).unwrap_or(0);
    let targets: Vec<_> = match &*spec.kind {
        "ExternalName" => {
            let health = (Status::Passing, "An external name is not checked".into());
            vec![(
                spec.external_name.trim_end_matches('.'),
                own_port(|it| it.number.0),
                health,
            )]
        }
        "LoadBalancer" => {
            let best = endpoints
                .map(|(it, _)| health(&it.conditions))
                .min()
                .unwrap_or(NO_ENDPOINT);
            let addresses = service.status.balancer.ingress.iter().map(|it| {
                if it.ip.is_empty() {
                    &*it.hostname
                } else {
                    &*it.ip
                }
            });
            addresses
                .map(|it| (it, own_port(|it| it.number.0), best.clone()))
                .collect()
        }
        "NodePort" => {
            let address = |node: &String| {
                let mut addresses = objects
                    .nodes
                    .get(&(String::new(), node.clone()))?
                    .status
                    .addresses
                    .iter();
                addresses
                    .find(|it| it.kind == "InternalIP")
                    .map(|it| &*it.address)
            };
            endpoints
                .filter_map(|(it, _)| {
                    Some((
                        address(&it.node)?,
                        own_port(|it| it.on_nodes.0),
                        health(&it.conditions),
                    ))
                })
                .collect()
        }
        // All addresses of an endpoint are the same pod.
        _ => endpoints
            .filter_map(|(it, port)| Some((&**it.addresses.first()?, port, health(&it.conditions))))
            .collect(),
    };
    Ok(targets
        .into_iter()
        .filter(|(address, ..)| !Address::from_text(address).is_none())
        .collect())
}

#[cfg(test)]
mod tests;
