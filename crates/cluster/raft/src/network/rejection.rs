//! Why a server rejects an inbound Raft connection during the handshake.

use std::io;
use std::net::IpAddr;
use std::time::Duration;

use super::message::VERSION;
use super::metrics::RejectReason;
use crate::types::ServerId;

/// The failure of an inbound handshake. No state changed. The message is logged, and is sent to a
/// caller whose handshake could be read, so it must not hold a secret.
#[derive(Debug, thiserror::Error)]
pub(super) enum Rejection {
    #[error("too many connections")]
    TooManyHandshakes,
    #[error("too many connections from {0}")]
    TooManyConnections(IpAddr),
    #[error("unsupported Raft protocol version {0}; this server supports {VERSION}")]
    OtherVersion(u16),
    /// The caller wants to reach another server, which may have had this address before.
    #[error("this is server {ours}, not {expected}")]
    OtherTarget { ours: ServerId, expected: ServerId },
    #[error("{0} is this server's own id")]
    OwnId(ServerId),
    #[error("{0} is in no cluster yet")]
    NoCluster(ServerId),
    /// Holds the caller's cluster id. This server's own is never revealed.
    #[error("this server is in another cluster than {0:032x}")]
    OtherCluster(u128),
    #[error(transparent)]
    Malformed(io::Error),
    #[error("no handshake within {0:?}")]
    ReadTimeout(Duration),
    #[error("timed out writing the handshake response")]
    WriteTimeout,
    #[error("the peer disconnected before the handshake")]
    Disconnected,
    #[error(transparent)]
    Io(io::Error),
}

impl Rejection {
    /// Returns the label under which the metrics count this rejection.
    pub(super) fn reason(&self) -> RejectReason {
        match self {
            Self::TooManyHandshakes | Self::TooManyConnections(_) => RejectReason::Crowded,
            Self::OtherVersion(_) => RejectReason::Version,
            Self::OtherTarget { .. } | Self::OwnId(_) => RejectReason::Target,
            Self::NoCluster(_) | Self::OtherCluster(_) => RejectReason::Cluster,
            Self::Malformed(_) => RejectReason::Garbage,
            Self::ReadTimeout(_) => RejectReason::Silent,
            Self::WriteTimeout | Self::Disconnected | Self::Io(_) => RejectReason::Gone,
        }
    }
}
