//! Turns rows into entries of the catalog.
//!
//! A row with an impossible name or status gives no entry. Other values out of range become their
//! defaults, as rows of foreign servers need; `validate` refuses those in registrations.

use std::str::FromStr;
use std::sync::Arc;
use std::time::Duration;

use herald_types::{
    self as types, Address, Check, CheckDefinition, CheckType, Meta, NameError, NodeIdError,
    Service, StatusError, TaggedAddress, TaggedAddresses, Weights, WeightsError,
};

use super::rest::{CheckRest, RestRecord as _, ServiceRest};
use super::{HealthCheck, HealthCheckDefinition, Map, Node, NodeService, Text};

/// Refusal of a well-formed registration. Nothing was changed.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub enum RegisterError {
    /// `Node` is missing.
    #[error("Must provide node")]
    NoNode,
    /// `Address` is missing.
    #[error("Must provide address if SkipNodeUpdate is not set")]
    NoAddress,
    /// A service has an id but no name.
    #[error("Must provide service name with ID")]
    NoServiceName,
    /// A service's address is `0.0.0.0` or `::`.
    #[error("Invalid service address")]
    ServiceAddress,
    /// A port is out of range.
    #[error("Invalid port {0}: it must be between 0 and 65535")]
    Port(i64),
    /// `Datacenter` names none that is known.
    #[error("No path to datacenter")]
    NoPathToDatacenter,
    /// `ID` is no UUID.
    #[error("Bad node ID: {0}")]
    NodeId(#[from] NodeIdError),
    /// A check names another node.
    #[error("check node {check:?} does not match node {node:?}")]
    CheckNode {
        /// Node that the check names.
        check: String,
        /// Node of the registration.
        node: String,
    },
    /// A name or id that could never be answered, or is too long.
    #[error(transparent)]
    Name(#[from] NameError),
    /// A status outside the three.
    #[error(transparent)]
    Status(#[from] StatusError),
    /// Weights outside their range.
    #[error(transparent)]
    Weights(#[from] WeightsError),
}

impl Node<'_> {
    /// Gives the node.
    pub fn into_model(self) -> Result<types::Node, NameError> {
        let tagged = pairs(self.tagged_addresses);
        let tagged = tagged.map(|(label, text)| (label.into(), Address::from_text(&text)));
        Ok(types::Node {
            id: parse_filled(&self.id).unwrap_or_default(),
            name: self.node.parse()?,
            address: Address::from_text(&self.address),
            tagged_addresses: tagged.collect(),
            meta: meta(self.meta),
        })
    }
}

impl NodeService<'_> {
    /// Gives the service. Its id is its name where the row has none.
    pub fn into_model(self) -> Result<Service, NameError> {
        // Tags that others may change are given back as a list in any case.
        let has_empty_tags = self.tags == Some(Vec::new()) && !self.enable_tag_override;
        let rest = ServiceRest {
            connect: self.connect,
            kind: self.kind,
            locality: self.locality,
            meta: self.meta.as_ref().filter(|it| it.0.is_empty()).cloned(),
            proxy: self.proxy,
            socket_path: self.socket_path,
            tags: has_empty_tags.then(Vec::new),
        };
        let tagged = pairs(self.tagged_addresses).map(|(label, at)| {
            let address = Address::from_text(&at.address);
            let port = at.port.try_into().unwrap_or(0);
            (label.into(), TaggedAddress { address, port })
        });
        let tagged: TaggedAddresses = tagged.collect();
        let weights = self.weights.unwrap_or_default();
        Ok(Service {
            name: self.service.parse()?,
            id: parse_filled(&self.id)?.map_or_else(|| self.service.parse(), Ok)?,
            tags: tags(self.tags).into(),
            address: Address::from_text(&self.address),
            port: self.port.try_into().unwrap_or(0),
            meta: meta(self.meta),
            weights: Weights::validated(weights.passing, weights.warning).unwrap_or_default(),
            enable_tag_override: self.enable_tag_override,
            tagged_addresses: (!tagged.is_empty()).then(|| Box::new(tagged)),
            rest: rest.keep(),
        })
    }
}

impl HealthCheck<'_> {
    /// Gives the check.
    pub(crate) fn into_model(self) -> Result<Check, RegisterError> {
        let definition = definition(self.definition.clone());
        let rest = CheckRest {
            definition: self.definition.unmodelled(),
            exposed_port: self.exposed_port,
            interval: self.interval,
            timeout: self.timeout,
        };
        Ok(Check {
            id: self.id.parse()?,
            name: self.name.into(),
            status: self.status.parse()?,
            notes: self.notes.into(),
            output: self.output.into(),
            service_id: parse_filled(&self.service_id)?,
            check_type: CheckType::named(&self.check_type).unwrap_or_default(),
            definition: (definition != CheckDefinition::default()).then(|| Box::new(definition)),
            rest: rest.keep(),
        })
    }
}

/// Parses a text of a request, where the empty text stands for a missing value.
pub fn parse_filled<T: FromStr>(text: &str) -> Result<Option<T>, T::Err> {
    (!text.is_empty()).then(|| text.parse()).transpose()
}

pub(super) fn tags(list: Option<Vec<Text<'_>>>) -> Vec<Arc<str>> {
    list.into_iter().flatten().map(Arc::from).collect()
}

fn meta(map: Option<Map<'_, Text<'_>>>) -> Meta {
    Meta::from_pairs(pairs(map).map(|(key, value)| (key.into(), value.into())))
}

fn pairs<T>(map: Option<Map<'_, T>>) -> impl Iterator<Item = (Text<'_>, T)> {
    map.into_iter().flat_map(|map| map.0)
}

fn definition(definition: HealthCheckDefinition<'_>) -> CheckDefinition {
    let header = pairs(definition.header).map(|(name, values)| {
        let values = values.into_iter().map(Into::into);
        (name.into(), values.collect())
    });
    CheckDefinition {
        interval: duration(definition.interval),
        timeout: duration(definition.timeout),
        deregister_critical_service_after: duration(definition.deregister_critical_service_after),
        http: definition.http.into(),
        header: header.collect(),
        method: definition.method.into(),
        tls_skip_verify: definition.tls_skip_verify,
        tcp: definition.tcp.into(),
    }
}

/// Zero, and what is less, is not set.
fn duration(nanoseconds: i64) -> Option<Duration> {
    let nanoseconds = u64::try_from(nanoseconds).ok()?;
    (nanoseconds > 0).then(|| Duration::from_nanos(nanoseconds))
}
