//! Reads the annotations of a Service.
//!
//! **Invariant**: an invalid annotation is ignored. It never removes a Service from the catalog.

use std::collections::BTreeMap;
use std::sync::Arc;

use herald_document::quote_truncated;
use herald_types::{Meta, MetaError, NameError, ServiceName, Weights, source};

use crate::objects::{PREFIX, Port, Service};

pub(crate) const SOURCE: &str = "kubernetes";

/// What all instances of a Service have in common.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub(crate) struct Template {
    pub(crate) name: String,
    pub(crate) tags: Vec<String>,
    pub(crate) meta: BTreeMap<String, String>,
    pub(crate) weight: u16,
}

/// How a Service is to be registered.
#[derive(Debug)]
pub(crate) struct Settings<'a> {
    pub(crate) is_synced: bool,
    pub(crate) template: Arc<Template>,
    pub(crate) port: DefaultPort<'a>,
    pub(crate) ignored: Vec<InvalidAnnotation>,
}

/// The port of a Service's instances.
#[derive(Clone, Copy, Debug)]
pub(crate) enum DefaultPort<'a> {
    /// One of the Service's ports.
    Declared(&'a Port),
    /// A number that is none of its ports, and is used as it is.
    Fixed(u16),
    /// The Service has no ports.
    None,
}

/// An annotation that is ignored.
#[derive(Debug, thiserror::Error)]
#[error("{PREFIX}{key} is {value}: {reason}")]
pub(crate) struct InvalidAnnotation {
    key: String,
    /// Quoted, and truncated if it is long.
    value: String,
    reason: Reason,
}

#[derive(Debug, thiserror::Error)]
enum Reason {
    #[error("expected true or false")]
    Boolean,
    #[error("expected a number from 1 to 65535")]
    Weight,
    #[error("the Service has no such port")]
    Port,
    #[error(transparent)]
    Name(#[from] NameError),
    #[error(transparent)]
    Meta(#[from] MetaError),
}

impl<'a> Settings<'a> {
    /// Reads the annotations of `service`. `takes_all` says whether Services are synced without asking
    /// for it, and `is_registered` whether the catalog has this one.
    pub(crate) fn read(service: &'a Service, takes_all: bool, is_registered: bool) -> Self {
        let metadata = &service.metadata;
        let annotations = &metadata.annotations.0;
        let by_default = takes_all && metadata.namespace != "kube-system";
        let mut is_synced = by_default || (is_registered && annotations.contains_key("sync"));
        let first_port = service.spec.ports.first();
        let mut port = first_port.map_or(DefaultPort::None, DefaultPort::Declared);
        let mut template = Template {
            name: default_name(service),
            tags: vec!["k8s".to_owned()],
            meta: BTreeMap::from([
                (source::META_KEY.to_owned(), SOURCE.to_owned()),
                ("external-k8s-ns".to_owned(), metadata.namespace.clone()),
            ]),
            weight: 1,
        };
        let mut ignored = Vec::new();
        for (key, text) in annotations {
            let result = match key.as_str() {
                "sync" => parse_bool(text).map(|value| is_synced = value),
                "port" => parse_port(service, text).map(|value| port = value),
                "name" => parse_name(text).map(|value| template.name = value),
                "weight" => parse_weight(text).map(|value| template.weight = value),
                "tags" => {
                    template.tags.extend(source::split_tags(text));
                    Ok(())
                }
                other => match other.strip_prefix("meta-") {
                    Some(meta_key) => add_meta(&mut template.meta, meta_key, text),
                    None => Ok(()),
                },
            };
            if let Err(reason) = result {
                ignored.push(InvalidAnnotation {
                    key: key.clone(),
                    value: quote_truncated(text),
                    reason,
                });
            }
        }
        // The other annotations of such a Service have no effect anyway.
        if !is_synced {
            ignored.retain(|annotation| annotation.key == "sync");
        }
        Self { is_synced, template: Arc::new(template), port, ignored }
    }
}

/// Returns the name under which `service` is registered.
pub(crate) fn service_name(service: &Service) -> String {
    let stated = service.metadata.annotations.0.get("name");
    let valid = stated.and_then(|text| parse_name(text).ok());
    valid.unwrap_or_else(|| default_name(service))
}

fn default_name(service: &Service) -> String {
    // A dot between the two would be read as a tag.
    format!("{}-{}", service.metadata.name, service.metadata.namespace)
}

fn parse_name(text: &str) -> Result<String, Reason> {
    let name = text.trim();
    name.parse::<ServiceName>()?.reject_reserved()?;
    Ok(name.to_owned())
}

/// Accepts what Go's `strconv.ParseBool` does, in any case.
fn parse_bool(text: &str) -> Result<bool, Reason> {
    match text.to_ascii_lowercase().as_str() {
        "1" | "t" | "true" => Ok(true),
        "0" | "f" | "false" => Ok(false),
        _ => Err(Reason::Boolean),
    }
}

fn parse_weight(text: &str) -> Result<u16, Reason> {
    let number = text.parse().map_err(|_| Reason::Weight)?;
    let weights = Weights::validated(number, 1).map_err(|_| Reason::Weight)?;
    Ok(weights.passing)
}

fn parse_port<'a>(service: &'a Service, text: &str) -> Result<DefaultPort<'a>, Reason> {
    let number = parse_go_integer(text);
    let mut ports = service.spec.ports.iter();
    let declared = ports.find(|port| port.name == text || Some(port.number.0) == number);
    match (declared, number) {
        (Some(port), _) => Ok(DefaultPort::Declared(port)),
        (None, Some(number @ 1..)) => Ok(DefaultPort::Fixed(number)),
        (None, _) => Err(Reason::Port),
    }
}

/// Parses a number whose prefix may give its base, as consul-k8s does for a port.
fn parse_go_integer(text: &str) -> Option<u16> {
    let text = text.to_ascii_lowercase();
    for (prefix, radix) in [("0x", 16), ("0o", 8), ("0b", 2), ("0", 8)] {
        if let Some(digits) = text.strip_prefix(prefix) {
            return u16::from_str_radix(digits, radix).ok();
        }
    }
    text.parse().ok()
}

/// Adds a pair, unless the sync sets its key. After an error, `meta` is unchanged.
fn add_meta(meta: &mut BTreeMap<String, String>, key: &str, value: &str) -> Result<(), Reason> {
    let mut extended = meta.clone();
    extended.entry(key.to_owned()).or_insert_with(|| value.to_owned());
    Meta::from_pairs(extended.clone()).validate_for_service()?;
    *meta = extended;
    Ok(())
}

#[cfg(test)]
mod tests;
