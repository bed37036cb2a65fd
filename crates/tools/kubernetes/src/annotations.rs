//! Reads the annotations of a Service.
//!
//! **Invariant**: an invalid annotation is ignored. It never removes a Service from the catalog.

use std::collections::BTreeMap;
use std::sync::Arc;

use herald_document::quote_truncated;
use herald_types::{Meta, MetaError, NameError, ServiceName, Weights, source};

use crate::objects::{PREFIX, Port, Service};

/// The value of the metadata key `external-source` on everything that the sync registers.
pub(crate) const SOURCE: &str = "kubernetes";

/// What all instances of a Service have in common.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub(crate) struct Template {
    pub(crate) name: String,
    pub(crate) tags: Vec<String>,
    pub(crate) meta: BTreeMap<String, String>,
    pub(crate) weight: u16,
}

/// What decides whether a Service is synced if it has no valid `sync` annotation.
#[derive(Clone, Copy, Debug, Default)]
pub(crate) struct SyncContext {
    /// Whether a Service is synced even if it has no `sync` annotation.
    pub(crate) sync_all: bool,
    /// Whether the catalog has this Service.
    pub(crate) is_registered: bool,
}

/// How a Service is to be registered.
#[derive(Debug)]
pub(crate) struct Settings<'a> {
    pub(crate) is_synced: bool,
    pub(crate) template: Arc<Template>,
    pub(crate) port: MainPort<'a>,
    pub(crate) ignored: Vec<InvalidAnnotation>,
}

/// The main port of a Service's instances: the one in the `port` annotation, or else the Service's
/// first port.
#[derive(Clone, Copy, Debug)]
pub(crate) enum MainPort<'a> {
    /// One of the Service's ports.
    Declared(&'a Port),
    /// A number from the annotation that matches none of the Service's ports. It is used as it is.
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
    /// Reads the annotations of `service`.
    pub(crate) fn read(service: &'a Service, context: SyncContext) -> Self {
        let metadata = &service.metadata;
        let annotations = &metadata.annotations.0;

        let is_synced_by_default = context.sync_all && metadata.namespace != "kube-system";
        let has_invalid_sync =
            annotations.get("sync").is_some_and(|text| parse_bool(text).is_err());
        // An invalid `sync` annotation must not remove a registered Service. A valid one overrides
        // this value in the loop below.
        let is_synced = is_synced_by_default || (context.is_registered && has_invalid_sync);
        let template = Template {
            name: default_name(service),
            tags: vec!["k8s".to_owned()],
            meta: BTreeMap::from([
                (source::META_KEY.to_owned(), SOURCE.to_owned()),
                ("external-k8s-ns".to_owned(), metadata.namespace.clone()),
            ]),
            weight: 1,
        };
        let port = service.spec.ports.first().map_or(MainPort::None, MainPort::Declared);
        let mut settings =
            Self { is_synced, template: Arc::new(template), port, ignored: Vec::new() };

        for (key, text) in annotations {
            if let Err(reason) = settings.apply(service, key, text) {
                let value = quote_truncated(text);
                settings.ignored.push(InvalidAnnotation { key: key.clone(), value, reason });
            }
        }

        // If a Service is not synced, only its `sync` annotation has any effect, so the others are
        // not worth a warning.
        if !settings.is_synced {
            settings.ignored.retain(|annotation| annotation.key == "sync");
        }
        settings
    }

    /// Applies one annotation of `service`. After an error, the settings are unchanged.
    fn apply(&mut self, service: &'a Service, key: &str, text: &str) -> Result<(), Reason> {
        // The template is not shared yet, so this copies nothing.
        let template = Arc::make_mut(&mut self.template);
        match key {
            "sync" => self.is_synced = parse_bool(text)?,
            "port" => self.port = parse_port(service, text)?,
            "name" => template.name = parse_name(text)?,
            "weight" => template.weight = parse_weight(text)?,
            "tags" => template.tags.extend(source::split_tags(text)),
            other => {
                if let Some(meta_key) = other.strip_prefix("meta-") {
                    add_meta(&mut template.meta, meta_key, text)?;
                }
            }
        }
        Ok(())
    }
}

/// Returns the name under which `service` is registered.
pub(crate) fn service_name(service: &Service) -> String {
    if let Some(text) = service.metadata.annotations.0.get("name")
        && let Ok(name) = parse_name(text)
    {
        return name;
    }
    default_name(service)
}

fn default_name(service: &Service) -> String {
    // The separator is not a dot, because DNS would read the part before a dot as a tag.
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
    let warning_weight = 1;
    let weights = Weights::validated(number, warning_weight).map_err(|_| Reason::Weight)?;
    Ok(weights.passing)
}

/// Finds the port that `text` gives by its name or its number.
fn parse_port<'a>(service: &'a Service, text: &str) -> Result<MainPort<'a>, Reason> {
    let number = parse_go_integer(text);
    let declared =
        service.spec.ports.iter().find(|port| port.name == text || Some(port.number.0) == number);
    match (declared, number) {
        (Some(port), _) => Ok(MainPort::Declared(port)),
        (None, Some(number @ 1..)) => Ok(MainPort::Fixed(number)),
        (None, _) => Err(Reason::Port),
    }
}

/// Parses a number whose prefix may give its base, as consul-k8s does for a port. As in Go, a
/// leading 0 that is not followed by `x`, `o` or `b` means octal.
fn parse_go_integer(text: &str) -> Option<u16> {
    let text = text.to_ascii_lowercase();
    for (prefix, radix) in [("0x", 16), ("0o", 8), ("0b", 2), ("0", 8)] {
        if let Some(digits) = text.strip_prefix(prefix) {
            return u16::from_str_radix(digits, radix).ok();
        }
    }
    text.parse().ok()
}

/// Adds an entry to `meta`, unless `key` is one that the sync has already set. After an error,
/// `meta` is unchanged.
fn add_meta(meta: &mut BTreeMap<String, String>, key: &str, value: &str) -> Result<(), Reason> {
    let mut extended = meta.clone();
    extended.entry(key.to_owned()).or_insert_with(|| value.to_owned());
    Meta::from_pairs(extended.clone()).validate_for_service()?;
    *meta = extended;
    Ok(())
}

#[cfg(test)]
mod tests;
