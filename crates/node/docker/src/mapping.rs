//! Turns a container into registrations. Labels, names and IDs are those of registrator.
//!
//! **Invariants**: labels never yield a check that runs a program, or that connects to another address than
//! the instance's. Environment variables never become metadata, since they hold secrets.

use std::collections::BTreeMap;
use std::net::{IpAddr, SocketAddr};

use itertools::Itertools as _;
use serde_json::{Value, json};

use herald_document::{self as document, Dialect, quote_truncated};
use herald_local::{RawService, ServiceDefinition};
use herald_types::source;

use crate::Config;
use crate::engine::Container;

const PREFIX: &str = "SERVICE_";
/// Maximum number of instances of one container. An image may expose a whole range of ports.
const MAX_INSTANCES: usize = 256;
/// Maximum number of named ports of one instance, so that a range of ports does not repeat in each.
const MAX_NAMED_PORTS: usize = 16;
pub(crate) const SOURCE: &str = "docker";
const DEFAULT_INTERVAL: &str = "10s";

/// The node on which containers run.
#[derive(Clone, Debug)]
pub(crate) struct Host {
    pub(crate) name: String,
    pub(crate) ip: IpAddr,
}

/// Why a container is not registered.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) struct Skip {
    /// The service that it would have been.
    pub(crate) service: String,
    pub(crate) reason: String,
}

/// A port of a container.
struct Port<'a> {
    number: &'a str,
    is_udp: bool,
    /// Where clients reach it, or why they cannot. Without an address, it is at the node's.
    reached: Result<(Option<IpAddr>, u16), String>,
}

impl Port<'_> {
    /// Returns its name among an instance's named ports, such as `80` or `53-udp`.
    fn name(&self) -> String {
        let suffix = if self.is_udp { "-udp" } else { "" };
        format!("{}{suffix}", self.number)
    }
}

/// The `SERVICE_` settings of one port by their names in lower case, each with whether it is a label.
struct Settings<'a>(BTreeMap<String, (&'a str, bool)>);

impl<'a> Settings<'a> {
    fn of(container: &'a Container, port: &str) -> Self {
        // Later ones win: labels over variables, and those of the port over the general ones.
        let (own, others): (Vec<_>, Vec<_>) = entries(container).partition(|it| it.0 == port);
        let general = others.into_iter().filter(|it| it.0.is_empty());
        Self(general.chain(own).map(|(_, key, value)| (key, value)).collect())
    }

    fn get(&self, key: &str) -> Option<&'a str> {
        self.0.get(key).map(|(value, _)| *value).filter(|it| !it.is_empty())
    }

    fn is_set(&self, key: &str) -> bool {
        self.get(key).is_some_and(|it| !matches!(it, "false" | "0"))
    }
}

/// Returns the instances of a running container, which has none unless it asks for that.
pub(crate) fn instances(
    container: &Container,
    config: &Config,
    host: &Host,
) -> Result<Vec<ServiceDefinition>, Skip> {
    // `compose run` inherits the labels of its service.
    let is_one_off =
        container.config.labels.get("com.docker.compose.oneoff").is_some_and(|it| it == "True");
    let general = Settings::of(container, "");
    if is_one_off || general.is_set("ignore") {
        return Ok(Vec::new());
    }
    let image =
        container.config.image.rsplit('/').next().and_then(|it| it.split([':', '@']).next());
    let common_name = general.get("name").or(image.filter(|_| config.all));
    let ports = ports(container, config);
    let reachable = ports.iter().filter(|it| it.reached.is_ok()).count();
    require_named_ports(container, &ports)?;
    let mut definitions = Vec::<ServiceDefinition>::new();
    for port in &ports {
        let settings = Settings::of(container, port.number);
        let own_name = settings
            .get("name")
            .filter(|_| stated_names(container).any(|(it, _)| it == port.number));
        let name = match (own_name, common_name) {
            _ if settings.is_set("ignore") => continue,
            (None, None) => continue,
            (None, Some(name)) if reachable > 1 => format!("{name}-{}", port.number),
            (Some(name), _) | (None, Some(name)) => name.to_owned(),
        };
        let skip = |reason| Skip { service: name.clone(), reason };
        let (address, number) = match port.reached.clone() {
            Ok(reached) => reached,
            // Images expose ports that nobody means to publish.
            Err(_) if own_name.is_none() && (reachable > 0 || general.get("name").is_none()) => {
                continue;
            }
            Err(reason) => return Err(skip(reason)),
        };
        let definition = definition(
            (container, host),
            &settings,
            &name,
            (port, address, number),
            &named_ports(container, port, &ports),
        )
        .map_err(skip)?;
        if definitions.iter().any(|it| it.service.id == definition.service.id) {
            return Err(skip(format!(
                "two ports have the ID {}: use {PREFIX}{}_ID",
                quote_truncated(definition.service.id.as_str()),
                port.number
            )));
        }
        if definitions.len() == MAX_INSTANCES {
            return Err(skip(format!(
                "it has more than {MAX_INSTANCES} ports: name only some, as in {PREFIX}80_NAME"
            )));
        }
        definitions.push(definition);
    }
    Ok(definitions)
}

