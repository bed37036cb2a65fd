//! Turns a container into registrations. Labels, names and IDs follow the conventions of the tool
//! registrator.
//!
//! **Invariants**: labels never yield a check that runs a program, or that connects to any address
//! but the instance's. Environment variables never become metadata, since they hold secrets.

use std::collections::BTreeMap;
use std::net::{IpAddr, SocketAddr};

use itertools::Itertools as _;
use serde_json::{Value, json};

use herald_document::{self as document, Dialect};
use herald_local::{RawService, ServiceDefinition};
use herald_types::source;

use crate::Config;
use crate::engine::Container;
use crate::skip::{EndpointError, Skip, SkipReason};

const PREFIX: &str = "SERVICE_";
/// The port of a setting that applies to all ports, such as `SERVICE_TAGS`.
const ALL_PORTS: &str = "";
/// Maximum number of instances of one container. An image may expose a whole range of ports.
const MAX_INSTANCES: usize = 256;
/// Maximum number of named ports of one instance. Without it, each instance of a container with a
/// range of ports would list the whole range.
const MAX_NAMED_PORTS: usize = 16;
/// Maximum length of the service name in the tag of a skipped container's marker.
const MAX_MARKER_TAG_CHARS: usize = 63;
/// The value of the metadata that marks the instances of containers.
pub(crate) const SOURCE: &str = "docker";
const DEFAULT_CHECK_INTERVAL: &str = "10s";
/// The `SERVICE_CHECK_` settings that do not define a check of their own. `deregister_after` is
/// accepted, but has no effect.
const CHECK_OPTIONS: [&str; 8] = [
    "interval",
    "timeout",
    "initial_status",
    "http_method",
    "https_method",
    "tls_skip_verify",
    "grpc_use_tls",
    "deregister_after",
];

/// The node on which containers run.
#[derive(Clone, Debug)]
pub(crate) struct Host {
    pub(crate) name: String,
    pub(crate) ip: IpAddr,
}

/// A port of a container.
struct Port<'a> {
    /// The port's number inside the container.
    number: &'a str,
    is_udp: bool,
    /// Where clients reach the port, or why they cannot.
    endpoint: Result<Endpoint, EndpointError>,
}

/// Where clients reach a port.
#[derive(Clone, Copy)]
struct Endpoint {
    /// `None` stands for the node's address.
    address: Option<IpAddr>,
    port: u16,
}

impl Port<'_> {
    /// Returns the port's name among an instance's named ports, such as `80` or `53-udp`.
    fn name(&self) -> String {
        let suffix = if self.is_udp { "-udp" } else { "" };
        format!("{}{suffix}", self.number)
    }
}

/// A label or an environment variable of the form `SERVICE_KEY` or `SERVICE_PORT_KEY`, such as
/// `SERVICE_TAGS` or `SERVICE_80_TAGS`.
struct Setting<'a> {
    /// The port that the setting applies to, or [`ALL_PORTS`].
    port: &'a str,
    /// The `KEY` part of the name, in lower case.
    key: String,
    value: &'a str,
    is_label: bool,
}

impl<'a> Setting<'a> {
    /// Parses a label or a variable. Returns `None` if its name does not start with [`PREFIX`].
    fn parse(name: &'a str, value: &'a str, is_label: bool) -> Option<Self> {
        let rest = name.strip_prefix(PREFIX)?;
        let (port, key) = match rest.split_once('_') {
            Some((port, key)) if port.parse::<u16>().is_ok() => (port, key),
            _ => (ALL_PORTS, rest),
        };
        Some(Self { port, key: key.to_ascii_lowercase(), value, is_label })
    }
}

/// The settings that apply to one port, by their keys.
struct Settings<'a>(BTreeMap<String, Setting<'a>>);

impl<'a> Settings<'a> {
    fn of(container: &'a Container, port: &str) -> Self {
        // A later setting replaces an earlier one with the same key. So labels win over variables,
        // and the port's own settings over the general ones.
        let general = all_settings(container).filter(|setting| setting.port == ALL_PORTS);
        let own = all_settings(container).filter(|setting| setting.port == port);
        Self(general.chain(own).map(|setting| (setting.key.clone(), setting)).collect())
    }

    /// Returns the value of `key`, unless it is missing or empty.
    fn get(&self, key: &str) -> Option<&'a str> {
        let value = self.0.get(key)?.value;
        if value.is_empty() { None } else { Some(value) }
    }

    /// Returns whether the flag `key` is on.
    fn is_set(&self, key: &str) -> bool {
        self.get(key).is_some_and(|value| !matches!(value, "false" | "0"))
    }
}

