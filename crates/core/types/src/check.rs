//! Health checks as stored in the catalog.

use std::str::FromStr;
use std::time::Duration;

use strum::{Display, EnumString, IntoStaticStr};

use super::{CheckId, PassthroughFields, ServiceId};

/// ID of the check that the servers maintain for every member to report whether its agent is alive.
pub const SERF_HEALTH: &str = "serfHealth";
/// ID of the check that exists while a node is in maintenance mode.
pub const NODE_MAINTENANCE: &str = "_node_maintenance";
/// ID prefix of the check that exists while a service is in maintenance mode. The service ID
/// follows.
pub const SERVICE_MAINTENANCE: &str = "_service_maintenance:";
/// ID prefix of the check that exists while a service is drained, which takes it out of service as
/// maintenance mode does. The service ID follows.
pub const SERVICE_DRAIN: &str = "_service_drain:";

/// Returns the ID of the service that check `id` puts in maintenance. A drain counts as
/// maintenance.
pub fn maintained_service(id: &str) -> Option<&str> {
    id.strip_prefix(SERVICE_MAINTENANCE).or_else(|| id.strip_prefix(SERVICE_DRAIN))
}

/// The status of a health check, ordered from best to worst.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash, Display, IntoStaticStr)]
#[strum(serialize_all = "snake_case")]
pub enum Status {
    /// Healthy.
    Passing,
    /// Degraded. The instance is still returned in DNS answers unless `only_passing` is set.
    Warning,
    /// Failing. The instance is excluded from DNS answers.
    Critical,
}

/// The string is not a valid check status.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
#[error("check status {0:?} is none of passing, warning, critical")]
pub struct StatusError(pub String);

impl Status {
    /// `passing`, `warning` or `critical`.
    pub fn as_str(self) -> &'static str {
        self.into()
    }
}

impl FromStr for Status {
    type Err = StatusError;
    fn from_str(text: &str) -> Result<Self, StatusError> {
        match text {
            "passing" => Ok(Self::Passing),
            "warning" => Ok(Self::Warning),
            "critical" => Ok(Self::Critical),
            _ => Err(StatusError(text.to_owned())),
        }
    }
}

/// The kind of a health check.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, EnumString, IntoStaticStr)]
#[strum(serialize_all = "snake_case")]
pub enum CheckType {
    /// Unknown: the check was registered through the catalog or by configuration.
    #[default]
    #[strum(serialize = "")]
    Unknown,
    /// The service reports its own status before a TTL expires.
    Ttl,
    /// HTTP request.
    Http,
    /// TCP connection.
    Tcp,
    /// UDP datagram.
    Udp,
    /// External program.
    Script,
    /// gRPC health protocol.
    Grpc,
    /// HTTP/2 ping.
    #[strum(serialize = "h2ping")]
    H2Ping,
    /// Program inside a container.
    Docker,
    /// State of an operating system service.
    OsService,
    /// Health of another service or node.
    Alias,
    /// Set while a node or service is in maintenance.
    Maintenance,
    /// Passing while its node has a session with the name in the check's definition.
    Session,
}

impl CheckType {
    /// Parses the type name that an agent reports. Returns `None` for an unknown name.
    pub fn from_name(name: &str) -> Option<Self> {
        name.parse().ok().filter(|check_type| *check_type != Self::Unknown)
    }

    /// Returns the name used in the API, which is empty for an unknown type.
    pub fn as_str(self) -> &'static str {
        self.into()
    }
}

/// The definition of a check as given to the catalog API. herald only displays this definition; it
/// never runs a check that was registered that way.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct CheckDefinition {
    /// Time between runs.
    pub interval: Option<Duration>,
    /// Timeout of one run.
    pub timeout: Option<Duration>,
    /// Time in critical state after which the service is removed.
    pub deregister_critical_service_after: Option<Duration>,
    /// URL of an HTTP check.
    pub http: Box<str>,
    /// Headers of an HTTP check.
    pub header: Vec<(Box<str>, Vec<Box<str>>)>,
    /// Method of an HTTP check.
    pub method: Box<str>,
    /// Whether an HTTP check accepts any certificate.
    pub tls_skip_verify: bool,
    /// `host:port` of a TCP check.
    pub tcp: Box<str>,
}

/// A check in the catalog. Its service name and tags come from the instance it belongs to.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Check {
    /// The check's ID, unique on its node.
    pub id: CheckId,
    /// Human-readable name.
    pub name: Box<str>,
    /// Latest result.
    pub status: Status,
    /// Free-form notes from the operator.
    pub notes: Box<str>,
    /// Output of the latest run.
    pub output: Box<str>,
    /// The instance it belongs to; `None` for a check of the node.
    pub service_id: Option<ServiceId>,
    /// The kind of check.
    pub check_type: CheckType,
    /// Details given through the catalog API.
    pub definition: Option<Box<CheckDefinition>>,
    /// Fields that the agent sent and that are only stored and returned, if any.
    pub passthrough: Option<PassthroughFields>,
}

impl Check {
    /// Returns the explanation of the status: the output, or for a maintenance check its notes.
    pub fn reason(&self) -> &str {
        if self.is_maintenance() { self.notes.trim() } else { self.output.trim() }
    }

    /// Whether this is the `serfHealth` check that the servers maintain for each member.
    pub fn is_serf_health(&self) -> bool {
        self.id.as_str().eq_ignore_ascii_case(SERF_HEALTH)
    }

    /// Whether this check exists because its node or service is in maintenance.
    pub fn is_maintenance(&self) -> bool {
        let id = self.id.as_str();
        id == NODE_MAINTENANCE || maintained_service(id).is_some()
    }
}
