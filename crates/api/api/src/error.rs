//! Method errors, and the only place that parses the messages with which servers report them.

use std::fmt::Display;

use herald_acl::AccessDenied;
use herald_raft::{FreshnessError, ProposeError};
use herald_rpc::remote_error::{HOP_PREFIX, NO_LEADER, mentions_no_leader, strip_hop_prefixes};
use herald_rpc::{CallError, CallerError, RATE_LIMIT_EXCEEDED, ServiceError};
use herald_store::{StoreError, UnknownKind, catalog, cluster};

use super::TableFullError;
use super::encode_limiter::EncodeLimitError;
use super::wire::DecodeError;
use super::wire::stored::kv::InvalidKeyRecord;
use super::wire::stored::query::InvalidQuery;
use super::wire::stored::session::InvalidSession;
use crate::encoding::EncodeError;

/// Consul's error for an ACL method while ACLs are disabled.
pub(crate) const ACL_DISABLED: &str = "ACL support disabled";
/// Consul's error for a service that has both `Port` and `Ports`. Only the text identifies the
/// error, because Consul's RPC has no error codes.
const PORT_WITH_PORTS: &str = "Cannot set both Port and Ports";

/// The failure of a method. No state changed unless a variant says otherwise. The messages match
/// Consul's.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub enum MethodError {
    /// The datacenter is unknown.
    #[error("No path to datacenter")]
    NoPathToDatacenter,
    /// This client agent knows no server; a retry may succeed.
    #[error("No known Consul servers")]
    NoServers,
    /// The caller's token does not allow the call.
    #[error(transparent)]
    Denied(#[from] AccessDenied),
    /// The request is invalid; a retry fails again.
    #[error("{0}")]
    Invalid(String),
    /// Like `MethodError::Invalid`, but returned with HTTP status 500 and Consul's exact message,
    /// which clients depend on.
    #[error("{0}")]
    InvalidAs500(String),
    /// The object that the request is to delete does not exist.
    #[error("{0}")]
    NotFound(String),
    /// The request exceeds a size limit; a retry fails again.
    #[error("{0}")]
    TooLarge(String),
    /// The caller has reached a limit on entries; a retry succeeds once some are removed.
    #[error("{0}")]
    TooMany(String),
    /// The server cannot provide the requested consistency; a retry may succeed.
    #[error(transparent)]
    Consistency(#[from] FreshnessError),
    /// The cluster is new, and agents have yet to register; a retry soon succeeds.
    #[error(
        "Not ready: the cluster is new, and some agents have not registered their services yet"
    )]
    NotReady,
    /// The encode limiter had no capacity for a large response; a retry may succeed.
    #[error(transparent)]
    EncodeLimit(#[from] EncodeLimitError),
    /// A table rejected the write.
    #[error(transparent)]
    Rejected(#[from] StoreError),
    /// A table has no capacity for a new entry.
    #[error(transparent)]
    Full(#[from] TableFullError),
    /// Some servers run a version that does not support this kind of operation.
    #[error(transparent)]
    UnknownKind(#[from] UnknownKind),
    /// The cluster still has this older format, in which the operation does not exist.
    #[error(
        "this write needs a newer data format than {0}, which the cluster keeps so that it can go back \
         to the previous release; run `herald operator upgrade finalize` to give that up"
    )]
    FormatPending(u16),
    /// The write was not committed in time; the cause says whether the state may have changed.
    #[error(transparent)]
    Propose(#[from] ProposeError),
    /// The name or ID does not resolve to a prepared query.
    #[error(transparent)]
    Query(#[from] QueryLookupError),
    /// A forwarded call failed; the cause says whether the state may have changed.
    #[error(transparent)]
    Remote(#[from] RemoteError),
}

/// Why a name or ID does not resolve to a prepared query. Consul agents match on the messages.
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
pub enum QueryLookupError {
    /// No query has this name or ID.
    #[error("Query not found")]
    NotFound,
    /// The ID belongs to a template, which can only be rendered from a name.
    #[error("prepared query templates can only be resolved up by name, not by ID")]
    TemplateById,
}

/// The failure of a call to a server. The messages are those that Consul's clients expect.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub enum RemoteError {
    /// Access was denied. No state changed; a retry fails until the token's permissions change.
    #[error("{0}")]
    Denied(String),
    /// The server found the request invalid, or a table rejected the write. No state changed; a
    /// retry fails again.
    #[error("{0}")]
    Rejected(String),
    /// A table has no capacity for a new entry. No state changed.
    #[error("{0}")]
    Full(String),
    /// The node name belongs to another live agent. No state changed.
    #[error("{0}")]
    NameTaken(String),
    /// There was no leader, or no server was reachable. No state changed; a retry may succeed.
    #[error("{0}")]
    Unavailable(String),
    /// This agent exceeded a limit on its calls. No state changed; a retry may succeed.
    #[error("{0}")]
    RateLimited(String),
    /// Any other failure. A write may have been applied.
    #[error("{0}")]
    Failed(String),
}

impl RemoteError {
    /// Wraps a server's error message in the variant that its wording indicates.
    fn from_server(message: &str) -> Self {
        let bare_message = strip_hop_prefixes(message);
        let contains = |fragment: &str| bare_message.contains(fragment);
        // Add this hop's prefix, as a Consul agent does.
        let text = format!("{HOP_PREFIX}{message}");

        // Check for rejections first: they quote user-supplied names, which could contain the
        // phrases that identify the other errors.
        if is_rejection_message(bare_message) {
            // A full table's message names the setting that limits it in parentheses, such as
            // `(limits.catalog_max_bytes)`.
            if contains("_max_bytes)") || contains("_reserve_bytes)") {
                Self::Full(text)
            } else if contains("is reserved by node") {
                Self::NameTaken(text)
            } else {
                Self::Rejected(text)
            }
        } else if contains("Permission denied") || contains("ACL not found") {
            Self::Denied(text)
        } else if bare_message.starts_with(RATE_LIMIT_EXCEEDED) {
            Self::RateLimited(text)
        } else if mentions_no_leader(message) || bare_message.starts_with("Not ready: ") {
            Self::Unavailable(text)
        } else {
            Self::Failed(text)
        }
    }
}

impl From<InvalidKeyRecord> for MethodError {
    fn from(error: InvalidKeyRecord) -> Self {
        Self::invalid(error)
    }
}

impl From<InvalidQuery> for MethodError {
    fn from(error: InvalidQuery) -> Self {
        Self::invalid(error)
    }
}

impl From<InvalidSession> for MethodError {
    fn from(error: InvalidSession) -> Self {
        Self::invalid(error)
    }
}

impl MethodError {
    /// Creates an error that rejects the request for `reason`.
    pub fn invalid(reason: impl Display) -> Self {
        Self::Invalid(reason.to_string())
    }

    /// Classifies an error message received from a server.
    pub fn from_server(message: &str) -> Self {
        let bare_message = strip_hop_prefixes(message);
        // Callers match on these errors, so restore their variants instead of wrapping the message.
        if bare_message == Self::NoPathToDatacenter.to_string() {
            return Self::NoPathToDatacenter;
        }
        for error in [QueryLookupError::NotFound, QueryLookupError::TemplateById] {
            if bare_message == error.to_string() {
                return error.into();
            }
        }
        if bare_message.starts_with("Cannot find ") && bare_message.ends_with(" to delete") {
            return Self::NotFound(bare_message.to_owned());
        }
        RemoteError::from_server(message).into()
    }

    /// Returns whether this particular write was rejected, so that an immediate retry would fail
    /// while other writes may succeed.
    pub fn is_rejection(&self) -> bool {
        matches!(self, Self::Rejected(_) | Self::Remote(RemoteError::Rejected(_)))
            || self.is_full()
            || self.is_name_taken()
            || self.is_denied()
    }

    /// Returns whether the caller's token does not allow the call.
    pub fn is_denied(&self) -> bool {
        matches!(self, Self::Denied(_) | Self::Remote(RemoteError::Denied(_)))
    }

    /// Returns whether the call has failed only because the cluster has no leader. An error that
    /// adds a cause, such as a full disk, does not count.
    pub fn is_no_leader(&self) -> bool {
        match self {
            Self::Consistency(FreshnessError::NoLeader) | Self::Propose(ProposeError::NoLeader) => {
                true
            }
            Self::Remote(RemoteError::Unavailable(message)) => message.ends_with(NO_LEADER),
            _ => false,
        }
    }

    /// Returns whether the call has exceeded a limit on this agent's calls.
    pub(crate) fn is_rate_limited(&self) -> bool {
        matches!(self, Self::Remote(RemoteError::RateLimited(_)))
    }

    /// Returns whether a server has answered that it runs without ACLs.
    pub(crate) fn is_acl_disabled(&self) -> bool {
        self.failure_message() == Some(ACL_DISABLED)
    }

    /// Returns whether the caller's token does not exist.
    pub fn is_unknown_token(&self) -> bool {
        // A name from the request cannot fake this ending: the message for a missing permission
        // ends in a quotation mark or a full stop.
        self.is_denied() && self.to_string().ends_with(&AccessDenied::UnknownToken.to_string())
    }

    /// Turns a server's rejection back into [`MethodError::Invalid`], without the prefixes of
    /// forwarding hops. Use this only for a method whose rejections all mean an invalid request.
    #[must_use]
    pub fn restore_invalid(self) -> Self {
        match self {
            Self::Remote(RemoteError::Rejected(message)) => {
                Self::invalid(strip_hop_prefixes(&message))
            }
            error => error,
        }
    }

    /// Returns whether the called server does not implement the method.
    pub fn is_unknown_method(&self) -> bool {
        self.failure_message().is_some_and(|message| message.starts_with("rpc: can't find "))
    }

    /// Returns whether a Consul server has refused a service that has both `Port` and `Ports`.
    pub(super) fn is_port_with_ports(&self) -> bool {
        self.to_string().contains(PORT_WITH_PORTS)
    }

    /// Returns the message of a [`RemoteError::Failed`], without the prefixes of forwarding hops.
    fn failure_message(&self) -> Option<&str> {
        match self {
            Self::Remote(RemoteError::Failed(message)) => Some(strip_hop_prefixes(message)),
            _ => None,
        }
    }

    /// Returns whether a table has no capacity for a new entry.
    pub fn is_full(&self) -> bool {
        matches!(self, Self::Full(_) | Self::Remote(RemoteError::Full(_)))
    }

    /// Returns whether an operator has removed the instance that was to be registered.
    pub fn is_removed(&self) -> bool {
        self.is_rejection() && self.to_string().ends_with(cluster::REMOVED_SUFFIX)
    }

    /// Returns whether the node name belongs to another live agent.
    pub fn is_name_taken(&self) -> bool {
        matches!(
            self,
            Self::Rejected(StoreError::Catalog(catalog::CatalogError::NodeNameTaken { .. }))
                | Self::Remote(RemoteError::NameTaken(_))
        )
    }
}

impl From<EncodeError> for MethodError {
    fn from(error: EncodeError) -> Self {
        match error {
            EncodeError::Limit(error) => error.into(),
            EncodeError::Decode(error) => error.into(),
        }
    }
}

/// Reports a server response that cannot be decoded.
impl From<DecodeError> for MethodError {
    fn from(error: DecodeError) -> Self {
        RemoteError::Failed(format!("{HOP_PREFIX}{error}")).into()
    }
}

impl From<MethodError> for ServiceError {
    fn from(error: MethodError) -> Self {
        Self::Method(error.to_string())
    }
}

/// Returns whether the message says that the request is invalid, or that a table rejected the
/// write.
fn is_rejection_message(message: &str) -> bool {
    const PREFIXES: [&str; 8] = [
        "failed inserting ",
        "Must provide ",
        "Bad node ID",
        "check node ",
        "Invalid ",
        "Node name ",
        "node name ",
        "service name ",
    ];
    PREFIXES.iter().any(|prefix| message.starts_with(prefix))
}

impl From<CallerError> for MethodError {
    fn from(error: CallerError) -> Self {
        match error {
            CallerError::NoServers => Self::NoServers,
            CallerError::Call(CallError::Remote(message)) => Self::from_server(&message),
            CallerError::Call(error @ CallError::TooManyQueries { .. }) => {
                RemoteError::RateLimited(error.to_string()).into()
            }
            // The request was never sent, so no state changed.
            CallerError::Call(error @ CallError::Connect { .. }) => {
                RemoteError::Unavailable(error.to_string()).into()
            }
            // The request may have reached the server, so a write may have been applied.
            CallerError::Call(error @ (CallError::Broken(_) | CallError::Deadline(_))) => {
                RemoteError::Failed(error.to_string()).into()
            }
        }
    }
}
