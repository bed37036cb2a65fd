//! Converts Consul's wire structs (rows) to herald's catalog types.
//!
//! A row with an invalid name or status yields no entry. Other out-of-range values become their
//! defaults, so that rows from other servers are tolerated; `validate` rejects such values in
//! registrations.

use std::time::Duration;

use herald_types::{
    self as types, Address, Check, CheckDefinition, CheckType, NameError, NodeIdError, StatusError,
    WeightsError,
};

use super::convert::{meta, pairs, parse_non_empty};
use super::passthrough::{CheckPassthrough, PassthroughRecord as _};
use super::{HealthCheck, HealthCheckDefinition, Node, PortsError, Text};

/// Why a registration that decoded correctly was rejected. Nothing was written.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub enum RegisterError {
    /// `Node` is missing.
    #[error("Must provide node")]
    NoNode,
    /// `Address` is missing.
    #[error("Must provide address if SkipNodeUpdate is not set")]
    NoAddress,
    /// A service has an ID but no name.
    #[error("Must provide service name with ID")]
    NoServiceName,
    /// A service's address is `0.0.0.0` or `::`.
    #[error("Invalid service address")]
    ServiceAddress,
    /// A service has the name under which the leader registers the servers.
    #[error("service name {0:?} is managed by the servers and cannot be registered")]
    ServersService(String),
    /// A port is out of range.
    #[error("Invalid port {0}: it must be between 0 and 65535")]
    Port(i64),
    /// The named ports are invalid.
    #[error(transparent)]
    Ports(#[from] PortsError),
    /// `Datacenter` is not a known datacenter.
    #[error("No path to datacenter")]
    NoPathToDatacenter,
    /// `ID` is not a UUID.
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
    /// A name or ID is invalid or too long.
    #[error(transparent)]
    Name(#[from] NameError),
    /// The status is not passing, warning or critical.
    #[error(transparent)]
    Status(#[from] StatusError),
    /// The weights are out of range.
    #[error(transparent)]
    Weights(#[from] WeightsError),
}

impl Node<'_> {
    /// Converts the row to a catalog node.
    ///
    /// # Errors
    /// [`NameError`] if the node name is invalid.
    pub fn into_model(self) -> Result<types::Node, NameError> {
        let tagged = pairs(self.tagged_addresses)
            .map(|(label, text)| (label.into(), Address::from_text(&text)));
        let locality = self
            .locality
            .and_then(|locality| types::Locality::new(&locality.region, &locality.zone));
        Ok(types::Node {
            // An invalid ID counts as none.
            id: parse_non_empty(&self.id).unwrap_or_default(),
            name: self.node.parse()?,
            address: Address::from_text(&self.address),
            tagged_addresses: tagged.collect(),
            meta: meta(self.meta),
            locality: locality.map(Box::new),
        })
    }
}

impl HealthCheck<'_> {
    /// Converts the row to a catalog check.
    ///
    /// # Errors
    /// [`RegisterError`] if a field is invalid.
    pub fn into_model(self) -> Result<Check, RegisterError> {
        let definition = definition(self.definition.clone());
        let known_type = CheckType::from_name(&self.check_type);
        let passthrough = CheckPassthrough {
            definition: self.definition.into_passthrough(),
            exposed_port: self.exposed_port,
            interval: self.interval,
            timeout: self.timeout,
            // Keep the type as text only if `CheckType` cannot represent it.
            check_type: match known_type {
                Some(_) => Text::default(),
                None => self.check_type,
            },
        };
        Ok(Check {
            id: self.id.parse()?,
            name: self.name.into(),
            status: self.status.parse()?,
            notes: self.notes.into(),
            output: self.output.into(),
            service_id: parse_non_empty(&self.service_id)?,
            check_type: known_type.unwrap_or_default(),
            // Most checks have no definition, so avoid the allocation.
            definition: (definition != CheckDefinition::default()).then(|| Box::new(definition)),
            passthrough: passthrough.to_stored(),
        })
    }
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

/// Converts nanoseconds to a duration. Zero and negative values mean unset.
fn duration(nanoseconds: i64) -> Option<Duration> {
    let nanoseconds = u64::try_from(nanoseconds).ok()?;
    (nanoseconds > 0).then(|| Duration::from_nanos(nanoseconds))
}