/// Returns the settings from the container's variables, and then those from its labels.
fn all_settings(container: &Container) -> impl Iterator<Item = Setting<'_>> {
    let config = &container.config;
    let variables = config.variables.iter().filter_map(|variable| {
        let (name, value) = variable.split_once('=')?;
        let is_label = false;
        Setting::parse(name, value, is_label)
    });
    let labels = config.labels.iter().filter_map(|(name, value)| {
        let is_label = true;
        Setting::parse(name, value, is_label)
    });
    variables.chain(labels)
}

/// Returns the settings that name a service.
fn name_settings(container: &Container) -> impl Iterator<Item = Setting<'_>> {
    all_settings(container).filter(|setting| setting.key == "name" && !setting.value.is_empty())
}

/// Returns the instances of a running container. It has none unless a setting names a service or
/// `docker.all` is on.
pub(crate) fn instances(
    container: &Container,
    config: &Config,
    host: &Host,
) -> Result<Vec<ServiceDefinition>, Skip> {
    let general = Settings::of(container, ALL_PORTS);
    if is_one_off(container) || general.is_set("ignore") {
        return Ok(Vec::new());
    }
    // The service name of the ports that have no name of their own.
    let common_name = match general.get("name") {
        None if config.all => Some(image_name(container)),
        stated => stated,
    };

    let ports = ports(container, config);
    require_ports_for_names(container, &ports)?;
    let reachable_count = ports.iter().filter(|port| port.endpoint.is_ok()).count();
    // Images expose ports that nobody means to publish. An unreachable port is an error only if it
    // has its own name, or if the container has a name and no reachable port.
    let is_named_but_unreachable = reachable_count == 0 && general.get("name").is_some();

    let mut definitions = Vec::<ServiceDefinition>::new();
    for port in &ports {
        let settings = Settings::of(container, port.number);
        if settings.is_set("ignore") {
            continue;
        }

        // `settings` falls back to the general name, so first look whether the port has its own.
        let has_own_name = name_settings(container).any(|setting| setting.port == port.number);
        let own_name = if has_own_name { settings.get("name") } else { None };
        let name = match (own_name, common_name) {
            (None, None) => continue,
            (None, Some(name)) if reachable_count > 1 => format!("{name}-{}", port.number),
            (Some(name), _) | (None, Some(name)) => name.to_owned(),
        };
        let skip = |reason| Skip::new(&name, reason);

        let endpoint = match &port.endpoint {
            Ok(endpoint) => *endpoint,
            Err(error) if own_name.is_some() || is_named_but_unreachable => {
                return Err(skip(error.clone().into()));
            }
            Err(_) => continue,
        };
        let named_ports = named_ports(container, port, &ports);
        let instance = Instance { name: &name, port, endpoint, settings, named_ports };
        let definition = instance.definition(container, host).map_err(skip)?;

        let id = &definition.service.id;
        if definitions.iter().any(|other| other.service.id == *id) {
            return Err(skip(SkipReason::DuplicateId {
                id: id.clone(),
                port: port.number.to_owned(),
            }));
        }
        if definitions.len() == MAX_INSTANCES {
            return Err(skip(SkipReason::TooManyPorts { limit: MAX_INSTANCES }));
        }
        definitions.push(definition);
    }
    Ok(definitions)
}

/// Returns whether `compose run` has created the container, to run a single command. Such a
/// container inherits the labels of its Compose service, but must not be registered.
fn is_one_off(container: &Container) -> bool {
    container.config.labels.get("com.docker.compose.oneoff").is_some_and(|value| value == "True")
}

/// Returns the last part of the image's name, such as `api` for `docker.example/shop/api:2`.
fn image_name(container: &Container) -> &str {
    let last_part = container.config.image.rsplit('/').next().unwrap_or_default();
    last_part.split([':', '@']).next().unwrap_or_default()
}

/// Returns the `Ports` field of the registration for the port `own`. It lists `own` as the default,
/// and the container's other ports that clients reach at the same address.
fn named_ports(container: &Container, own: &Port<'_>, all: &[Port<'_>]) -> Vec<Value> {
    let own_address = match &own.endpoint {
        Ok(endpoint) if endpoint.port != 0 => endpoint.address,
        _ => return Vec::new(),
    };
    let others = all
        .iter()
        .filter(|port| port.endpoint.is_ok())
        .filter(|port| !Settings::of(container, port.number).is_set("ignore"));
    // `own` comes first, so that the limit never drops it. `others` has it too, hence `unique_by`.
    let candidates = std::iter::once(own).chain(others).unique_by(|port| port.name());

    let mut named = Vec::new();
    for port in candidates {
        if let Ok(endpoint) = &port.endpoint
            && endpoint.port != 0
            && endpoint.address == own_address
        {
            let name = port.name();
            let is_default = name == own.name();
            named.push(json!({"Name": name, "Port": endpoint.port, "Default": is_default}));
        }
        if named.len() == MAX_NAMED_PORTS {
            break;
        }
    }
    named
}

