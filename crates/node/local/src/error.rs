//! Errors of registrations, TTL reports and removals.

use herald_types::NameError;

/// A change was not made.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub enum ChangeError<E> {
    /// The change was rejected; nothing changed.
    #[error(transparent)]
    Rejected(#[from] E),
    /// The change could not be persisted; nothing changed.
    #[error(transparent)]
    Persist(PersistError),
}

/// A change could not be persisted. Nothing changed, and a retry may succeed.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub enum PersistError {
    /// Writing to the disk failed.
    #[error("not registered, since it cannot be persisted: {reason}")]
    Disk {
        /// The file and the system's error message.
        reason: String,
    },
    /// Too many changes are queued for the disk.
    #[error("too many changes are waiting for the disk (limit: {limit}); retry later")]
    Busy {
        /// The limit.
        limit: usize,
    },
    /// The changes queued for the disk use too much memory.
    #[error("too much data is waiting for the disk (limit: {max_bytes} bytes); retry later")]
    Backlog {
        /// The limit.
        max_bytes: usize,
    },
    /// The agent is stopping.
    #[error("the agent is stopping")]
    Stopping,
}

/// The servers have refused a change. It is in effect at this agent, which keeps sending it.
///
/// The message omits the refusal itself, which may name a token that is not the caller's.
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
#[error(
    "this agent has made the change, but the servers refuse it for lack of permission, so it is \
     not in the catalog; the agent will retry, and its log has the reason"
)]
pub struct SyncRefused;

/// A registration was rejected; nothing changed. The messages match Consul's where it has one.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub enum RegisterError {
    /// The service's own address is `0.0.0.0` or `::`.
    #[error("Invalid service address")]
    ServiceAddress,
    /// The check names a service that this agent does not have.
    #[error("ServiceID {id:?} does not exist")]
    UnknownService {
        /// The requested ID.
        id: String,
    },
    /// The check runs a program, which this agent does not allow over HTTP.
    #[error(
        "Scripts are disabled on this agent from remote calls; to enable, configure 'enable_script_checks' to true"
    )]
    ScriptsDisabled,
    /// The check runs a program, which this agent does not allow at all.
    #[error(
        "check {check:?}: Scripts are disabled on this agent; to enable, configure 'enable_script_checks' or 'enable_local_script_checks' to true"
    )]
    LocalScriptsDisabled {
        /// Id of the check.
        check: String,
    },
    /// The ID belongs to an entry that the servers manage.
    #[error("{what} {id:?} is managed by the servers and cannot be registered")]
    Reserved {
        /// `service id`, `service name` or `check id`.
        what: &'static str,
        /// The requested ID.
        id: String,
    },
    /// The agent has reached its limit of services or checks.
    #[error("this agent has {limit} {what}, which is the limit")]
    TooMany {
        /// `services` or `checks`.
        what: &'static str,
        /// The limit.
        limit: usize,
    },
    /// The check has neither id nor name.
    #[error("Missing check name")]
    CheckName,
    /// The service name is reserved, or an ID derived from the service ID is too long.
    #[error(transparent)]
    Id(#[from] NameError),
}

/// This agent has no service with that id; nothing changed.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
#[error("Unknown service ID {id:?}. Ensure that the service ID is passed, not the service name.")]
pub struct UnknownService {
    /// The requested ID.
    pub id: String,
}

/// This agent has no check with that id; nothing changed.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
#[error("Unknown check ID {id:?}. Ensure that the check ID is passed, not the check name.")]
pub struct UnknownCheck {
    /// The requested ID.
    pub id: String,
}

/// A TTL update was rejected; nothing changed.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub enum ReportError {
    /// There is no such check.
    #[error(transparent)]
    Unknown(#[from] UnknownCheck),
    /// The check is not a TTL check.
    #[error("CheckID {id:?} does not have associated TTL")]
    NotTtl {
        /// The requested ID.
        id: String,
    },
}

/// Service maintenance could not be enabled or disabled; nothing changed.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub enum MaintenanceError {
    /// There is no such service.
    #[error(transparent)]
    Unknown(#[from] UnknownService),
    /// The id of its maintenance check would be too long.
    #[error(transparent)]
    Id(#[from] NameError),
}
