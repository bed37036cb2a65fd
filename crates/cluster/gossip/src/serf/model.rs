//! Inputs, outcomes and errors of the serf layer.

use std::collections::BTreeMap;
use std::net::SocketAddr;
use std::time::Duration;

use super::{LamportTime, QueryId, Tags};
use crate::swim::{self, Name, SwimError};
use crate::wire::PushPull;

/// One member's response to a keyring query.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct KeyResponse {
    /// Whether the operation succeeded.
    pub success: bool,
    /// An error or informational message.
    pub message: String,
    /// The installed keys in base64, in the order of the keyring. Set only in response to a list
    /// query.
    pub keys: Vec<String>,
    /// The primary key in base64. Set only in response to a list query.
    pub primary: String,
}

/// A query to the members.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Query {
    /// The query's name. Names that start with `_serf_` are internal.
    pub name: String,
    /// The query's payload.
    pub payload: Vec<u8>,
    /// Names of the nodes that should respond; empty for all.
    pub nodes: Vec<String>,
    /// Whether every recipient should acknowledge immediately.
    pub acknowledge: bool,
    /// Number of other members that relay each response, from 0 to 5.
    pub relay_factor: u8,
    /// How long to wait for responses. With `None`, the timeout depends on the number of members.
    pub timeout: Option<Duration>,
}

/// An input to the serf protocol.
#[derive(Debug)]
pub enum Input<'a> {
    /// A packet, the result of a TCP ping, or an input for fast probing (the servers' quick
    /// reachability check), passed straight to `swim`. Push/pulls, ticks, updates and leaves also
    /// concern serf, so they have their own variants.
    Swim(swim::Input<'a>),
    /// The state that a peer sent in a push/pull, whichever node started the exchange.
    PushPull {
        /// The peer's address.
        from: SocketAddr,
        /// The peer's state.
        remote: PushPull<'a>,
        /// Whether to skip user events from before the join. Only applies to joins.
        ignore_old: bool,
    },
    /// [`Serf::deadline`](super::Serf::deadline) has been reached.
    Tick,
    /// Change one of this node's tags.
    SetTag {
        /// The tag's name.
        name: String,
        /// Its new value, or `None` to remove it.
        value: Option<String>,
    },
    /// Broadcast a user event.
    FireEvent {
        /// The event's name.
        name: String,
        /// The event's payload.
        payload: Vec<u8>,
        /// Whether a newer event with the same name supersedes this one.
        coalesce: bool,
    },
    /// Query all members. Responses arrive as
    /// [`Notice::QueryResponse`](super::Notice::QueryResponse).
    Query(Query),
    /// This node's response to [`Notice::KeyRequest`](super::Notice::KeyRequest).
    RespondToKeyQuery {
        /// The query to respond to.
        query: QueryId,
        /// The response.
        response: KeyResponse,
    },
    /// Leave the pool gracefully. Completes with [`Notice::LeftPool`](super::Notice::LeftPool).
    Leave,
    /// Mark a failed member as left.
    ForceLeave {
        /// The node's name.
        node: String,
        /// Whether to remove it from the member list immediately.
        prune: bool,
    },
}

/// The result of an input, besides [`Actions`](crate::actions::Actions).
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Outcome {
    /// The input has no result.
    Done,
    /// The event was sent with this Lamport time.
    EventFired(LamportTime),
    /// The query was sent.
    QuerySent(QueryId),
}

/// Why an input had no effect.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub enum SerfError {
    /// The state that a peer sent in a push/pull was rejected.
    #[error(transparent)]
    Exchange(#[from] SwimError),
    /// The encoded tags are too large.
    #[error("encoded tags have {bytes} bytes, at most 512 are allowed")]
    TagsTooLarge {
        /// Their encoded size in bytes.
        bytes: usize,
    },
    /// An event is too large. The field is `before` or `after`, depending on whether the size was
    /// measured before or after encoding.
    #[error("user event exceeds configured limit of 512 bytes {0} encoding")]
    EventTooLarge(&'static str),
    /// A query is too large.
    #[error("query exceeds limit of 1024 bytes")]
    QueryTooLarge,
    /// No member has that name.
    #[error("no node found with name {0:?}")]
    UnknownMember(String),
    /// Too many queries that this node sent are still awaiting responses.
    #[error("this node already has {limit} queries in flight")]
    TooManyQueries {
        /// The maximum number.
        limit: usize,
    },
    /// This node has left, or is about to.
    #[error("this node is leaving")]
    Leaving,
}

/// This node's identity in its pool.
#[derive(Clone, Debug)]
pub struct LocalNode {
    /// Name in the pool.
    pub name: Name,
    /// The advertised address.
    pub address: SocketAddr,
    /// This node's tags.
    pub tags: Tags,
}

/// A member as persisted across restarts.
#[derive(Clone, Debug, PartialEq, Eq, serde::Serialize, serde::Deserialize)]
pub struct SavedMember {
    /// Its gossip address.
    pub address: SocketAddr,
    /// Its tags.
    pub tags: Tags,
    /// Its protocol versions: the minimum, maximum and current version of memberlist, then of serf.
    pub versions: [u8; 6],
    /// When it failed, in seconds since 1970; `None` if it was alive.
    pub failed_at: Option<u64>,
}

/// Members and clocks from before a restart.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct SavedState {
    /// Members that were alive, with their addresses.
    pub alive: BTreeMap<Name, SocketAddr>,
    /// The full state of the members that were alive or failed. Only the WAN pool persists this.
    pub members: BTreeMap<String, SavedMember>,
    /// The Lamport clock of joins and leaves.
    pub clock: LamportTime,
    /// The Lamport clock of user events. Older events are not delivered again.
    pub event_clock: LamportTime,
    /// The Lamport clock of queries.
    pub query_clock: LamportTime,
}