/// A port that is to be registered.
struct Instance<'a> {
    /// The name of the service.
    name: &'a str,
    port: &'a Port<'a>,
    endpoint: Endpoint,
    settings: Settings<'a>,
    named_ports: Vec<Value>,
}

impl Instance<'_> {
    /// Returns the registration, or why the settings do not make a valid one.
    fn definition(
        &self,
        container: &Container,
        host: &Host,
    ) -> Result<ServiceDefinition, SkipReason> {
        let suffix = if self.port.is_udp { ":udp" } else { "" };
        let id = match self.settings.get("id") {
            Some(id) => id.to_owned(),
            None => format!("{}:{}:{}{suffix}", host.name, container.name(), self.port.number),
        };

        let mut tags = source::split_tags(self.settings.get("tags").unwrap_or_default());
        if self.port.is_udp {
            tags.push("udp".to_owned());
        }

        let Endpoint { address, port } = self.endpoint;
        let checks = checks(&self.settings, SocketAddr::new(address.unwrap_or(host.ip), port))?;
        validate(&json!({
            "ID": id,
            "Name": self.name,
            "Address": address,
            "Port": port,
            "Ports": self.named_ports,
            "Tags": tags,
            "Meta": meta(&self.settings),
            "Checks": checks,
        }))
    }
}

/// Returns the marker of a skipped container: the instance that tells operators why `container` is
/// not registered.
pub(crate) fn skipped(
    container: &Container,
    skip: &Skip,
    host: &Host,
) -> Result<ServiceDefinition, SkipReason> {
    let tag: String = skip.service.chars().take(MAX_MARKER_TAG_CHARS).collect();
    let id = format!("{}:{}:skipped", host.name, container.name());
    validate(&json!({
        "ID": id,
        "Name": source::SKIPPED_SERVICE,
        "Tags": [tag],
        "Meta": {source::META_KEY: SOURCE},
    }))
}

/// Fails if the container names a service for a port that it does not have.
fn require_ports_for_names(container: &Container, ports: &[Port<'_>]) -> Result<(), Skip> {
    for setting in name_settings(container) {
        let is_general = setting.port == ALL_PORTS;
        if ports.iter().any(|port| is_general || port.number == setting.port) {
            continue;
        }
        let reason = if is_general {
            SkipReason::NoPort
        } else {
            SkipReason::UnknownPort(setting.port.to_owned())
        };
        return Err(Skip::new(setting.value, reason));
    }
    Ok(())
}

/// Returns the ports that the container exposes or publishes.
fn ports<'a>(container: &'a Container, config: &Config) -> Vec<Port<'a>> {
    // The keys look like `80/tcp`. Both maps are sorted, so merging and `dedup` yield their union.
    let keys = container.config.exposed_ports.keys().merge(container.network.ports.keys()).dedup();
    keys.map(|key| {
        let (number, protocol) = key.split_once('/').unwrap_or((key, "tcp"));
        let endpoint = find_endpoint(container, config, key, number);
        Port { number, is_udp: protocol == "udp", endpoint }
    })
    .collect()
}

/// Returns where clients reach the port `key`, which has `number` inside the container.
fn find_endpoint(
    container: &Container,
    config: &Config,
    key: &str,
    number: &str,
) -> Result<Endpoint, EndpointError> {
    let address = if container.host.network_mode == "host" {
        // The container shares the node's network, and so the node's address.
        None
    } else if let Some(network) = &config.network {
        Some(network_address(container, network)?)
    } else {
        return published_endpoint(container, key);
    };
    let port = number.parse().map_err(|_| EndpointError::InvalidPort { key: key.to_owned() })?;
    Ok(Endpoint { address, port })
}

/// Returns the container's address in the network `name`, preferably IPv4.
fn network_address(container: &Container, name: &str) -> Result<IpAddr, EndpointError> {
    if let Some(network) = container.network.networks.get(name)
        && let Ok(address) = network.ipv4.parse::<IpAddr>().or_else(|_| network.ipv6.parse())
    {
        return Ok(address);
    }
    Err(EndpointError::NoAddress { network: name.to_owned() })
}

