//! Notifications from the protocol layers to the rest of the agent.

use std::net::SocketAddr;

use herald_types::Member;

use super::node::Name;

/// A point in Lamport time.
pub type LamportTime = u64;

/// A notice for the rest of the agent.
#[derive(Clone, Debug, PartialEq)]
pub enum Notice {
    /// A member changed. The notice carries the member's new state, or its last state if it was
    /// reaped.
    Member(MemberChange, Member),
    /// The fast prober, which pings a member rapidly after a sign of failure, has determined
    /// whether the member is reachable.
    Reachability(Reachability),
    /// A user event has arrived.
    Event(UserEvent),
    /// A member requests a keyring operation. Respond with
    /// [`Input::RespondToKeyQuery`](super::serf::Input::RespondToKeyQuery).
    KeyRequest {
        /// The sender's self-reported name.
        sender: Box<str>,
        /// The query to respond to.
        query: QueryId,
        /// The requested operation.
        operation: KeyOperation,
    },
    /// A query sent by this node received a response.
    QueryResponse {
        /// The ID of the query started with [`Input::Query`](super::serf::Input::Query).
        query: QueryId,
        /// The responding node.
        from: Name,
        /// The response, or `None` if the node only acknowledged the query.
        payload: Option<Vec<u8>>,
    },
    /// A query sent by this node has reached its deadline.
    QueryFinished(QueryId),
    /// This node's leave has propagated, so the agent may stop.
    LeftPool,
    /// The admission rules, which decide who may be in the pool, rejected a node. The task that
    /// drives the pool counts and logs the rejection.
    Rejected {
        /// The node's name.
        node: String,
        /// The node's address.
        address: SocketAddr,
        /// Why it was rejected.
        reason: String,
    },
    /// Two nodes use the same name. This notice is sent at most once a minute for each name.
    Conflict {
        /// The name.
        node: Name,
        /// Address of the node that currently holds the name.
        known: SocketAddr,
        /// Address of the second node, which claims the name too.
        other: SocketAddr,
    },
    /// A Lamport clock or a member's address changed and should be written to the snapshot file,
    /// which preserves them across restarts.
    Persist(SnapshotRecord),
}

/// A change in a member's state.
#[derive(Clone, Copy, Debug, PartialEq, Eq, strum::Display)]
#[strum(serialize_all = "lowercase")]
pub enum MemberChange {
    /// The member became alive.
    Joined,
    /// The member left gracefully or was forced to leave.
    Left,
    /// The member stopped responding.
    Failed,
    /// The member is alive, and its tags or address changed.
    Updated,
    /// The member was removed after being failed or left for too long.
    Reaped,
}

/// The fast prober's conclusion about whether a node is reachable.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Reachability {
    /// The node's name.
    pub node: Name,
    /// True if a node that was unreachable responds again, and false if a round of fast probes did
    /// not reach the node.
    pub reachable: bool,
}

/// An event that one member broadcasts to the whole pool.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct UserEvent {
    /// The Lamport time at which the event was sent. Events have their own Lamport clock.
    pub time: LamportTime,
    /// The event's name.
    pub name: String,
    /// The event's payload.
    pub payload: Vec<u8>,
    /// Whether a newer event with the same name supersedes this one.
    pub coalesce: bool,
}

/// Identifies a query, so that responses can be matched to it.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash, PartialOrd, Ord)]
pub struct QueryId {
    /// The Lamport time at which the query was sent. Queries have their own Lamport clock.
    pub time: LamportTime,
    /// The number chosen by the sender.
    pub id: u32,
}

/// The operation that a key query requests.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum KeyOperation {
    /// Add a key.
    Install(Vec<u8>),
    /// Make a key the primary.
    Use(Vec<u8>),
    /// Remove a key.
    Remove(Vec<u8>),
    /// List the installed keys.
    List,
}

/// A record of the snapshot file. Each record is one line.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum SnapshotRecord {
    /// A member is alive at an address.
    Alive(Name, SocketAddr),
    /// A member is no longer alive.
    NotAlive(Name),
    /// The time of the member clock, which orders joins and leaves.
    Clock(LamportTime),
    /// The time of the event clock, which orders user events.
    EventClock(LamportTime),
    /// The time of the query clock, which orders queries.
    QueryClock(LamportTime),
    /// This node has left.
    Leave,
}