/// Returns the `Ports` of the instance of `own`, as in a request body: that port as the default, and
/// the container's other ports that clients reach at the same address.
fn named_ports(container: &Container, own: &Port<'_>, all: &[Port<'_>]) -> Vec<Value> {
    let Ok((own_address, 1..)) = own.reached else {
        return Vec::new();
    };
    let others = all
        .iter()
        .filter(|port| port.reached.is_ok())
        .filter(|port| !Settings::of(container, port.number).is_set("ignore"));
    std::iter::once(own)
        .chain(others)
        .unique_by(|port| port.name())
        .filter_map(|port| match port.reached {
            Ok((address, number @ 1..)) if address == own_address => {
                let name = port.name();
                let is_default = name == own.name();
                Some(json!({"Name": name, "Port": number, "Default": is_default}))
            }
            _ => None,
        })
        .take(MAX_NAMED_PORTS)
        .collect()
}

/// Returns the instance of a port that clients reach at `address` and `number`.
fn definition(
    (container, host): (&Container, &Host),
    settings: &Settings<'_>,
    name: &str,
    (port, address, number): (&Port<'_>, Option<IpAddr>, u16),
    named_ports: &[Value],
) -> Result<ServiceDefinition, String> {
    let suffix = if port.is_udp { ":udp" } else { "" };
    let id = settings.get("id").map_or_else(
        || format!("{}:{}:{}{suffix}", host.name, container.name(), port.number),
        str::to_owned,
    );
    let mut tags = source::split_tags(settings.get("tags").unwrap_or_default());
    tags.extend(port.is_udp.then(|| "udp".to_owned()));
    let checks = checks(settings, SocketAddr::new(address.unwrap_or(host.ip), number))?;
    let body = json!({"ID": id, "Name": name, "Address": address, "Port": number, "Ports": named_ports, "Tags": tags, "Meta": meta(settings), "Checks": checks});
    validate(&body)
}

/// Returns the instance that tells operators why `container` is not registered.
pub(crate) fn skipped(
    container: &Container,
    skip: &Skip,
    host: &Host,
) -> Result<ServiceDefinition, String> {
    let tag: String = skip.service.chars().take(63).collect();
    let id = format!("{}:{}:skipped", host.name, container.name());
    validate(
        &json!({"ID": id, "Name": source::SKIPPED_SERVICE, "Tags": [tag], "Meta": {source::META_KEY: SOURCE}}),
    )
}

/// Returns the container's `SERVICE_` variables and then its labels. Each has its port, which is empty for all
/// ports, the rest of its key in lower case, and its value with whether it is a label.
fn entries(container: &Container) -> impl Iterator<Item = (&str, String, (&str, bool))> {
    let config = &container.config;
    let variables = config.variables.iter().filter_map(|it| it.split_once('='));
    let variables = variables.map(|(key, value)| (key, (value, false)));
    let labels = config.labels.iter();
    let labels = labels.map(|(key, value)| (key.as_str(), (value.as_str(), true)));
    variables.chain(labels).filter_map(|(key, value)| {
        let key = key.strip_prefix(PREFIX)?;
        let (port, key) = key
            .split_once('_')
            .filter(|(number, _)| number.parse::<u16>().is_ok())
            .unwrap_or(("", key));
        Some((port, key.to_ascii_lowercase(), value))
    })
}

/// Returns the names of services that the container states, each with its port, which is empty for all ports.
fn stated_names(container: &Container) -> impl Iterator<Item = (&str, &str)> {
    entries(container)
        .filter(|(_, key, (name, _))| key == "name" && !name.is_empty())
        .map(|(port, _, (name, _))| (port, name))
}

/// Fails if the container names a service for a port that it does not have.
fn require_named_ports(container: &Container, ports: &[Port<'_>]) -> Result<(), Skip> {
    let exists = |port: &str| ports.iter().any(|it| port.is_empty() || it.number == port);
    stated_names(container).find(|(port, _)| !exists(port)).map_or(Ok(()), |(port, name)| {
        Err(Skip {
            service: name.to_owned(),
            reason: format!("it exposes no port {port}").trim_end().to_owned(),
        })
    })
}

fn ports<'a>(container: &'a Container, config: &Config) -> Vec<Port<'a>> {
    let keys = container.config.exposed_ports.keys().merge(container.network.ports.keys()).dedup();
    let ports = keys.map(|key| {
        let (number, protocol) = key.split_once('/').unwrap_or((key, "tcp"));
        let own = || number.parse().map_err(|_| format!("{} is not a port", quote_truncated(key)));
        let reached = match &config.network {
            _ if container.host.network_mode == "host" => own().map(|it| (None, it)),
            Some(network) => {
                network_address(container, network).and_then(|it| Ok((Some(it), own()?)))
            }
            None => published(container, key),
        };
        Port { number, is_udp: protocol == "udp", reached }
    });
    ports.collect()
}