/// Returns the first binding of the port `key` that other machines can reach.
fn published_endpoint(container: &Container, key: &str) -> Result<Endpoint, EndpointError> {
    let bindings = container.network.ports.get(key).and_then(Option::as_deref).unwrap_or_default();
    let mut is_on_loopback = false;
    for binding in bindings {
        let Ok(port) = binding.port.parse() else {
            continue;
        };
        match binding.ip.parse::<IpAddr>() {
            Ok(ip) if ip.is_loopback() => is_on_loopback = true,
            Ok(ip) if !ip.is_unspecified() => return Ok(Endpoint { address: Some(ip), port }),
            // The port is published on all of the node's addresses.
            _ => return Ok(Endpoint { address: None, port }),
        }
    }

    Err(if is_on_loopback {
        EndpointError::LoopbackOnly { key: key.to_owned() }
    } else {
        EndpointError::NotPublished { key: key.to_owned() }
    })
}

/// Returns the instance's metadata: its source, and the labels that have no other meaning.
fn meta<'a>(settings: &'a Settings<'_>) -> BTreeMap<&'a str, &'a str> {
    let mut meta = BTreeMap::new();
    for setting in settings.0.values() {
        let key = setting.key.as_str();
        let is_field =
            matches!(key, "name" | "id" | "tags" | "ignore") || key.starts_with("check_");
        if setting.is_label && !is_field {
            meta.insert(key, setting.value);
        }
    }
    // This comes last, so that no label can replace it.
    meta.insert(source::META_KEY, SOURCE);
    meta
}

/// Returns the `Checks` field of the registration: the checks that the settings ask for, each of
/// which connects to `target`.
fn checks(settings: &Settings<'_>, target: SocketAddr) -> Result<Vec<Value>, SkipReason> {
    let mut checks = Vec::new();
    for key in settings.0.keys() {
        let Some(kind) = key.strip_prefix("check_") else {
            continue;
        };
        let Some(value) = settings.get(key) else {
            continue;
        };
        // These two settings are flags. The other kinds take a path or a duration.
        let is_switched_off = matches!(kind, "tcp" | "grpc") && !settings.is_set(key);
        if is_switched_off || CHECK_OPTIONS.contains(&kind) {
            continue;
        }

        let mut check = check_of_kind(kind, value, settings, target)?;
        check["Status"] = json!(settings.get("check_initial_status"));
        if kind != "ttl" {
            let interval = settings.get("check_interval").unwrap_or(DEFAULT_CHECK_INTERVAL);
            check["Interval"] = json!(interval);
            check["Timeout"] = json!(settings.get("check_timeout"));
            check["TLSSkipVerify"] = json!(settings.is_set("check_tls_skip_verify"));
        }
        checks.push(check);
    }
    Ok(checks)
}

/// Returns the fields that are specific to the check `SERVICE_CHECK_KIND=value`.
fn check_of_kind(
    kind: &str,
    value: &str,
    settings: &Settings<'_>,
    target: SocketAddr,
) -> Result<Value, SkipReason> {
    let label = format!("{PREFIX}CHECK_{}", kind.to_ascii_uppercase());
    match kind {
        // Anything but a path could change the address in the URL.
        "http" | "https" if !value.starts_with('/') => Err(SkipReason::CheckPath { label }),
        "http" | "https" => Ok(json!({
            "HTTP": format!("{kind}://{target}{value}"),
            "Method": settings.get(&format!("check_{kind}_method")),
        })),
        "tcp" => Ok(json!({"TCP": target})),
        "grpc" => Ok(json!({"GRPC": target, "GRPCUseTLS": settings.is_set("check_grpc_use_tls")})),
        "ttl" => Ok(json!({"TTL": value})),
        "script" | "cmd" => Err(SkipReason::ScriptCheck { label }),
        _ => Err(SkipReason::UnknownCheck { label }),
    }
}

/// Parses and validates `body` by the same rules as a registration through the HTTP API.
fn validate(body: &Value) -> Result<ServiceDefinition, SkipReason> {
    let text = body.to_string();
    let tree = document::json::parse_body(text.as_bytes())
        .map_err(|problem| SkipReason::Values(vec![problem]))?;
    let decoded = document::read(tree, Dialect::StrictBody, RawService::from_fields)
        .map_err(SkipReason::Values)?;
    Ok(decoded.value.validate()?)
}

#[cfg(test)]
mod tests;
