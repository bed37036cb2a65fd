//! Why a container is not registered. The reason is logged. It also becomes the check output of the
//! container's marker, the instance that is registered in place of a skipped container.

use itertools::Itertools as _;

use herald_document::{Problem, quote_truncated};
use herald_local::{DefinitionError, RegisterError};
use herald_types::{NameError, ServiceId};

/// A container that is not registered.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) struct Skip {
    /// The name of the service that the container would have been registered as.
    pub(crate) service: String,
    pub(crate) reason: Box<SkipReason>,
}

/// Why a container is not registered.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub(crate) enum SkipReason {
    #[error("it exposes no port")]
    NoPort,
    /// A setting names a service for this port, which the container does not have.
    #[error("it exposes no port {0}")]
    UnknownPort(String),
    #[error("it has more than {limit} ports: name only some, as in SERVICE_80_NAME")]
    TooManyPorts { limit: usize },
    #[error(transparent)]
    Unreachable(#[from] EndpointError),
    #[error("{label} must be a path, such as /health")]
    CheckPath { label: String },
    #[error("{label} is refused, because an image could bring it: use HEALTHCHECK")]
    ScriptCheck { label: String },
    #[error("{} is not known", quote_truncated(.label))]
    UnknownCheck { label: String },
    /// Settings have values that a registration cannot have.
    #[error("{}", .0.iter().join("; "))]
    Values(Vec<Problem>),
    #[error(transparent)]
    Definition(#[from] DefinitionError),
    #[error("two ports have the ID {}: use SERVICE_{port}_ID", quote_truncated(.id.as_str()))]
    DuplicateId { id: ServiceId, port: String },
    /// A check that the settings ask for can have no valid ID.
    #[error(transparent)]
    CheckId(NameError),
    /// The ID of the instance is too long to be part of the ID of its `container` check.
    #[error("the ID is too long")]
    IdTooLong,
    #[error("the ID {0} is in use")]
    IdInUse(ServiceId),
    /// The agent has rejected the registration.
    #[error(transparent)]
    Rejected(RegisterError),
}

/// Why clients cannot reach a port. A `key` has the form `80/tcp`.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub(crate) enum EndpointError {
    #[error("{} is not a port", quote_truncated(.key))]
    InvalidPort { key: String },
    #[error("it has no address in the network {network} (docker.network)")]
    NoAddress { network: String },
    #[error("its port {key} is published only on loopback, which other machines cannot reach")]
    LoopbackOnly { key: String },
    #[error("its port {key} is not published: use -p, or set docker.network")]
    NotPublished { key: String },
}

impl Skip {
    pub(crate) fn new(service: &str, reason: SkipReason) -> Self {
        Self { service: service.to_owned(), reason: Box::new(reason) }
    }
}