fn network_address(container: &Container, name: &str) -> Result<IpAddr, String> {
    let network = container.network.networks.get(name);
    let address = network.and_then(|it| it.ipv4.parse().or_else(|_| it.ipv6.parse()).ok());
    address.ok_or_else(|| format!("it has no address in the network {name} (docker.network)"))
}

fn published(container: &Container, key: &str) -> Result<(Option<IpAddr>, u16), String> {
    let bindings = container.network.ports.get(key).into_iter().flatten().flatten();
    let bindings = bindings.filter_map(|it| {
        Some((
            it.ip.parse::<IpAddr>().ok().filter(|it| !it.is_unspecified()),
            it.port.parse().ok()?,
        ))
    });
    let (local, others): (Vec<_>, Vec<_>) =
        bindings.partition(|(ip, _)| ip.is_some_and(|it| it.is_loopback()));
    others.first().copied().ok_or_else(|| {
        if local.is_empty() {
            format!("its port {key} is not published: use -p, or set docker.network")
        } else {
            format!(
                "its port {key} is published only on loopback, which other machines cannot reach"
            )
        }
    })
}

fn meta<'a>(settings: &'a Settings<'_>) -> BTreeMap<&'a str, &'a str> {
    let is_field =
        |key: &str| matches!(key, "name" | "id" | "tags" | "ignore") || key.starts_with("check_");
    let labels = settings.0.iter().filter(|(key, (_, is_label))| *is_label && !is_field(key));
    labels
        .map(|(key, (value, _))| (key.as_str(), *value))
        .chain([(source::META_KEY, SOURCE)])
        .collect()
}

/// Returns the checks that the settings ask for, as in a request body.
fn checks(settings: &Settings<'_>, target: SocketAddr) -> Result<Vec<Value>, String> {
    let mut checks = Vec::new();
    for key in settings.0.keys().filter_map(|it| it.strip_prefix("check_")) {
        let (value, label) = (
            settings.get(&format!("check_{key}")),
            format!("{PREFIX}CHECK_{}", key.to_ascii_uppercase()),
        );
        let is_set = |key| settings.is_set(&format!("check_{key}"));
        let mut check = match (key, value) {
            (_, None)
            | (
                "interval" | "timeout" | "initial_status" | "http_method" | "https_method"
                | "tls_skip_verify" | "grpc_use_tls" | "deregister_after",
                _,
            ) => continue,
            ("tcp" | "grpc", _) if !is_set(key) => continue,
            ("http" | "https", Some(path)) if path.starts_with('/') => {
                json!({"HTTP": format!("{key}://{target}{path}"), "Method": settings.get(&format!("check_{key}_method"))})
            }
            ("http" | "https", _) => {
                return Err(format!("{label} must be a path, such as /health"));
            }
            ("tcp", _) => json!({"TCP": target}),
            ("grpc", _) => json!({"GRPC": target, "GRPCUseTLS": is_set("grpc_use_tls")}),
            ("ttl", ttl) => json!({"TTL": ttl}),
            ("script" | "cmd", _) => {
                return Err(format!(
                    "{label} is refused, because an image could bring it: use HEALTHCHECK"
                ));
            }
            _ => return Err(format!("{} is not known", quote_truncated(&label))),
        };
        check["Status"] = json!(settings.get("check_initial_status"));
        if key != "ttl" {
            check["Interval"] = settings.get("check_interval").unwrap_or(DEFAULT_INTERVAL).into();
            check["Timeout"] = json!(settings.get("check_timeout"));
            check["TLSSkipVerify"] = is_set("tls_skip_verify").into();
        }
        checks.push(check);
    }
    Ok(checks)
}

/// Applies the rules for a registration over HTTP.
fn validate(body: &Value) -> Result<ServiceDefinition, String> {
    let tree =
        document::json::parse_body(body.to_string().as_bytes()).map_err(|it| it.to_string())?;
    let (raw, _) = document::read(tree, Dialect::StrictBody, RawService::from_fields)
        .map_err(|it| it.iter().join("; "))?;
    raw.validate().map_err(|it| it.to_string())
}

#[cfg(test)]
mod tests;
